//! Command lines as those of etcd's tools.

use std::ffi::OsString;
use std::process::ExitCode;
use std::time::Duration;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Command, Parser};

use super::syntax::{find_subcommand, invalid_boolean_variables, subcommands_first, with_go_rules};
use super::{finish, write};
use crate::errln;
use crate::go::parse_duration;

/// Parses the command line of the tool `name`. Otherwise prints help or an error in the words of
/// etcd's tools, and returns the exit code.
pub fn parse<C: Parser>(
    name: &str,
    args: impl IntoIterator<Item = OsString>,
) -> Result<C, ExitCode> {
    let words: Vec<OsString> = args.into_iter().collect();
    let command = C::command();
    for variable in invalid_boolean_variables(&command) {
        errln!(
            "Warning: {} counts as false, because its value is not true or false",
            variable.display()
        );
    }
    let error = match parse_with(command, words.clone()) {
        Ok(cli) => return Ok(cli),
        Err(error) => error,
    };
    let is_help = matches!(
        error.kind(),
        ErrorKind::DisplayHelp
            | ErrorKind::DisplayVersion
            | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand
    );
    if is_help {
        // Arguments that clap does not count are named as in `<key> [range end]`.
        let help = error.to_string().replace("[<", "<").replace("]]...", "]").replace(">]...", ">");
        return Err(finish(write(help.as_bytes())));
    }
    errln!("Error: {}", describe(name, &error));
    if let Some(meant) = intended_name(C::command(), &words, &error) {
        errln!("Hint: did you mean {meant}?");
    }
    Err(ExitCode::FAILURE)
}

/// The flag or subcommand that is closest to the unknown one. Unlike clap's suggestion, it may be a hidden flag.
fn intended_name(mut root: Command, words: &[OsString], error: &clap::Error) -> Option<String> {
    root.build();
    let command = words
        .iter()
        .skip(1)
        .fold(&root, |found, word| find_subcommand(found, word).unwrap_or(found));
    match error.kind() {
        ErrorKind::UnknownArgument => {
            let flag = error.get(ContextKind::InvalidArg)?.to_string();
            let names = command.get_arguments().filter_map(|it| it.get_long());
            nearest(flag.trim_start_matches('-'), names).map(|name| format!("--{name}"))
        }
        ErrorKind::InvalidSubcommand => {
            let word = error.get(ContextKind::InvalidSubcommand)?.to_string();
            let names = || command.get_subcommands().map(Command::get_name);
            let shortened = || names().find(|name| word.starts_with(name));
            shortened().or_else(|| nearest(&word, names())).map(str::to_owned)
        }
        _ => None,
    }
}

/// As [`parse`], without printing.
pub fn try_parse<C: Parser>(args: impl IntoIterator<Item = OsString>) -> Result<C, clap::Error> {
    parse_with(C::command(), args.into_iter().collect())
}

fn parse_with<C: Parser>(command: Command, words: Vec<OsString>) -> Result<C, clap::Error> {
    let command = with_short_help(with_go_rules(command));
    let words = subcommands_first(&command, words);
    C::from_arg_matches(&command.try_get_matches_from(words)?)
}

/// Leaves out the list of arguments, which the usage shows already.
fn with_short_help(command: Command) -> Command {
    let has_arguments = command.get_positionals().next().is_some();
    let command = if has_arguments && !command.has_subcommands() {
        command.help_template(
            "{about-with-newline}\n{usage-heading} {usage}\n\nOptions:\n{options}{after-help}",
        )
    } else {
        command
    };
    command.mut_subcommands(with_short_help)
}

fn describe(name: &str, error: &clap::Error) -> String {
    let context = |kind| match error.get(kind) {
        Some(ContextValue::String(text)) => text.clone(),
        Some(ContextValue::Strings(texts)) => texts.join(" "),
        _ => String::new(),
    };
    match error.kind() {
        ErrorKind::UnknownArgument => {
            format!("unknown flag: {}", context(ContextKind::InvalidArg))
        }
        ErrorKind::InvalidSubcommand => {
            let invalid = context(ContextKind::InvalidSubcommand);
            format!("unknown command {invalid:?} for \"{name}\"\nRun '{name} --help' for usage.")
        }
        ErrorKind::MissingRequiredArgument => {
            let missing = context(ContextKind::InvalidArg);
            let flag = |word: &str| word.strip_prefix("--").map(|flag| format!("{flag:?}"));
            let flags: Vec<String> = missing.split_whitespace().filter_map(flag).collect();
            if flags.is_empty() {
                format!("accepts 1 arg(s), received 0: {missing}")
            } else {
                format!("required flag(s) {} not set", flags.join(", "))
            }
        }
        _ => {
            let text = error.to_string();
            text.strip_prefix("error: ").unwrap_or(&text).trim_end().to_owned()
        }
    }
}

/// Parses a duration such as `1m30s`, for a flag.
pub fn parse_go_duration(text: &str) -> Result<Duration, String> {
    parse_duration(text).map(|duration| duration.to_std())
}

/// The name that a mistyped word is closest to, if at most a third of its letters differ.
pub fn nearest<'a>(word: &str, names: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let distances = names.into_iter().map(|name| (strsim::osa_distance(word, name), name));
    distances.filter(|(edits, name)| 3 * edits <= name.len()).min().map(|(_, name)| name)
}
