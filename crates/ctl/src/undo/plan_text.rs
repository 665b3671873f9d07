//! The text of a plan: its steps by outcome, then by prefix, and then by the time of their deletion.

use std::collections::BTreeMap;
use std::fmt::Display;

use castd_archive::kubernetes::{Omission, Registry};
use castd_archive::{Action, Outcome, Step};
use castd_common::go::quote_bytes;

/// Up to this many keys under one heading are listed one by one.
const LISTED_KEYS_MAX: usize = 10;
const PREFIXES_MAX: usize = 20;
const PREFIX_DEPTH_MAX: usize = 8;
/// The most rows for one prefix.
const BURSTS_MAX: usize = 6;
/// Deletions get separate rows where a pause, or the number of keys in a revision, differs by this factor.
const CONTRAST_MIN: u64 = 3;

/// What the revisions of the steps mean.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Layout<'a> {
    Puts,
    Deletions,
    /// Puts of Kubernetes, which are counted by kind.
    Kinds(&'a Registry),
}

type Row<'a> = Vec<&'a Step<'a>>;

pub(super) fn has_failed(step: &Step<'_>) -> bool {
    matches!(step.outcome, Outcome::Conflict | Outcome::Refused(_))
}

fn heading(step: &Step<'_>, layout: Layout<'_>) -> &'static str {
    let is_undelete_of_objects = matches!(layout, Layout::Kinds(_));
    match (&step.outcome, step.action) {
        (Outcome::Planned, Action::Recreate) => "to recreate",
        (Outcome::Planned, Action::Overwrite) if is_undelete_of_objects => {
            "terminating, to be saved"
        }
        (Outcome::Done, Action::Overwrite) if is_undelete_of_objects => "saved",
        (Outcome::Planned, Action::Overwrite) => "to overwrite",
        (Outcome::Planned, Action::Delete) => "to delete",
        (Outcome::Done, Action::Recreate) => "recreated",
        (Outcome::Done, Action::Overwrite) => "overwritten",
        (Outcome::Done, Action::Delete) => "deleted",
        (Outcome::LeftAlone, _) if layout == Layout::Deletions => {
            "created again with another value or lease, left alone"
        }
        (Outcome::LeftAlone, Action::Recreate) => "created again with another UID, left alone",
        (Outcome::Omitted(Omission::Leased), _) => "left out, because they expire",
        (Outcome::Omitted(Omission::OwnedPod), _) => {
            "left out, because their controller replaces them"
        }
        (Outcome::Omitted(Omission::DeletedAgain), _) => {
            "left out without --include-deleted-again, because they were deleted again"
        }
        (Outcome::Omitted(Omission::Changed), _) => "left out, because they were changed later",
        (Outcome::Omitted(Omission::Orphan), _) => {
            "left out until their owner, namespace or definition is back"
        }
        (Outcome::Omitted(Omission::TerminatingPod), _) => {
            "left out, because their containers are being stopped"
        }
        (Outcome::Omitted(Omission::WasTerminating), _) => {
            "left out, because they were already being deleted"
        }
        (Outcome::WrittenSince, _) => {
            "written since the snapshot, left alone unless named without --prefix"
        }
        (Outcome::Undone, _) => "deleted again by Kubernetes",
        (Outcome::TimeUnknown, _) => {
            "deleted before the archive began, left alone without --from-rev"
        }
        (Outcome::LeftAlone, Action::Delete) => "newer, left alone without --delete",
        (Outcome::LeftAlone, _) => "changed, left alone without --overwrite",
        (Outcome::LeaseEnded, _) => "skipped, because the lease has ended",
        (Outcome::ValueLost, _) => "skipped, because the last value is compacted",
        (Outcome::DeletedInGap, _) => "skipped, because the last value is in a gap of the history",
        (Outcome::Conflict, _) => "in conflict with another writer",
        (Outcome::Refused(_), _) => "refused by the server",
    }
}

/// Keys that have failed are always listed one by one.
pub(super) fn steps_text(steps: &[Step<'_>], layout: Layout<'_>, lists_keys: bool) -> String {
    let mut sorted: Row<'_> = steps.iter().collect();
    sorted.sort_by_key(|step| {
        (
            !matches!(step.outcome, Outcome::Planned | Outcome::Done),
            heading(step, layout),
            step.revision,
        )
    });
    let mut text = String::new();
    for group in sorted.chunk_by(|a, b| heading(a, layout) == heading(b, layout)) {
        text += &format!("\n  {}: {}", heading(group[0], layout), group.len());
        let mut rows: Vec<Row<'_>> = match layout {
            _ if matches!(group[0].outcome, Outcome::Done) => continue,
            Layout::Kinds(registry) if !lists_keys && !has_failed(group[0]) => {
                text += &kinds_text(group, registry);
                continue;
            }
            _ if lists_keys || has_failed(group[0]) || group.len() <= LISTED_KEYS_MAX => {
                group.iter().map(|step| vec![*step]).collect()
            }
            Layout::Puts | Layout::Kinds(_) => by_prefix(group),
            Layout::Deletions => by_prefix(group).iter().flat_map(|row| by_burst(row)).collect(),
        };
        rows.sort_by_key(|row| row[0].revision);
        text.extend(rows.iter().map(|row| format!("\n    {}", row_text(row, layout))));
    }
    text
}

/// Counts the objects of each kind. It names the roles and bindings that come back, because an old moment can revive
/// a permission that was revoked. It also names copies and Pods whose loss nothing else would show.
fn kinds_text(steps: &[&Step<'_>], registry: &Registry) -> String {
    let mut kinds: BTreeMap<String, Row<'_>> = BTreeMap::new();
    for step in steps {
        kinds.entry(registry.kind(step.key)).or_default().push(step);
    }
    let mut text = String::new();
    for (kind, steps) in kinds {
        text += &format!("\n    {}: {}", kind.escape_debug(), steps.len());
        let is_named = |step: &&&Step<'_>| match step.outcome {
            Outcome::Planned => registry.is_permission(step.key),
            Outcome::LeftAlone | Outcome::Omitted(Omission::TerminatingPod) => {
                steps.len() <= LISTED_KEYS_MAX
            }
            _ => false,
        };
        for step in steps.iter().filter(is_named) {
            text += &format!("\n      {:?}", registry.name(step.key));
        }
    }
    text
}

/// The start of a key, with at most `depth` slashes, and ending in a slash.
fn directory(key: &[u8], depth: usize) -> &[u8] {
    let slashes = key.iter().enumerate().filter(|(_, byte)| **byte == b'/');
    &key[..slashes.take(depth).last().map_or(0, |(position, _)| position + 1)]
}

/// Groups by the longest prefixes that give few rows.
fn by_prefix<'a>(steps: &[&'a Step<'a>]) -> Vec<Row<'a>> {
    let group = |depth: usize| {
        let mut rows: BTreeMap<&[u8], Row<'a>> = BTreeMap::new();
        for step in steps {
            rows.entry(directory(step.key, depth)).or_default().push(step);
            if rows.len() > PREFIXES_MAX {
                return None;
            }
        }
        Some(rows.into_values().collect())
    };
    (0..=PREFIX_DEPTH_MAX).rev().find_map(group).expect("all keys share the empty prefix")
}

/// Splits deletions where their pace changes most, so that a mistake stands apart from intended deletions.
fn by_burst<'a>(steps: &[&'a Step<'a>]) -> Vec<Row<'a>> {
    let revisions: Vec<&[&Step<'_>]> = steps.chunk_by(|a, b| a.revision == b.revision).collect();
    // Each pause between two revisions, divided by a typical pause.
    let pauses = |measure: fn(&Step<'_>, &Step<'_>) -> u64| -> Vec<u64> {
        let pauses: Vec<u64> =
            revisions.windows(2).map(|pair| measure(pair[0][0], pair[1][0])).collect();
        let typical = match pauses.len() {
            ..BURSTS_MAX => 1,
            count => *pauses.clone().select_nth_unstable(count / 2).1,
        };
        pauses.iter().map(|pause| pause / typical.max(1)).collect()
    };
    let in_revisions = pauses(|a, b| b.revision.abs_diff(a.revision));
    let in_time = pauses(|a, b| b.time.zip(a.time).map_or(0, |(b, a)| b.since(a).as_secs()));
    let mut cuts: Vec<(u64, i64)> = Vec::new();
    for (position, pair) in revisions.windows(2).enumerate() {
        let in_keys = pair[0].len().max(pair[1].len()) / pair[0].len().min(pair[1].len());
        let contrast = in_revisions[position].max(in_time[position]).max(in_keys as u64);
        cuts.extend((contrast >= CONTRAST_MIN).then_some((contrast, pair[1][0].revision)));
    }
    cuts.sort_unstable_by(|a, b| b.cmp(a));
    cuts.truncate(BURSTS_MAX - 1);
    let is_joined = |a: &&Step<'_>, b: &&Step<'_>| {
        a.revision == b.revision || cuts.iter().all(|(_, cut)| *cut != b.revision)
    };
    steps.chunk_by(is_joined).map(<[_]>::to_vec).collect()
}

/// The steps of a row are in the order of their revisions.
fn row_text(row: &[&Step<'_>], layout: Layout<'_>) -> String {
    let first = row[0];
    let last = row[row.len() - 1];
    let shared_bytes =
        |step: &&Step<'_>| step.key.iter().zip(first.key).take_while(|(a, b)| a == b).count();
    let prefix = &first.key[..row.iter().map(shared_bytes).min().unwrap_or_default()];
    let mut text = match row.len() {
        1 => format!("{}:", quote_bytes(prefix)),
        count => format!("{}...: {count} keys,", quote_bytes(prefix)),
    };
    let event = match (&first.outcome, layout) {
        (Outcome::Refused(status), _) => return format!("{text} {}", status.message()),
        (Outcome::DeletedInGap, _) => "last seen",
        (_, Layout::Puts) if first.action == Action::Delete => "put",
        (Outcome::LeftAlone | Outcome::WrittenSince, Layout::Puts) => "different from what was put",
        (_, Layout::Puts) => "back to what was put",
        (_, Layout::Kinds(_)) => "put",
        (_, Layout::Deletions) => "deleted",
    };
    let plural = if first.revision == last.revision { "" } else { "s" };
    text += &format!(" {event} at revision{plural} {}", span_text(first.revision, last.revision));
    let times = row.iter().filter_map(|step| step.time);
    if let Some((from, to)) = times.clone().min().zip(times.max()) {
        text += &format!(" ({})", span_text(from, to));
    }
    let has_lease = |step: &Step<'_>| step.lease() != 0 || step.deletes_leased_key;
    match row.iter().filter(|step| step.is_planned() && has_lease(step)).count() {
        0 => text,
        count if first.action == Action::Delete => {
            format!("{text}, {count} with a lease, as a held lock has")
        }
        count => format!("{text}, {count} with a lease"),
    }
}

fn span_text<T: Copy + Display + PartialEq>(first: T, last: T) -> String {
    if first == last { first.to_string() } else { format!("{first} to {last}") }
}
