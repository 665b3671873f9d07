//! Why a file is not valid YAML, and where.

use std::fmt;

/// A position in a file. Lines and columns are counted from 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Position {
    pub(super) line: u64,
    pub(super) column: u64,
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "line {} column {}", self.line, self.column)
    }
}

#[derive(Debug, thiserror::Error)]
#[error("{problem} at {position}")]
pub(crate) struct YamlError {
    problem: Problem,
    pub(super) position: Position,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum Problem {
    #[error("the file is not UTF-8, or UTF-16 with a byte order mark: invalid character")]
    Encoding,
    #[error("control character {0:?} is not allowed")]
    ControlCharacter(char),
    #[error("byte order mark in the middle of the file")]
    LateByteOrderMark,
    #[error("{0}")]
    Syntax(String),
    #[error("text after the end of the settings: check the indentation and the brackets")]
    TrailingText,
    #[error("unknown anchor {0}")]
    UnknownAnchor(String),
    #[error("the value does not match its tag !!{0}")]
    Tag(String),
    #[error("a list or an object is used as a key")]
    ComplexKey,
    #[error("the merge key << needs an object or a list of objects")]
    Merge,
    #[error("values are nested too deeply")]
    TooDeep,
}

impl Problem {
    pub(super) fn at(self, position: Position) -> YamlError {
        YamlError { problem: self, position }
    }
}
