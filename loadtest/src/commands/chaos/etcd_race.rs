//! Recognises a crash of etcd by a race of its own: while etcd installs a snapshot, its permission checks read the
//! database that it has just closed.

use crate::cluster::Cluster;

/// The lines after a panic in which the permission check must appear.
const TRACE_LINES: usize = 15;

/// The number of exits that the race explains. One member's race excuses no exit of another member.
pub(super) fn exits_by_race(cluster: &Cluster) -> usize {
    let explained = |member| {
        count_races(&cluster.log(member)).filter(|races| *races == cluster.etcd_exits(member))
    };
    (0..cluster.len()).filter_map(explained).sum()
}

/// The number of crashes in a member's log, if the race has caused all of them.
fn count_races(log: &str) -> Option<usize> {
    let is_race = |panic: &str| {
        panic.starts_with("runtime error: invalid memory address")
            && panic.lines().take(TRACE_LINES).any(|line| line.contains("authStore).isOpPermitted"))
    };
    log.split("\npanic: ").skip(1).map(|panic| is_race(panic).then_some(1)).sum()
}
