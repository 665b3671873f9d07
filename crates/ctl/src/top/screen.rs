//! The live view in a terminal.

use std::io::{self, Write};
use std::time::Duration;

use clap::ValueEnum;
use console::{Alignment, pad_str, truncate_str};
use crossterm::cursor::{Hide, MoveTo, Show};
use crossterm::event::{self, Event, KeyCode, KeyEvent, KeyModifiers};
use crossterm::style::{Print, Stylize};
use crossterm::terminal::{
    self, Clear, ClearType, DisableLineWrap, EnableLineWrap, EnterAlternateScreen,
    LeaveAlternateScreen,
};
use crossterm::{execute, queue};
use tokio::sync::watch;

use super::super::args::TopView;
use super::fit::{cut, widths, wrap};
use super::report::Report;
use super::tables::{Table, printable, reasons, tables};

/// How long the screen waits for a key before it looks for a new report.
const KEY_TIMEOUT: Duration = Duration::from_millis(100);

const HELP: &str = "q quit   1-6 or Tab view   Up/Down scroll";

/// Shows the reports until the user quits or their sender is dropped.
pub(super) fn show(reports: &watch::Receiver<Report>, view: TopView) -> io::Result<()> {
    terminal::enable_raw_mode()?;
    let mut screen = Screen { view, skipped_rows: 0 };
    execute!(io::stdout(), EnterAlternateScreen, DisableLineWrap, Hide)?;
    let mut shown = Vec::new();
    while reports.has_changed().is_ok() {
        let (width, height) = terminal::size()?;
        let lines = screen.lines(&reports.borrow(), width.into(), height.into());
        print_changes(&shown, &lines)?;
        shown = lines;
        if event::poll(KEY_TIMEOUT)? {
            match event::read()? {
                Event::Key(key) if !screen.handle_key(key) => break,
                Event::Resize(..) => shown.clear(),
                _ => {}
            }
        }
    }
    Ok(())
}

fn print_changes(shown: &[String], lines: &[String]) -> io::Result<()> {
    let mut output = io::stdout().lock();
    for (line, row) in lines.iter().zip(0_u16..) {
        if shown.get(usize::from(row)) != Some(line) {
            queue!(output, MoveTo(0, row), Clear(ClearType::CurrentLine), Print(line))?;
        }
    }
    output.flush()
}

/// Restores the terminal when it is dropped.
struct Screen {
    view: TopView,
    /// Rows that are scrolled out at the top of each table.
    skipped_rows: usize,
}

impl Drop for Screen {
    fn drop(&mut self) {
        // These fail only if the terminal is gone.
        let _ = execute!(io::stdout(), Show, EnableLineWrap, LeaveAlternateScreen);
        let _ = terminal::disable_raw_mode();
    }
}

impl Screen {
    /// Returns false for a key that quits.
    fn handle_key(&mut self, key: KeyEvent) -> bool {
        let views = TopView::value_variants();
        let current = self.view as usize;
        let mut select =
            |index: usize| (self.view, self.skipped_rows) = (views[index % views.len()], 0);
        match key.code {
            KeyCode::Char('q') | KeyCode::Esc => return false,
            KeyCode::Char('c') if key.modifiers.contains(KeyModifiers::CONTROL) => return false,
            KeyCode::Char(digit @ '1'..='6') => select(digit as usize - '1' as usize),
            KeyCode::Tab | KeyCode::Right => select(current + 1),
            KeyCode::BackTab | KeyCode::Left => select(current + views.len() - 1),
            KeyCode::Down => self.skipped_rows += 1,
            KeyCode::Up => self.skipped_rows = self.skipped_rows.saturating_sub(1),
            _ => {}
        }
        true
    }

    /// Returns `height` lines: the tabs, the tables, the notes and the help.
    fn lines(&mut self, report: &Report, width: usize, height: usize) -> Vec<String> {
        let tabs = TopView::value_variants().iter().zip(1..).map(|(view, number)| {
            let name = format!("{number} {view:?}");
            if *view == self.view { name.reverse().to_string() } else { name }
        });
        let mut lines = vec![tabs.collect::<Vec<String>>().join(" │ "), String::new()];
        let note = |text: &String, style: fn(&str) -> String| -> Vec<String> {
            wrap(&printable(text), Some(width)).lines().map(style).collect()
        };
        let findings = report.findings.iter().map(|it| note(it, |it| it.dark_yellow().to_string()));
        let reasons = reasons(report, self.view);
        let reasons = reasons.iter().map(|it| note(it, |it| it.dim().to_string()));
        let mut footer = fit_notes(&findings.chain(reasons).collect::<Vec<_>>(), height / 3);
        footer.push(HELP.dim().to_string());
        let above_footer = height.saturating_sub(footer.len());
        let tables_height = above_footer.saturating_sub(lines.len());
        lines.extend(self.table_lines(&tables(report, self.view), width, tables_height));
        lines.resize(above_footer, String::new());
        lines.extend(footer);
        lines.iter().map(|line| truncate_str(line, width, "…").into_owned()).collect()
    }

    /// The tables share the height if they do not fit. An empty line follows each table.
    fn table_lines(&mut self, tables: &[Table], width: usize, height: usize) -> Vec<String> {
        let room = (height + 1).saturating_sub(2 * tables.len());
        let needed = |rows_max| tables.iter().map(|it| it.rows.len().min(rows_max)).sum::<usize>();
        let rows_max = (0..=room).rfind(|rows| needed(*rows) <= room).unwrap_or(0);
        let hidden = |table: &Table| table.rows.len().saturating_sub(rows_max);
        self.skipped_rows = self.skipped_rows.min(tables.iter().map(hidden).max().unwrap_or(0));
        let mut lines = Vec::new();
        for table in tables {
            let widths = widths(table, width);
            let rows = table.rows.iter().skip(self.skipped_rows.min(hidden(table)));
            lines.push(row_text(&table.titles, &widths).bold().to_string());
            lines.extend(rows.take(rows_max).map(|cells| row_text(cells, &widths)));
            lines.push(String::new());
        }
        lines
    }
}

fn row_text(cells: &[impl AsRef<str>], widths: &[usize]) -> String {
    let padded = cells.iter().zip(widths).map(|(cell, width)| {
        pad_str(&cut(cell.as_ref(), *width), *width, Alignment::Left, None).into_owned()
    });
    padded.collect::<Vec<String>>().join(" ")
}

/// The lines of the notes that fit into `lines_max`, with a line that counts the other notes.
fn fit_notes(notes: &[Vec<String>], lines_max: usize) -> Vec<String> {
    if notes.concat().len() <= lines_max {
        return notes.concat();
    }
    let shown =
        (1..notes.len()).take_while(|count| notes[..*count].concat().len() < lines_max).count();
    let mut lines = notes[..shown].concat();
    let text = format!("{} more: see top --count 1", notes.len() - shown);
    lines.push(text.dark_yellow().bold().to_string());
    lines
}

#[cfg(test)]
#[test]
fn notes_that_do_not_fit_are_counted() {
    let notes = vec![vec!["note".to_owned(); 2]; 4];
    for (lines_max, last) in [(8, "note"), (7, "1 more"), (6, "2 more"), (1, "4 more")] {
        assert!(fit_notes(&notes, lines_max).pop().unwrap().contains(last), "{lines_max}");
    }
}

#[cfg(test)]
#[test]
fn lines_fit_into_a_narrow_screen() {
    let mut screen =
        std::mem::ManuallyDrop::new(Screen { view: TopView::Members, skipped_rows: 0 });
    let lines = screen.lines(&Report::default(), 10, 10);
    assert_eq!(lines.iter().map(|line| console::measure_text_width(line)).max(), Some(10));
}
