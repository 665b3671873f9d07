//! `METRICS.md`, from what a running member and a proxy serve.

use std::collections::BTreeMap;
use std::io::Write;
use std::net::TcpStream;
use std::time::{Duration, Instant};

use castd_launcher::ServerProcess;
use castd_proto::etcdserverpb::alarm_request::AlarmAction;
use castd_proto::etcdserverpb::kv_client::KvClient;
use castd_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use castd_proto::etcdserverpb::watch_client::WatchClient;
use castd_proto::etcdserverpb::watch_request::RequestUnion;
use castd_proto::etcdserverpb::{
    AlarmRequest, AlarmType, MemberPromoteRequest, PutRequest, WatchCreateRequest, WatchRequest,
};

use super::{check_page, code, section};
use crate::cluster::TestCluster;

const COLUMNS: [&str; 4] = ["name", "type", "labels", "meaning"];

/// The title of each section, and the prefix of its names. The first match counts.
const SECTIONS: [(&str, &str); 7] = [
    ("Server", "etcd_server_"),
    ("Network", "etcd_network_"),
    ("Debugging", "etcd_debugging_"),
    ("Cluster, disk and store", "etcd_"),
    ("gRPC", "grpc_"),
    ("Only in castd", "castd_"),
    ("Process", ""),
];

#[tokio::test(flavor = "multi_thread")]
async fn page_is_current() {
    let cluster = TestCluster::new(3);
    let urls: Vec<&str> = cluster.members.iter().map(|member| &member.client_url[..]).collect();
    let flags = ["--metrics=extensive", "--auto-tls", "--audit-log=/dev/null"];
    let mut members = [0, 1].map(|n| cluster.start(n, &[0, 1], &flags));
    members.iter_mut().for_each(ServerProcess::wait_until_ready);
    cause_events(&cluster).await;
    wait_for_family(urls[0], "etcd_cluster_version").await;
    wait_for_family(urls[0], "castd_watch_lag_revisions").await;
    wait_for_family(urls[0], "castd_watch_lag_milliseconds").await;
    wait_for_family(urls[0], "etcd_network_server_stream_failures_total").await;
    wait_for_family(urls[0], "castd_limit_refusals_total").await;
    // Either member may be the leader.
    let mut all = families(urls[1], "/metrics");
    all.extend(families(urls[0], "/metrics"));

    let _proxy = cluster.start_proxy(2, 0);
    let mut of_proxy = families(urls[2], "/proxy/metrics");
    of_proxy.retain(|name, _| !all.contains_key(name));

    let mut page = String::new();
    for (title, prefix) in SECTIONS {
        let rows = all.extract_if(.., |name, _| name.starts_with(prefix));
        let rows = rows.map(|(_, row)| row);
        page += &if prefix == "castd_" { section(title, COLUMNS, rows) } else { list(title, rows) };
    }
    page += &list("gRPC proxy", of_proxy.into_values());
    check_page("METRICS.md", &page);
}

/// A section that only names the metrics of each type, with their labels.
fn list(title: &str, rows: impl Iterator<Item = [String; 4]>) -> String {
    let mut by_type: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for [name, kind, labels, _] in rows {
        let entry = if labels.is_empty() { name } else { format!("{name} ({labels})") };
        by_type.entry(kind).or_default().push(entry);
    }
    let rows = by_type.into_iter().map(|(kind, names)| [kind, names.join(", ")]);
    section(title, ["type", "metrics (labels)"], rows)
}

/// A family with labels is served only after its first event. A new family may need one here.
async fn cause_events(cluster: &TestCluster) {
    get(&cluster.members[0].client_url, "/readyz");
    let id = cluster.member_id(0, 0).await;
    cluster.cluster_client(0).await.member_promote(MemberPromoteRequest { id }).await.unwrap_err();

    let value = r#"{"rules": [{"user": "nobody", "writes": 0}]}"#.into();
    let rules = PutRequest { key: "castd/limits".into(), value, ..Default::default() };
    KvClient::new(cluster.channel(0).await).put(rules).await.unwrap();

    let action = AlarmAction::Activate.into();
    let alarm = AlarmType::Nospace.into();
    let alarm = AlarmRequest { action, alarm, member_id: id };
    MaintenanceClient::new(cluster.channel(0).await).alarm(alarm).await.unwrap();

    let too_large = WatchCreateRequest { key: vec![0; 3 << 20].into(), ..Default::default() };
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(too_large)) };
    let mut client = WatchClient::new(cluster.channel(0).await);
    let watch =
        async { client.watch(tokio_stream::once(request)).await?.get_mut().message().await };
    watch.await.unwrap_err();
}

async fn wait_for_family(url: &str, name: &str) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !families(url, "/metrics").contains_key(name) {
        assert!(Instant::now() < deadline, "{name} does not appear");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// The table row of each family of a page, by name.
fn families(url: &str, path: &str) -> BTreeMap<String, [String; 4]> {
    let row = |family: &str| {
        let mut lines = family.lines();
        let (name, help) = lines.next()?.split_once(' ')?;
        let (_, kind) = lines.next()?.rsplit_once(' ')?;
        // Of the first sample, the parts outside of quotes: `name{a=`, `,b=`, `} 1`.
        let parts = lines.next()?.split('"').step_by(2);
        let labels = parts.filter_map(|part| part.strip_suffix('=')?.rsplit(['{', ',']).next());
        let labels: Vec<String> = labels.filter(|label| *label != "le").map(code).collect();
        Some((name.to_owned(), [code(name), kind.to_owned(), labels.join(", "), help.to_owned()]))
    };
    get(url, path).split("# HELP ").skip(1).map(|family| row(family).expect(family)).collect()
}

fn get(url: &str, path: &str) -> String {
    let mut socket = TcpStream::connect(url.trim_start_matches("http://")).unwrap();
    write!(socket, "GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n").unwrap();
    std::io::read_to_string(socket).unwrap()
}
