//! The error of a configuration that a program has built.

/// Why [`Config::from_args`](crate::Config::from_args) refuses its arguments, or
/// [`Member::start`](crate::Member::start) a field.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// A flag is unknown, or its value cannot be parsed.
    #[error("{0}")]
    Syntax(String),
    /// A setting or a combination of settings is refused.
    #[error("{0}")]
    Invalid(String),
    /// An argument is no setting.
    #[error("join, --help and --version are commands of the program castd, not settings")]
    Command,
}
