//! Settings that were experimental in older releases, and settings that can lose data.

use super::{Flag, SINCE_3_4, SINCE_3_6, Section};
use crate::config::value::Kind;

const fn flag(name: &'static str, kind: Kind, default: &'static str, help: &'static str) -> Flag {
    Flag::new(Section::Features, name, kind, default, SINCE_3_6, help)
}

pub(super) const FLAGS: &[Flag] = &[
    flag(
        "corrupt-check-time",
        Kind::Duration,
        "0s",
        "Interval of comparing the stores of all members; 0 disables it.",
    ),
    flag(
        "compact-hash-check-time",
        Kind::Duration,
        "1m",
        "Interval of comparing the compaction hashes of members, with the gate CompactHashCheck.",
    ),
    flag(
        "compaction-batch-limit",
        Kind::Int,
        "1000",
        "The maximum number of revisions removed in one batch of a compaction.",
    ),
    flag(
        "compaction-sleep-interval",
        Kind::Duration,
        "10ms",
        "The pause between two batches of a compaction.",
    ),
    flag(
        "watch-progress-notify-interval",
        Kind::Duration,
        "10m",
        "Interval of progress notifications on idle watches.",
    ),
    flag(
        "warning-apply-duration",
        Kind::Duration,
        "100ms",
        "Log requests that take longer to apply.",
    ),
    flag(
        "bootstrap-defrag-threshold-megabytes",
        Kind::Uint,
        "0",
        "Defragment at boot if this frees at least so many megabytes.",
    )
    .no_effect("compacted revisions are freed while the member runs"),
    flag("max-learners", Kind::Int, "1", "The maximum number of learners in the cluster."),
    flag(
        "downgrade-check-time",
        Kind::Duration,
        "5s",
        "Interval of checking the progress of a downgrade.",
    ),
    Flag::new(
        Section::Unsafe,
        "force-new-cluster",
        Kind::Bool,
        "false",
        SINCE_3_4,
        "Start a new one-member cluster with the data of this member.",
    ),
    Flag::new(
        Section::Unsafe,
        "unsafe-no-fsync",
        Kind::Bool,
        "false",
        SINCE_3_4,
        "Never fsync. A power cut loses data.",
    ),
];
