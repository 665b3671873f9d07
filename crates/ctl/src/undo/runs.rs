//! Shows the runs of deletions among which the user of `undelete` has to choose.

use std::cmp::Reverse;

use castd_archive::Run;
use castd_common::go::quote_bytes;
use serde_json::{Value, json};

/// Without `--list-keys`, only this many runs are listed.
const LISTED_MAX: usize = 20;

/// Why `--apply` is refused; `None` for a single run.
pub(super) fn refusal(runs: &[Run<'_>], lists_all: bool) -> Option<String> {
    if runs.len() < 2 {
        return None;
    }
    let mut text =
        format!("the deletions are {} separate runs, and some may have been intended", runs.len());
    let mut listed: Vec<&Run<'_>> = runs.iter().collect();
    if !lists_all && listed.len() > LISTED_MAX {
        listed.sort_by_key(|run| Reverse((run.keys, run.first)));
        listed.truncate(LISTED_MAX);
        listed.sort_by_key(|run| run.first);
        text += &format!(". These are the {LISTED_MAX} largest and newest; --list-keys lists all");
    }
    text.push(':');
    for run in listed {
        text += &line(run);
    }
    Some(
        text + "\nHint: repeat the command with the --from-rev and --to-rev of the mistake. A span may cover several runs",
    )
}

fn line(run: &Run<'_>) -> String {
    let Run { first, last, time, key, keys, is_back } = run;
    let state = if *is_back { ", which exist again" } else { "" };
    let others = if *keys > 1 { format!(" and {} more", keys - 1) } else { String::new() };
    let time = time.map(|time| format!(" ({time})")).unwrap_or_default();
    format!("\n  --from-rev {first} --to-rev {last}: {}{others}{time}{state}", quote_bytes(key))
}

pub(super) fn to_json(runs: &[Run<'_>]) -> Value {
    let object = |run: &Run<'_>| json!({ "from_revision": run.first, "to_revision": run.last, "keys": run.keys });
    runs.iter().map(object).collect()
}
