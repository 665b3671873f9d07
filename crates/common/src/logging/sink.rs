//! An open log output.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};

use super::encode::Record;
use super::journal::{self, Journal};
use super::rotation::RotatedFile;
use super::{Format, Level, LogError, LogRotation, Output};

/// An encoded line, with what the journal needs beside its text.
pub(super) struct Line {
    pub(super) level: Level,
    pub(super) file: &'static str,
    pub(super) text: Box<[u8]>,
}

impl Line {
    pub(super) fn new(record: &Record<'_>, format: Format) -> Self {
        let text = match format {
            Format::Json => record.json(),
            Format::Console => record.console(),
        };
        Self { level: record.level, file: record.file, text: text.into() }
    }
}

pub(super) enum Sink {
    Stderr,
    Stdout,
    File(File),
    RotatedFile(RotatedFile),
    Journal(Journal),
}

impl Sink {
    pub(super) fn open(output: &Output, rotation: Option<LogRotation>) -> Result<Self, LogError> {
        let path = match output {
            Output::Stderr => return Ok(Self::Stderr),
            Output::Stdout => return Ok(Self::Stdout),
            Output::Journal => {
                let failed = |source| LogError::Open { path: journal::SOCKET.into(), source };
                return Journal::open().map(Self::Journal).map_err(failed);
            }
            Output::File(path) => path,
        };
        let opened = match rotation {
            Some(rotation) => RotatedFile::open(path, rotation).map(Self::RotatedFile),
            None => OpenOptions::new().append(true).create(true).open(path).map(Self::File),
        };
        opened.map_err(|source| LogError::Open { path: path.clone(), source })
    }

    pub(super) fn write(&mut self, line: &Line) {
        let written = match self {
            Self::Stderr => io::stderr().lock().write_all(&line.text),
            Self::Stdout => {
                let mut stdout = io::stdout().lock();
                stdout.write_all(&line.text).and_then(|()| stdout.flush())
            }
            Self::File(file) => file.write_all(&line.text),
            Self::RotatedFile(file) => file.write_line(&line.text),
            Self::Journal(journal) => {
                journal.send(line).or_else(|_| io::stderr().lock().write_all(&line.text))
            }
        };
        // There is no place to report a failed log write.
        drop(written);
    }
}
