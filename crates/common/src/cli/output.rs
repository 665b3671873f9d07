//! The output formats of etcd's tools.

use std::io::{ErrorKind, Write};

use clap::Command;
use clap_complete::Shell;
use serde_json::Value;

use super::Failure;
use crate::ETCD_VERSION;

/// The exit code for formats that a command does not have.
const UNSUPPORTED: u8 = 4;

/// An output format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the values of --write-out")]
pub enum Format {
    Simple,
    Table,
    Json,
    Fields,
    Protobuf,
}

/// One column of a result: its names in the formats `table`, `fields` and `json`, its value, and the
/// value for people.
#[expect(missing_docs, reason = "described above, in order")]
pub struct Column {
    pub title: &'static str,
    pub field: &'static str,
    pub json: &'static str,
    pub value: Value,
    pub text: String,
}

impl Format {
    /// Reads the value of `--write-out`.
    pub fn parse(name: &str) -> Result<Self, Failure> {
        Ok(match name {
            "simple" => Self::Simple,
            "table" => Self::Table,
            "json" => Self::Json,
            "fields" => Self::Fields,
            "protobuf" => Self::Protobuf,
            _ => return Err(Failure::new(UNSUPPORTED, "unsupported output format")),
        })
    }

    /// Prints a result.
    pub fn print(self, columns: &[Column]) -> Result<(), Failure> {
        write(self.render(columns)?.as_bytes())
    }

    /// The lines that show a result.
    pub fn render(self, columns: &[Column]) -> Result<String, Failure> {
        let text = match self {
            Self::Simple => {
                columns.iter().map(|column| column.text.as_str()).collect::<Vec<_>>().join(", ")
            }
            Self::Table => {
                let titles: Vec<&str> = columns.iter().map(|column| column.title).collect();
                table(&titles, &[columns.iter().map(|column| column.text.clone()).collect()])
            }
            Self::Json => {
                let member = |column: &Column| format!("\"{}\":{}", column.json, column.value);
                format!("{{{}}}", columns.iter().map(member).collect::<Vec<_>>().join(","))
            }
            Self::Fields => {
                let value =
                    |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
                let line =
                    |column: &Column| format!("\"{}\" : {}", column.field, value(&column.value));
                columns.iter().map(line).collect::<Vec<_>>().join("\n")
            }
            Self::Protobuf => {
                let text = "protobuf not supported as output format";
                return Err(Failure::new(UNSUPPORTED, text));
            }
        };
        Ok(text + "\n")
    }
}

/// A table in the layout of etcd's tools: titles centred, cells to the right.
pub fn table(titles: &[&str], rows: &[Vec<String>]) -> String {
    let width = |index: usize| {
        let cells = rows.iter().filter_map(|row| row.get(index)).map(|cell| cell.chars().count());
        cells.chain([titles[index].len()]).max().unwrap_or_default()
    };
    let widths: Vec<usize> = (0..titles.len()).map(width).collect();
    let line = |left: &str, middle: &str, right: &str| {
        let cells: Vec<String> = widths.iter().map(|width| "─".repeat(width + 2)).collect();
        format!("{left}{}{right}", cells.join(middle))
    };
    let row = |cells: Vec<String>| format!("│{}│", cells.join("│"));
    let titles = widths.iter().zip(titles).map(|(width, title)| format!("{title:^0$}", width + 2));
    let mut lines = vec![line("┌", "┬", "┐"), row(titles.collect()), line("├", "┼", "┤")];
    for cells in rows {
        let cells = widths.iter().zip(cells).map(|(width, cell)| format!("{cell:>0$} ", width + 1));
        lines.push(row(cells.collect()));
    }
    lines.push(line("└", "┴", "┘"));
    lines.join("\n")
}

/// A size as etcd's tools print it.
pub fn human_bytes(bytes: u64) -> String {
    const UNITS: [&str; 7] = ["B", "kB", "MB", "GB", "TB", "PB", "EB"];
    if bytes < 10 {
        return format!("{bytes} B");
    }
    let mut value = bytes as f64;
    let mut unit = 0;
    while value >= 1000.0 && unit + 1 < UNITS.len() {
        value /= 1000.0;
        unit += 1;
    }
    let rounded = (value * 10.0 + 0.5).floor() / 10.0;
    let decimals = usize::from(rounded < 10.0);
    format!("{rounded:.decimals$} {}", UNITS[unit])
}

/// The exit code of a program that was ended because nobody reads its output.
pub const BROKEN_PIPE: u8 = 141;

/// Writes to standard output. Ends the command without a message if the other side of a pipe has gone.
pub fn write(text: &[u8]) -> Result<(), Failure> {
    let mut output = std::io::stdout().lock();
    output.write_all(text).and_then(|()| output.flush()).map_err(|error| match error.kind() {
        ErrorKind::BrokenPipe => Failure::new(BROKEN_PIPE, ""),
        _ => error.into(),
    })
}

/// Writes to standard error. A failure is ignored, because there is no place to report it.
pub fn write_error(text: &str) {
    let _ = std::io::stderr().write_all(text.as_bytes());
}

/// Like `println!`, but returns the result of [`write()`] instead of panicking.
#[macro_export]
macro_rules! outln {
    ($($text:tt)+) => {
        $crate::cli::write((format!($($text)+) + "\n").as_bytes())
    };
}

/// Like `eprintln!`, but does not panic if standard error is closed or full.
#[macro_export]
macro_rules! errln {
    ($($text:tt)+) => {
        $crate::cli::write_error(&(format!($($text)+) + "\n"))
    };
}

/// Prints the completion script of a tool.
pub fn print_completion(shell: Shell, mut command: Command, name: &str) -> Result<(), Failure> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut command, name, &mut script);
    write(&script)
}

/// Prints the versions of the tool `ctl` or `utl`. Under etcd's name, etcd's lines come first.
pub fn print_version(tool: &str) -> Result<(), Failure> {
    let api = ETCD_VERSION.rsplit_once('.').map_or(ETCD_VERSION, |(minor, _)| minor);
    let mut parts = [
        format!("cast{tool} version: {}\n", env!("CARGO_PKG_VERSION")),
        format!("etcd{tool} version: {ETCD_VERSION}\nAPI version: {api}\n"),
    ];
    let program = std::env::args_os().next().unwrap_or_default();
    if std::path::Path::new(&program).ends_with(format!("etcd{tool}")) {
        parts.reverse();
    }
    write(parts.concat().as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_printed_like_in_etcdutl() {
        for (bytes, text) in [
            (7, "7 B"),
            (82, "82 B"),
            (999, "999 B"),
            (1024, "1.0 kB"),
            (24_576, "25 kB"),
            (344_000_000, "344 MB"),
        ] {
            assert_eq!(human_bytes(bytes), text);
        }
    }

    #[test]
    fn table_has_the_layout_of_etcdutl() {
        let expected = "\
┌──────────┬──────────┐
│   HASH   │ REVISION │
├──────────┼──────────┤
│ c28a3328 │       27 │
└──────────┴──────────┘";
        let row = vec!["c28a3328".to_owned(), "27".to_owned()];
        assert_eq!(table(&["HASH", "REVISION"], &[row]), expected);
    }
}
