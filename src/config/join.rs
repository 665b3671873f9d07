//! The command line of `castd join`: its own flag, among the flags of a member.

use castd_common::go::quote;

/// What `castd join` needs besides the settings of a member. A configuration file does not replace it.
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
        let (name, value) = word.split_once('=').unzip();
        if matches!(name.unwrap_or(&word), "--endpoints" | "-endpoints") {
            let value =
                value.map(str::to_owned).or_else(|| rest.next()).filter(|it| !it.starts_with('-'));
            options.endpoints = Some(value.ok_or(MissingValue(word))?);
        } else {
            args.push(word);
        }
    }
    Ok(Some(options))
}
