//! A member stops after SIGTERM, without waiting for what it is doing.

use std::fs::File;
use std::os::unix::process::ExitStatusExt;
use std::process::Command;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use castd_launcher::ServerProcess;
use castd_proto::etcdserverpb::lease_client::LeaseClient;
use castd_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use castd_proto::etcdserverpb::watch_client::WatchClient;
use castd_proto::etcdserverpb::watch_request::RequestUnion;
use castd_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseKeepAliveResponse, StatusRequest,
    WatchCreateRequest, WatchRequest, WatchResponse,
};
use futures_util::{StreamExt, stream};
use rustix::process::{Pid, Signal, kill_process};
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};

use super::cluster::{TestCluster, start_members};

const SIGTERM: i32 = 15;

fn wait_until_terminated(member: ServerProcess) {
    let (log, status) = member.wait_for_exit();
    assert_eq!(status.signal(), Some(SIGTERM), "{log}");
    assert!(!log.contains("client connections that have not ended"), "{log}");
}

#[test]
fn member_retries_name_lookup_until_sigterm() {
    let cluster = TestCluster::new(1);
    let elsewhere = ["--initial-advertise-peer-urls", "http://nowhere.invalid:2380"];
    let mut member = cluster.start(0, &[0], &elsewhere);
    member.wait_for_log("failed to resolve URL Host");
    member.wait_for_log("failed to resolve URL Host");
    send(&member, Signal::TERM);
    wait_until_terminated(member);
}

#[test]
fn unused_signals_do_not_end_member() {
    let cluster = TestCluster::new(1);
    let mut member = cluster.start(0, &[0], &[]);
    member.wait_for_log("started member");
    for signal in [Signal::USR1, Signal::USR2, Signal::ALARM] {
        send(&member, signal);
    }
    send(&member, Signal::TERM);
    wait_until_terminated(member);
}

/// Time after which a member that waits for its lookup is killed: the lookup never ends.
const LOOKUP_MAX: Duration = Duration::from_secs(60);

/// The first process of a container (PID 1) has no default signal handlers. Here the lookup blocks:
/// the resolver reads its aliases from a pipe without data.
#[test]
#[ignore = "needs user and PID namespaces"]
fn first_process_of_container_stops_during_name_lookup() {
    let own_processes = ["--user", "--map-root-user", "--pid", "--fork", "--kill-child"];
    let cluster = TestCluster::new(1);
    let aliases = cluster.dir.path().join("aliases");
    assert!(Command::new("mkfifo").arg(&aliases).status().unwrap().success());
    let mut launcher = Command::new("unshare");
    launcher.args(own_processes).env("HOSTALIASES", &aliases);
    let elsewhere = ["--initial-advertise-peer-urls", "http://nowhere:2380"];
    let member = cluster.start_with_launcher(launcher, 0, &[0], &elsewhere);

    // Returns when the resolver opens the pipe for reading.
    let (opened, opening) = mpsc::sync_channel(1);
    thread::spawn(move || opened.send(File::options().write(true).open(aliases)));
    let _pipe = opening.recv_timeout(LOOKUP_MAX).expect("the lookup starts").unwrap();
    let first = child_pid(&member);
    let (ended, ending) = mpsc::sync_channel::<()>(1);
    let watchdog = thread::spawn(move || {
        if ending.recv_timeout(LOOKUP_MAX) == Err(RecvTimeoutError::Timeout) {
            kill_process(first, Signal::KILL).unwrap();
        }
    });
    kill_process(first, Signal::TERM).unwrap();
    let (log, status) = member.wait_for_exit();
    drop(ended);
    watchdog.join().unwrap();
    assert_eq!(status.code(), Some(0), "{log}");
}

async fn watch(channel: Channel) -> Streaming<WatchResponse> {
    let create = WatchCreateRequest { key: "k".into(), ..WatchCreateRequest::default() };
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    // The client does not end its half of the stream.
    let requests = stream::iter([request]).chain(stream::pending());
    let mut watch = WatchClient::new(channel).watch(requests).await.unwrap().into_inner();
    assert!(watch.message().await.unwrap().unwrap().created);
    watch
}

async fn keep_alive(channel: Channel) -> Streaming<LeaseKeepAliveResponse> {
    let mut lease = LeaseClient::new(channel);
    let grant = LeaseGrantRequest { ttl: 60, id: 0 };
    let id = lease.lease_grant(grant).await.unwrap().into_inner().id;
    let requests = stream::iter([LeaseKeepAliveRequest { id }]).chain(stream::pending());
    let mut renewals = lease.lease_keep_alive(requests).await.unwrap().into_inner();
    assert_eq!(renewals.message().await.unwrap().unwrap().ttl, 60);
    renewals
}

async fn find_leader(cluster: &TestCluster, members: &[usize]) -> usize {
    for n in members {
        let mut maintenance = MaintenanceClient::new(cluster.channel(*n).await);
        let status = maintenance.status(StatusRequest {}).await.unwrap().into_inner();
        if status.leader == status.header.expect("a reply has a header").member_id {
            return *n;
        }
    }
    panic!("no leader");
}

/// etcd clients try another member after this status code.
fn assert_unavailable(status: &Status) {
    assert_eq!(status.code(), Code::Unavailable, "{status}");
}

#[tokio::test(flavor = "multi_thread")]
async fn stop_does_not_wait_for_open_streams() {
    let cluster = TestCluster::new(3);
    let members = [0, 1, 2];
    let mut all = start_members(&cluster, &members);
    let leader = find_leader(&cluster, &members).await;
    let member = all.remove(leader);
    let mut watches = Vec::new();
    let mut renewals = Vec::new();
    for _ in 0..10 {
        let channel = cluster.channel(leader).await;
        for _ in 0..10 {
            watches.push(watch(channel.clone()).await);
        }
        renewals.push(keep_alive(channel).await);
    }
    send(&member, Signal::TERM);
    wait_until_terminated(member);
    for mut watch in watches {
        assert_unavailable(&watch.message().await.unwrap_err());
    }
    for mut renewals in renewals {
        assert_unavailable(&renewals.message().await.unwrap_err());
    }
}

fn send(member: &ServerProcess, signal: Signal) {
    let pid = Pid::from_raw(member.id().cast_signed()).unwrap();
    kill_process(pid, signal).unwrap();
}

/// The id of the member's process, if it was started with a launcher that is still running.
fn child_pid(launcher: &ServerProcess) -> Pid {
    let id = launcher.id();
    let children = std::fs::read_to_string(format!("/proc/{id}/task/{id}/children")).unwrap();
    Pid::from_raw(children.trim().parse().unwrap()).unwrap()
}
