//! The space quota. The *cost* of a write is the number of bytes that it counts against the quota.
//! A write is within the quota if the store's size plus that cost is below the limit.

use castd_proto::etcdserverpb::request_op::Request;
use castd_proto::etcdserverpb::{PutRequest, RequestOp, TxnRequest};

use crate::mvcc::DbSizes;

/// Bytes that a put counts against the quota in addition to its key and value, as in etcd.
const KEY_OVERHEAD_BYTES: u64 = 256;

/// Bytes that a new lease counts against the quota, as in etcd.
pub const LEASE_COST_BYTES: u64 = 64;

/// A member's space quota. Members may have different quotas, so the effect of a log entry must
/// never depend on the quota.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Quota {
    /// The store must stay below this size. `None`: no limit.
    pub max_bytes: Option<u64>,
    /// The member defragments automatically when this many bytes of the store are unused. Unused
    /// bytes then do not count against the quota. `None` turns automatic defragmentation off.
    pub unused_bytes_max: Option<u64>,
}

impl Quota {
    /// Whether a store of these sizes has room for a request that costs `cost_bytes`. Requests
    /// without cost are always admitted: deletions must work when the store is full.
    pub fn admits(self, sizes: DbSizes, cost_bytes: u64) -> bool {
        // With automatic defragmentation, unused bytes do not count against the quota.
        let has_auto_defrag = self.unused_bytes_max.is_some();
        let size_bytes = if has_auto_defrag { sizes.in_use_bytes } else { sizes.total_bytes };
        match self.max_bytes {
            Some(max) if cost_bytes > 0 => size_bytes.saturating_add(cost_bytes) < max,
            _ => true,
        }
    }

    /// Whether the member should defragment a store of these sizes. It should if the unused bytes
    /// reach [`Self::unused_bytes_max`], or if the store fills 90 % of the quota and has any unused
    /// bytes. Always false if automatic defragmentation is off.
    pub fn wants_defragmentation(self, sizes: DbSizes) -> bool {
        let Some(unused_bytes_max) = self.unused_bytes_max else { return false };
        let is_almost_full = self.max_bytes.is_some_and(|max| sizes.total_bytes >= max / 10 * 9);
        let threshold_bytes = if is_almost_full { 1 } else { unused_bytes_max };
        let unused_bytes = sizes.total_bytes - sizes.in_use_bytes;
        unused_bytes >= threshold_bytes
    }

    /// The limit in bytes as etcd reports it: a signed number, with -1 for no limit.
    pub fn signed_bytes(self) -> i64 {
        self.max_bytes.map_or(-1, |bytes| i64::try_from(bytes).unwrap_or(i64::MAX))
    }
}

/// Bytes that a put counts against the quota.
pub fn put_cost_bytes(request: &PutRequest) -> u64 {
    KEY_OVERHEAD_BYTES + request.key.len() as u64 + request.value.len() as u64
}

/// Bytes that a transaction counts against the quota. Of its two branches, only the larger counts.
pub fn txn_cost_bytes(request: &TxnRequest) -> u64 {
    larger_branch_bytes(request, put_cost_bytes)
}

/// Sums `put_bytes` over the puts of each branch, and returns the larger sum. Reads and deletions
/// count as 0.
pub fn larger_branch_bytes(request: &TxnRequest, put_bytes: fn(&PutRequest) -> u64) -> u64 {
    let op_bytes = |op: &RequestOp| match &op.request {
        Some(Request::RequestPut(put)) => put_bytes(put),
        Some(Request::RequestTxn(nested)) => larger_branch_bytes(nested, put_bytes),
        _ => 0,
    };
    let success_bytes: u64 = request.success.iter().map(op_bytes).sum();
    let failure_bytes: u64 = request.failure.iter().map(op_bytes).sum();
    success_bytes.max(failure_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sizes(total_bytes: u64, in_use_bytes: u64) -> DbSizes {
        DbSizes { total_bytes, in_use_bytes }
    }

    fn put(value: usize) -> RequestOp {
        let request =
            PutRequest { key: "k".into(), value: vec![0; value].into(), ..PutRequest::default() };
        RequestOp { request: Some(Request::RequestPut(request)) }
    }

    #[test]
    fn quota_admits_requests_that_keep_store_below_it() {
        let quota = Quota { max_bytes: Some(10), unused_bytes_max: None };
        assert!(quota.admits(sizes(8, 0), 1));
        assert!(!quota.admits(sizes(9, 0), 1), "the store must stay below the quota");
        assert!(quota.admits(sizes(1000, 0), 0), "no cost");
        assert!(Quota::default().admits(sizes(u64::MAX, 0), u64::MAX));
    }

    #[test]
    fn quota_with_auto_defragmentation_ignores_unused_bytes() {
        let quota = Quota { max_bytes: Some(1000), unused_bytes_max: Some(300) };
        assert!(quota.admits(sizes(2000, 998), 1) && !quota.admits(sizes(2000, 999), 1));
        for (sizes, wanted) in [
            (sizes(500, 201), false),
            (sizes(500, 200), true),
            (sizes(900, 899), true),
            (sizes(900, 900), false),
        ] {
            assert_eq!(quota.wants_defragmentation(sizes), wanted, "{sizes:?}");
        }
        assert!(!Quota::default().wants_defragmentation(sizes(u64::MAX, 0)));
    }

    #[test]
    fn transaction_costs_its_more_expensive_branch() {
        let nested = TxnRequest { failure: vec![put(1000)], ..TxnRequest::default() };
        let txn = TxnRequest {
            success: vec![put(10), RequestOp { request: Some(Request::RequestTxn(nested)) }],
            failure: vec![put(100)],
            ..TxnRequest::default()
        };
        assert_eq!(txn_cost_bytes(&txn), 257 + 10 + 257 + 1000);
    }
}
