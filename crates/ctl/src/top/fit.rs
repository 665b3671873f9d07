//! Fits tables and sentences into the width of a terminal.

use std::io::IsTerminal;

use castd_common::cli;
use console::measure_text_width;

use super::tables::Table;

/// A column is not cut below this width.
const WIDTH_MIN: usize = 8;

/// The width of the terminal that shows the output, or else `COLUMNS`. `None` if lines may have any length.
pub(super) fn line_width() -> Option<usize> {
    let size = std::io::stdout().is_terminal().then(crossterm::terminal::size);
    let of_terminal = size.and_then(Result::ok).map(|(columns, _)| usize::from(columns));
    let of_variable = std::env::var("COLUMNS").ok().and_then(|columns| columns.parse().ok());
    of_terminal.into_iter().chain(of_variable).find(|width| *width > 0)
}

impl Table {
    /// The text of the table. Columns that do not fit follow in further tables, which repeat the first column.
    pub(super) fn text(&self, width: Option<usize>) -> String {
        let Some(width) = width else { return cli::table(&self.titles, &self.rows) };
        let natural = widths(self, usize::from(u16::MAX));
        // A cell has a bar before it and a space on each side, and a row ends with a bar.
        let needed = |part: &[usize]| part.iter().map(|at| natural[*at] + 3).sum::<usize>() + 1;
        let mut parts: Vec<Vec<usize>> = vec![vec![0]];
        for (column, own) in natural.iter().enumerate().skip(1) {
            match parts.last_mut() {
                Some(part) if part.len() == 1 || needed(part) + own + 3 <= width => {
                    part.push(column);
                }
                _ => parts.push(vec![0, column]),
            }
        }
        let texts: Vec<String> = parts.iter().map(|part| self.select(part).cut_to(width)).collect();
        texts.join("\n")
    }

    fn select(&self, columns: &[usize]) -> Self {
        let cells = |row: &Vec<String>| columns.iter().map(|at| row[*at].clone()).collect();
        let titles = columns.iter().map(|at| self.titles[*at]).collect();
        Self { titles, rows: self.rows.iter().map(cells).collect() }
    }

    fn cut_to(&self, width: usize) -> String {
        let widths = widths(self, width.saturating_sub(2 * self.titles.len() + 2));
        let cells =
            |row: &Vec<String>| row.iter().zip(&widths).map(|(it, to)| cut(it, *to)).collect();
        cli::table(&self.titles, &self.rows.iter().map(cells).collect::<Vec<Vec<String>>>())
    }
}

/// Breaks a line between words, and indents its continuations. A word that is longer than a line stays whole.
pub(super) fn wrap(line: &str, width: Option<usize>) -> String {
    const INDENT: &str = "    ";
    let mut text = String::new();
    let mut used = 0;
    for (number, word) in line.split(' ').enumerate() {
        let length = measure_text_width(word);
        if width.is_some_and(|width| used > INDENT.len() && used + 1 + length > width) {
            text.extend(["\n", INDENT]);
            used = INDENT.len();
        } else if number > 0 {
            text.push(' ');
            used += 1;
        }
        text.push_str(word);
        used += length;
    }
    text
}

/// The width of each column. The widest ones are cut until all fit.
pub(super) fn widths(table: &Table, available: usize) -> Vec<usize> {
    let width = |(column, title): (usize, &&str)| {
        let cells = table.rows.iter().map(|row| measure_text_width(&row[column]));
        cells.fold(title.len(), usize::max).min(available)
    };
    let mut widths: Vec<usize> = table.titles.iter().enumerate().map(width).collect();
    let needed = widths.iter().sum::<usize>() + widths.len() - 1;
    for _ in available..needed {
        // ID is never truncated: commands need the whole id. PREFIX identifies the row, so it is truncated last.
        let columns = widths.iter_mut().zip(&table.titles);
        let cuttable = columns.filter(|(width, title)| **title != "ID" && **width > WIDTH_MIN);
        if let Some((widest, _)) =
            cuttable.max_by_key(|(width, title)| (**title != "PREFIX", **width))
        {
            *widest -= 1;
        }
    }
    widths
}

/// Truncates a cell to `width`: a path at its start, which many paths share, and other text at its end.
pub(super) fn cut(cell: &str, width: usize) -> String {
    let length = cell.chars().count();
    let kept = width.saturating_sub(1);
    if length <= width {
        cell.to_owned()
    } else if cell.starts_with('/') || cell.ends_with('/') {
        std::iter::once('…').chain(cell.chars().skip(length - kept)).collect()
    } else {
        cell.chars().take(kept).chain(['…']).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefixes_stay_distinct_in_a_narrow_table() {
        let rows = ["gateways", "policies"]
            .map(|kind| vec![format!("/registry/networking.example.com/{kind}/"), "x".repeat(60)]);
        let text = Table { titles: vec!["PREFIX", "LARGEST"], rows: rows.into() }.cut_to(40);
        assert!(
            text.contains("example.com/gateways/") && text.contains("example.com/policies/"),
            "{text}"
        );
    }
}
