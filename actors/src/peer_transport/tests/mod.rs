//! Tests that run several members in one process, connected by in-memory sockets. The tests use
//! tokio's paused clock, unless they need real sockets or the threads that encode and decode a
//! snapshot.

mod admission;
mod directions;
mod etcd;
mod lanes;
pub(super) mod network;
mod outages;
mod questions;
mod relay;
mod snapshots;
mod ways;

use std::collections::VecDeque;
use std::future::Future;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use actix::{Actor, Addr};
use bytes::Bytes;
use castd_proto::castdpb::peer_client::PeerClient;
use castd_proto::castdpb::{Answer, Question};
use castd_storage::cluster::{ClusterState, MemberInfo};
use castd_storage::damage::Damage;
use castd_storage::mvcc::{Store, View};
use castd_storage::snapshot::Export;
use castd_storage::wal::Identity;
use castd_storage::{ClusterId, Error, LogIndex, MemberId, Term};
use futures_util::future::BoxFuture;
use futures_util::{FutureExt, StreamExt};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use hyper_util::service::TowerToHyperService;
use prometheus::Registry;
use raft::eraftpb::{Entry, Message, MessageType};
use tokio::sync::{mpsc, oneshot};
use tonic::transport::Channel;

use self::network::{Listener, dial, listen};
use self::relay::{Mode, Relay};
use super::http2::{STREAM_WINDOW_BYTES, SilenceLimits, SilenceTimeout, called_timeouts};
use super::messages::{LinkMessage, Notice, Protocol};
use super::*;
use crate::framework::{Driver, Inbox, Mailbox, MailboxRegistry, Published, Publisher, Runtime};
use crate::messages::exit::ExitSender;
use crate::messages::peer_transport::{PeerMessage, PeerStatus};
use crate::messages::raft_node::RaftInbound;

const CLUSTER_ID: ClusterId = ClusterId::new(0xc1);
const OTHER_CLUSTER_ID: ClusterId = ClusterId::new(0xdead);
const A: MemberId = MemberId::new(0xa);
const B: MemberId = MemberId::new(0xb);
const C: MemberId = MemberId::new(0xc);

/// Fails the test if the future takes too long.
async fn with_timeout<F: Future>(future: F) -> F::Output {
    tokio::time::timeout(Duration::from_secs(30), future)
        .await
        .expect("the future completes in time")
}

/// What a test member's [`SnapshotSource`] does when it is asked to export a snapshot.
enum ExportAction {
    Return(Box<Export>),
    Fail,
    Panic,
}

struct Source(Published<ExportAction>);

impl SnapshotSource for Source {
    fn export(&self) -> BoxFuture<'_, Result<Export, Error>> {
        Box::pin(async {
            match self.0.get().as_ref() {
                ExportAction::Return(export) => Ok(Export::clone(export)),
                ExportAction::Fail => Err(Error::Stopped),
                ExportAction::Panic => panic!("injected by the test"),
            }
        })
    }

    fn report_damage(&self, damage: Damage) {
        panic!("{damage}");
    }
}

/// Answers all questions with the same result.
struct FixedAnswer(Published<Result<Answer, Error>>);

impl QuestionHandler for FixedAnswer {
    fn answer(&self, _: MemberId, _: Question) -> BoxFuture<'_, Result<Answer, Error>> {
        Box::pin(std::future::ready(self.0.get().as_ref().clone()))
    }
}

fn settings(cluster_id: ClusterId, member_id: MemberId) -> PeerSettings {
    let identity = Identity { cluster_id, member_id };
    let tick = Duration::from_millis(100);
    PeerSettings {
        connect_timeout: Duration::from_secs(5),
        ..PeerSettings::new(identity, "3.7.0", tick, 10 * tick)
    }
}

/// A member that consists of a PeerTransport and a listening PeerService. It has no raft; the test
/// sends and receives the raft messages instead.
struct TestMember {
    settings: PeerSettings,
    raft: Mailbox<RaftInbound>,
    inbound: Inbox<RaftInbound>,
    queued: VecDeque<RaftInbound>,
    transport: Mailbox<PeerMessage>,
    notices: mpsc::Receiver<Notice>,
    status: Published<PeerStatus>,
    view: Publisher<View>,
    source: Publisher<ExportAction>,
    answer: Publisher<Result<Answer, Error>>,
    service: PeerService,
    registry: Registry,
    address: SocketAddr,
    _actor: Addr<Driver<PeerTransport>>,
}

impl TestMember {
    async fn start(settings: PeerSettings) -> Self {
        let mailboxes = MailboxRegistry::default();
        let (raft, inbound) = mailboxes.mailbox("raft_inbound", 64);
        let (transport, messages) = mailboxes.mailbox("peer_transport", 1024);
        let view =
            Publisher::new(Store::default().view(LogIndex::new(1), Term::new(1), Arc::default()));
        let status = StatusReporter::new(raft.clone());
        let source = Publisher::new(ExportAction::Fail);
        let registry = Registry::new();
        let known_callers = Publisher::new(Default::default());
        let metrics = PeerMetrics::new(&registry, known_callers.reader()).unwrap();
        let status_reader = status.reader();
        let edges = PeerEdges {
            raft: raft.clone(),
            status,
            known_callers,
            exit: ExitSender::new().0,
            view: view.reader(),
            snapshots: Arc::new(Source(source.reader())),
        };
        let parts = PeerParts { settings: settings.clone(), edges, messages, metrics };
        let mut actor = PeerTransport::new(parts, &mailboxes);
        // A task forwards each notice from the links to the PeerTransport actor, and then sends a
        // copy to the test.
        let (to_test, notices) = mpsc::channel(1024);
        let (to_actor, forwarded) = mailboxes.mailbox("notices", 1024);
        let mut notice_inbox = std::mem::replace(&mut actor.link_inbox, forwarded);
        tokio::spawn(async move {
            while let Some(batch) = notice_inbox.next().await {
                for message in batch {
                    let copy = match &message {
                        LinkMessage::Notice(notice) => Some(notice.clone()),
                        _ => None,
                    };
                    to_actor.send(message).await.unwrap();
                    if let Some(copy) = copy {
                        to_test.send(copy).await.unwrap();
                    }
                }
            }
        });
        let answer = Publisher::new(Err(Error::NotLeader));
        let service = actor.serve(Arc::new(FixedAnswer(answer.reader())));
        let actor = Driver::new(actor, &Runtime::default()).start();
        let (address, listener) = listen();
        tokio::spawn(serve(listener, service.clone()));
        Self {
            settings,
            raft,
            inbound,
            queued: VecDeque::new(),
            transport,
            notices,
            status: status_reader,
            view,
            source,
            answer,
            service,
            registry,
            address,
            _actor: actor,
        }
    }

    /// A client of the member's service.
    async fn client(&self) -> PeerClient<Channel> {
        let url = format!("http://{}", self.address);
        let endpoint = Channel::from_shared(url.clone()).unwrap();
        let connect =
            move |_| std::future::ready(dial(&url).map(TokioIo::new).ok_or("no listener"));
        PeerClient::new(endpoint.connect_with_connector(tower::service_fn(connect)).await.unwrap())
    }

    fn post(&self, message: PeerMessage) {
        self.transport.try_send(message).unwrap();
    }

    /// Sets the members of the cluster: this member, and the member `id` at `address`.
    fn set_peer(&self, id: MemberId, address: SocketAddr) {
        self.set_peer_urls(id, vec![format!("http://{address}")]);
    }

    fn set_peer_urls(&self, id: MemberId, peer_urls: Vec<String>) {
        let own_id = self.settings.identity.member_id;
        let member = |id, peer_urls| (id, MemberInfo { id, peer_urls, ..MemberInfo::default() });
        let own_urls = vec![format!("http://{}", self.address)];
        let members = [member(own_id, own_urls), member(id, peer_urls)].into();
        let cluster = ClusterState { members, ..ClusterState::default() };
        self.post(PeerMessage::Members(Arc::new(cluster)));
    }

    fn send(&self, messages: Vec<Message>) {
        self.post(PeerMessage::Send(messages));
    }

    /// Waits for the next message to raft, other than a change of a connection.
    async fn next_inbound(&mut self) -> RaftInbound {
        loop {
            while let Some(next) = self.queued.pop_front() {
                if !matches!(
                    next,
                    RaftInbound::Connected(_)
                        | RaftInbound::Disconnected(_)
                        | RaftInbound::EtcdPeers(_)
                ) {
                    return next;
                }
            }
            self.queued
                .extend(with_timeout(self.inbound.next()).await.expect("the service is running"));
        }
    }

    /// Whether [`Self::next_inbound`] would return at once.
    fn has_inbound(&mut self) -> bool {
        self.next_inbound().now_or_never().is_some()
    }

    /// Discards all messages to raft until the future is dropped.
    async fn discard_inbound(&mut self) {
        while self.inbound.next().await.is_some() {}
    }

    /// Waits for at least `count` raft messages of other members, and ignores everything else.
    async fn receive_messages(&mut self, count: usize) -> Vec<Message> {
        let mut messages = Vec::new();
        while messages.len() < count {
            if let RaftInbound::Step(more) = self.next_inbound().await {
                messages.extend(more);
            }
        }
        messages
    }

    /// Waits for a matching notice, and ignores others.
    async fn wait_for_notice(&mut self, wanted: impl Fn(&Notice) -> bool) -> Notice {
        with_timeout(async {
            loop {
                let notice = self.notices.recv().await.expect("the notices are forwarded");
                if wanted(&notice) {
                    return notice;
                }
            }
        })
        .await
    }

    async fn wait_connected(&mut self) {
        self.wait_for_notice(|notice| matches!(notice, Notice::Connected { .. })).await;
    }

    async fn wait_disconnected(&mut self) {
        self.wait_for_notice(|notice| matches!(notice, Notice::Disconnected { .. })).await;
    }

    async fn ask(&self, to: MemberId, question: Question) -> Result<Answer, Error> {
        let (reply, answer) = oneshot::channel();
        self.post(PeerMessage::Ask { to, question, token: None, reply });
        with_timeout(answer).await.expect("every question is answered")
    }

    /// Waits until the transport has handled all earlier messages.
    async fn flush(&self) {
        assert_eq!(
            self.ask(MemberId::new(u64::MAX), Question::default()).await,
            Err(Error::NoLeader)
        );
    }

    /// The sum of a counter or gauge over all labels.
    fn metric(&self, name: &str) -> u64 {
        let families = self.registry.gather();
        let family = families.iter().find(|family| family.name() == name);
        let metrics = family.map(|family| family.get_metric()).unwrap_or_default();
        let value = |metric: &prometheus::proto::Metric| {
            metric.get_counter().get_value() + metric.get_gauge().get_value()
        };
        metrics.iter().map(value).sum::<f64>() as u64
    }
}

async fn serve(listener: Listener, service: PeerService) {
    serve_routes(listener, service.http_routes().fallback_service(service.grpc_routes())).await;
}

/// Serves `routes` with the same HTTP/2 window and the same timeouts as a real member's peer
/// listener.
async fn serve_routes(mut listener: Listener, routes: axum::Router) {
    let routes = TowerToHyperService::new(routes);
    let defaults = settings(CLUSTER_ID, B);
    let (ping_interval, silence_max) = called_timeouts(defaults.keepalive_timeout);
    let limits =
        SilenceLimits { http2: Some(silence_max), http1_write: Some(defaults.etcd.write_timeout) };
    while let Some(socket) = listener.recv().await {
        let socket = SilenceTimeout::accepted(socket, limits);
        let routes = routes.clone();
        tokio::spawn(async move {
            let mut builder = auto::Builder::new(TokioExecutor::new());
            builder
                .http2()
                .timer(TokioTimer::new())
                .keep_alive_interval(ping_interval)
                .initial_stream_window_size(STREAM_WINDOW_BYTES)
                .initial_connection_window_size(2 * STREAM_WINDOW_BYTES);
            builder.serve_connection_with_upgrades(TokioIo::new(socket), routes).await.ok()
        });
    }
}

/// Starts members A and B. A reaches B through the returned relay.
async fn pair() -> (TestMember, TestMember, Relay) {
    pair_with(settings(CLUSTER_ID, A)).await
}

async fn pair_with(settings_of_a: PeerSettings) -> (TestMember, TestMember, Relay) {
    let b = TestMember::start(settings(CLUSTER_ID, B)).await;
    let a = TestMember::start(settings_of_a).await;
    let relay = Relay::start(b.address).await;
    a.set_peer(B, relay.address);
    (a, b, relay)
}

/// Starts members A and B, each behind a relay. Returns A, B, the relay to B, and the relay to A.
async fn relayed_pair(
    to_b_mode: Mode,
    to_a_mode: Mode,
    configure: fn(&mut PeerSettings),
) -> (TestMember, TestMember, Relay, Relay) {
    let mut all = [A, B].map(|id| settings(CLUSTER_ID, id));
    for settings in &mut all {
        configure(settings);
    }
    let [a, b] = all.map(TestMember::start);
    let mut a = a.await;
    let mut b = b.await;
    let to_a = Relay::start(a.address).await;
    let to_b = Relay::start(b.address).await;
    // Each member must announce its relay's address as its own. Members also dial the URLs that
    // their callers announce, and would otherwise bypass the relays.
    a.address = to_a.address;
    b.address = to_b.address;
    to_b.set(to_b_mode);
    to_a.set(to_a_mode);
    a.set_peer(B, b.address);
    b.set_peer(A, a.address);
    (a, b, to_b, to_a)
}

/// Sends a message repeatedly until it arrives. Waiting for `Notice::Connected` would not be
/// enough, because that notice covers only the connection for heartbeats (the urgent lane).
async fn deliver(from: &TestMember, to: &mut TestMember, message: Message) {
    let mut repeats = tokio::time::interval(Duration::from_millis(20));
    with_timeout(async {
        loop {
            tokio::select! {
                _ = repeats.tick() => from.send(vec![message.clone()]),
                received = to.receive_messages(1) => if received.contains(&message) { return },
            }
        }
    })
    .await;
}

fn message(kind: MessageType, index: u64) -> Message {
    Message {
        msg_type: kind.into(),
        from: A.get(),
        to: B.get(),
        index,
        term: 3,
        ..Message::default()
    }
}

fn heartbeat(index: u64) -> Message {
    message(MessageType::MsgHeartbeat, index)
}

fn append(index: u64, bytes: usize) -> Message {
    let data = Bytes::from(vec![index as u8; bytes]);
    let entry = Entry { index, term: 3, data, ..Entry::default() };
    Message { entries: vec![entry], ..message(MessageType::MsgAppend, index) }
}

fn indexes(messages: &[Message]) -> Vec<u64> {
    messages.iter().map(|message| message.index).collect()
}
