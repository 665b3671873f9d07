//! Implements `--experimental-serializable-ordering`. With this flag, no read returns a lower
//! revision than an earlier read, even after the proxy has switched to a member that lags behind.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use castd_proto::etcdserverpb::request_op::Request as Op;
use castd_proto::etcdserverpb::{RangeRequest, RangeResponse, TxnRequest, TxnResponse};
use tonic::Status;

use super::caller::Call;
use super::keys::Keys;

/// Keeps the revisions of successive reads from decreasing, across all clients. Has no effect
/// unless `is_enabled` is true.
pub(super) struct ReadOrder {
    pub(super) is_enabled: bool,
    /// The highest revision that a read or transaction has returned so far; 0 before the first
    /// response. While it is 0, all reads are made linearizable, because the proxy cannot know
    /// which revisions its clients saw before it started.
    revision: AtomicI64,
}

impl ReadOrder {
    pub(super) fn new(is_enabled: bool) -> Self {
        Self { is_enabled, revision: AtomicI64::new(0) }
    }

    /// Serves a range request. If a serializable read returns a lower revision than an earlier read
    /// did, it is repeated as a linearizable read.
    pub(super) async fn range(
        &self,
        keys: &Keys,
        call: &Call,
        mut request: RangeRequest,
    ) -> Result<Arc<RangeResponse>, Status> {
        if !self.is_enabled {
            return keys.range(call, request).await;
        }
        let revision_min = self.revision.load(Ordering::Relaxed);
        // Before its first response, the proxy cannot know which revisions clients have seen.
        if revision_min == 0 {
            request.serializable = false;
        }
        loop {
            let response = keys.range(call, request.clone()).await?;
            let revision = response.header.as_ref().map_or(0, |header| header.revision);
            if revision >= revision_min || !request.serializable {
                self.revision.fetch_max(revision, Ordering::Relaxed);
                return Ok(response);
            }
            request.serializable = false;
        }
    }

    /// Serves a transaction, after making its reads linearizable. Unlike a range request, a
    /// transaction cannot be repeated if its revision turns out too low, because it may write.
    pub(super) async fn txn(
        &self,
        keys: &Keys,
        call: &Call,
        mut request: TxnRequest,
    ) -> Result<TxnResponse, Status> {
        if !self.is_enabled {
            return keys.txn(call, request).await;
        }
        for op in request.success.iter_mut().chain(&mut request.failure) {
            if let Some(Op::RequestRange(range)) = &mut op.request {
                range.serializable = false;
            }
        }
        let response = keys.txn(call, request).await?;
        let revision = response.header.as_ref().map_or(0, |header| header.revision);
        self.revision.fetch_max(revision, Ordering::Relaxed);
        Ok(response)
    }
}
