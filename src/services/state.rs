//! The state that all requests share: the actor system, options, metrics and limits.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use castd_actors::actor_system::ActorSystem;
use castd_actors::framework::ticks;
use castd_actors::messages::audit_log::Origin;
use castd_storage::{Error, MemberId};
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use prometheus::Registry;
use tokio::sync::{Semaphore, watch};

use super::lease_ids::LeaseIds;
use super::read_threads::ReadThreads;
use crate::auth::{Passwords, Tokens};
use crate::diagnostics::{self, Diagnostics, Observer, Traces};
use crate::limits::Limits;
use crate::memory::{MemoryMonitor, Pools};
use crate::metrics::{Metrics, V2Reads};

/// A received gRPC message may exceed `--max-request-bytes` by this many bytes, as in etcd.
pub(crate) const MESSAGE_OVERHEAD_BYTES: usize = 512 * 1024;

/// After this many election timeouts without a leader, the member ends the streams that require a
/// leader.
const LEADERLESS_TIMEOUTS: u32 = 3;

/// The maximum number of large responses that one connection sends piece by piece at the same time.
/// Each such response needs about 100 KiB of buffers.
const LARGE_RESPONSES_MAX: usize = 128;

/// Configuration of the services.
#[derive(Clone, Debug)]
pub struct ServiceOptions {
    /// The etcd version this member is compatible with: `3.7.1`.
    pub version: String,
    /// The maximum size of a proposal. A received gRPC message may be 512 KiB larger.
    pub max_request_bytes: usize,
    /// The number of threads for backups.
    pub backups_max: usize,
    /// The owner of the memory that all clients share.
    pub memory: MemoryMonitor,
    /// The maximum number of operations in a transaction.
    pub max_txn_ops: usize,
    /// How long a member waits for a heartbeat before it calls an election.
    pub election_timeout: Duration,
    /// A request that takes longer than this is logged as slow.
    pub slow_request: Duration,
    /// A read that takes longer than this is logged as slow. The warning has the same text as
    /// etcd's warning about a slow apply.
    pub slow_apply: Duration,
    /// Receives the tracing spans of calls. `None` if distributed tracing is off.
    pub traces: Option<Traces>,
    /// Whether to keep histograms of handling times for each method.
    pub extensive_metrics: bool,
    /// Whether a client that sends no token is authenticated by its TLS certificate
    /// (`--client-cert-auth`). The certificate's common name is then the user name.
    pub accepts_certificates: bool,
    /// Creates and verifies auth tokens.
    pub tokens: Arc<Tokens>,
    /// Hashes and verifies passwords.
    pub passwords: Arc<Passwords>,
    /// The rules that limit clients.
    pub limits: Arc<Limits>,
    /// Whether proposals carry their client's address, for the audit log.
    pub is_audited: bool,
}

impl ServiceOptions {
    /// The maximum size of a received gRPC message.
    pub fn max_message_bytes(&self) -> usize {
        self.max_request_bytes.saturating_add(MESSAGE_OVERHEAD_BYTES)
    }

    /// The time limit for a proposal or a read index request.
    pub fn request_timeout(&self) -> Duration {
        castd_actors::framework::request_timeout(self.election_timeout)
    }
}

impl Default for ServiceOptions {
    fn default() -> Self {
        const BCRYPT_COST: u32 = 10;
        Self {
            version: "3.7.1".to_owned(),
            max_request_bytes: 1536 * 1024,
            backups_max: 4,
            memory: MemoryMonitor::default(),
            max_txn_ops: 128,
            election_timeout: Duration::from_secs(1),
            slow_request: Duration::from_millis(300),
            slow_apply: Duration::from_millis(100),
            traces: None,
            extensive_metrics: false,
            accepts_certificates: false,
            tokens: Arc::new(Tokens::Simple),
            passwords: Arc::new(Passwords::new(BCRYPT_COST)),
            limits: Arc::default(),
            is_audited: false,
        }
    }
}

/// The phases of a shutdown.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Phase {
    /// Not shutting down.
    Serving,
    /// New connections are rejected, streams end, and requests in progress are completed.
    Draining,
    /// Open connections are closed.
    Closed,
}

/// The state that all requests share. Clients cannot change any of it.
#[derive(Clone)]
pub struct Services {
    pub(crate) actors: ActorSystem,
    pub(crate) options: Arc<ServiceOptions>,
    pub(crate) metrics: Arc<Metrics>,
    /// All metrics of the member.
    pub(super) registry: Registry,
    /// Collects diagnostics about this connection's requests.
    pub(crate) observer: Arc<Observer>,
    pub(super) lease_ids: Arc<LeaseIds>,
    pub(super) read_threads: Arc<ReadThreads>,
    /// Limits the number of large responses that one connection sends at the same time.
    pub(super) large_responses: Arc<Semaphore>,
    /// The common name in the client's TLS certificate, which serves as a user name. `None` without
    /// a certificate, or without `--client-cert-auth`.
    pub(crate) common_name: Option<Arc<str>>,
    /// Whether a large response is sent twice. The JSON gateway uses the first copy, the preview,
    /// only to compute the response's length. See [pieces](super::pieces).
    pub(crate) sends_previews: bool,
    /// Counts the reads through the v2 API.
    pub(crate) v2_reads: Arc<V2Reads>,
    pub(crate) started: SystemTime,
    /// The leader that the [`LeaderMonitor`] saw last.
    pub(crate) leader: watch::Receiver<KnownLeader>,
    /// Whether the client listeners accept connections. The member is not ready until they do.
    pub(crate) accepts_clients: watch::Receiver<bool>,
    phase: watch::Receiver<Phase>,
    leader_losses: watch::Receiver<u64>,
    leader_losses_for_keys: watch::Receiver<u64>,
}

impl Services {
    pub(crate) fn new(
        actors: ActorSystem,
        options: ServiceOptions,
        metrics: Arc<Metrics>,
        registry: Registry,
        phase: watch::Receiver<Phase>,
        accepts_clients: watch::Receiver<bool>,
        leader_monitor: &LeaderMonitor,
    ) -> Self {
        let member_id = actors.identity().member_id;
        let settings = diagnostics::Settings {
            slow_request: options.slow_request,
            slow_apply: options.slow_apply,
            traces: options.traces.clone(),
        };
        let diagnostics =
            Diagnostics::new(settings, Arc::clone(&metrics), actors.store_counters().clone());
        Self {
            registry,
            observer: diagnostics.add_thread(),
            lease_ids: Arc::new(LeaseIds::new(member_id, SystemTime::now())),
            read_threads: Arc::new(ReadThreads::new(
                metrics.services.long_reads.clone(),
                options.backups_max,
            )),
            large_responses: Arc::new(Semaphore::new(LARGE_RESPONSES_MAX)),
            common_name: None,
            sends_previews: false,
            v2_reads: Arc::default(),
            started: SystemTime::now(),
            leader: leader_monitor.leader.subscribe(),
            leader_losses: leader_monitor.losses.count.subscribe(),
            leader_losses_for_keys: leader_monitor.losses_for_keys.count.subscribe(),
            actors,
            options: Arc::new(options),
            metrics,
            accepts_clients,
            phase,
        }
    }

    /// Returns a copy for one network thread. `actors` is that thread's own handle to the actor
    /// system.
    pub(crate) fn for_thread(&self, actors: ActorSystem) -> Self {
        Self { actors, observer: self.observer.diagnostics.add_thread(), ..self.clone() }
    }

    /// Returns a copy for one connection. The copy has its own limits for large responses and for
    /// writes. `common_name` is from the client's TLS certificate, if there is one.
    pub(crate) fn for_connection(
        &self,
        remote: Option<SocketAddr>,
        common_name: Option<String>,
    ) -> Self {
        let remote = remote.map(|from| SocketAddr::new(from.ip().to_canonical(), from.port()));
        let mut actors = self.actors.for_connection();
        if self.options.is_audited {
            let address = remote.map_or_else(|| "unix".to_owned(), |from| from.to_string());
            actors = actors.with_origin(Origin { address, certificate: common_name.clone() });
        }
        let common_name =
            if self.options.accepts_certificates { common_name.map(Arc::from) } else { None };
        let large_responses = Arc::new(Semaphore::new(LARGE_RESPONSES_MAX));
        let observer = self.observer.for_connection(remote, common_name.as_ref());
        Self { actors, observer, large_responses, common_name, ..self.clone() }
    }

    /// Whether a request without a token would be authenticated as the user named in the client's
    /// certificate.
    pub(crate) fn certificate_is_user(&self) -> bool {
        let has_name = self.common_name.as_deref().is_some_and(|name| !name.is_empty());
        has_name && self.actors.view().cluster().auth.is_enabled()
    }

    pub(crate) fn pools(&self) -> &Pools {
        self.options.memory.pools()
    }

    pub(crate) fn phase(&self) -> watch::Receiver<Phase> {
        self.phase.clone()
    }

    /// Returns a future that resolves when a newly opened stream has to be ended. Its output is the
    /// reason:
    /// - `Stopped` when the member shuts down.
    /// - `NoLeader` when the member has had no leader for too long, if `requires_leader` is set.
    /// - `Quarantined` when the member is quarantined, if `uses_keys` is set.
    pub(crate) fn stream_interruption(
        self: &Arc<Self>,
        requires_leader: bool,
        uses_keys: bool,
    ) -> BoxFuture<'static, Error> {
        let services = Arc::clone(self);
        let losses = if uses_keys { &self.leader_losses_for_keys } else { &self.leader_losses };
        let mut leader_losses = future_changes(losses);
        Box::pin(async move {
            let mut phase = services.phase();
            // This future is created inside the async block. If the block captured it from outside,
            // the block would need memory for it twice.
            let quarantine = services.actors.wait_for_quarantine();
            let shutdown = phase.wait_for(|phase| *phase > Phase::Serving);
            let leader_loss = async {
                // `changed` fails once the `LeaderMonitor` has stopped during a shutdown. That is
                // not a loss of the leader, so keep waiting.
                if !requires_leader || leader_losses.changed().await.is_err() {
                    std::future::pending::<()>().await;
                }
            };
            tokio::select! {
                _ = shutdown => Error::Stopped,
                () = leader_loss => Error::NoLeader,
                () = quarantine, if uses_keys => Error::Quarantined,
            }
        })
    }
}

/// Clones `receiver` so that the clone reports only future changes. A plain clone would also report
/// the changes that `receiver` has not seen, so an old loss of the leader would end a new stream.
fn future_changes<T>(receiver: &watch::Receiver<T>) -> watch::Receiver<T> {
    let mut receiver = receiver.clone();
    receiver.mark_unchanged();
    receiver
}

/// The current leader, and the time at which this member learned of it.
#[derive(Clone, Copy)]
pub(crate) struct KnownLeader {
    /// The leader's id; [`MemberId::NONE`] if there is no leader.
    pub(crate) id: MemberId,
    /// When the [`LeaderMonitor`] noticed the change of leader.
    pub(crate) since: SystemTime,
}

/// Counts how often a member has been without a leader for [`LEADERLESS_TIMEOUTS`].
#[derive(Default)]
struct LeaderLosses {
    /// Each change of this counter ends the streams that require a leader.
    count: watch::Sender<u64>,
    leaderless_timeouts: u32,
}

impl LeaderLosses {
    /// Call it once per election timeout.
    fn check(&mut self, has_leader: bool) {
        self.leaderless_timeouts = if has_leader { 0 } else { self.leaderless_timeouts + 1 };
        if self.leaderless_timeouts >= LEADERLESS_TIMEOUTS {
            self.count.send_modify(|count| *count += 1);
        }
    }
}

/// Detects that this member has no leader, and then notifies the streams that require one. Streams
/// are expensive to reopen, so they are notified only after several election timeouts without a
/// leader.
pub(crate) struct LeaderMonitor {
    losses: LeaderLosses,
    /// For the streams that use keys, a member that a stalled disk has left behind has no leader
    /// either. Such a member can still forward keep-alives.
    losses_for_keys: LeaderLosses,
    leader: watch::Sender<KnownLeader>,
}

impl LeaderMonitor {
    /// Creates the monitor. It checks nothing until [`run`](Self::run) is called.
    pub(crate) fn new() -> Self {
        let leader =
            watch::Sender::new(KnownLeader { id: MemberId::NONE, since: SystemTime::now() });
        Self { losses: LeaderLosses::default(), losses_for_keys: LeaderLosses::default(), leader }
    }

    /// Checks once per election timeout whether this member has a leader. Runs until the future is
    /// dropped.
    pub(crate) async fn run(mut self, actors: ActorSystem, election_timeout: Duration) {
        let mut ticks = std::pin::pin!(ticks(election_timeout));
        while ticks.next().await.is_some() {
            let status = actors.raft_status();
            let leader = status.leader;
            if leader != self.leader.borrow().id {
                self.leader.send_replace(KnownLeader { id: leader, since: SystemTime::now() });
            }
            self.losses.check(leader != MemberId::NONE);
            self.losses_for_keys.check(status.keeps_up_with_leader());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_stream_ignores_past_leader_loss() {
        let (losses, receiver) = watch::channel(0);
        losses.send_modify(|losses| *losses += 1);
        let stream = future_changes(&receiver);
        assert!(!stream.has_changed().unwrap());
        losses.send_modify(|losses| *losses += 1);
        assert!(stream.has_changed().unwrap());
    }
}
