//! Limits for clients do not affect other members, the log or metrics.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use castd_launcher::{FreePort, ServerProcess};
use castd_proto::etcdserverpb::kv_client::KvClient;
use castd_proto::etcdserverpb::lease_client::LeaseClient;
use castd_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use castd_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, PutRequest, StatusRequest,
};

use super::cluster::TestCluster;

/// Much longer than elections and reconnects.
const TIMEOUT: Duration = Duration::from_secs(60);

fn put(key: &str) -> PutRequest {
    PutRequest { key: key.to_owned().into(), ..PutRequest::default() }
}

/// Opens connections that send nothing.
fn silent_connections(address: &str, count: u32) -> Vec<TcpStream> {
    (0..count)
        .map(|_| TcpStream::connect(address).expect("the kernel queues connections"))
        .collect()
}

/// Opens an HTTP/2 connection without requests.
fn idle_connection(address: &str) -> TcpStream {
    let mut stream = TcpStream::connect(address).expect("the member listens");
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    // The preface, and an empty SETTINGS frame.
    stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").unwrap();
    stream
}

/// Sends an HTTP/2 ping and waits for its response.
fn ping(mut connection: TcpStream) {
    connection.write_all(b"\0\0\x08\x06\0\0\0\0\0whatever").unwrap();
    let mut received = Vec::new();
    while !received.ends_with(b"\0\0\x08\x06\x01\0\0\0\0whatever") {
        let mut byte = [0];
        connection.read_exact(&mut byte).expect("the connection is open");
        received.push(byte[0]);
    }
}

/// The response to an HTTP/1 request.
fn get(address: &str, path: &str) -> String {
    let mut stream = TcpStream::connect(address).expect("the member listens");
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    write!(stream, "GET {path} HTTP/1.1\r\nHost: castd\r\nConnection: close\r\n\r\n").unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).expect("a response");
    response
}

/// Writes a key, and retries until there is a leader.
async fn put_with_retries(cluster: &TestCluster, n: usize, key: &str) {
    let mut kv = KvClient::new(cluster.channel(n).await);
    let written = async {
        // No pause: without a leader, each attempt fails only after a timeout.
        while kv.put(put(key)).await.is_err() {}
    };
    tokio::time::timeout(TIMEOUT, written).await.expect("there is a majority");
}

/// Restarts the second of three members, and then stops the third. Each time the first is needed
/// for a majority: its vote, its log, and new connections. Returns the second member.
async fn stop_others_in_turn(cluster: &TestCluster, others: [ServerProcess; 2]) -> ServerProcess {
    let [second, third] = others;
    drop(second);
    put_with_retries(cluster, 2, "without the second").await;
    let mut second = cluster.start(1, &[0, 1, 2], &[]);
    second.wait_until_ready();
    drop(third);
    put_with_retries(cluster, 1, "without the third").await;
    second
}

#[tokio::test(flavor = "multi_thread")]
async fn member_stays_in_quorum_when_clients_use_all_their_descriptors() {
    const DESCRIPTORS: u32 = 256;
    let cluster = TestCluster::new(3);
    let members = [0, 1, 2];
    let mut first = cluster.start_with_file_limit(0, &members, DESCRIPTORS, &[]);
    let mut others = [1, 2].map(|n| cluster.start(n, &members, &[]));
    first.wait_until_ready();
    others.iter_mut().for_each(ServerProcess::wait_until_ready);

    let address = cluster.members[0].client_url.trim_start_matches("http://");
    let connections = silent_connections(address, DESCRIPTORS + 100);

    let _second = stop_others_in_turn(&cluster, others).await;

    // New clients are accepted when others have disconnected.
    drop(connections);
    put_with_retries(&cluster, 0, "after the connections").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn silent_connections_do_not_exhaust_descriptors_of_other_listeners() {
    const DESCRIPTORS: u32 = 260;
    const SILENT: u32 = 300;
    let cluster = TestCluster::new(3);
    let members = [0, 1, 2];
    let port = FreePort::find().unwrap();
    let metrics = port.address().to_string();
    let flags = ["--listen-metrics-urls", &format!("http://{metrics}")];
    let mut first = cluster.start_with_file_limit(0, &members, DESCRIPTORS, &flags);
    let mut others = [1, 2].map(|n| cluster.start(n, &members, &[]));
    first.wait_until_ready();
    others.iter_mut().for_each(ServerProcess::wait_until_ready);

    // On all listeners at once: each has its own limit.
    let address = |url: &str| url.trim_start_matches("http://").to_owned();
    let client = address(&cluster.members[0].client_url);
    let idle = idle_connection(&client);
    let _members = silent_connections(&address(&cluster.members[0].peer_url), SILENT);
    let _scrapers = silent_connections(&metrics, SILENT);
    let _clients = silent_connections(&client, SILENT);
    assert!(get(&metrics, "/health").contains(r#""health":"true""#));

    let _second = stop_others_in_turn(&cluster, others).await;
    put_with_retries(&cluster, 0, "through the first").await;
    ping(idle);
}

#[tokio::test(flavor = "multi_thread")]
async fn followers_forward_keep_alives_despite_client_stream_limit() {
    let cluster = TestCluster::new(3);
    let members = [0, 1, 2];
    let mut all: Vec<ServerProcess> = members
        .iter()
        .map(|n| cluster.start(*n, &members, &["--max-concurrent-streams", "1"]))
        .collect();
    all.iter_mut().for_each(ServerProcess::wait_until_ready);
    let mut lease = LeaseClient::new(cluster.channel(0).await);
    let grant = LeaseGrantRequest { ttl: 60, id: 0 };
    let id = lease.lease_grant(grant).await.unwrap().into_inner().id;
    let mut followers = 0;
    for n in members {
        let mut maintenance = MaintenanceClient::new(cluster.channel(n).await);
        let status = maintenance.status(StatusRequest {}).await.unwrap().into_inner();
        let own = status.header.expect("a reply has a header").member_id;
        followers += usize::from(status.leader != own);
        let mut lease = LeaseClient::new(cluster.channel(n).await);
        let requests = futures_util::stream::iter([LeaseKeepAliveRequest { id }]);
        let mut renewals = lease.lease_keep_alive(requests).await.unwrap().into_inner();
        let renewed = renewals.message().await.expect("the leader answers").expect("a response");
        assert_eq!(renewed.ttl, 60);
    }
    assert_eq!(followers, 2);
}
