//! Parses the command line of `castd join`, which accepts `--endpoints` in addition to a member's
//! usual flags.

use castd_common::go::quote;

/// The options that only `castd join` has. Unlike other flags, they are not ignored when
/// `--config-file` is set.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct JoinOptions {
    /// The comma-separated client URLs of the cluster to join (`--endpoints`).
    pub endpoints: Option<String>,
}

#[derive(Debug, thiserror::Error)]
#[error("flag needs an argument: {}", quote(.0))]
pub(super) struct MissingValue(String);

/// If the subcommand is `join`, removes `join` and `--endpoints` from `args`, and returns the
/// options. Otherwise leaves `args` unchanged and returns `None`. `args[0]` is the program's name.
pub(super) fn take(args: &mut Vec<String>) -> Result<Option<JoinOptions>, MissingValue> {
    if args.get(1).is_none_or(|word| word != "join") {
        return Ok(None);
    }
    let mut options = JoinOptions::default();
    // Keep only the program's name in `args`, and skip `join`. The loop puts all arguments except
    // `--endpoints` back.
    let join_and_flags = args.split_off(1);
    let mut rest = join_and_flags.into_iter().skip(1);
    while let Some(word) = rest.next() {
        let (name, value) = match word.split_once('=') {
            Some((name, value)) => (name, Some(value)),
            None => (word.as_str(), None),
        };
        if !matches!(name, "--endpoints" | "-endpoints") {
            args.push(word);
            continue;
        }
        let value = match value {
            Some(value) => Some(value.to_owned()),
            None => rest.next(),
        };
        match value {
            Some(value) if !value.starts_with('-') => options.endpoints = Some(value),
            // The value is missing, or looks like another flag.
            _ => return Err(MissingValue(word)),
        }
    }
    Ok(Some(options))
}
