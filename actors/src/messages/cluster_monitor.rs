//! The messages to ClusterMonitor, and the status that it publishes. Each sender waits while the
//! mailbox is full.
//!
//! | message | sent by |
//! |---|---|
//! | `Begin` | the member's startup, once |
//! | `PeerVersions` | the services |

use castd_proto::castdpb::answer;
use castd_storage::cluster::ClusterState;
use castd_storage::{Error, EtcdVersion, MemberId};
use tokio::sync::oneshot;

/// Messages to ClusterMonitor.
#[derive(Debug)]
pub enum MonitorMessage {
    /// Run the startup checks, publish [`MonitorStatus::is_admitted`], and begin the periodic
    /// checks. Sent once this member has applied everything that was committed before its start.
    Begin {
        /// Whether to run the initial corruption check.
        checks_hashes: bool,
    },
    /// Ask the other members for their versions. `None` stands for a member that does not answer.
    PeerVersions(oneshot::Sender<Vec<(MemberId, Option<answer::Info>)>>),
}

/// The state that ClusterMonitor publishes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MonitorStatus {
    /// The highest cluster version that this process has seen since it caught up with the log.
    /// Versions that it only replayed while catching up are ignored, even if they were higher.
    pub highest_version: Option<EtcdVersion>,
    /// Whether this member may serve keys.
    pub quarantine: Quarantine,
    /// Whether the startup checks have ended, so that the member accepts clients. It may be
    /// quarantined.
    pub is_admitted: bool,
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

/// Whether a member is quarantined. To survive restarts, the state is stored as an empty file in
/// the checkpoint directory. The file's name identifies the state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Quarantine {
    /// The member is not quarantined.
    #[default]
    None,
    /// The member is quarantined, because its data differs from the majority's data.
    Active,
    /// The initial corruption check has found a difference, but no majority of the voters agree yet
    /// on which data is right. Until they do, the member acts as if it were quarantined. However,
    /// it still gives its hash to castd peers, which need the hash to find a majority.
    Undecided,
    /// The operator has ended the quarantine. The member cannot be quarantined again until its data
    /// has matched the majority's data at least once.
    Lifted,
}

impl Quarantine {
    /// The error with which the member refuses requests for keys in this state; `None` if it serves
    /// them.
    pub fn error(self) -> Option<Error> {
        match self {
            Self::Active => Some(Error::Quarantined),
            Self::Undecided => Some(Error::AwaitsMajority),
            Self::None | Self::Lifted => None,
        }
    }

    /// Whether the member must keep its data to itself. If so, it serves no keys, sends no
    /// snapshots, and avoids being the leader.
    pub fn withholds_data(self) -> bool {
        self.error().is_some()
    }
}
