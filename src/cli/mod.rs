//! What the tools `castctl` and `castutl` have in common: errors with exit codes, tables, progress bars,
//! and command lines that are read as those of etcd's tools.

mod output;
mod parse;
mod progress;
mod security;
mod syntax;

pub(crate) use output::{
    BROKEN_PIPE, Column, Format, human_bytes, print_completion, print_version, table, write,
};
pub(crate) use parse::{parse, parse_go_duration, try_parse};
pub(crate) use progress::Progress;
pub(crate) use security::Security;
#[cfg(test)]
pub(crate) use syntax::find_subcommand;
pub(crate) use syntax::{ignored_arguments, non_empty};

use std::process::ExitCode;

/// An error that ends a command: its text and the exit code.
#[derive(Debug)]
pub(crate) struct Failure {
    pub(crate) text: String,
    code: u8,
}

impl Failure {
    /// The exit code for missing or contradictory arguments.
    pub(crate) const BAD_ARGUMENTS: u8 = 128;

    pub(crate) fn new(code: u8, text: impl Into<String>) -> Self {
        Self { text: text.into(), code }
    }

    pub(crate) fn bad_arguments(text: impl Into<String>) -> Self {
        Self::new(Self::BAD_ARGUMENTS, text)
    }
}

impl<E: std::error::Error> From<E> for Failure {
    fn from(error: E) -> Self {
        Self::new(1, error.to_string())
    }
}

/// Prints the error of a command, and returns its exit code.
pub(crate) fn finish(result: Result<(), Failure>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(Failure { text, code }) => {
            if !text.is_empty() {
                eprintln!("Error: {text}");
            }
            ExitCode::from(code)
        }
    }
}
