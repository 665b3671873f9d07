//! `--experimental-serializable-ordering`: no read returns a lower revision than an earlier read,
//! even if the proxy has changed to a member that lags.

use std::sync::atomic::{AtomicI64, Ordering};

use castd_proto::etcdserverpb::request_op::Request as Op;
use castd_proto::etcdserverpb::{RangeRequest, RangeResponse, TxnRequest, TxnResponse};
use tonic::Status;

use super::caller::Caller;
use super::keys::Keys;

/// Orders the reads of all clients, if the flag is set.
pub(super) struct ReadOrder {
    pub(super) is_enabled: bool,
    /// The highest revision returned. While it is 0, reads are linearizable: clients may have seen
    /// any revision before the proxy started.
    revision: AtomicI64,
}

impl ReadOrder {
    pub(super) fn new(is_enabled: bool) -> Self {
        Self { is_enabled, revision: AtomicI64::new(0) }
    }

    /// Repeats a serializable read as a linearizable read if its revision is too low.
    pub(super) async fn range(
        &self,
        keys: &Keys,
        caller: Caller,
        mut request: RangeRequest,
    ) -> Result<RangeResponse, Status> {
        if !self.is_enabled {
            return keys.range(caller, request).await;
        }
        let revision_min = self.revision.load(Ordering::Relaxed);
        request.serializable &= revision_min > 0;
        loop {
            let response = keys.range(caller.clone(), request.clone()).await?;
            let revision = response.header.as_ref().map_or(0, |header| header.revision);
            if revision >= revision_min || !request.serializable {
                self.revision.fetch_max(revision, Ordering::Relaxed);
                return Ok(response);
            }
            request.serializable = false;
        }
    }

    /// Makes the reads of a transaction linearizable. A transaction is never repeated, because it
    /// may write.
    pub(super) async fn txn(
        &self,
        keys: &Keys,
        caller: Caller,
        mut request: TxnRequest,
    ) -> Result<TxnResponse, Status> {
        if !self.is_enabled {
            return keys.txn(caller, request).await;
        }
        for op in request.success.iter_mut().chain(&mut request.failure) {
            if let Some(Op::RequestRange(range)) = &mut op.request {
                range.serializable = false;
            }
        }
        let response = keys.txn(caller, request).await?;
        let revision = response.header.as_ref().map_or(0, |header| header.revision);
        self.revision.fetch_max(revision, Ordering::Relaxed);
        Ok(response)
    }
}
