//! Settings that were experimental in older releases, and settings that can cause data loss.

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
        "How often to compare the stores of all members to detect corruption. 0 disables the\n    \
         check.",
    ),
    flag(
        "compact-hash-check-time",
        Kind::Duration,
        "1m",
        "How often the leader compares the hashes that the members computed during\n    \
         compactions. Requires the feature gate CompactHashCheck.",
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
        "How often an idle watch gets a progress notification, if it asked for notifications. At least 100ms.",
    ),
    flag(
        "warning-apply-duration",
        Kind::Duration,
        "100ms",
        "Log a warning for requests that take longer than this duration to apply.",
    ),
    flag(
        "bootstrap-defrag-threshold-megabytes",
        Kind::Uint,
        "0",
        "Defragment at startup if that would free at least this many megabytes.",
    )
    .no_effect("compacted revisions are freed while the member runs"),
    flag("max-learners", Kind::Int, "1", "The maximum number of learners in the cluster."),
    flag(
        "downgrade-check-time",
        Kind::Duration,
        "5s",
        "How often to check the progress of a downgrade.",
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
        "Never call fsync. A power failure can then lose acknowledged writes.",
    ),
];
