//! Applies `ETCD_` environment variables to the settings.
//!
//! Receives: the variables as (name, value) pairs. Sends: the new values of the settings, and log
//! lines about the variables. Never: reads the process environment itself.

use castd_common::go::quote;
use castd_common::logging::{Level, Notice};

use super::redact::redact_value;
use super::settings::{Settings, Source};
use super::{table, units};
use std::collections::BTreeSet;

/// The `ETCD_` variables as (name, value) pairs, in the order of the process environment.
pub(crate) type Variables = Vec<(String, String)>;

/// Why the environment is rejected.
pub(crate) enum EnvironmentError {
    /// A variable's value cannot be parsed. The string is the error message, which names the
    /// variable.
    InvalidValue(String),
    /// A setting is given both as a flag and as an environment variable. The `Notice` is the error
    /// to log, which names the variable.
    Conflict(Notice),
}

/// The value of a variable; `None` when it is unset or empty.
pub(crate) fn get<'a>(variables: &'a Variables, name: &str) -> Option<&'a str> {
    let (_, value) = variables.iter().find(|(key, _)| key == name)?;
    (!value.is_empty()).then_some(value.as_str())
}

/// Applies the `ETCD_` environment variables to the settings that were not given on the command
/// line.
pub(crate) fn apply(
    variables: &Variables,
    settings: &mut Settings,
    notices: &mut Vec<Notice>,
) -> Result<(), EnvironmentError> {
    let mut variables = variables.clone();
    if let Some(value) = get(&variables, "ETCD_VERSION") {
        let notice = Notice::warn("cannot set special environment variable");
        notices.push(notice.with("key", "ETCD_VERSION").with("value", value));
        variables.retain(|(key, _)| key != "ETCD_VERSION");
    }
    // `used` collects the variables that were read. `shadowed` collects the variable names of the
    // flags that are set on the command line.
    let mut used = BTreeSet::new();
    let mut shadowed = BTreeSet::new();
    let mut last_error = None;
    // The set sorts the flags alphabetically, which is the order in which etcd visits them.
    let names: BTreeSet<&str> =
        table::all().filter(|flag| flag.is_on_command_line()).map(|flag| flag.name).collect();
    for flag in names.into_iter().filter_map(table::find) {
        let key = flag.env_variable();
        if settings.is_set(flag.name) {
            shadowed.insert(key);
            continue;
        }
        let Some(value) = get(&variables, &key) else { continue };
        match flag.kind.parse(value) {
            Ok(parsed) => {
                settings.set(flag, parsed, Source::Environment);
                let notice = Notice::info("recognized and used environment variable");
                let shown = redact_value(flag.name, value);
                notices
                    .push(notice.with("variable-name", key.as_str()).with("variable-value", shown));
            }
            Err(error) if flag.may_be_invalid() => {
                let notice = Notice::warn("invalid value of a removed setting, ignored");
                notices.push(notice.with("variable-name", key.as_str()).with("error", error));
            }
            // As in etcd, only the last error is reported.
            Err(e) => {
                let hint = units::hint(flag, value);
                last_error = Some(format!("invalid value {} for {key}: {e}{hint}", quote(value)));
            }
        }
        used.insert(key);
    }
    check_unused(&variables, &used, &shadowed, notices)?;
    match last_error {
        Some(text) => Err(EnvironmentError::InvalidValue(text)),
        None => Ok(()),
    }
}

/// Checks the environment variables that are not in `used`. A variable in `shadowed` is an error,
/// because its flag is also set on the command line. Any other unused variable causes a warning.
fn check_unused(
    variables: &Variables,
    used: &BTreeSet<String>,
    shadowed: &BTreeSet<String>,
    notices: &mut Vec<Notice>,
) -> Result<(), EnvironmentError> {
    for (key, value) in variables.iter().filter(|(key, _)| !used.contains(key)) {
        if shadowed.contains(key) {
            let text = "conflicting environment variable is shadowed by corresponding \
                        command-line flag (either unset environment variable or disable flag))";
            let line = Notice::new(Level::Fatal, text).with("environment-variable", key.as_str());
            return Err(EnvironmentError::Conflict(line));
        }
        if key.starts_with("ETCD_") {
            let notice = Notice::warn("unrecognized environment variable");
            let assignment = format!("{key}={}", redact_value(key, value));
            notices.push(notice.with("environment-variable", assignment));
        }
    }
    Ok(())
}
