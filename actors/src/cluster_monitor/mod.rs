//! ClusterMonitor: compares this member with its peers, by version and by the hash of the store.
//!
//! **Owns** the version that this member reports, the results of past comparisons, and the
//! quarantine. **Receives** ticks, and the request to begin once the member has caught up.
//! **Sends** questions to PeerTransport, and tells RaftNode whether this member is quarantined.
//! Proposes the cluster version, the end of a downgrade, the CORRUPT alarm and the rules for peers
//! that run etcd. Publishes [`MonitorStatus`]. **Never** changes the store, and never delays a
//! request.
//!
//! | file | contents |
//! |---|---|
//! | `schedule`, `majority`, `divergence`, `corruption`, `versions`, `peer_rules` | the core, which decides |
//! | `peers`, `checks`, `comparison` | ask the peers and wait for their answers; they keep no state |
//! | `proposal_check` | applies the rules for peers to a client's write |
//! | `actor` | starts the checks that are due, and passes their results to the core |

mod actor;
mod checks;
mod comparison;
mod corruption;
mod divergence;
mod hashes;
mod majority;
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
use tokio::sync::oneshot;

pub use actor::{ClusterMonitor, ComparedPeers, MonitorEdges, TICK};
pub use corruption::InitialCheckError;
pub use hashes::StoreHashes;
pub use majority::{Digest, Digests, Verdict};
pub use metrics::MonitorMetrics;
pub(crate) use proposal_check::ProposalCheck;
pub use quarantine::Quarantine;
pub use versions::{Version, storage_version};

use crate::cluster::ClusterState;
use crate::{EtcdVersion, MemberId};

/// Messages to ClusterMonitor.
#[derive(Debug)]
pub enum MonitorMessage {
    /// This member has applied everything that was committed before its start. Run the checks that
    /// must precede the first client, publish their [`Admission`], and begin the periodic checks.
    Begin {
        /// Whether to run the initial corruption check.
        checks_hashes: bool,
    },
    /// Ask the other members for their versions. `None` stands for a member that does not answer.
    PeerVersions(oneshot::Sender<Vec<(MemberId, Option<answer::Info>)>>),
}

/// ClusterMonitor's settings. A check without an interval is disabled.
#[derive(Clone, Debug, Default)]
pub struct MonitorSettings {
    /// How often the leader compares the newest state of all members.
    pub newest_hashes_interval: Option<Duration>,
    /// How often the leader compares the hashes of compactions.
    pub compaction_hashes_interval: Option<Duration>,
    /// How often the leader checks whether a downgrade is complete.
    pub downgrade_interval: Option<Duration>,
    /// Whether the data was imported from etcd at this start. Imported data is compared with the
    /// peers even if none of them runs etcd.
    pub is_taken_over: bool,
    /// Whether the initial corruption check is on. If it is off, a restart ends
    /// [`Quarantine::Undecided`].
    pub has_initial_check: bool,
    /// The directory that keeps a [`Quarantine`] across restarts.
    pub quarantine_dir: Option<PathBuf>,
    /// The quarantine that was stored in `quarantine_dir` at the start.
    pub quarantine: Quarantine,
}

/// The state that ClusterMonitor publishes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MonitorStatus {
    /// The highest cluster version since this process has caught up. Versions in the log before
    /// that point do not count, even if they were higher.
    pub highest_version: Option<EtcdVersion>,
    /// Whether this member may serve keys.
    pub quarantine: Quarantine,
    /// Whether this member may accept clients.
    pub admission: Admission,
}

/// The result of the checks that precede the first client.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Admission {
    /// The checks have not ended.
    #[default]
    Pending,
    /// Clients are accepted. The member may be quarantined.
    Granted,
    /// The initial corruption check has failed, and the member must exit.
    Refused,
}

impl MonitorStatus {
    /// The version to report to peers, if it is lower than this member's own version.
    ///
    /// A leader raises the cluster version to the lowest version that the members report, and then
    /// no older etcd can rejoin. So castd reports the highest cluster version since its start, as
    /// if it were an etcd of that version. A downgrade thus runs as in etcd: it can be cancelled
    /// until a member has restarted, and ends when all members have restarted.
    pub fn held_version(&self, cluster: &ClusterState) -> Option<EtcdVersion> {
        let current = cluster.minor_version()?;
        // Report at least 3.5. Otherwise a member that is still applying entries of 3.4 would make
        // a leader that runs etcd 3.5 adopt that version.
        let highest = self.highest_version.unwrap_or(EtcdVersion::V3_5);
        let held = current.max(highest);
        (held < EtcdVersion::V3_7).then_some(held)
    }
}
