//! The command line of `castd join`: the flags of a member, and `--endpoints`.

use castd_common::go::quote;

/// What `castd join` needs besides the settings of a member. These options also apply with
/// `--config-file`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JoinOptions {
    /// `--endpoints`: client URLs of the cluster, with commas between them.
    pub endpoints: Option<String>,
}

#[derive(Debug, thiserror::Error)]
#[error("flag needs an argument: {}", quote(.0))]
pub(super) struct MissingValue(String);

/// Removes the word `join` and its flag from the arguments, which begin with the program's name.
pub(super) fn take(args: &mut Vec<String>) -> Result<Option<JoinOptions>, MissingValue> {
    if args.get(1).is_none_or(|word| word != "join") {
        return Ok(None);
    }
    let mut options = JoinOptions::default();
    let mut rest = args.split_off(1).into_iter().skip(1);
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
            _ => return Err(MissingValue(word)),
        }
    }
    Ok(Some(options))
}
