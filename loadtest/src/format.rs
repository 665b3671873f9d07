//! Numbers, texts and tables for people.

/// Three significant digits, or a whole number with commas: `0.125`, `12.5`, `12,500`.
pub(crate) fn number(value: f64) -> String {
    if value < 0.0 {
        return format!("-{}", number(-value));
    }
    if value < 100.0 {
        let decimals = 1 + usize::from(value < 10.0) + usize::from(value < 1.0);
        let text = format!("{:.decimals$}", value.abs());
        return text.trim_end_matches('0').trim_end_matches('.').to_owned();
    }
    let mut text = format!("{value:.0}");
    for position in (1..text.len().saturating_sub(2)).rev().step_by(3) {
        text.insert(position, ',');
    }
    text
}

pub(crate) fn count(value: u64) -> String {
    number(value as f64)
}

pub(crate) fn milliseconds(value: f64) -> String {
    if value < 1e3 { format!("{} ms", number(value)) } else { format!("{} s", number(value / 1e3)) }
}

pub(crate) fn percent(share: f64) -> String {
    format!("{}%", number(share * 100.0))
}

pub(crate) fn megabytes(bytes: f64) -> String {
    format!("{} MB", number(bytes / 1e6))
}

/// Escapes control characters, which a terminal would obey, and those that break lines or reverse text.
pub(crate) fn printable(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        let is_layout = matches!(character, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
        let is_invalid_in_xml = matches!(character, '\u{fffe}' | '\u{ffff}');
        if character.is_control() || is_layout || is_invalid_in_xml {
            escaped.extend(character.escape_default())
        } else {
            escaped.push(character)
        }
    }
    escaped
}

/// A table for the terminal or for HTML.
#[derive(Debug)]
pub(crate) struct Table {
    /// The first row has the headings.
    pub(crate) rows: Vec<Vec<String>>,
    /// Number of columns with text at the left. The other columns are aligned as numbers.
    pub(crate) text_columns: usize,
    /// The row and column of each cell that a page marks.
    pub(crate) failed_cells: Vec<(usize, usize)>,
}

impl Table {
    pub(crate) fn new(text_columns: usize, headings: &[&str]) -> Self {
        let rows = vec![headings.iter().map(ToString::to_string).collect()];
        Self { rows, text_columns, failed_cells: Vec::new() }
    }

    pub(crate) fn push(&mut self, cells: impl IntoIterator<Item = String>) {
        self.rows.push(cells.into_iter().map(|cell| printable(&cell)).collect());
    }

    /// Marks the cell of the last row below this heading.
    pub(crate) fn mark_last(&mut self, heading: &str) {
        let column = self.rows[0].iter().position(|it| it == heading);
        self.failed_cells.extend(column.map(|column| (self.rows.len() - 1, column)));
    }

    /// Adds a text to the cell of the last row below this heading.
    pub(crate) fn append_to_last(&mut self, heading: &str, text: &str) {
        let column = self.rows[0].iter().position(|it| it == heading);
        if let (Some(column), Some(row)) = (column, self.rows.last_mut()) {
            row[column] += text;
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.rows.len() == 1
    }
}

impl std::fmt::Display for Table {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let width = |column: usize| {
            let cells = self.rows.iter().filter_map(|row| row.get(column));
            cells.map(|cell| cell.chars().count()).max().unwrap_or(0)
        };
        for row in &self.rows {
            let cells = row.iter().enumerate().map(|(column, cell)| {
                let padding = " ".repeat(width(column) - cell.chars().count());
                if column < self.text_columns { format!("{cell}{padding}") } else { padding + cell }
            });
            writeln!(out, "{}", cells.collect::<Vec<_>>().join("  ").trim_end())?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_have_three_digits_or_commas() {
        let texts = [0.0, 0.1254, 10.0, -12.54, 99.99, 999.0, 1000.0, 123_456_789.0].map(number);
        assert_eq!(texts, ["0", "0.125", "10", "-12.5", "100", "999", "1,000", "123,456,789"]);
    }

    #[test]
    fn table_aligns_cells_and_escapes_control_characters() {
        let mut table = Table::new(1, &["name", "calls"]);
        table.push(["\x1b[2J".into(), "7".into()]);
        assert_eq!(table.to_string(), "name       calls\n\\u{1b}[2J      7\n");
    }
}
