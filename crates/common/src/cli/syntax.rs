//! Makes clap accept the command lines that Go's cobra and pflag accept.

use std::any::TypeId;
use std::ffi::{OsStr, OsString};
use std::path::PathBuf;

use clap::builder::{OsStringValueParser, TypedValueParser};
use clap::{Arg, ArgAction, Command};

use crate::go::{parse_bool, parse_int, parse_uint};

/// Applies Go's rules to all flags of a command and of its subcommands.
pub(super) fn with_go_rules(command: Command) -> Command {
    // Of repeated flags the last value counts.
    command.args_override_self(true).mut_args(with_go_values).mut_subcommands(with_go_rules)
}

fn with_go_values(arg: Arg) -> Arg {
    // An empty variable counts as not set.
    let is_empty = arg.get_env().and_then(std::env::var_os).is_some_and(|value| value.is_empty());
    let arg = if is_empty { arg.env(None) } else { arg };
    if has_type::<bool>(&arg) {
        let is_off_by_default = matches!(arg.get_action(), ArgAction::SetTrue);
        // As in etcdctl, an invalid variable makes the flag false, whatever its default is.
        let arg =
            if has_invalid_boolean(&arg) { arg.env(None).default_value("false") } else { arg };
        return arg
            .value_parser(|text: &str| parse_bool(text).map_err(|_| "use true or false"))
            .num_args(0..=1)
            .require_equals(true)
            .value_name("bool")
            .hide_possible_values(true)
            .hide_default_value(is_off_by_default);
    }
    let arg = if arg.is_positional() { arg } else { arg.allow_hyphen_values(true) };
    if has_type::<i64>(&arg) {
        arg.value_parser(|text: &str| parse_int(text).map_err(|error| error.to_string()))
    } else if has_type::<u64>(&arg) {
        arg.value_parser(parse_unsigned::<u64>)
    } else if has_type::<u32>(&arg) {
        arg.value_parser(parse_unsigned::<u32>)
    } else if has_type::<usize>(&arg) {
        arg.value_parser(parse_unsigned::<usize>)
    } else if has_type::<PathBuf>(&arg) {
        // clap's own parser refuses empty paths.
        arg.value_parser(OsStringValueParser::new().map(PathBuf::from))
    } else {
        arg
    }
}

/// The variables of a command's boolean flags that are set, but neither true nor false.
pub(super) fn invalid_boolean_variables(command: &Command) -> Vec<&OsStr> {
    let flags = command.get_arguments().filter(|arg| has_invalid_boolean(arg));
    let of_subcommands = command.get_subcommands().flat_map(invalid_boolean_variables);
    flags.filter_map(Arg::get_env).chain(of_subcommands).collect()
}

fn has_invalid_boolean(arg: &Arg) -> bool {
    let Some(value) = arg.get_env().and_then(std::env::var_os) else { return false };
    has_type::<bool>(arg) && !value.is_empty() && parse_bool(&value.to_string_lossy()).is_err()
}

fn has_type<T: 'static>(arg: &Arg) -> bool {
    arg.get_value_parser().type_id() == TypeId::of::<T>()
}

fn parse_unsigned<T: TryFrom<u64>>(text: &str) -> Result<T, String> {
    let digits = text.strip_prefix('+').unwrap_or(text);
    let number = parse_uint(digits).map_err(|error| error.to_string())?;
    T::try_from(number).map_err(|_| "value out of range".to_owned())
}

/// The value of a flag for a path. An empty path counts as not set.
pub fn non_empty(path: Option<&PathBuf>) -> Option<&PathBuf> {
    path.filter(|path| !path.as_os_str().is_empty())
}

/// For commands that ignore their arguments in etcd's tools, as in `defrag --cluster true`.
pub fn ignored_arguments() -> Arg {
    Arg::new("ignored").action(ArgAction::Append).hide(true)
}

/// Moves the names of subcommands in front of all flags, as clap knows a flag only after its
/// subcommand.
pub(super) fn subcommands_first(root: &Command, mut words: Vec<OsString>) -> Vec<OsString> {
    let mut path = vec![root];
    let mut front = usize::from(!root.is_no_binary_name_set());
    let mut position = front;
    while let Some(word) = words.get(position).filter(|word| *word != "--") {
        if word.as_encoded_bytes().starts_with(b"-") {
            position += usize::from(takes_next_word(&path, word));
        } else if is_help(path[path.len() - 1], word) {
            // clap's own command can have no alias, and knows only the full names of commands.
            let mut topic = path[path.len() - 1];
            let rest = words.split_off(position).into_iter().skip(1);
            words.push("help".into());
            for word in rest {
                match find_subcommand(topic, &word) {
                    Some(found) => {
                        topic = found;
                        words.push(found.get_name().into());
                    }
                    None if topic.has_subcommands() => words.push(word),
                    None => {}
                }
            }
            break;
        } else if let Some(subcommand) = find_subcommand(path[path.len() - 1], word) {
            path.push(subcommand);
            words[front..=position].rotate_right(1);
            front += 1;
        } else {
            break;
        }
        position += 1;
    }
    words
}

/// Whether a word names the subcommand `help`. So does `h` beside `history`, which etcdctl does not have.
fn is_help(parent: &Command, word: &OsStr) -> bool {
    let is_prefix = !word.is_empty() && b"help".starts_with(word.as_encoded_bytes());
    let is_rival =
        |name: &str| name != "history" && name.as_bytes().starts_with(word.as_encoded_bytes());
    is_prefix
        && parent.has_subcommands()
        && !parent.get_subcommands().map(Command::get_name).any(is_rival)
}

/// As in cobra, a flag of a subcommand that is not named yet is assumed to have a value.
fn takes_next_word(path: &[&Command], flag: &OsStr) -> bool {
    let flag = flag.to_string_lossy();
    let flags = path.iter().flat_map(|command| command.get_arguments());
    let mut switches = flags.filter(|flag| has_type::<bool>(flag));
    match flag.strip_prefix("--") {
        Some(name) if name == "help" || name.contains('=') => false,
        Some(name) => !switches.any(|switch| switch.get_long() == Some(name)),
        None => flag.len() == 2 && flag != "-h",
    }
}

/// The subcommand with this name, or else the only one whose name begins with the word.
pub fn find_subcommand<'a>(command: &'a Command, word: &OsStr) -> Option<&'a Command> {
    command.find_subcommand(word).or_else(|| {
        let prefix = word.to_str()?;
        let mut found = command.get_subcommands().filter(|sub| sub.get_name().starts_with(prefix));
        found.next().filter(|_| found.next().is_none())
    })
}
