//! What the tools `castctl` and `castutl` have in common: errors with exit codes, tables, progress bars,
//! and command lines that are read as those of etcd's tools.

mod offline;
mod output;
mod parse;
mod progress;
mod security;
mod size;
mod syntax;

pub use offline::{Backup, Restore};
pub use output::{
    BROKEN_PIPE, Column, Format, human_bytes, print_completion, print_version, table, write,
    write_error,
};
pub use parse::{nearest, parse, parse_go_duration, try_parse};
pub use progress::Progress;
pub use security::Security;
pub use size::parse_bytes;
pub use syntax::{find_subcommand, ignored_arguments, non_empty};

use std::process::ExitCode;

/// An error that ends a command: its text and the exit code.
#[derive(Debug)]
pub struct Failure {
    /// Printed after `Error: `, unless it is empty.
    pub text: String,
    code: u8,
}

impl Failure {
    /// The exit code for missing or contradictory arguments.
    pub const BAD_ARGUMENTS: u8 = 128;

    /// A failure with this exit code.
    pub fn new(code: u8, text: impl Into<String>) -> Self {
        Self { text: text.into(), code }
    }

    /// A failure with the exit code [`Self::BAD_ARGUMENTS`].
    pub fn bad_arguments(text: impl Into<String>) -> Self {
        Self::new(Self::BAD_ARGUMENTS, text)
    }
}

impl<E: std::error::Error> From<E> for Failure {
    fn from(error: E) -> Self {
        Self::new(1, error.to_string())
    }
}

/// Prints the error of a command, and returns its exit code.
pub fn finish(result: Result<(), Failure>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(Failure { text, code }) => {
            if !text.is_empty() {
                crate::errln!("Error: {text}");
            }
            ExitCode::from(code)
        }
    }
}
