//! A report as one HTML file without scripts or links. Callers pass plain text; all markup is
//! made, and all text is escaped, here.

mod chart;

pub(crate) use chart::{Axis, Chart, Line, Span};

use std::path::Path;

use crate::error::LoadError;
use crate::format::Table;
use crate::report::write_file;

const HEAD: &str = concat!(
    "<!DOCTYPE html>\n<html lang=en><meta charset=utf-8>\n",
    "<meta name=viewport content='width=device-width, initial-scale=1'>\n",
    "<meta http-equiv=Content-Security-Policy ",
    "content=\"default-src 'none'; style-src 'unsafe-inline'\">\n",
    "<style>\n",
    include_str!("style.css"),
    "</style>\n",
);

/// Its parts appear in the order of the calls.
#[derive(Debug)]
pub(crate) struct Page(String);

impl Page {
    pub(crate) fn new(title: &str) -> Self {
        let title = escape(title);
        Self(format!("{HEAD}<title>{title}</title>\n<main><p class=title>{title}</p>\n"))
    }

    pub(crate) fn verdict(&mut self, has_passed: bool, summary: &str, details: &[String]) {
        let (class, word) = if has_passed { ("pass", "PASS") } else { ("fail", "FAIL") };
        self.0 += &format!("<header class={class}><h1><b>{word}</b> {}</h1><ul>", escape(summary));
        self.0.extend(details.iter().map(|text| format!("<li>{}</li>", escape(text))));
        self.0 += "</ul></header>\n";
    }

    /// Headline figures with their names.
    pub(crate) fn figures(&mut self, figures: &[(&str, String)]) {
        self.0 += "<dl>";
        for (name, value) in figures {
            self.0 += &format!("<div><dt>{}</dt><dd>{}</dd></div>", escape(name), escape(value));
        }
        self.0 += "</dl>\n";
    }

    /// Charts whose lines have the same names, with one legend. Empty charts are left out.
    pub(crate) fn charts(&mut self, heading: &str, charts: &[Chart<'_>]) {
        let charts: Vec<_> = charts.iter().filter(|chart| !chart.is_empty()).collect();
        let Some(first) = charts.first() else { return };
        self.0 += &format!("<h2>{}</h2><ul class=legend>", escape(heading));
        for (line, color) in first.lines.iter().zip(chart::COLORS.iter().cycle()) {
            let name = escape(line.name);
            self.0 += &format!("<li><i style='background:#{color:06x}'></i>{name}</li>");
        }
        self.0 += "</ul>\n<div class=charts>";
        for chart in charts {
            let (title, svg) = (escape(chart.title), chart.svg());
            self.0 += &format!("<figure><figcaption>{title}</figcaption>{svg}</figure>\n");
        }
        self.0 += "</div>\n";
    }

    /// An empty table is left out.
    pub(crate) fn table(&mut self, heading: &str, table: &Table) {
        if table.is_empty() {
            return;
        }
        self.0 += &format!("<h2>{}</h2><div class=table><table>\n", escape(heading));
        for (number, row) in table.rows.iter().enumerate() {
            let tag = if number == 0 { "th" } else { "td" };
            self.0 += "<tr>";
            for (column, cell) in row.iter().enumerate() {
                let class = if column < table.text_columns { " class=text" } else { "" };
                self.0 += &format!("<{tag}{class}>{}</{tag}>", escape(cell));
            }
            self.0 += "</tr>\n";
        }
        self.0 += "</table></div>\n";
    }

    pub(crate) fn write(self, path: &Path) -> Result<(), LoadError> {
        write_file(path, &(self.0 + "</main></html>\n"))
    }
}

/// For the content of elements. No text is put into attributes.
fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::number;

    #[test]
    fn markup_stays_text_in_every_part() {
        let text = "<x>&";
        let mut page = Page::new(text);
        page.verdict(false, text, &[text.into()]);
        page.figures(&[(text, text.into())]);
        let mut table = Table::new(1, &[text]);
        table.push([text.into()]);
        page.table(text, &table);
        let lines = vec![Line { name: text, points: vec![(0.0, 0.0)] }];
        let spans = &[Span { name: text.into(), start: 0.0, end: 1.0 }];
        let (x, y) = (Axis::Seconds(1.0), Axis::Logarithmic(number));
        page.charts(text, &[Chart { title: text, x, y, lines, spans }]);
        assert!(!page.0.contains("<x>"));
        assert_eq!(page.0.matches("&lt;x&gt;&amp;").count(), 13);
    }
}
