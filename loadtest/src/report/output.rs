//! Where a report goes.

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::path::{Path, PathBuf, absolute};

use super::{Report, html, junit, markdown, write_file};
use crate::error::LoadError;

#[derive(Debug, Clone, Default)]
pub(crate) struct Output {
    pub(crate) html_file: Option<PathBuf>,
    pub(crate) json_file: Option<PathBuf>,
    pub(crate) junit_file: Option<PathBuf>,
    pub(crate) markdown_file: Option<PathBuf>,
    /// Standard output gets the JSON instead of the text.
    pub(crate) prints_json: bool,
    /// Standard error gets the text, also beside the JSON.
    pub(crate) is_text_on_stderr: bool,
}

type Format = fn(&Report) -> String;

impl Output {
    fn files(&self) -> impl Iterator<Item = (&PathBuf, Format)> {
        let files: [(_, Format); 4] = [
            (&self.json_file, json),
            (&self.html_file, html::page),
            (&self.junit_file, junit::document),
            (&self.markdown_file, markdown::summary),
        ];
        files.into_iter().filter_map(|(path, format)| Some((path.as_ref()?, format)))
    }

    pub(crate) fn paths(&self) -> impl Iterator<Item = &PathBuf> {
        self.files().map(|(path, _)| path)
    }

    /// Runs a command and writes its report. Returns whether it has passed.
    pub(crate) fn publish(
        &self,
        command: impl FnOnce() -> Result<Report, LoadError>,
    ) -> Result<bool, LoadError> {
        self.paths().try_for_each(|path| check_path(path))?;
        if BTreeSet::from_iter(self.paths().map(|path| absolute(path).ok())).len()
            < self.paths().count()
        {
            return Err(LoadError::Usage("two reports would go to the same file".into()));
        }
        let report = command().inspect_err(|error| self.write_failure(error))?;
        // Files first: Ctrl-C also ends the reader of a pipe.
        let written = self.files().map(|(path, format)| write_file(path, &format(&report)));
        let written = Vec::from_iter(written);
        let printed = self.print(&report);
        printed.map_err(|error| LoadError::file("cannot write", Path::new("the report"), error))?;
        written.into_iter().collect::<Result<(), _>>().map(|()| report.has_passed)
    }

    /// Tells a pipeline why nothing ran, so that it does not publish the files of an earlier run.
    fn write_failure(&self, error: &LoadError) {
        let summary = error.to_string();
        let tests = junit::TestSuite::of_failure(&summary);
        let report =
            Report { title: "nothing was run".into(), summary, tests, ..Report::default() };
        // The caller reports the first error.
        if let Some(path) = &self.junit_file {
            let _ = write_file(path, &junit::document(&report));
        }
        if let Some(path) = &self.markdown_file {
            let _ = write_file(path, &markdown::summary(&report));
        }
    }

    fn print(&self, report: &Report) -> io::Result<()> {
        if self.is_text_on_stderr {
            io::stderr().write_all(report.to_string().as_bytes())?;
        } else if !self.prints_json {
            io::stdout().write_all(report.to_string().as_bytes())?;
        }
        if self.prints_json { io::stdout().write_all(json(report).as_bytes()) } else { Ok(()) }
    }
}

fn json(report: &Report) -> String {
    format!("{}\n", report.json)
}

/// Writes to standard output. Unlike `print!`, it does not panic if that is closed or full.
pub(crate) fn print(text: &str) -> Result<(), LoadError> {
    let mut output = io::stdout().lock();
    let written = output.write_all(text.as_bytes()).and_then(|()| output.flush());
    written.map_err(|error| LoadError::file("cannot write", Path::new("the output"), error))
}

/// Fails before a long run if its result could not be written. Changes no file.
pub(crate) fn check_path(path: &Path) -> Result<(), LoadError> {
    let file = match Path::new(".").join(path).parent() {
        Some(dir) if path.metadata().is_err() => tempfile::tempfile_in(dir),
        // If a named pipe were opened and closed here, its reader would get EOF.
        _ if path.metadata().is_ok_and(|it| !it.is_file() && !it.is_dir()) => return Ok(()),
        _ => std::fs::File::options().append(true).open(path),
    };
    file.map(drop).map_err(|error| LoadError::file("cannot write", path, error))
}
