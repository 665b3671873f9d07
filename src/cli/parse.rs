//! Command lines as those of etcd's tools.

use std::ffi::OsString;
use std::process::ExitCode;
use std::time::Duration;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, ArgAction, Command, Parser};

use crate::config::parse_duration;

/// Parses the command line of the tool `name`. Otherwise prints help or an error in the words of
/// etcd's tools, and returns the exit code.
pub(crate) fn parse<C: Parser>(
    name: &str,
    args: impl IntoIterator<Item = OsString>,
) -> Result<C, ExitCode> {
    let mut command = with_short_help(C::command());
    let parsed = command.try_get_matches_from_mut(without_bool_values(&command.clone(), args));
    let error = match parsed.and_then(|matches| C::from_arg_matches(&matches)) {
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
        print!(
            "{}",
            error.to_string().replace("[<", "<").replace("]]...", "]").replace(">]...", ">")
        );
        return Err(ExitCode::SUCCESS);
    }
    eprintln!("Error: {}", describe(name, &error));
    Err(ExitCode::FAILURE)
}

/// Leaves out the list of arguments, which the usage shows already.
fn with_short_help(command: Command) -> Command {
    // Of repeated flags the last value counts.
    let command = command.args_override_self(true).mut_args(with_go_rules);
    let has_arguments = command.get_positionals().next().is_some();
    let command = match has_arguments && !command.has_subcommands() {
        true => command.help_template(
            "{about-with-newline}\n{usage-heading} {usage}\n\nOptions:\n{options}{after-help}",
        ),
        false => command,
    };
    command.mut_subcommands(with_short_help)
}

/// An empty variable counts as not set, and the value of a flag may begin with a hyphen.
fn with_go_rules(arg: Arg) -> Arg {
    let is_empty = arg.get_env().and_then(std::env::var_os).is_some_and(|value| value.is_empty());
    let arg = if is_empty { arg.env(None) } else { arg };
    let needs_value =
        !arg.is_positional() && arg.get_action().takes_values() && arg.get_num_args().is_none();
    if needs_value { arg.allow_hyphen_values(true) } else { arg }
}

/// Rewrites `--flag=true` and `--flag=false`, which Go accepts, for flags without a value.
fn without_bool_values(
    command: &Command,
    args: impl IntoIterator<Item = OsString>,
) -> Vec<OsString> {
    let mut is_after_separator = false;
    let mut commands = vec![command];
    let rewrite = |arg: OsString| {
        is_after_separator |= arg == "--";
        let named =
            |sub: &&Command| arg.to_str().is_some_and(|arg| sub.get_name().starts_with(arg));
        if !arg.is_empty()
            && let Some(sub) = commands[commands.len() - 1].get_subcommands().find(named)
        {
            commands.push(sub);
        }
        let is_switch = |name: &str| {
            let mut flags = commands.iter().flat_map(|command| command.get_arguments());
            flags.any(|flag| {
                flag.get_long() == Some(name) && matches!(flag.get_action(), ArgAction::SetTrue)
            })
        };
        let flag = arg.to_str().filter(|_| !is_after_separator);
        match flag.and_then(|flag| flag.strip_prefix("--")?.split_once('=')) {
            Some((name, "true" | "True" | "TRUE" | "t" | "T" | "1")) if is_switch(name) => {
                Some(format!("--{name}").into())
            }
            Some((name, "false" | "False" | "FALSE" | "f" | "F" | "0")) if is_switch(name) => None,
            _ => Some(arg),
        }
    };
    args.into_iter().filter_map(rewrite).collect()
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
            match flags.is_empty() {
                true => format!("accepts 1 arg(s), received 0: {missing}"),
                false => format!("required flag(s) {} not set", flags.join(", ")),
            }
        }
        _ => {
            let text = error.to_string();
            text.strip_prefix("error: ").unwrap_or(&text).trim_end().to_owned()
        }
    }
}

/// Parses a duration such as `1m30s`, for a flag.
pub(crate) fn parse_go_duration(text: &str) -> Result<Duration, String> {
    parse_duration(text).map(|duration| duration.to_std())
}
