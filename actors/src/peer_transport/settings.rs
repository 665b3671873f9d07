//! Settings of the connections to peers.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use castd_proto::castdpb::{Answer, answer};
use castd_storage::block_file::BlockFiles;
use castd_storage::wal::Identity;
use castd_storage::{EtcdVersion, LogIndex};

use super::connect::dialer::{Dialer, HttpConnection, Timeouts};
use crate::framework::{Pool, Published, request_timeout};
use crate::messages::budgets::Budgets;

/// Maximum size of a message between members; the same limit as in etcd. The limit must leave room
/// for the largest entry that any member accepts from its clients, plus the other fields of the
/// raft message that carries the entry.
pub(super) const FRAME_BYTES_MAX: usize = castd_storage::etcd::MESSAGE_BYTES_MAX as usize;

/// etcd closes a connection to a peer after this time without progress.
pub const SILENCE_TIMEOUT: Duration = Duration::from_secs(5);

/// Settings of the links to other members.
#[derive(Clone, Debug)]
pub struct PeerSettings {
    /// The ids of this member and its cluster.
    pub identity: Identity,
    /// This member's version, for example `3.7.0`.
    pub version: String,
    /// The highest cluster version that this member supports, for example `3.7.0`.
    pub cluster_version: String,
    /// The duration of a raft tick. Raft is told at most once per tick that a member is
    /// unreachable.
    pub tick: Duration,
    /// Timeout of a DNS lookup, and of opening a TCP connection. The TLS handshake and the first
    /// response may take up to `keepalive_timeout` instead. After an attempt has timed out, the
    /// next attempts get longer timeouts.
    pub connect_timeout: Duration,
    /// A connection is closed when nothing was received on it for this long. (Connections for
    /// snapshots use `snapshot_stall`.)
    pub keepalive_timeout: Duration,
    /// The election timeout of raft.
    pub election_timeout: Duration,
    /// Minimum and maximum delay between connection attempts.
    pub backoff: BackoffLimits,
    /// The request timeout. It limits how long a request to a peer (such as a lease renewal) may
    /// take, and how long a proposal may wait in a queue.
    pub ask_timeout: Duration,
    /// Interval at which the round-trip time is measured.
    pub probe_interval: Duration,
    /// A snapshot is aborted when it made no progress for this long.
    pub snapshot_stall: Duration,
    /// Where received snapshots are written.
    pub block_files: Option<Arc<BlockFiles>>,
    /// Connects to the members.
    pub dialer: Dialer,
    /// The peer URLs in this member's configuration. After the member has moved to another address,
    /// these URLs differ from its URLs in the cluster's member list.
    pub advertised_urls: Vec<String>,
    /// This member's `--max-learners`.
    pub max_learners: u32,
    /// This member's memory limits. Each call to a peer announces the limit for keys, so that the
    /// cluster does not replicate more data than this member can hold.
    pub budgets: Published<Budgets>,
    /// Whether castd, not etcd, bootstrapped this member's log for a new cluster. If so, any
    /// initial member that runs etcd is refused, because etcd bootstraps a different log.
    pub has_founding_log: bool,
    /// Limits for the connections to peers that run etcd.
    pub etcd: EtcdLimits,
}

/// The range of the delay between connection attempts.
#[derive(Clone, Copy, Debug)]
pub struct BackoffLimits {
    /// The first delay.
    pub min: Duration,
    /// The delay doubles up to this limit.
    pub max: Duration,
}

/// Limits of links to members that run etcd.
#[derive(Clone, Debug)]
pub struct EtcdLimits {
    /// A stream from etcd is closed when nothing arrives for this long. If the silent stream
    /// carries entries, this member also concludes that entries no longer get through.
    pub read_timeout: Duration,
    /// An outgoing stream or a POST request to etcd is aborted when it makes no progress for this
    /// long.
    pub write_timeout: Duration,
    /// Number of file descriptors that are reserved for requests to one member. Each concurrent
    /// request needs its own connection, and so its own descriptor.
    pub requests_max: usize,
    /// The pool of file descriptors for client connections. When more than `requests_max` requests
    /// to one peer are in flight, the extra requests borrow descriptors from this pool.
    pub client_descriptors: Option<Pool>,
}

impl Default for EtcdLimits {
    fn default() -> Self {
        Self {
            read_timeout: SILENCE_TIMEOUT,
            write_timeout: SILENCE_TIMEOUT,
            requests_max: 16,
            client_descriptors: None,
        }
    }
}

impl PeerSettings {
    /// Builds the answer for a peer that asks for this member's versions and applied index. If
    /// `held` is `Some`, that version is reported instead of this member's real, higher version.
    /// This keeps the leader from raising the cluster version; see `MonitorStatus::held_version`.
    pub fn info(&self, held: Option<EtcdVersion>, applied_index: LogIndex) -> Answer {
        let version = match held {
            Some(held) => held.to_string(),
            None => self.version.clone(),
        };
        let cluster_version = self.cluster_version.clone();
        let info = answer::Info { version, cluster_version, applied_index: applied_index.get() };
        Answer { answer: Some(answer::Answer::Info(info)) }
    }

    /// Creates the default settings. `tick` is the heartbeat interval, and `election` is the
    /// election timeout.
    pub fn new(identity: Identity, version: &str, tick: Duration, election: Duration) -> Self {
        Self {
            identity,
            version: version.to_owned(),
            cluster_version: version.to_owned(),
            tick,
            connect_timeout: Duration::from_secs(1) + election.min(Duration::from_secs(4)),
            keepalive_timeout: SILENCE_TIMEOUT,
            election_timeout: election,
            backoff: BackoffLimits {
                min: Duration::from_millis(50),
                max: Duration::from_millis(200),
            },
            ask_timeout: request_timeout(election),
            probe_interval: Duration::from_secs(4),
            snapshot_stall: Duration::from_secs(30),
            block_files: None,
            dialer: Dialer::default(),
            advertised_urls: Vec::new(),
            max_learners: 1,
            budgets: Published::new(Budgets::default()),
            has_founding_log: false,
            etcd: EtcdLimits::default(),
        }
    }

    /// The timeouts of a normal connection attempt. A retry after a timeout gets longer timeouts.
    pub(super) fn timeouts(&self) -> Timeouts {
        let answer_timeout = self.connect_timeout.max(self.keepalive_timeout);
        Timeouts { answer: answer_timeout, ..Timeouts::all(self.connect_timeout) }
    }

    /// Opens an HTTP/1.1 connection to a peer URL.
    pub(super) async fn connect_http(&self, url: &str) -> io::Result<HttpConnection> {
        self.dialer.open_http(url, self.timeouts()).await
    }

    /// A duration that is long enough for an election. It has two uses:
    ///
    /// - A link is marked as down when its bulk lane has had no connection for this long.
    /// - A link stays down for this long after a stall of its bulk lane; see `link::lane_states`.
    pub(super) fn lane_timeout(&self) -> Duration {
        self.keepalive_timeout.max(2 * self.election_timeout)
    }
}
