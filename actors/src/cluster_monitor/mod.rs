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
//! Publishes [`MonitorStatus`](crate::messages::cluster_monitor::MonitorStatus).
//!
//! **Never** changes the store, and never delays a request.
//!
//! | file | contents |
//! |---|---|
//! | `schedule`, `divergence`, `corruption`, `versions`, `peer_rules` | decide, without I/O |
//! | `peers`, `checks`, `comparison` | ask the peers and wait for their answers; they keep no state |
//! | `actor` | starts the checks that are due, and acts on their results |

mod actor;
mod checks;
mod comparison;
mod corruption;
mod divergence;
mod metrics;
mod peer_rules;
mod peers;
mod quarantine;
mod revisions;
mod schedule;
mod versions;

use std::path::PathBuf;
use std::time::Duration;

use castd_storage::disk::RealDisk;

use crate::messages::cluster_monitor::Quarantine;

pub use actor::{ClusterMonitor, ComparedPeers, MonitorEdges};
pub use metrics::MonitorMetrics;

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
