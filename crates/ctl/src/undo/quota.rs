//! Checks that a plan fits the quota of each member. One full member raises an alarm that stops all writes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use castd_archive::{Action, Observer, Step};
use castd_common::cli::human_bytes;
use castd_proto::etcdserverpb::{MemberListRequest, StatusRequest};
use futures_util::future::join_all;
use tokio::time::timeout;

use super::{Console, Servers};

pub(super) const RAISE: &str =
    "restart the members one at a time with a larger --quota-backend-bytes";
const MEMBER_TIMEOUT: Duration = Duration::from_secs(5);
/// What a store keeps beside the encoded key and value, with room for higher revisions.
const RECORD_OVERHEAD_BYTES: u64 = 48;
const PAGE_BYTES: u64 = 4096;
/// etcd fills its pages to nine tenths, but a leaf has at least two records.
const PAGE_FILL_BYTES: u64 = PAGE_BYTES * 9 / 10;
/// etcd rewrites its last leaf, which has up to four records, and frees the old copies later.
const REWRITTEN_RECORDS: u64 = 12;
/// A member admits a transaction only if this many more bytes for each of its keys fit.
const ADMISSION_BYTES: u64 = 256;
const TRANSACTION_KEYS_MAX: usize = 128;
/// What a member must have free to admit a transaction of several keys.
const TRANSACTION_BYTES_MAX: u64 = 600 << 10;
/// The estimate grows by itself divided by this number, for the branch pages and for other writers.
const MARGIN_DIVISOR: u64 = 20;

/// A plan that does not fit.
#[derive(Debug, thiserror::Error)]
#[error(
    "the plan needs about {}, but member {member:x} has only {} of its quota free\n\
     Hint: {RAISE}, or choose a narrower prefix{}. Keep the history: it has the keys that are not back yet",
    human_bytes(*.needed_bytes),
    human_bytes(*.free_bytes),
    if *.fits_after_defrag { ", or free the unused space with 'defrag --cluster --command-timeout 10m'" } else { "" }
)]
pub(super) struct NoRoom {
    member: u64,
    needed_bytes: u64,
    free_bytes: u64,
    fits_after_defrag: bool,
}

/// The store of a member.
struct Space {
    /// Negative for no quota.
    quota_bytes: i64,
    size_bytes: i64,
    in_use_bytes: i64,
    program: Program,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Program {
    Castd,
    Etcd,
    /// Assumed to need as much as etcd, and like castd to count its unused space.
    Unknown,
}

/// Names the members whose quota is unknown in a note.
pub(super) async fn check(
    servers: &Servers,
    steps: &[Step<'_>],
    console: &Console,
) -> Result<(), NoRoom> {
    let planned: Vec<&Step<'_>> = steps.iter().filter(|step| step.is_planned()).collect();
    // A full store accepts deletions.
    if planned.iter().all(|step| step.action == Action::Delete) {
        return Ok(());
    }
    let list = async { servers.connect()?.call(MemberListRequest::default()).await };
    let mut members = list.await.unwrap_or_default().members;
    // A gRPC proxy lists only itself, without an id. Its status is that of one member.
    members.retain(|member| member.id != 0);
    let advertised = members.iter().flat_map(|member| &member.client_urls);
    let endpoints: BTreeSet<&String> = advertised.chain(&servers.options.endpoints).collect();
    let readings =
        join_all(endpoints.into_iter().map(|endpoint| read_space(servers, endpoint))).await;
    let mut spaces: BTreeMap<u64, Space> = readings.into_iter().flatten().collect();
    // An advertised URL such as localhost may lead to another cluster from here.
    spaces.retain(|id, _| members.is_empty() || members.iter().any(|member| member.id == *id));
    let unread = members.iter().filter(|member| !spaces.contains_key(&member.id));
    let unread = unread.map(|member| format!("member {:x}", member.id));
    for name in unread
        .chain(members.is_empty().then(|| "any member that --endpoints does not reach".to_owned()))
    {
        let needed = human_bytes(needed_bytes(&planned, Program::Unknown));
        console
            .note(&format!("the free quota of {name} is unknown; the plan needs about {needed}"));
    }
    for (&member, space) in spaces.iter().filter(|(_, space)| space.quota_bytes > 0) {
        let needed_bytes = needed_bytes(&planned, space.program);
        let free_beside = |bytes: i64| u64::try_from(space.quota_bytes - bytes).unwrap_or(0);
        let free_bytes = free_beside(space.size_bytes);
        if needed_bytes > free_bytes && !fits_free_pages(&planned, space, needed_bytes - free_bytes)
        {
            let fits_after_defrag = needed_bytes <= free_beside(space.in_use_bytes);
            return Err(NoRoom { member, needed_bytes, free_bytes, fits_after_defrag });
        }
    }
    Ok(())
}

/// Returns the member's id too. `Status` has the quota only from etcd 3.6 on and may need the role root, and the
/// metrics may be on another port.
async fn read_space(servers: &Servers, endpoint: &str) -> Option<(u64, Space)> {
    let client = servers.connect_to(endpoint).ok()?.client;
    let (status, metrics) = tokio::join!(
        timeout(MEMBER_TIMEOUT, client.call(StatusRequest {})),
        timeout(MEMBER_TIMEOUT, servers.metrics(endpoint)),
    );
    let status = status.ok().and_then(Result::ok).unwrap_or_default();
    let metrics = metrics.ok().and_then(Result::ok).unwrap_or_default();
    let known = |reported: i64, name: &str| {
        [reported, metrics.get(name).unwrap_or_default() as i64].into_iter().find(|it| *it != 0)
    };
    let id = match status.header {
        Some(header) => header.member_id,
        None => {
            u64::from_str_radix(metrics.by_label("etcd_server_id", "server_id").keys().next()?, 16)
                .ok()?
        }
    };
    let space = Space {
        quota_bytes: known(status.db_size_quota, "etcd_server_quota_backend_bytes")?,
        size_bytes: known(status.db_size, "etcd_mvcc_db_total_size_in_bytes")?,
        in_use_bytes: known(status.db_size_in_use, "etcd_mvcc_db_total_size_in_use_in_bytes")?,
        program: match ["castd_build_info", "etcd_server_id"]
            .map(|name| metrics.series(name).count())
        {
            [_, 0] => Program::Unknown,
            [0, _] => Program::Etcd,
            _ => Program::Castd,
        },
    };
    Some((id, space))
}

/// etcd fills its free pages before its file grows, but admits a transaction only if the file could grow by it.
fn fits_free_pages(steps: &[&Step<'_>], space: &Space, lacking_bytes: u64) -> bool {
    let largest_bytes = steps.iter().map(|step| step.size_bytes() as u64).max().unwrap_or(0)
        + RECORD_OVERHEAD_BYTES;
    let transaction_bytes = (TRANSACTION_BYTES_MAX + largest_bytes) as i64;
    // A leaf needs consecutive pages. At worst, each page in use is followed by a run that is one page too short.
    let leaf_pages = (2 * largest_bytes).div_ceil(PAGE_BYTES) as i64;
    let usable_bytes =
        space.size_bytes.saturating_sub(space.in_use_bytes.saturating_mul(leaf_pages));
    space.program == Program::Etcd
        && space.quota_bytes - space.size_bytes > transaction_bytes
        && usable_bytes > lacking_bytes as i64 + transaction_bytes
}

/// Estimates how much a store grows. In etcd's pages, a record can take twice its size.
fn needed_bytes(steps: &[&Step<'_>], program: Program) -> u64 {
    let records = steps.iter().map(|step| step.size_bytes() as u64 + RECORD_OVERHEAD_BYTES);
    let stored_bytes = if program == Program::Castd { records.sum() } else { paged_bytes(records) };
    stored_bytes
        + stored_bytes / MARGIN_DIVISOR
        + ADMISSION_BYTES * steps.len().min(TRANSACTION_KEYS_MAX) as u64
}

fn paged_bytes(records: impl Iterator<Item = u64>) -> u64 {
    let mut total_bytes = 0;
    let mut leaf_bytes = 0u64;
    let mut leaf_records = 0;
    let mut largest_bytes = 0;
    for size_bytes in records {
        if leaf_records >= 2 && leaf_bytes + size_bytes > PAGE_FILL_BYTES {
            total_bytes += leaf_bytes.next_multiple_of(PAGE_BYTES);
            leaf_bytes = 0;
            leaf_records = 0;
        }
        leaf_bytes += size_bytes;
        leaf_records += 1;
        largest_bytes = largest_bytes.max(size_bytes);
    }
    total_bytes += leaf_bytes.next_multiple_of(PAGE_BYTES);
    total_bytes + total_bytes.min(REWRITTEN_RECORDS * largest_bytes)
}
