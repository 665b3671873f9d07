//! ClusterMonitor: compares this member with its peers, by version and by the hash of the store.
//!
//! **Owns** the version that this member reports to its peers, the results of past comparisons, and
//! the [`Quarantine`], which stops a member with diverged data from serving keys.
//!
//! **Receives** timer ticks, and a request to begin the checks once the member has caught up with
//! the log.
//!
//! **Sends** requests for the peers' versions and hashes to PeerTransport, and tells RaftNode
//! whether this member is quarantined. Proposes the cluster version, the end of a downgrade, the
//! CORRUPT alarm, and the `PeerRules`, which make castd apply entries as its etcd peers do.
//! Publishes [`MonitorStatus`].
//!
//! **Never** changes the store, and never delays a request.
//!
//! | file | contents |
//! |---|---|
//! | `schedule`, `divergence`, `corruption`, `versions`, `peer_rules` | decide, without I/O |
//! | `peers`, `checks`, `comparison` | ask the peers and wait for their answers; they keep no state |
//! | `proposal_check` | refuses a client's write that an etcd peer would apply differently |
//! | `actor` | starts the checks that are due, and acts on their results |

mod actor;
mod checks;
mod comparison;
mod corruption;
mod divergence;
mod hashes;
mod metrics;
mod peer_rules;
mod peers;
mod proposal_check;
mod quarantine;
mod schedule;
mod versions;

use std::path::PathBuf;
use std::time::Duration;

use castd_proto::castdpb::answer;
use castd_storage::cluster::ClusterState;
use castd_storage::disk::RealDisk;
use castd_storage::{EtcdVersion, MemberId};
use tokio::sync::oneshot;

pub use actor::{ClusterMonitor, ComparedPeers, MonitorEdges, TICK};
pub use corruption::InitialCheckError;
pub use hashes::StoreHashes;
pub use metrics::MonitorMetrics;
pub(crate) use proposal_check::ProposalCheck;
pub use quarantine::Quarantine;

/// Messages to ClusterMonitor.
#[derive(Debug)]
pub enum MonitorMessage {
    /// Run the startup checks, publish their result as an [`Admission`], and begin the periodic
    /// checks. Sent once this member has applied everything that was committed before its start.
    Begin {
        /// Whether to run the initial corruption check.
        checks_hashes: bool,
    },
    /// Ask the other members for their versions. `None` stands for a member that does not answer.
    PeerVersions(oneshot::Sender<Vec<(MemberId, Option<answer::Info>)>>),
}

/// ClusterMonitor's settings. A check whose interval is `None` is disabled.
#[derive(Clone, Debug, Default)]
pub struct MonitorSettings {
    /// How often the leader compares the hashes of all members at its newest revision.
    pub newest_hashes_interval: Option<Duration>,
    /// How often the leader compares the hashes of compactions.
    pub compaction_hashes_interval: Option<Duration>,
    /// How often the leader checks whether a downgrade is complete.
    pub downgrade_interval: Option<Duration>,
    /// Whether the data was imported from etcd at this start. If so, the data is compared with the
    /// peers' data even if no peer runs etcd.
    pub is_taken_over: bool,
    /// Whether the initial corruption check is on. If the check is off, a stored
    /// [`Quarantine::Undecided`] is discarded, and the member serves keys again.
    pub has_initial_check: bool,
    /// The disk and the directory in which the [`Quarantine`] state is stored, so that it survives
    /// restarts.
    pub quarantine_dir: Option<(RealDisk, PathBuf)>,
    /// The quarantine state that was read from `quarantine_dir` at startup.
    pub quarantine: Quarantine,
}

/// The state that ClusterMonitor publishes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MonitorStatus {
    /// The highest cluster version that this process has seen since it caught up with the log.
    /// Versions that it only replayed while catching up are ignored, even if they were higher.
    pub highest_version: Option<EtcdVersion>,
    /// Whether this member may serve keys.
    pub quarantine: Quarantine,
    /// Whether this member may accept clients.
    pub admission: Admission,
}

/// The result of the startup checks, which must pass before the member serves clients.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Admission {
    /// The startup checks have not finished yet.
    #[default]
    Pending,
    /// Clients are accepted. The member may be quarantined.
    Granted,
    /// The initial corruption check has failed, and the member must exit.
    Refused,
}

impl MonitorStatus {
    /// The version that this member reports to its peers in place of its real etcd version. `None`
    /// if the member reports its real version.
    ///
    /// The leader raises the cluster version to the lowest version that any member reports. Once it
    /// is raised, an older etcd can no longer rejoin. castd therefore avoids raising it, and
    /// pretends to be an etcd of the cluster's version. More exactly, it reports the highest
    /// cluster version that it has seen since its start.
    ///
    /// A downgrade thus works as in etcd: a member reports the target version only after a restart.
    /// The downgrade can be cancelled until the first member has restarted, and ends when all
    /// members have restarted.
    pub fn held_version(&self, cluster: &ClusterState) -> Option<EtcdVersion> {
        let current = cluster.minor_version()?;
        // While this member replays an old log, `current` may still be 3.4. Report at least 3.5,
        // because a leader that runs etcd 3.5 would otherwise adopt 3.4 as the cluster version.
        let highest = self.highest_version.unwrap_or(EtcdVersion::V3_5);
        let held = current.max(highest);
        // 3.7 is castd's real version, so no lower version is reported once the cluster has reached
        // 3.7.
        (held < EtcdVersion::V3_7).then_some(held)
    }
}
