//! Transactions with comparisons.

use castd_proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use castd_proto::etcdserverpb::request_op::Request;
use castd_proto::etcdserverpb::response_op::Response;
use castd_proto::etcdserverpb::{self, RequestOp, TxnRequest, TxnResponse};
use futures_util::future::BoxFuture;

use crate::kv::{copy, delete_request, get_request, put_request};
use crate::namespace::widen_to_prefix;
use crate::{Client, CompareOp, Delete, Get, KeyValue, Put, Range, Result};

impl Client {
    /// Begins a transaction.
    pub fn txn(&self) -> Txn {
        Txn { client: self.clone(), request: TxnRequest::default() }
    }
}

/// Comparisons and operations that the store carries out in one step.
///
/// ```no_run
/// # use castd_client::{Compare, Op};
/// # async fn example(client: castd_client::Client) -> castd_client::Result<()> {
/// let result = client
///     .txn()
///     .when([Compare::missing("owner")])
///     .then([Op::put("owner", "ann")])
///     .otherwise([Op::get("owner")])
///     .commit()
///     .await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[must_use = "it is sent when it is committed or awaited"]
pub struct Txn {
    client: Client,
    pub(crate) request: TxnRequest,
}

impl Txn {
    /// Adds comparisons. The transaction succeeds if all of them hold.
    pub fn when(mut self, comparisons: impl IntoIterator<Item = Compare>) -> Self {
        self.request.compare.extend(comparisons.into_iter().map(|it| it.0));
        self
    }

    /// Adds operations for the case that all comparisons hold.
    pub fn then(mut self, ops: impl IntoIterator<Item = impl Into<Op>>) -> Self {
        self.request.success.extend(ops.into_iter().map(request_op));
        self
    }

    /// Adds operations for the case that a comparison does not hold.
    pub fn otherwise(mut self, ops: impl IntoIterator<Item = impl Into<Op>>) -> Self {
        self.request.failure.extend(ops.into_iter().map(request_op));
        self
    }

    /// Sends the transaction.
    ///
    /// # Errors
    /// That of the server or the connection. A comparison that does not hold is no error.
    pub async fn commit(self) -> Result<TxnResult> {
        self.client.send(self.request).await.map(TxnResult)
    }

    /// As [`Self::commit`], for a transaction that has the same effect when it is repeated.
    pub(crate) async fn commit_repeatable(self) -> Result<TxnResult> {
        self.client.send_repeatable(self.request).await.map(TxnResult)
    }
}

impl IntoFuture for Txn {
    type Output = Result<TxnResult>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.commit())
    }
}

fn request_op(op: impl Into<Op>) -> RequestOp {
    RequestOp { request: Some(op.into().0) }
}

/// The result of a [`Txn`].
///
/// ```
/// # fn example(result: castd_client::TxnResult) {
/// if !result.succeeded() {
///     println!("the first read has found {:?}", result.pairs(0));
/// }
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct TxnResult(TxnResponse);

impl TxnResult {
    /// Whether all comparisons held.
    pub fn succeeded(&self) -> bool {
        self.0.succeeded
    }

    /// The revision of the store after the transaction.
    pub fn revision(&self) -> i64 {
        self.0.header.unwrap_or_default().revision
    }

    /// The pairs that the operation at `index` of the executed branch has returned: those of a read, or the
    /// previous pairs of a write with `prev_kv`.
    pub fn pairs(&self, index: usize) -> &[KeyValue] {
        match self.0.responses.get(index).and_then(|op| op.response.as_ref()) {
            Some(Response::ResponseRange(range)) => &range.kvs,
            Some(Response::ResponsePut(put)) => put.prev_kv.as_slice(),
            Some(Response::ResponseDeleteRange(delete)) => &delete.prev_kvs,
            Some(Response::ResponseTxn(_)) | None => &[],
        }
    }

    /// The server's whole response.
    pub fn into_response(self) -> TxnResponse {
        self.0
    }
}

/// An operation of a [`Txn`]. For one with options, convert a call of the client instead of awaiting it.
///
/// ```
/// # use castd_client::Op;
/// # fn example(client: castd_client::Client) {
/// let ops = [Op::put("state", "done"), client.delete("jobs/").prefix().into()];
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Op(Request);

impl Op {
    /// Reads a key.
    pub fn get(key: impl AsRef<[u8]>) -> Self {
        Self(Request::RequestRange(get_request(key)))
    }

    /// Writes a key.
    pub fn put(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Self {
        Self(Request::RequestPut(put_request(key, value)))
    }

    /// Deletes a key.
    pub fn delete(key: impl AsRef<[u8]>) -> Self {
        Self(Request::RequestDeleteRange(delete_request(key)))
    }
}

impl From<Get> for Op {
    fn from(get: Get) -> Self {
        get.0.into()
    }
}

impl From<Range> for Op {
    fn from(range: Range) -> Self {
        Self(Request::RequestRange(range.request))
    }
}

impl From<Put> for Op {
    fn from(put: Put) -> Self {
        Self(Request::RequestPut(put.request))
    }
}

impl From<Delete> for Op {
    fn from(delete: Delete) -> Self {
        Self(Request::RequestDeleteRange(delete.request))
    }
}

impl From<Txn> for Op {
    fn from(txn: Txn) -> Self {
        Self(Request::RequestTxn(txn.request))
    }
}

/// A condition of a [`Txn`]. The version, the revisions and the lease of a missing key are 0.
///
/// ```
/// # use castd_client::{Compare, CompareOp};
/// let is_idle = Compare::value("state", CompareOp::Equal, "idle");
/// let has_no_jobs = Compare::missing("jobs/").prefix();
/// ```
#[derive(Clone, Debug)]
pub struct Compare(etcdserverpb::Compare);

impl Compare {
    /// The key exists.
    pub fn exists(key: impl AsRef<[u8]>) -> Self {
        Self::create_revision(key, CompareOp::Greater, 0)
    }

    /// The key does not exist.
    pub fn missing(key: impl AsRef<[u8]>) -> Self {
        Self::create_revision(key, CompareOp::Equal, 0)
    }

    /// Compares the value. It never holds for a missing key.
    pub fn value(key: impl AsRef<[u8]>, op: CompareOp, value: impl AsRef<[u8]>) -> Self {
        Self::new(key, op, TargetUnion::Value(copy(value)))
    }

    /// Compares the number of writes since the key was created.
    pub fn version(key: impl AsRef<[u8]>, op: CompareOp, version: i64) -> Self {
        Self::new(key, op, TargetUnion::Version(version))
    }

    /// Compares the revision at which the key was created.
    pub fn create_revision(key: impl AsRef<[u8]>, op: CompareOp, revision: i64) -> Self {
        Self::new(key, op, TargetUnion::CreateRevision(revision))
    }

    /// Compares the revision of the key's last write.
    pub fn mod_revision(key: impl AsRef<[u8]>, op: CompareOp, revision: i64) -> Self {
        Self::new(key, op, TargetUnion::ModRevision(revision))
    }

    /// Compares the id of the key's lease.
    pub fn lease(key: impl AsRef<[u8]>, op: CompareOp, id: i64) -> Self {
        Self::new(key, op, TargetUnion::Lease(id))
    }

    /// The condition must hold for each key that begins with the key.
    #[must_use]
    pub fn prefix(mut self) -> Self {
        widen_to_prefix(&mut self.0.key, &mut self.0.range_end);
        self
    }

    /// The condition must hold for each key of a range. See [`Get::range_end`].
    #[must_use]
    pub fn range_end(mut self, end: impl AsRef<[u8]>) -> Self {
        self.0.range_end = copy(end);
        self
    }

    fn new(key: impl AsRef<[u8]>, op: CompareOp, operand: TargetUnion) -> Self {
        let target = match operand {
            TargetUnion::Version(_) => CompareTarget::Version,
            TargetUnion::CreateRevision(_) => CompareTarget::Create,
            TargetUnion::ModRevision(_) => CompareTarget::Mod,
            TargetUnion::Value(_) => CompareTarget::Value,
            TargetUnion::Lease(_) => CompareTarget::Lease,
        };
        Self(etcdserverpb::Compare {
            key: copy(key),
            result: op.into(),
            target: target.into(),
            target_union: Some(operand),
            ..etcdserverpb::Compare::default()
        })
    }
}
