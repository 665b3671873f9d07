//! An open log output.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::time::Duration;

use rustix::io::Errno;

use super::encode::Record;
use super::journal::{self, Journal};
use super::rotation::RotatedFile;
use super::{Format, Level, LogError, LogRotation, Output};

const RETRY_PAUSE: Duration = Duration::from_millis(10);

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

    pub(super) fn write(&mut self, line: &Line) -> io::Result<()> {
        match self {
            Self::Stderr => write_waiting(io::stderr().lock(), &line.text),
            Self::Stdout => write_waiting(io::stdout().lock(), &line.text),
            Self::File(file) => file.write_all(&line.text),
            Self::RotatedFile(file) => file.write_line(&line.text),
            Self::Journal(journal) => {
                journal.send(line).or_else(|_| write_waiting(io::stderr().lock(), &line.text))
            }
        }
    }
}

/// Writes all bytes, even to a full pipe that another program has made non-blocking.
fn write_waiting(output: impl AsFd, mut bytes: &[u8]) -> io::Result<()> {
    while !bytes.is_empty() {
        match rustix::io::write(&output, bytes) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(written_bytes) => bytes = &bytes[written_bytes..],
            Err(Errno::AGAIN | Errno::INTR) => std::thread::sleep(RETRY_PAUSE),
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::os::unix::net::UnixStream;

    use super::*;

    #[test]
    fn full_non_blocking_output_gets_the_whole_line() {
        let (mut reader, mut writer) = UnixStream::pair().unwrap();
        writer.set_nonblocking(true).unwrap();
        while writer.write(&[0; 4096]).is_ok() {}
        let line = vec![7; 2 << 20];
        let mut received = Vec::new();
        std::thread::scope(|scope| {
            scope.spawn(|| write_waiting(writer, &line).unwrap());
            reader.read_to_end(&mut received).unwrap();
        });
        assert!(received.ends_with(&line));
    }
}
