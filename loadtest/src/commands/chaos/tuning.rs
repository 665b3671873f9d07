//! Flags that are passed on to the members.

use clap::Args;

use crate::cluster::program::Program;

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Members")]
pub(crate) struct Tuning {
    /// In milliseconds.
    #[arg(long, default_value = "100")]
    heartbeat_interval: u32,
    /// In milliseconds. Partitions, pauses and stalls last in proportion to it.
    #[arg(long, default_value = "1000")]
    pub(super) election_timeout: u32,
    /// Log entries between two snapshots: few, so that members take many.
    #[arg(long, default_value = "500")]
    snapshot_count: u64,
    /// Log entries kept behind a snapshot: few, so that members that were down need one.
    #[arg(long, default_value = "100")]
    catchup_entries: u64,
    /// A further flag for every member; may be given several times.
    #[arg(long, value_name = "FLAG", allow_hyphen_values = true)]
    server_arg: Vec<String>,
}

impl Tuning {
    pub(super) fn flags(&self, program: &Program) -> Vec<String> {
        let mut flags = vec![
            "--initial-cluster-token=chaos".to_owned(),
            format!("--heartbeat-interval={}", self.heartbeat_interval),
            format!("--election-timeout={}", self.election_timeout),
            format!("--snapshot-count={}", self.snapshot_count),
        ];
        if !matches!(program.etcd_release(), Some("3.4" | "3.5")) {
            flags.push(format!("--snapshot-catchup-entries={}", self.catchup_entries));
        }
        flags.extend_from_slice(&self.server_arg);
        flags
    }
}
