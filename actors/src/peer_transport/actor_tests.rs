//! Tests of when PeerTransport creates and removes a peer's link and metrics.

use castd_storage::cluster::MemberInfo;
use castd_storage::damage::Damage;
use castd_storage::mvcc::Store;
use castd_storage::snapshot::Export;
use castd_storage::wal::Identity;
use castd_storage::{Error, LogIndex};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use prometheus::Registry;

use super::*;
use crate::framework::MailboxRegistry;
use crate::messages::exit::ExitSender;

struct NoSnapshots;

impl SnapshotSource for NoSnapshots {
    fn export(&self) -> BoxFuture<'_, Result<Export, Error>> {
        std::future::ready(Err(Error::Stopped)).boxed()
    }

    fn report_damage(&self, damage: Damage) {
        panic!("{damage}");
    }
}

const SECOND: Duration = Duration::from_secs(1);

const fn id(number: u64) -> MemberId {
    MemberId::new(number)
}

/// Creates the PeerTransport of member 1, in a cluster of the members 1 and 2. The link to a caller
/// outside the cluster is stopped after six idle seconds.
fn transport() -> (PeerTransport, Registry) {
    let mailboxes = MailboxRegistry::default();
    let (raft, _) = mailboxes.mailbox("raft_inbound", 64);
    let (_, messages) = mailboxes.mailbox("peer_transport", 64);
    let registry = Registry::new();
    let known_callers = Publisher::new(Default::default());
    let metrics = PeerMetrics::new(&registry, known_callers.reader()).unwrap();
    let edges = PeerEdges {
        status: StatusReporter::new(raft.clone()),
        raft,
        known_callers,
        exit: ExitSender::new().0,
        view: Published::new(Store::default().view(LogIndex::new(1), Term::new(1), Arc::default())),
        snapshots: Arc::new(NoSnapshots),
    };
    let identity = Identity { cluster_id: ClusterId::new(1), member_id: id(1) };
    let mut settings = PeerSettings::new(identity, "3.7.0", SECOND / 10, SECOND);
    settings.keepalive_timeout = 2 * SECOND;
    let mut transport =
        PeerTransport::new(PeerParts { settings, edges, messages, metrics }, &mailboxes);
    transport.handle(PeerMessage::Members(Arc::new(cluster([1, 2]))));
    (transport, registry)
}

fn cluster<const N: usize>(ids: [u64; N]) -> ClusterState {
    let member = |number| MemberInfo {
        id: id(number),
        peer_urls: unreachable_urls(number),
        ..MemberInfo::default()
    };
    let members = ids.map(|number| (id(number), member(number))).into();
    ClusterState { members, ..ClusterState::default() }
}

fn unreachable_urls(number: u64) -> Vec<String> {
    vec![format!("http://127.0.0.1:1/{number}")]
}

fn linked_peers(transport: &PeerTransport) -> Vec<u64> {
    transport.links.keys().map(|peer| peer.get()).collect()
}

/// Returns the ids of all peers that appear in metric labels, without duplicates. The result always
/// includes the local member (id 1), which also has a series for itself.
fn peer_labels(registry: &Registry) -> Vec<String> {
    let families = registry.gather();
    let metrics = families.iter().flat_map(|family| family.get_metric());
    let labels = metrics.flat_map(|metric| metric.get_label());
    let theirs = labels.filter(|label| matches!(label.name(), "Remote" | "To" | "From"));
    let mut names: Vec<String> = theirs.map(|label| label.value().to_owned()).collect();
    names.sort();
    names.dedup();
    names
}

#[actix::test]
async fn idle_unknown_peer_is_removed_with_its_metrics() {
    let (mut transport, registry) = transport();
    let start = Instant::now();
    transport.handle_call(id(0xa), unreachable_urls(0xa), start);
    transport.handle_call(id(0xb), unreachable_urls(0xb), start);
    transport.metrics.caller(id(0xa)).received_bytes.inc_by(10);
    assert_eq!(linked_peers(&transport), [2, 0xa, 0xb]);
    assert_eq!(peer_labels(&registry), ["1", "2", "a", "b"]);
    transport.handle_call(id(0xa), unreachable_urls(0xa), start + 5 * SECOND);
    transport.expire_unknown_peers(start + 7 * SECOND);
    assert_eq!(linked_peers(&transport), [2, 0xa]);
    assert_eq!(peer_labels(&registry), ["1", "2", "a"]);
    transport.expire_unknown_peers(start + 60 * SECOND);
    assert_eq!(linked_peers(&transport), [2], "an idle member keeps its link");
    assert_eq!(peer_labels(&registry), ["1", "2"]);
}

#[actix::test]
async fn new_unknown_peer_gets_a_link_when_there_are_too_many() {
    let (mut transport, registry) = transport();
    let start = Instant::now();
    for number in 100..200 {
        transport.handle_call(id(number), unreachable_urls(number), start);
    }
    transport.handle_call(id(0xa), unreachable_urls(0xa), start + SECOND);
    assert!(transport.links.contains_key(&id(0xa)));
    assert_eq!((transport.links.len(), peer_labels(&registry).len()), (17, 18));
}

#[actix::test]
async fn unknown_peer_keeps_its_link_while_raft_sends_to_it() {
    let (mut transport, _) = transport();
    let start = Instant::now();
    transport.handle_call(id(0xa), unreachable_urls(0xa), start);
    transport.keep_unknown_peer(id(0xa), start + 5 * SECOND);
    transport.expire_unknown_peers(start + 10 * SECOND);
    assert_eq!(linked_peers(&transport), [2, 0xa]);
    transport.expire_unknown_peers(start + 20 * SECOND);
    assert_eq!(linked_peers(&transport), [2]);
    transport.keep_unknown_peer(id(0xb), start + 30 * SECOND);
    transport.keep_unknown_peer(id(0xa), start + 30 * SECOND);
    assert_eq!(linked_peers(&transport), [2, 0xa]);
    assert_eq!(transport.links[&id(0xa)].urls, unreachable_urls(0xa));
    // The link to a member does not expire.
    transport.handle(PeerMessage::Members(Arc::new(cluster([1, 2, 0xa]))));
    transport.expire_unknown_peers(start + 60 * SECOND);
    assert_eq!(linked_peers(&transport), [2, 0xa]);
}

#[actix::test]
async fn unknown_peer_that_calls_again_updates_its_urls() {
    let (mut transport, _) = transport();
    let start = Instant::now();
    transport.handle_call(id(0xa), unreachable_urls(1), start);
    transport.handle_call(id(0xa), unreachable_urls(0xa), start);
    assert_eq!(transport.links[&id(0xa)].urls, unreachable_urls(0xa));
    transport.handle_call(id(2), unreachable_urls(7), start);
    assert_eq!(transport.links[&id(2)].urls, unreachable_urls(2), "set by the cluster");
}

#[actix::test]
async fn callers_without_a_link_share_one_label() {
    let (transport, registry) = transport();
    let early = transport.metrics.caller(id(3));
    for number in 100..200 {
        transport.metrics.caller(id(number)).received_bytes.inc_by(1);
    }
    early.received_bytes.inc_by(1);
    assert_eq!(peer_labels(&registry), ["1", "2", "unknown"]);
    // Once the caller is in `known_callers`, its open stream is counted under the caller's own
    // metric label.
    transport.edges.known_callers.set(Arc::new([id(2), id(3)].into()));
    early.received_bytes.inc_by(5);
    early.receive_failures.inc();
    assert_eq!(peer_labels(&registry), ["1", "2", "3", "unknown"]);
    let bytes = |from: &str| {
        let families = registry.gather();
        let family = families
            .iter()
            .find(|family| family.name() == "etcd_network_peer_received_bytes_total");
        let of = |metric: &&prometheus::proto::Metric| metric.get_label()[0].value() == from;
        family.unwrap().get_metric().iter().find(of).map(|m| m.get_counter().get_value())
    };
    assert_eq!((bytes("unknown"), bytes("3")), (Some(101.0), Some(5.0)));
}

#[actix::test]
async fn removed_member_loses_its_metrics() {
    let (mut transport, registry) = transport();
    transport.handle(PeerMessage::Members(Arc::new(cluster([1]))));
    transport.stop_removed_links(Instant::now() + REMOVED_LINK_DELAY);
    assert_eq!(peer_labels(&registry), ["1"]);
}
