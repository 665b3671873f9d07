//! Transactions. A transaction evaluates its comparisons, and then runs either its `success` or its
//! `failure` operations.

use castd_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use castd_proto::etcdserverpb::request_op::Request;
use castd_proto::etcdserverpb::response_op::Response;
use castd_proto::etcdserverpb::{
    Compare, PutRequest, RequestOp, ResponseHeader, ResponseOp, TxnRequest, TxnResponse,
};
use std::cmp::Ordering;

use super::allowance::Allowance;
use super::index::Entry;
use super::operation::ApplyError;
use super::reader::{ReadError, Reader};
use super::store::{Store, Transaction, check_delete_access};
use super::view::View;
use crate::auth::Access;
use crate::block_file::{MayWait, WaitPolicy};
use crate::damage::Damage;
use crate::log_entry::{PackedTxn, choose_flat_branches};
use crate::{Error, KeyRange};

/// Which branch a transaction takes, and which branches its nested transactions take. This is
/// decided up front, because all comparisons must see the state before the transaction's first
/// write.
#[derive(Debug)]
struct Branch {
    succeeded: bool,
    /// Number of comparisons that were evaluated, including the comparisons of nested transactions.
    compared: u64,
    /// The branches taken by the transactions that are nested in this branch, in request order.
    nested: Vec<Branch>,
}

/// The result of a list of comparisons.
#[derive(Clone, Copy, Debug)]
struct Evaluation {
    /// Whether all comparisons hold.
    succeeded: bool,
    /// Number of comparisons that were evaluated. Evaluation stops at the first failure.
    compared: u64,
}

impl Store {
    /// Applies a transaction completely, or refuses it and changes nothing. If
    /// `needs_response` is false, the response's list of results stays empty.
    ///
    /// # Errors
    /// A permission error from `access`, or the error of the first operation that fails:
    /// [`Error::KeyNotFound`], [`Error::LeaseNotFound`], [`Error::Compacted`] or
    /// [`Error::FutureRevision`]. Also [`ApplyError::Failed`].
    pub fn txn(
        &mut self,
        request: TxnRequest,
        access: &Access,
        needs_response: bool,
    ) -> Result<TxnResponse, ApplyError> {
        self.apply_txn(request, access, needs_response.then_some(&mut Allowance::new(usize::MAX)))
    }

    /// Applies a transaction completely, or refuses it and changes nothing. `allowance` is
    /// the memory budget of the response, or `None` if no client needs the response.
    pub(super) fn apply_txn(
        &mut self,
        request: TxnRequest,
        access: &Access,
        allowance: Option<&mut Allowance>,
    ) -> Result<TxnResponse, ApplyError> {
        check_access(&request, access, &|put| self.check_put_access(put, access))?;
        let branch = self.choose(&request)?;
        // Update the metrics as etcd does: each evaluated comparison counts as a range request. If
        // more than one comparison was evaluated, the transaction counter also grows by one.
        self.writes.ranges += branch.compared;
        if branch.compared > 1 {
            self.writes.txns += 1;
        }
        self.check_branch(&request, &branch)?;
        let mut transaction = self.begin(allowance);
        let response = self.run_branch(&mut transaction, request, &branch)?;
        self.commit(&transaction);
        Ok(response)
    }

    /// Unpacks a transaction and applies it. Nested transactions that were flattened into their
    /// parent's operations are first replaced with the operations of their taken branch.
    pub(super) fn apply_packed_txn(
        &mut self,
        packed: &PackedTxn,
        access: &Access,
        allowance: Option<&mut Allowance>,
    ) -> Result<TxnResponse, ApplyError> {
        let mut request = packed.unpack();
        // Check access before `choose_flat_branches` removes the branches that are not taken,
        // because the caller needs permission for both branches.
        check_access(&request, access, &|put| self.check_put_access(put, access))?;
        let comparisons_hold = |comparisons: &[Compare]| {
            let evaluation = self.reader(None).evaluate(comparisons, MayWait::writer())?;
            Ok(evaluation.succeeded)
        };
        choose_flat_branches(&mut request, &comparisons_hold)?;
        // The permissions were checked above.
        self.apply_txn(request, &Access::unrestricted(), allowance)
    }

    /// Evaluates the comparisons of the transaction and of its nested transactions, and returns the
    /// branches to take.
    fn choose(&self, request: &TxnRequest) -> Result<Branch, Damage> {
        let evaluation = self.reader(None).evaluate(&request.compare, MayWait::writer())?;
        let Evaluation { succeeded, mut compared } = evaluation;
        let mut nested = Vec::new();
        for op in operations(request, succeeded) {
            if let Some(Request::RequestTxn(inner)) = &op.request {
                let branch = self.choose(inner)?;
                compared += branch.compared;
                nested.push(branch);
            }
        }
        Ok(Branch { succeeded, compared, nested })
    }

    /// Returns the first error that the operations of `branch` would cause. Changes nothing.
    fn check_branch(&self, request: &TxnRequest, branch: &Branch) -> Result<(), Error> {
        let mut nested = branch.nested.iter();
        for op in operations(request, branch.succeeded) {
            match &op.request {
                Some(Request::RequestRange(range)) => {
                    self.reader(None).check_revision_in_txn(range.revision)?;
                }
                Some(Request::RequestPut(put)) => self.check_put(put)?,
                Some(Request::RequestTxn(inner)) => {
                    let inner_branch = nested.next().expect("choose() added one for each");
                    self.check_branch(inner, inner_branch)?;
                }
                Some(Request::RequestDeleteRange(_)) | None => {}
            }
        }
        Ok(())
    }

    /// Applies the operations of `branch`, which must have passed [`Self::check_branch`].
    fn run_branch(
        &mut self,
        transaction: &mut Transaction,
        request: TxnRequest,
        branch: &Branch,
    ) -> Result<TxnResponse, ApplyError> {
        let ops = if branch.succeeded { request.success } else { request.failure };
        let mut nested = branch.nested.iter();
        // The allowance is the memory budget of the response. There is none if no client waits for
        // the response.
        let needs_response = transaction.allowance.is_some();
        let mut responses = Vec::with_capacity(if needs_response { ops.len() } else { 0 });
        for op in ops {
            let response = match op.request {
                Some(Request::RequestRange(range)) => {
                    self.writes.ranges += u64::from(needs_response);
                    let reader = self.reader(Some(transaction));
                    // Skip the read if no client waits for the result.
                    let Some(allowance) = &mut transaction.allowance else { continue };
                    let mut response = allowance.read(&reader, &range, MayWait::writer())?;
                    response.header = self.header(transaction);
                    Some(Response::ResponseRange(response))
                }
                Some(Request::RequestPut(put)) => {
                    let mut response = self.put_in(transaction, put)?;
                    response.header = self.header(transaction);
                    Some(Response::ResponsePut(response))
                }
                Some(Request::RequestDeleteRange(delete)) => {
                    let mut response = self.delete_range_in(transaction, &delete)?;
                    response.header = self.header(transaction);
                    Some(Response::ResponseDeleteRange(response))
                }
                Some(Request::RequestTxn(inner)) => {
                    let inner_branch = nested.next().expect("choose() added one for each");
                    let mut response = self.run_branch(transaction, inner, inner_branch)?;
                    // As in etcd, a nested transaction has an empty header.
                    response.header.get_or_insert_default();
                    Some(Response::ResponseTxn(response))
                }
                None => None,
            };
            if needs_response {
                responses.push(ResponseOp { response });
            }
        }
        Ok(TxnResponse { header: None, succeeded: branch.succeeded, responses })
    }

    /// The response header for one operation. Its revision includes the changes that `transaction`
    /// has made so far.
    fn header(&self, transaction: &Transaction) -> Option<ResponseHeader> {
        header_in_txn(self.reader(Some(transaction)).revision)
    }
}

impl View {
    /// Serves a read-only transaction, whose operations are all ranges. Returns the response and
    /// the number of ranges that were read. Each evaluated comparison counts as one range.
    ///
    /// # Errors
    /// - A permission error from `access`.
    /// - [`Error::Compacted`] or [`Error::FutureRevision`] if a range's revision is not available.
    /// - [`Error::KeyNotFound`] if an operation is not a range.
    /// - [`ReadError::Value`] if a value cannot be read.
    pub fn read_txn<W: WaitPolicy>(
        &self,
        request: &TxnRequest,
        access: &Access,
        wait: W,
        allowance: &mut Allowance,
    ) -> Result<(TxnResponse, u64), ReadError<W::Error>> {
        let reject_put = |_: &PutRequest| Err(Error::KeyNotFound);
        check_access(request, access, &reject_put)?;
        let reader = self.reader();
        let Evaluation { succeeded, compared } =
            reader.evaluate(&request.compare, wait).map_err(ReadError::Value)?;
        let mut responses = Vec::new();
        for op in operations(request, succeeded) {
            let Some(Request::RequestRange(range)) = &op.request else {
                return Err(Error::KeyNotFound.into());
            };
            reader.check_revision_in_txn(range.revision)?;
            let mut response = allowance.read(&reader, range, wait)?;
            response.header = header_in_txn(reader.revision);
            responses.push(ResponseOp { response: Some(Response::ResponseRange(response)) });
        }
        let ranges = compared + responses.len() as u64;
        Ok((TxnResponse { header: None, succeeded, responses }, ranges))
    }
}

impl Reader<'_> {
    /// Evaluates the comparisons in order, until one fails.
    fn evaluate<W: WaitPolicy>(
        &self,
        comparisons: &[Compare],
        wait: W,
    ) -> Result<Evaluation, W::Error> {
        for (position, compare) in comparisons.iter().enumerate() {
            if !self.holds(compare, wait)? {
                return Ok(Evaluation { succeeded: false, compared: position as u64 + 1 });
            }
        }
        Ok(Evaluation { succeeded: true, compared: comparisons.len() as u64 })
    }

    /// Whether the comparison holds for every existing key in its range. A range without keys is
    /// treated like one key that does not exist.
    fn holds<W: WaitPolicy>(&self, compare: &Compare, wait: W) -> Result<bool, W::Error> {
        let range = KeyRange::new(&compare.key, &compare.range_end);
        if let KeyRange::Single(key) = &range {
            let entry = self.index.get(key).filter(Entry::is_live);
            return self.entry_holds(compare, entry, wait);
        }
        let mut live = self.index.iter_live(&range).peekable();
        if live.peek().is_none() {
            return self.entry_holds(compare, None, wait);
        }
        for (_, entry) in live {
            if !self.entry_holds(compare, Some(entry), wait)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Whether the comparison holds for one key. `entry` is `None` if the key does not exist. For
    /// such a key, the revisions, the version and the lease count as 0, and every comparison of the
    /// value fails.
    fn entry_holds<W: WaitPolicy>(
        &self,
        compare: &Compare,
        entry: Option<Entry>,
        wait: W,
    ) -> Result<bool, W::Error> {
        let field_or_zero = |field: fn(&Entry) -> i64| entry.as_ref().map_or(0, field);
        // As in etcd, if `compare.target` is an unknown enum value, both sides count as equal.
        let Ok(target) = CompareTarget::try_from(compare.target) else {
            return Ok(result_holds(compare, Ordering::Equal));
        };
        // `target_union` holds the operand of the comparison. If `target_union` is missing or its
        // variant does not match `target`, the operand defaults to empty bytes or 0.
        let ordering = match (target, &compare.target_union) {
            (CompareTarget::Value, union) => {
                let Some(entry) = entry else { return Ok(false) };
                let wanted: &[u8] = match union {
                    Some(TargetUnion::Value(value)) => value,
                    _ => &[],
                };
                let Some(record) = self.record(entry.revision, wait)? else { return Ok(false) };
                record.value.as_ref().cmp(wanted)
            }
            (CompareTarget::Version, union) => {
                let wanted = match union {
                    Some(TargetUnion::Version(wanted)) => *wanted,
                    _ => 0,
                };
                field_or_zero(|entry| entry.version).cmp(&wanted)
            }
            (CompareTarget::Create, union) => {
                let wanted = match union {
                    Some(TargetUnion::CreateRevision(wanted)) => *wanted,
                    _ => 0,
                };
                field_or_zero(|entry| entry.create_revision).cmp(&wanted)
            }
            (CompareTarget::Mod, union) => {
                let wanted = match union {
                    Some(TargetUnion::ModRevision(wanted)) => *wanted,
                    _ => 0,
                };
                field_or_zero(|entry| entry.revision.main).cmp(&wanted)
            }
            (CompareTarget::Lease, union) => {
                let wanted = match union {
                    Some(TargetUnion::Lease(wanted)) => *wanted,
                    _ => 0,
                };
                field_or_zero(|entry| entry.lease).cmp(&wanted)
            }
        };
        Ok(result_holds(compare, ordering))
    }
}

/// Checks the caller's permissions for all comparisons and for the operations of both branches,
/// regardless of which branch is taken. `check_put` checks the permissions for a put.
pub(crate) fn check_access(
    request: &TxnRequest,
    access: &Access,
    check_put: &dyn Fn(&PutRequest) -> Result<(), Error>,
) -> Result<(), Error> {
    for compare in &request.compare {
        access.check_read(&compare.key, &compare.range_end)?;
    }
    for op in request.success.iter().chain(&request.failure) {
        match &op.request {
            Some(Request::RequestRange(range)) => {
                access.check_read(&range.key, &range.range_end)?
            }
            Some(Request::RequestPut(put)) => check_put(put)?,
            Some(Request::RequestDeleteRange(delete)) => check_delete_access(delete, access)?,
            Some(Request::RequestTxn(inner)) => check_access(inner, access, check_put)?,
            None => {}
        }
    }
    Ok(())
}

/// The response header for one operation in a transaction. As in etcd, only the revision is set.
fn header_in_txn(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader { revision, ..ResponseHeader::default() })
}

/// Whether `ordering` satisfies the comparison's operator. `ordering` is the result of
/// `actual.cmp(wanted)`.
fn result_holds(compare: &Compare, ordering: Ordering) -> bool {
    match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => ordering == Ordering::Equal,
        Ok(CompareResult::NotEqual) => ordering != Ordering::Equal,
        Ok(CompareResult::Greater) => ordering == Ordering::Greater,
        Ok(CompareResult::Less) => ordering == Ordering::Less,
        // As in etcd, a comparison with an unknown operator always holds.
        Err(_) => true,
    }
}

fn operations(request: &TxnRequest, succeeded: bool) -> &[RequestOp] {
    if succeeded { &request.success } else { &request.failure }
}
