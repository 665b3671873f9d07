//! Transactions with comparisons.

use castd_proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use castd_proto::etcdserverpb::request_op::Request;
use castd_proto::etcdserverpb::response_op::Response;
use castd_proto::etcdserverpb::{self, RangeRequest, RequestOp, TxnRequest, TxnResponse};
use futures_util::future::BoxFuture;

use crate::kv::{copy, delete_request, get_request, put_request};
use crate::namespace::widen_to_prefix;
use crate::rpc::CallKind;
use crate::{Client, CompareOp, Delete, Error, Get, KeyValue, Namespace, Put, Range, Result, Rpc};

impl Client {
    /// Begins a transaction.
    pub fn txn(&self) -> Txn {
        Txn {
            client: self.clone(),
            request: TxnRequest::default(),
            is_mixed: false,
            has_fence: false,
        }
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
    /// A part belongs to another namespace than the client.
    is_mixed: bool,
    has_fence: bool,
}

/// The namespace for which the keys of an operation are meant.
#[derive(Clone, Debug)]
enum Origin {
    /// The namespace of whichever transaction gets the operation.
    Unbound,
    Client(Namespace),
    /// A nested transaction with parts of several namespaces.
    Mixed,
}

impl Txn {
    /// Adds comparisons. The transaction succeeds if all of them hold.
    pub fn when(mut self, comparisons: impl IntoIterator<Item = Compare>) -> Self {
        for comparison in comparisons {
            if let Some(namespace) = comparison.fence_namespace {
                self.has_fence = true;
                self.is_mixed |= namespace != self.client.namespace;
            }
            self.request.compare.push(comparison.message);
        }
        self
    }

    /// Adds operations for the case that all comparisons hold.
    pub fn then(mut self, ops: impl IntoIterator<Item = impl Into<Op>>) -> Self {
        for op in ops {
            let op = self.admit(op.into());
            self.request.success.push(op);
        }
        self
    }

    /// Adds operations for the case that a comparison does not hold.
    pub fn otherwise(mut self, ops: impl IntoIterator<Item = impl Into<Op>>) -> Self {
        for op in ops {
            let op = self.admit(op.into());
            self.request.failure.push(op);
        }
        self
    }

    /// Sends the transaction.
    ///
    /// # Errors
    /// That of the server or the connection. A comparison that does not hold is no error.
    /// [`Error::InvalidInput`] if an operation or a fence comes from a client with another namespace.
    pub async fn commit(mut self) -> Result<TxnResult> {
        if self.is_mixed {
            let text = "an operation or a fence belongs to another namespace than its transaction";
            return Err(Error::InvalidInput(text.to_owned()));
        }
        let has_added_read = self.make_linearizable();
        let mut response = self.client.send(self.request).await?;
        if has_added_read && !response.succeeded {
            response.responses.pop();
        }
        Ok(TxnResult(response))
    }

    /// etcd serves a transaction without a write or a linearizable read from the member's local data, which may
    /// be stale. Adds a linearizable read if such a transaction has a fence, or only comparisons. Returns
    /// whether the read was added.
    fn make_linearizable(&mut self) -> bool {
        let Some(compared) = self.request.compare.first() else { return false };
        let has_ops = !self.request.success.is_empty() || !self.request.failure.is_empty();
        let is_stale_fence = self.has_fence && self.request.kind() == CallKind::Sticky;
        if has_ops && !is_stale_fence {
            return false;
        }
        let read = RangeRequest { count_only: true, ..get_request(&compared.key) };
        self.request.failure.push(RequestOp { request: Some(Request::RequestRange(read)) });
        true
    }

    fn admit(&mut self, op: Op) -> RequestOp {
        self.is_mixed |= match op.origin {
            Origin::Unbound => false,
            Origin::Client(namespace) => namespace != self.client.namespace,
            Origin::Mixed => true,
        };
        RequestOp { request: Some(op.request) }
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
#[must_use = "a comparison or a fence may not have held: check `succeeded`"]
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
/// That client must have the namespace of the transaction.
///
/// ```
/// # use castd_client::Op;
/// # fn example(client: castd_client::Client) {
/// let ops = [Op::put("state", "done"), client.delete("jobs/").prefix().into()];
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Op {
    request: Request,
    origin: Origin,
}

impl Op {
    /// Reads a key.
    pub fn get(key: impl AsRef<[u8]>) -> Self {
        Self { request: Request::RequestRange(get_request(key)), origin: Origin::Unbound }
    }

    /// Writes a key.
    pub fn put(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Self {
        Self { request: Request::RequestPut(put_request(key, value)), origin: Origin::Unbound }
    }

    /// Deletes a key.
    pub fn delete(key: impl AsRef<[u8]>) -> Self {
        Self { request: Request::RequestDeleteRange(delete_request(key)), origin: Origin::Unbound }
    }
}

impl From<Get> for Op {
    fn from(get: Get) -> Self {
        get.0.into()
    }
}

impl From<Range> for Op {
    fn from(range: Range) -> Self {
        Self {
            request: Request::RequestRange(range.request),
            origin: Origin::Client(range.client.namespace),
        }
    }
}

impl From<Put> for Op {
    fn from(put: Put) -> Self {
        Self {
            request: Request::RequestPut(put.request),
            origin: Origin::Client(put.client.namespace),
        }
    }
}

impl From<Delete> for Op {
    fn from(delete: Delete) -> Self {
        Self {
            request: Request::RequestDeleteRange(delete.request),
            origin: Origin::Client(delete.client.namespace),
        }
    }
}

impl From<Txn> for Op {
    fn from(txn: Txn) -> Self {
        let origin =
            if txn.is_mixed { Origin::Mixed } else { Origin::Client(txn.client.namespace) };
        Self { request: Request::RequestTxn(txn.request), origin }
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
pub struct Compare {
    message: etcdserverpb::Compare,
    /// The namespace of the lock's or leader's key, if this comparison comes from `fence()`.
    fence_namespace: Option<Namespace>,
}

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
        widen_to_prefix(&mut self.message.key, &mut self.message.range_end);
        self
    }

    /// The condition must hold for each key of a range. See [`Get::range_end`].
    #[must_use]
    pub fn range_end(mut self, end: impl AsRef<[u8]>) -> Self {
        self.message.range_end = copy(end);
        self
    }

    pub(crate) fn into_fence(self, owner: &Client) -> Self {
        Self { fence_namespace: Some(owner.namespace.clone()), ..self }
    }

    fn new(key: impl AsRef<[u8]>, op: CompareOp, operand: TargetUnion) -> Self {
        let target = match operand {
            TargetUnion::Version(_) => CompareTarget::Version,
            TargetUnion::CreateRevision(_) => CompareTarget::Create,
            TargetUnion::ModRevision(_) => CompareTarget::Mod,
            TargetUnion::Value(_) => CompareTarget::Value,
            TargetUnion::Lease(_) => CompareTarget::Lease,
        };
        let message = etcdserverpb::Compare {
            key: copy(key),
            result: op.into(),
            target: target.into(),
            target_union: Some(operand),
            ..etcdserverpb::Compare::default()
        };
        Self { message, fence_namespace: None }
    }
}
