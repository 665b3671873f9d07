//! A report as one HTML file without scripts or links. All markup is made, and all text is escaped, here.

use super::chart::{COLORS, Chart};
use super::{Report, Section, verdict_word};
use crate::format::{Table, printable};

const HEAD: &str = concat!(
    "<!DOCTYPE html>\n<html lang=en><meta charset=utf-8>\n",
    "<meta name=viewport content='width=device-width, initial-scale=1'>\n",
    "<meta http-equiv=Content-Security-Policy ",
    "content=\"default-src 'none'; style-src 'unsafe-inline'\">\n",
    "<style>\n",
    include_str!("style.css"),
    "</style>\n",
);

pub(super) fn page(report: &Report) -> String {
    let title = escape(&report.title);
    let mut page = format!("{HEAD}<title>{title}</title>\n<main><p class=title>{title}</p>\n");
    if report.servers.is_empty() {
        add_verdict(&mut page, report);
    } else {
        add_server_verdicts(&mut page, report);
    }
    page += "<dl>";
    for (name, value) in &report.figures {
        page += &format!("<div><dt>{}</dt><dd>{}</dd></div>", escape(name), escape(value));
    }
    page += "</dl>\n";
    for (heading, section) in &report.sections {
        page += &format!("<h2>{}</h2>", escape(heading));
        match section {
            Section::Table(table) | Section::PageTable(table) => add_table(&mut page, table),
            Section::Charts(charts) => add_charts(&mut page, charts),
        }
    }
    page + "</main></html>\n"
}

fn add_verdict(page: &mut String, report: &Report) {
    let class = if report.has_passed { "pass" } else { "fail" };
    let word = verdict_word(report.has_passed);
    let summary = escape(&report.summary);
    let details = list(&report.details);
    *page += &format!("<header class={class}><h1><b>{word}</b> {summary}</h1>{details}</header>\n");
}

/// The headline names each server with its result. Each server's details follow in a column.
fn add_server_verdicts(page: &mut String, report: &Report) {
    *page += "<header class=servers><h1>";
    for verdict in &report.servers {
        let class = if verdict.passed { "" } else { " class=fail" };
        let word = verdict_word(verdict.passed);
        *page += &format!("<span><b{class}>{word}</b> {}</span> ", escape(&verdict.server));
    }
    *page += "</h1><div>";
    page.extend(report.servers.iter().map(|verdict| list(&verdict.details)));
    *page += "</div></header>\n";
}

fn list(lines: &[String]) -> String {
    let items: String = lines.iter().map(|line| format!("<li>{}</li>", escape(line))).collect();
    format!("<ul>{items}</ul>")
}

fn add_charts(page: &mut String, charts: &[Chart]) {
    *page += "<ul class=legend>";
    for (line, color) in charts.iter().take(1).flat_map(|it| &it.lines).zip(COLORS.iter().cycle()) {
        *page += &format!("<li><i style='background:#{color:06x}'></i>{}</li>", escape(&line.name));
    }
    if charts.iter().flat_map(|chart| &chart.lines).any(|line| line.threshold.is_some()) {
        *page += "<li><i class=threshold></i>threshold</li>";
    }
    if charts.iter().flat_map(|chart| &chart.spans).any(|span| span.is_outage) {
        *page += "<li><i class=outage></i>outage</li>";
    }
    *page += "</ul>\n<div class=charts>";
    for chart in charts {
        let title = escape(chart.title);
        let svg = chart.svg();
        *page += &format!("<figure><figcaption>{title}</figcaption>{svg}</figure>\n");
    }
    *page += "</div>\n";
}

fn add_table(page: &mut String, table: &Table) {
    *page += "<div class=table><table>\n";
    for (number, row) in table.rows.iter().enumerate() {
        let tag = if number == 0 { "th" } else { "td" };
        *page += "<tr>";
        for (column, cell) in row.iter().enumerate() {
            let class =
                match (column < table.text_columns, table.failed_cells.contains(&(number, column)))
                {
                    (true, true) => " class='text fail'",
                    (true, false) => " class=text",
                    (false, true) => " class=fail",
                    (false, false) => "",
                };
            *page += &format!("<{tag}{class}>{}</{tag}>", escape(cell));
        }
        *page += "</tr>\n";
    }
    *page += "</table></div>\n";
}

/// For the content of elements. No text is put into attributes.
pub(super) fn escape(text: &str) -> String {
    let lines: Vec<String> = text.lines().map(printable).collect();
    lines.join("\n").replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

#[cfg(test)]
mod tests {
    use super::super::{Axis, Line, ServerVerdict, Span};
    use super::*;
    use crate::format::number;

    #[test]
    fn markup_stays_text_in_every_part() {
        let text = "<x>&";
        let mut report = Report {
            title: text.into(),
            summary: text.into(),
            details: vec![text.into()],
            figures: vec![(text, text.into())],
            ..Report::default()
        };
        let mut table = Table::new(1, &[text]);
        table.push([text.into()]);
        report.add_table(text, table);
        let lines = vec![Line::new(text, [(0.0, 0.0)])];
        let spans = vec![Span { name: text.into(), start: 0.0, end: 1.0, is_outage: false }];
        let x = Axis::Seconds(1.0);
        let y = Axis::Logarithmic(number);
        report.add_charts(text, [Chart { title: text, x, y, lines, spans }]);
        assert!(!page(&report).contains("<x>"));
        assert_eq!(page(&report).matches("&lt;x&gt;&amp;").count(), 13);
        let details = vec![text.into()];
        report.servers = vec![ServerVerdict { server: text.into(), passed: false, details }];
        assert_eq!(page(&report).matches("&lt;x&gt;&amp;").count(), 13);
    }
}
