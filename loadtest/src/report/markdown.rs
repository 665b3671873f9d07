//! A report as Markdown, for the summary of a pipeline.

use super::html::escape;
use super::{Report, Section, verdict_word};
use crate::format::{Table, printable};

pub(super) fn summary(report: &Report) -> String {
    let word = verdict_word(report.has_passed);
    let mut text = format!("## {word}: {}\n\n", markdown_text(&report.summary));
    for line in std::iter::once(&report.title).chain(&report.details) {
        text += &format!("- {}\n", markdown_text(line));
    }
    for (heading, section) in &report.sections {
        if let Section::Table(table) = section {
            text += &format!("\n### {}\n\n", markdown_text(heading));
            add_table(&mut text, table);
        }
    }
    text
}

fn add_table(text: &mut String, table: &Table) {
    for (number, row) in table.rows.iter().enumerate() {
        for (column, cell) in row.iter().enumerate() {
            let mark = if table.failed_cells.contains(&(number, column)) { "**" } else { "" };
            *text += &format!("| {mark}{}{mark} ", markdown_text(cell));
        }
        *text += "|\n";
        if number == 0 {
            *text += &"|---".repeat(table.text_columns);
            *text += &"|---:".repeat(row.len() - table.text_columns);
            *text += "|\n";
        }
    }
}

/// Escapes what CommonMark or GitHub would take for markup or a link, in a cell or at the start of a line.
pub(crate) fn markdown_text(text: &str) -> String {
    let text = escape(&printable(text));
    let text = text.trim();
    let number_end = text.find(|it: char| !it.is_ascii_digit());
    let mut escaped = String::with_capacity(text.len());
    for (at, character) in text.char_indices() {
        let rest = &text[at + character.len_utf8()..];
        let ends_list_number = Some(at) == number_end && (rest.is_empty() || rest.starts_with(' '));
        let is_markup = match character {
            '\\' | '`' | '*' | '_' | '[' | ']' | '|' | '~' | '#' | '$' => true,
            '-' | '+' => at == 0 && !rest.is_empty(),
            ':' => rest.starts_with("//"),
            '.' => ends_list_number || text[..at].ends_with("www"),
            ')' => ends_list_number,
            _ => false,
        };
        escaped.extend(is_markup.then_some('\\'));
        escaped.push(character);
    }
    escaped
}

#[cfg(test)]
#[test]
fn markup_is_escaped_and_figures_are_not() {
    for (text, expected) in [
        ("node-leases (watch): 0.5 ms", "node-leases (watch): 0.5 ms"),
        ("a|b\n# <i>&", r"a\|b\\n\# &lt;i&gt;&amp;"),
        ("![x](http://www.y.z)", r"!\[x\](http\://www\.y.z)"),
        ("    - **a**", r"\- \*\*a\*\*"),
        ("12. `a`", r"12\. \`a\`"),
    ] {
        assert_eq!(markdown_text(text), expected);
    }
}
