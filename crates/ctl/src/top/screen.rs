//! The live view in a terminal.

use std::io;
use std::time::Duration;

use clap::ValueEnum;
use ratatui::crossterm::event::{self, Event, KeyCode, KeyEvent, KeyModifiers};
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Color, Style};
use ratatui::text::Line;
use ratatui::widgets::{self, Paragraph, Row, Tabs, Wrap};
use ratatui::{DefaultTerminal, Frame};
use tokio::sync::watch;

use super::super::args::TopView;
use super::fit::{cut, widths};
use super::report::Report;
use super::tables::{Table, printable, reasons, tables};

/// How long the screen waits for a key before it looks for a new report.
const KEY_TIMEOUT: Duration = Duration::from_millis(100);

const HELP: &str = "q quit   1-6 or Tab view   Up/Down scroll";

/// Shows the reports until the user quits or their sender is dropped.
pub(super) fn show(reports: &watch::Receiver<Report>, view: TopView) -> io::Result<()> {
    let mut terminal = ratatui::try_init()?;
    let result = Screen { view, skipped_rows: 0 }.run(&mut terminal, reports);
    ratatui::try_restore().and(result)
}

struct Screen {
    view: TopView,
    /// Rows that are scrolled out at the top of each table.
    skipped_rows: usize,
}

impl Screen {
    fn run(
        mut self,
        terminal: &mut DefaultTerminal,
        reports: &watch::Receiver<Report>,
    ) -> io::Result<()> {
        while reports.has_changed().is_ok() {
            terminal.draw(|frame| self.draw(frame, &reports.borrow()))?;
            if event::poll(KEY_TIMEOUT)?
                && let Event::Key(key) = event::read()?
                && !self.handle_key(key)
            {
                break;
            }
        }
        Ok(())
    }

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

    fn draw(&mut self, frame: &mut Frame<'_>, report: &Report) {
        let area = frame.area();
        let styled = |text: &String, style: Style| Line::styled(printable(text), style);
        let findings = report.findings.iter().map(|text| styled(text, Color::Yellow.into()));
        let reasons = reasons(report, self.view);
        let notes: Vec<Line<'_>> =
            findings.chain(reasons.iter().map(|text| styled(text, Style::new().dim()))).collect();
        // Wrapping at words leaves the ends of lines empty.
        let line_width = usize::from(area.width).saturating_sub(12).max(1);
        let (notes, lines) = fit_notes(notes, line_width, usize::from(area.height / 3));
        let [tabs_area, tables_area, notes_area, help_area] = area.layout(&Layout::vertical([
            Constraint::Length(2),
            Constraint::Fill(1),
            Constraint::Length(lines as u16),
            Constraint::Length(1),
        ]));
        let names = TopView::value_variants().iter().zip(1..);
        let tabs = Tabs::new(names.map(|(view, number)| format!("{number} {view:?}")));
        frame.render_widget(tabs.select(self.view as usize), tabs_area);
        self.draw_tables(frame, tables(report, self.view), tables_area);
        frame.render_widget(Paragraph::new(notes).wrap(Wrap { trim: false }), notes_area);
        frame.render_widget(Line::styled(HELP, Style::new().dim()), help_area);
    }

    /// The tables share the height if they do not fit.
    fn draw_tables(&mut self, frame: &mut Frame<'_>, tables: Vec<Table>, area: Rect) {
        let height = |table: &Table| u16::try_from(table.rows.len() + 1).unwrap_or(u16::MAX);
        let share = area.height / tables.len() as u16;
        let constraints = tables.iter().map(|table| match height(table) {
            height if height < share => Constraint::Length(height),
            _ => Constraint::Fill(1),
        });
        let areas = Layout::vertical(constraints).spacing(1).split(area);
        let hidden = |(table, area): (&Table, &Rect)| height(table).saturating_sub(area.height);
        let hidden: Vec<u16> = tables.iter().zip(areas.iter()).map(hidden).collect();
        self.skipped_rows = self.skipped_rows.min(hidden.iter().max().map_or(0, |it| (*it).into()));
        for ((table, area), hidden) in tables.into_iter().zip(areas.iter()).zip(hidden) {
            let widths = widths(&table, usize::from(area.width));
            let rows = table.rows.iter().skip(self.skipped_rows.min(hidden.into())).map(|cells| {
                Row::new(cells.iter().zip(&widths).map(|(cell, width)| cut(cell, *width)))
            });
            let constraints = widths.iter().map(|width| Constraint::Length(*width as u16));
            let header = Row::new(table.titles.clone()).style(Style::new().bold());
            frame.render_widget(widgets::Table::new(rows, constraints).header(header), *area);
        }
    }
}

/// The notes that fit into `lines_max`, with a line that counts the others, and their height.
fn fit_notes(
    mut notes: Vec<Line<'_>>,
    line_width: usize,
    lines_max: usize,
) -> (Vec<Line<'_>>, usize) {
    let height = |notes: &[Line<'_>]| -> usize {
        notes.iter().map(|it| it.width().div_ceil(line_width)).sum()
    };
    if height(&notes) > lines_max {
        let shown =
            (1..notes.len()).take_while(|count| height(&notes[..*count]) < lines_max).count();
        let text = format!("{} more: see top --count 1", notes.len() - shown);
        notes.splice(shown.., [Line::styled(text, Style::new().yellow().bold())]);
    }
    let lines = height(&notes);
    (notes, lines)
}

#[cfg(test)]
#[test]
fn notes_that_do_not_fit_are_counted() {
    let last = |lines_max| {
        fit_notes(vec![Line::from("x".repeat(50)); 4], 40, lines_max).0.pop().unwrap().to_string()
    };
    assert_eq!(
        [8, 7, 6, 1].map(|lines| last(lines)[..6].to_owned()),
        ["xxxxxx", "1 more", "2 more", "4 more"]
    );
}
