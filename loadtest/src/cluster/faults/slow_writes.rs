//! The fault `slow-writes`: a queue of writes that take seconds to apply, and a lease that is renewed
//! meanwhile.

use std::time::Duration;

use bytes::Bytes;
use castd_proto::etcdserverpb::compare::{CompareResult, CompareTarget};
use castd_proto::etcdserverpb::request_op::Request;
use castd_proto::etcdserverpb::{
    Compare, LeaseGrantRequest, LeaseKeepAliveRequest, LeaseKeepAliveResponse, PutRequest,
    RequestOp, TxnRequest, TxnResponse,
};
use futures_util::future::join_all;
use tokio::time::{Instant, interval, timeout};

use super::{STEP_TIMEOUT, retry};
use crate::client::{CallError, LEASE_KEEP_ALIVE, Session};
use crate::cluster::Cluster;
use crate::error::LoadError;

/// Each comparison of a slow write visits this many keys.
const KEYS: usize = 40_000;
const OPERATIONS_MAX: usize = 128;
const WRITERS: u32 = 64;
/// The time that a write should wait in the queue.
const QUEUE: Duration = Duration::from_secs(3);
const TTL: Duration = Duration::from_secs(3);
const RENEWAL_INTERVAL: Duration = Duration::from_millis(500);
const DURATION: Duration = Duration::from_secs(9);

/// Sends the writes and the keep-alives to `member`. Fails if the lease ends although its keep-alives
/// were sent in time.
pub(super) async fn run(cluster: &Cluster, member: usize) -> Result<String, LoadError> {
    let failed = |step: &'static str| {
        move |failure: CallError| cluster.error(member, &format!("{step}: {failure}"))
    };
    if (0..cluster.len()).any(|other| cluster.program(other).is_etcd()) {
        return Ok("left out, as etcd would need minutes for castd's queue".to_owned());
    }
    let write = prepare(cluster, member).await.map_err(failed("cannot prepare slow writes"))?;
    let request = LeaseGrantRequest { ttl: TTL.as_secs() as i64, id: 0 };
    let granted = retry(async || cluster.call(member, &request).await);
    let lease = granted.await.map_err(failed("cannot grant a lease"))?;
    let end = Instant::now() + DURATION;
    let writers = join_all((0..WRITERS).map(|_| async {
        let session = cluster.root_session(member, STEP_TIMEOUT);
        while Instant::now() < end {
            // A write may time out.
            let _ = session.call(&write).await;
        }
    }));
    let session = cluster.root_session(member, STEP_TIMEOUT);
    session.connect().await.map_err(failed("cannot connect"))?;
    let (renewed, _) = tokio::join!(renew(session, lease.id, end), writers);
    for other in 0..cluster.len() {
        retry(async || cluster.revision(other).await)
            .await
            .map_err(failed("a member stays behind"))?;
    }
    match renewed {
        Ok(true) => Ok(cluster.name(member).to_owned()),
        Ok(false) => Err(cluster.error(member, "has lost a renewed lease behind slow writes")),
        Err(failure) => Ok(format!("{}, lease not checked: {failure}", cluster.name(member))),
    }
}

/// Writes the keys. Returns a write that is slow enough on this machine.
async fn prepare(cluster: &Cluster, member: usize) -> Result<TxnRequest, CallError> {
    let put = |key: String| {
        let put = PutRequest { key: key.into(), ..PutRequest::default() };
        RequestOp { request: Some(Request::RequestPut(put)) }
    };
    let session = cluster.root_session(member, STEP_TIMEOUT);
    let send = async |request: &TxnRequest| -> Result<TxnResponse, CallError> {
        retry(async || session.call(request).await).await
    };
    for first in (0..KEYS).step_by(OPERATIONS_MAX) {
        let success = (first..first + OPERATIONS_MAX).map(|n| put(format!("slow/{n}"))).collect();
        send(&TxnRequest { success, ..TxnRequest::default() }).await?;
    }
    let compare = Compare {
        result: CompareResult::Greater.into(),
        target: CompareTarget::Mod.into(),
        key: Bytes::from_static(b"slow/"),
        range_end: Bytes::from_static(b"slow0"),
        target_union: None,
    };
    let success = vec![put("slow".to_owned())];
    let mut write = TxnRequest { compare: vec![compare], success, failure: Vec::new() };
    while write.compare.len() < OPERATIONS_MAX {
        let started = Instant::now();
        send(&write).await?;
        if started.elapsed() > QUEUE / WRITERS {
            break;
        }
        write.compare.extend_from_within(..);
    }
    Ok(write)
}

/// Sends keep-alives until `end`, whether they are answered or not. Returns whether all have renewed
/// the lease.
async fn renew(session: Session, id: i64, end: Instant) -> Result<bool, CallError> {
    let unknown = |text: &str| CallError::Connection(text.to_owned());
    let mut last = Instant::now();
    let (mut requests, responses) = session.connect().await?.open_stream(LEASE_KEEP_ALIVE).await?;
    let mut responses = responses.decoded::<LeaseKeepAliveResponse>();
    let mut ticks = interval(RENEWAL_INTERVAL);
    let mut sent = 0;
    while last < end {
        ticks.tick().await;
        if std::mem::replace(&mut last, Instant::now()).elapsed() > TTL / 2 {
            return Err(unknown("the client was not scheduled"));
        }
        requests
            .send(&LeaseKeepAliveRequest { id })
            .map_err(|_| unknown("the stream has ended"))?;
        sent += 1;
    }
    for number in 0..sent {
        match timeout(STEP_TIMEOUT, responses.next()).await {
            Ok(Ok(Some(response))) if response.ttl > 0 => {}
            Ok(Ok(Some(_))) if number == 0 => return Err(unknown("the first keep-alive was late")),
            Ok(Ok(Some(_))) => return Ok(false),
            _ => return Err(unknown("a keep-alive has failed")),
        }
    }
    Ok(true)
}
