//! The file descriptor limit of the process, and how connections share it.

use crate::server::ConnectionLimits;

/// Number of descriptors that client connections cannot use. etcd reserves the same number.
const RESERVED: u64 = 150;

/// The part of [`RESERVED`] for block files, the files that hold the store's values. This many
/// files suffice for a store of [`SMALL_STORE_BYTES`].
const SMALL_STORE_FILES: u64 = 40;
const SMALL_STORE_BYTES: u64 = 2 << 30;

/// The assumed size of a block file, which holds values of the store. The part of the quota above
/// [`SMALL_STORE_BYTES`] is divided by this size, and that many additional descriptors are
/// reserved. That is enough, because most block files are larger.
const BLOCK_FILE_BYTES: u64 = 16 << 20;

/// Number of additional descriptors for the store's block files if the store has no quota.
const BLOCK_FILES: u64 = 256;

/// The part of [`RESERVED`] for connections to metrics listeners.
const METRICS: usize = 32;

/// The part of [`RESERVED`] for incoming peer connections. Whatever is left of [`RESERVED`] after
/// block files, metrics and peers is for the WAL, snapshots and listeners.
const PEERS: usize = 54;

/// Number of additional descriptors reserved per peer: three connections in each direction, and
/// twelve connections that are broken but not closed yet.
const RESERVED_PER_MEMBER: u64 = 18;

/// The part of [`RESERVED_PER_MEMBER`] for incoming connections. The other six descriptors are for
/// three outgoing connections and their replacements.
const PEERS_PER_MEMBER: usize = 12;

/// Number of descriptors reserved for the event loop of each network thread and watch thread.
const RESERVED_PER_THREAD: u64 = 4;

/// Clients get this many descriptors before metrics, peers and block files exceed their reserves.
const CLIENTS_FIRST: usize = 60_000;

/// The file descriptor limit is so low that no descriptor is left for client connections.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the file descriptor limit of the process is too low: {limit}, of which {reserved} are reserved; please raise it"
)]
#[non_exhaustive]
pub struct TooFewDescriptors {
    limit: u64,
    reserved: u64,
}

/// Number of descriptors reserved for concurrent requests to one etcd peer. Each request needs one
/// descriptor. Requests beyond this number borrow descriptors that are meant for client
/// connections. The number is smaller if the process's descriptor `limit` is low.
pub(crate) fn etcd_requests_max(limit: Option<u64>) -> usize {
    if limit.is_none_or(|limit| limit >= 65_000) { 128 } else { 16 }
}

/// Maximum number of open block files, which hold the store's values. Connections cannot use these
/// descriptors.
pub(super) fn block_files_max(limit: Option<u64>, quota_bytes: Option<u64>) -> usize {
    let limit = limit.unwrap_or(u64::MAX);
    let ConnectionLimits { metrics, peers, .. } = ConnectionLimits::MAX;
    // Block files get half of the descriptors that these connections leave.
    let half_surplus = limit.saturating_sub((CLIENTS_FIRST + metrics + peers) as u64) / 2;
    let files = SMALL_STORE_FILES + further_block_files(limit, quota_bytes).max(half_surplus);
    usize::try_from(files).unwrap_or(usize::MAX)
}

/// Number of descriptors to reserve for block files in addition to [`SMALL_STORE_FILES`].
fn further_block_files(limit: u64, quota_bytes: Option<u64>) -> u64 {
    let files = quota_bytes
        .map_or(BLOCK_FILES, |bytes| bytes.saturating_sub(SMALL_STORE_BYTES) / BLOCK_FILE_BYTES);
    // Some operators set a huge quota to disable it. Such a quota must not reserve all descriptors,
    // so the result is capped at half of the limit.
    files.min(limit / 2)
}

/// Divides the descriptor `limit` among client, metrics and peer connections. First sets aside a
/// reserve, which depends on `members`, `threads` and `quota_bytes`. Client connections get the
/// rest, but share what lies beyond [`CLIENTS_FIRST`] with metrics, peers and block files.
///
/// # Errors
/// When no descriptor is left for client connections.
pub(super) fn max_connections(
    limit: Option<u64>,
    members: usize,
    threads: usize,
    quota_bytes: Option<u64>,
) -> Result<ConnectionLimits, TooFewDescriptors> {
    let max = ConnectionLimits::MAX;
    let other_members = members.saturating_sub(1);
    let for_other_members =
        RESERVED_PER_MEMBER.saturating_mul(u64::try_from(other_members).unwrap_or(u64::MAX));
    let limit = limit.unwrap_or(u64::MAX);
    let block_files = further_block_files(limit, quota_bytes);
    let for_this_member = RESERVED + RESERVED_PER_THREAD * threads as u64;
    let reserved = for_this_member.saturating_add(for_other_members).saturating_add(block_files);
    let left = usize::try_from(limit.saturating_sub(reserved)).unwrap_or(usize::MAX);
    if left == 0 {
        return Err(TooFewDescriptors { limit, reserved });
    }
    let half_surplus = left.saturating_sub(CLIENTS_FIRST) / 2;
    let peers = PEERS.saturating_add(PEERS_PER_MEMBER.saturating_mul(other_members));
    let more_metrics = half_surplus.min(max.metrics - METRICS);
    // A very large cluster may need more peer connections than `max.peers`, and gets them.
    let more_peers = half_surplus.min(max.peers.saturating_sub(peers));
    let more_files =
        block_files_max(Some(limit), quota_bytes) - (SMALL_STORE_FILES + block_files) as usize;
    Ok(ConnectionLimits {
        clients: left - more_metrics - more_peers - more_files,
        metrics: METRICS + more_metrics,
        peers: peers + more_peers,
    })
}

/// The limits for `grpc-proxy`, which keeps a member's reserve for its connections to `endpoints`.
/// With a very low `limit`, it reserves half.
pub(crate) fn max_proxy_connections(limit: Option<u64>, endpoints: usize) -> ConnectionLimits {
    let limit = limit.unwrap_or(u64::MAX);
    let reserved = (RESERVED + RESERVED_PER_MEMBER * endpoints as u64).min(limit / 2);
    let clients = usize::try_from(limit - reserved).unwrap_or(usize::MAX);
    ConnectionLimits { clients, metrics: METRICS, peers: 0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limits(limit: u64, members: usize) -> (usize, usize, usize) {
        let ConnectionLimits { clients, metrics, peers } =
            max_connections(Some(limit), members, 0, Some(2 << 30))
                .expect("the limit is high enough");
        (clients, metrics, peers)
    }

    #[test]
    fn client_connections_get_all_unreserved_descriptors() {
        assert_eq!(limits(1024, 1), (874, 32, 54), "the same client limit as in etcd");
        assert_eq!(limits(1024, 3), (838, 32, 78));
        let large = max_connections(Some(1024), 1, 0, Some(8 << 30)).unwrap();
        assert_eq!(large.clients, 874 - 384, "a large store has many files");
        assert_eq!(limits(187, 3), (1, 32, 78));
        let error = max_connections(Some(186), 3, 0, Some(2 << 30)).unwrap_err().to_string();
        assert!(error.contains("186") && error.contains("too low"), "{error}");
    }

    #[test]
    fn descriptors_beyond_the_first_clients_also_go_to_metrics_peers_and_block_files() {
        assert_eq!(limits(60_150, 1), (60_000, 32, 54));
        assert_eq!(limits(60_250, 1), (60_000, 82, 104));
        assert_eq!(limits(65_536, 1), (61_680, 1024, 1024));
        assert_eq!(limits(524_288, 3), (291_044, 1024, 1024));
        let ConnectionLimits { peers, .. } = max_connections(None, 1000, 0, None).unwrap();
        assert!(peers >= 3 * 999, "three connections from every other member");
    }

    #[test]
    fn connections_leave_descriptors_for_log_and_outgoing_calls() {
        for (limit, members) in [(187, 3), (1024, 1), (60_250, 9), (65_536, 5), (1 << 20, 3)] {
            let (clients, metrics, peers) = limits(limit, members);
            let used = u64::try_from(clients + metrics + peers + 6 * (members - 1)).unwrap();
            assert!(limit - used >= 64, "{limit}, {members} members: {used} are used");
        }
    }
}
