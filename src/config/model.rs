//! The typed and validated configuration of a member.

use castd_common::logging::{LogConfig, Notice};

use super::initial_cluster::InitialCluster;
use super::url::Url;
use crate::auth::JwtOptions;
use castd_client::Credentials;
use castd_tls::TlsOptions;
use std::path::PathBuf;
use std::time::Duration;

/// The configuration of a member. [`Config::from_args`] creates it, after every check that needs
/// neither disk nor network. `Member::start` treats a changed field as it would treat the field's flag.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Config {
    /// The name of the member (`--name`).
    pub name: String,
    /// The data directory (`--data-dir`, else `<name>.etcd` in the working directory).
    pub data_dir: PathBuf,
    /// A separate directory for the WAL (`--wal-dir`).
    pub dedicated_wal_dir: Option<PathBuf>,
    /// The in-memory Raft log is truncated each time this many entries have been applied.
    pub snapshot_count: u64,
    /// The number of applied entries that the in-memory Raft log keeps, so that slow followers can
    /// catch up without a snapshot.
    pub snapshot_catchup_entries: u64,
    /// The heartbeat interval in milliseconds, which is also the length of a Raft tick. Never 0.
    pub heartbeat_ms: u64,
    /// The election timeout in milliseconds. It is at least five heartbeat intervals, and at most
    /// 50 seconds.
    pub election_ms: u64,
    /// Whether a member that has just started may campaign before a full election timeout has
    /// passed.
    pub initial_election_tick_advance: bool,
    /// The URLs that the member listens on, and the socket options for them.
    pub listen: Listen,
    /// The maximum number of obsolete WAL files to keep for reuse (`--max-wals`). This can only
    /// lower castd's built-in limit. Zero leaves that limit unchanged.
    pub max_wals: u64,
    /// The space quota in bytes; `None` is unlimited.
    pub quota_backend_bytes: Option<u64>,
    /// The member defragments automatically when this many bytes of the store are unused. `None`
    /// disables automatic defragmentation.
    pub auto_defrag_threshold_bytes: Option<u64>,
    /// The size in bytes of the in-memory cache of stored values (`--memory-budget`). If `None`,
    /// the size is derived from the process's memory limit.
    pub memory_budget: Option<u64>,
    /// The memory that the member may plan with. No flag sets it. `None` means all memory that the
    /// process may use. This sizes the queues, the cache and the room for keys; it is no hard limit.
    /// `Member::start` refuses less than 64 MiB.
    pub memory_limit_bytes: Option<u64>,
    /// The number of CPU cores to use (`--cores`), which determines how many threads are started.
    /// `None` means all cores that the process may use.
    pub cores: Option<usize>,
    /// The maximum number of operations in a transaction.
    pub max_txn_ops: u64,
    /// The maximum size of a client request, in bytes.
    pub max_request_bytes: u64,
    /// The maximum number of HTTP/2 streams on a client connection.
    pub max_concurrent_streams: u32,
    /// The settings for keepalive pings on client connections.
    pub keepalive: KeepAlive,
    /// The read timeout of peer connections; at least five seconds.
    pub raft_read_timeout: Duration,
    /// The write timeout of peer connections; at least five seconds.
    pub raft_write_timeout: Duration,
    /// Whether outgoing peer connections use one of this member's advertised addresses as their
    /// source address (feature gate `SetMemberLocalAddr`).
    pub set_member_local_addr: bool,
    /// Whether the JSON gateway is enabled (`--enable-grpc-gateway`).
    pub enable_grpc_gateway: bool,
    /// Whether the v2 API is enabled (`--enable-v2`).
    pub enable_v2: bool,
    /// The origins that may make cross-origin requests (`--cors`). `*` allows every origin.
    pub cors_origins: Vec<String>,
    /// The host names that are accepted in HTTP requests (`--host-whitelist`). `*` allows every
    /// host name.
    pub host_whitelist: Vec<String>,
    /// Whether fsync is disabled. A power cut then loses data.
    pub unsafe_no_fsync: bool,

    /// The advertised peer URLs. The member id is derived from them.
    pub advertise_peer_urls: Vec<Url>,
    /// The advertised client URLs.
    pub advertise_client_urls: Vec<Url>,
    /// The initial members of a new cluster. With v2 or v3 discovery, it contains only this member.
    /// With SRV discovery, it is empty. It is also empty if the bootstrap flags are invalid, which
    /// is tolerated for a member that already has data.
    pub initial_cluster: InitialCluster,
    /// How the other members are found.
    pub discovery: Discovery,
    /// Whether the member bootstraps a cluster or joins one.
    pub initial_cluster_state: ClusterState,
    /// The token from which member and cluster ids are derived.
    pub initial_cluster_token: String,
    /// Whether membership changes that would lose quorum are rejected.
    pub strict_reconfig_check: bool,
    /// The maximum number of learners in the cluster.
    pub max_learners: u32,
    /// The options of `castd join`; `None` if the member was not started with that command.
    pub join: Option<super::JoinOptions>,
    /// Whether this member serves all requests while it is a learner.
    pub serve_as_learner: bool,
    /// Whether to start a new one-member cluster with the existing data.
    pub force_new_cluster: bool,
    /// Whether raft runs a pre-vote before elections.
    pub pre_vote: bool,
    /// The mode and the retention of automatic compaction.
    pub auto_compaction: AutoCompaction,

    /// The TLS settings for clients and peers.
    pub tls: TlsConfig,
    /// The authentication settings.
    pub auth: AuthConfig,

    /// Format and outputs of the log.
    pub log: LogConfig,
    /// The level of detail of `/metrics`.
    pub metrics: MetricsDetail,
    /// Whether CPU profiles are served. This is enabled by `--enable-pprof` and, as in etcd, by the
    /// log level `debug`.
    pub enable_pprof: bool,
    /// The settings for exporting traces; `None` if tracing is disabled.
    pub traces: Option<TraceOptions>,
    /// The values of all feature gates. This includes `AllAlpha` and `AllBeta`, the switches for
    /// all gates of one stage.
    pub features: Vec<Feature>,
    /// Whether a restarted member compares its store with its peers' stores before it serves
    /// clients.
    pub initial_corrupt_check: bool,
    /// The interval at which a leader compares the stores of all members; 0 disables it.
    pub corrupt_check_time: Duration,
    /// The interval at which the leader compares the hashes that the members computed during
    /// compaction. `None` disables the check.
    pub compact_hash_check_time: Option<Duration>,
    /// The interval at which a leader checks whether a downgrade has finished; 0 disables it.
    pub downgrade_check_time: Duration,
    /// Whether the leader writes the remaining TTLs of leases to the Raft log (feature gate
    /// `LeaseCheckpoint`).
    pub lease_checkpoint: bool,
    /// A request is logged with a warning if applying it takes longer than this duration.
    pub warning_apply_duration: Duration,
    /// A unary request is logged with a warning if it takes longer than this duration.
    pub warning_unary_request_duration: Duration,
    /// The maximum number of revisions removed in one batch of a compaction.
    pub compaction_batch_limit: u64,
    /// The pause between two batches of a compaction.
    pub compaction_sleep_interval: Duration,
    /// The interval of progress notifications on idle watches.
    pub watch_progress_notify_interval: Duration,
    /// Whether watchers that did not ask for progress notifications get them too.
    pub watch_progress_for_all: bool,
    /// The file that gets a line for each change.
    pub audit_log: Option<PathBuf>,
    /// The total size of that file and its older parts, in MiB; at least 5.
    pub audit_log_max_mib: u64,

    /// Log lines about the configuration, to be written once the logger is open.
    pub notices: Vec<Notice>,
}

/// The settings of `--enable-distributed-tracing`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TraceOptions {
    /// `host:port` of a collector that receives OTLP over gRPC without TLS.
    pub address: String,
    /// The OpenTelemetry attribute `service.name` of the exported traces.
    pub service_name: String,
    /// The OpenTelemetry attribute `service.instance.id`. An empty value is not exported.
    pub instance_id: String,
    /// The number of calls to trace out of every million. If a client sends its own sampling
    /// decision, that decision applies instead.
    pub samples_per_million: u32,
}

/// The settings of TLS.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct TlsConfig {
    /// The TLS options for connections from clients and metrics scrapers.
    pub client: TlsOptions,
    /// Whether to generate a certificate for the client listeners (`--auto-tls`).
    pub client_auto: bool,
    /// Whether metrics listeners skip the check that a client's certificate is valid for the
    /// client's address.
    pub skip_client_address: bool,
    /// The TLS options for connections between members.
    pub peer: TlsOptions,
    /// Whether to generate a certificate for the peer listeners (`--peer-auto-tls`).
    pub peer_auto: bool,
    /// Whether peer listeners skip the check that a peer's certificate is valid for the peer's
    /// address.
    pub skip_peer_address: bool,
    /// The number of years for which generated certificates are valid.
    pub self_signed_years: u32,
}

/// The authentication settings: tokens and password hashes.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct AuthConfig {
    /// The kind of token that a client receives when it logs in (`--auth-token`).
    pub tokens: TokenKind,
    /// The time after which an unused simple token expires.
    pub simple_token_ttl: Duration,
    /// The bcrypt cost factor for hashing passwords. bcrypt supports 4 to 31.
    pub bcrypt_cost: u32,
}

/// The value of `--auth-token`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TokenKind {
    /// etcd's simple tokens, which are random strings.
    Simple,
    /// JSON web tokens.
    Jwt(JwtOptions),
    /// Tokens are disabled. Users can authenticate only with client certificates.
    Disabled,
}

/// The listeners of a member.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Listen {
    /// The URLs to listen on for peers.
    pub peer_urls: Vec<Url>,
    /// The URLs to listen on for gRPC and HTTP requests from clients.
    pub client_urls: Vec<Url>,
    /// The URLs to listen on for HTTP requests from clients. If this list is not empty,
    /// `client_urls` serve only gRPC.
    pub client_http_urls: Vec<Url>,
    /// Additional listeners for metrics and health.
    pub metrics_urls: Vec<Url>,
    /// Whether listeners set `SO_REUSEPORT`.
    pub reuse_port: bool,
    /// Whether listeners set `SO_REUSEADDR`.
    pub reuse_address: bool,
}

/// The settings for keepalive pings on client connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeepAlive {
    /// The minimum time between two pings from a client. Zero means no minimum.
    pub min_time: Duration,
    /// The interval at which the server pings a client. Zero disables these pings.
    pub interval: Duration,
    /// The connection is closed if a server ping is not answered within this time. Zero disables
    /// the timeout.
    pub timeout: Duration,
}

/// How a new member finds the other members.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Discovery {
    /// The members are listed in `--initial-cluster`.
    Static,
    /// The members are looked up in DNS SRV records.
    Srv {
        /// The DNS domain whose SRV records are queried (`--discovery-srv`).
        domain: String,
        /// The suffix of the SRV service name, including its leading dash. Empty if
        /// `--discovery-srv-name` is not set.
        suffix: String,
    },
    /// The members register with a v2 discovery service (`--discovery`).
    V2 {
        /// The URL at which the members of the new cluster register.
        url: String,
    },
    /// The members register with a v3 discovery service (`--discovery-endpoints`).
    V3(Box<DiscoveryService>),
}

/// A running etcd cluster where the members of a new cluster register.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DiscoveryService {
    /// The token that identifies the new cluster in the discovery service.
    pub token: String,
    /// The client endpoints of the discovery service. Each is `host:port` or a URL.
    pub endpoints: Vec<String>,
    /// The timeout for connecting to the discovery service.
    pub dial_timeout: Duration,
    /// The timeout of one request to the discovery service.
    pub request_timeout: Duration,
    /// The interval of keepalive pings.
    pub keepalive_time: Duration,
    /// The timeout of a keepalive ping.
    pub keepalive_timeout: Duration,
    /// User and password, if the service requires authentication.
    pub credentials: Option<Credentials>,
    /// The TLS options for connections to the discovery service. `None` if TLS is not used.
    pub tls: Option<TlsOptions>,
}

/// The value of a feature gate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Feature {
    /// The name of the gate.
    pub name: &'static str,
    /// The gate's maturity stage: `ALPHA` or `BETA`.
    pub stage: &'static str,
    /// Whether the gate is on.
    pub enabled: bool,
}

/// The value of `--initial-cluster-state`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClusterState {
    /// The member bootstraps a new cluster.
    New,
    /// The member joins a running cluster.
    Existing,
}

impl ClusterState {
    /// Returns the state as it is written in `--initial-cluster-state`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::New => "new",
            Self::Existing => "existing",
        }
    }
}

/// How much history automatic compaction keeps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AutoCompaction {
    /// Automatic compaction is disabled.
    Off,
    /// Keeps the revisions whose age is less than this duration.
    Periodic(Duration),
    /// Keeps this many of the latest revisions.
    Revision(u64),
}

/// The level of detail of `/metrics`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MetricsDetail {
    /// All metrics except the histograms of gRPC methods.
    Basic,
    /// All metrics.
    Extensive,
}

impl Config {
    /// The duration of a raft tick.
    pub fn heartbeat(&self) -> Duration {
        Duration::from_millis(self.heartbeat_ms)
    }

    /// The election timeout in ticks, rounded down.
    pub fn election_ticks(&self) -> u64 {
        self.election_ms / self.heartbeat_ms
    }

    /// The election timeout, rounded down to whole ticks, because Raft measures time in ticks.
    pub fn election_timeout(&self) -> Duration {
        Duration::from_millis(self.election_ticks() * self.heartbeat_ms)
    }

    /// The timeout of client requests: five seconds for queueing and disk I/O, plus twice the
    /// election timeout.
    pub fn request_timeout(&self) -> Duration {
        castd_actors::framework::request_timeout(self.election_timeout())
    }

    /// The directory with all data of the member: `<data-dir>/member`.
    pub fn member_dir(&self) -> PathBuf {
        self.data_dir.join("member")
    }

    /// The WAL directory: `--wal-dir`, or `<data-dir>/member/wal`.
    pub fn wal_dir(&self) -> PathBuf {
        match &self.dedicated_wal_dir {
            Some(dir) => dir.clone(),
            None => self.member_dir().join("wal"),
        }
    }

    /// The directory for checkpoints (the member's state saved on disk): `<data-dir>/member/snap`.
    pub fn snap_dir(&self) -> PathBuf {
        self.member_dir().join("snap")
    }
}
