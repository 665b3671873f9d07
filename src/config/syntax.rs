//! Parses the command line like Go's flag package.
//!
//! Receives: the arguments after the program name. Sends: the values they set, or Go's error
//! text. Never: reads the environment.

use castd_common::cli::nearest;
use castd_common::go::quote;

use super::settings::{Settings, Source};
use super::table::{self, Flag};
use super::units;

/// The result of parsing a command line.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Parsed {
    /// The flags were parsed and stored in the settings. Parsing stopped at the first argument that
    /// is not a flag, if there was one.
    Flags {
        /// The first argument that is not a flag, or `None` if there is none.
        positional: Option<String>,
    },
    /// The command line contains `-h` or `--help`.
    Help,
}

/// Parses the flags in `args`, and stores their values in `settings`.
///
/// # Errors
/// When a flag is malformed or unknown, or its value is missing or invalid.
pub(crate) fn parse(args: &[String], settings: &mut Settings) -> Result<Parsed, String> {
    let mut rest = args.iter();
    while let Some(arg) = rest.next() {
        if arg == "--" {
            return Ok(Parsed::Flags { positional: rest.next().cloned() });
        }
        // As in Go, a single `-` is a positional argument, and a flag may have one dash or two.
        if arg.len() < 2 || !arg.starts_with('-') {
            return Ok(Parsed::Flags { positional: Some(arg.clone()) });
        }
        let without_dashes = arg.strip_prefix("--").unwrap_or(&arg[1..]);
        if without_dashes.is_empty() || without_dashes.starts_with(['-', '=']) {
            return Err(format!("bad flag syntax: {arg}"));
        }
        let (name, value) = match without_dashes.split_once('=') {
            Some((name, value)) => (name, Some(value)),
            None => (without_dashes, None),
        };
        let Some(flag) = table::find(name).filter(|flag| flag.is_on_command_line()) else {
            if name == "help" || name == "h" {
                return Ok(Parsed::Help);
            }
            let names = table::all().filter(|flag| flag.is_on_command_line()).map(|flag| flag.name);
            let hint = nearest(name, names.chain(["help"]))
                .map(|similar| format!("\nHint: did you mean --{similar}?"));
            return Err(format!(
                "flag provided but not defined: -{name}{}",
                hint.unwrap_or_default()
            ));
        };
        if flag.kind.is_bool() {
            set_bool(flag, value, settings)?;
            continue;
        }
        let value = match value {
            Some(value) => value,
            None => rest.next().ok_or_else(|| format!("flag needs an argument: -{name}"))?,
        };
        let parsed = flag.kind.parse(value).map_err(|e| {
            format!(
                "invalid value {} for flag -{name}: {e}{}",
                quote(value),
                units::hint(flag, value)
            )
        })?;
        settings.set(flag, parsed, Source::CommandLine);
    }
    Ok(Parsed::Flags { positional: None })
}

/// Stores the value of a boolean flag. A flag without `=value` means true.
fn set_bool(
    flag: &'static Flag,
    value: Option<&str>,
    settings: &mut Settings,
) -> Result<(), String> {
    let text = value.unwrap_or("true");
    let parsed = flag
        .kind
        .parse(text)
        .map_err(|e| format!("invalid boolean value {} for -{}: {e}", quote(text), flag.name))?;
    settings.set(flag, parsed, Source::CommandLine);
    Ok(())
}
