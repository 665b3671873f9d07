//! Transactions: comparisons, then one of two lists of operations.

use castd_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use castd_proto::etcdserverpb::request_op::Request;
use castd_proto::etcdserverpb::response_op::Response;
use castd_proto::etcdserverpb::{
    Compare, PutRequest, RequestOp, ResponseHeader, ResponseOp, TxnRequest, TxnResponse,
};
use std::cmp::Ordering;

use super::allowance::Allowance;
use super::index::Entry;
use super::reader::{ReadError, Reader};
use super::store::{Store, Transaction, check_delete_access};
use super::view::View;
use crate::auth::Access;
use crate::block_file::{MayWait, NotInMemory};
use crate::log_entry::{PackedTxn, choose_flat_branches};
use crate::{Error, KeyRange};

/// The branch that a transaction takes, and those of the transactions nested in that branch, in
/// order. All comparisons are evaluated before anything changes.
#[derive(Debug)]
struct Branch {
    succeeded: bool,
    /// Number of comparisons that were evaluated, including nested ones.
    compared: u64,
    nested: Vec<Branch>,
}

impl Store {
    /// Applies a transaction completely, or returns an error and changes nothing. Without
    /// `needs_response`, the response has no results.
    ///
    /// # Errors
    /// Those of `access`, or the first error of an operation: [`Error::KeyNotFound`],
    /// [`Error::LeaseNotFound`], [`Error::Compacted`], [`Error::FutureRevision`].
    pub fn txn(
        &mut self,
        request: TxnRequest,
        access: &Access,
        needs_response: bool,
    ) -> Result<TxnResponse, Error> {
        self.apply_txn(request, access, needs_response.then_some(&mut Allowance::new(usize::MAX)))
    }

    pub(super) fn apply_txn(
        &mut self,
        request: TxnRequest,
        access: &Access,
        allowance: Option<&mut Allowance>,
    ) -> Result<TxnResponse, Error> {
        check_access(&request, access, &|put| self.check_put_access(put, access))?;
        let branch = self.choose(&request).map_err(ReadError::after_waiting)?;
        self.writes.ranges += branch.compared;
        self.writes.txns += u64::from(branch.compared > 1);
        self.check(&request, &branch)?;
        let mut transaction = self.begin(allowance);
        let response = self.run(&mut transaction, request, &branch)?;
        self.commit(&transaction);
        Ok(response)
    }

    pub(super) fn apply_packed_txn(
        &mut self,
        packed: &PackedTxn,
        access: &Access,
        allowance: Option<&mut Allowance>,
    ) -> Result<TxnResponse, Error> {
        let mut request = packed.unpack();
        // Before the branches that are not taken are removed.
        check_access(&request, access, &|put| self.check_put_access(put, access))?;
        let hold =
            |compare: &[Compare]| self.reader(None).hold(compare).expect("the writer may wait").0;
        choose_flat_branches(&mut request, &hold);
        self.apply_txn(request, &Access::unrestricted(), allowance)
    }

    /// Evaluates the comparisons.
    fn choose(&self, request: &TxnRequest) -> Result<Branch, ReadError> {
        let (succeeded, compared) = self.reader(None).hold(&request.compare)?;
        let nested: Vec<Branch> = operations(request, succeeded)
            .iter()
            .filter_map(|op| match &op.request {
                Some(Request::RequestTxn(inner)) => Some(self.choose(inner)),
                _ => None,
            })
            .collect::<Result<_, _>>()?;
        let compared = compared + nested.iter().map(|branch| branch.compared).sum::<u64>();
        Ok(Branch { succeeded, compared, nested })
    }

    /// Returns the first error that the operations would cause.
    fn check(&self, request: &TxnRequest, branch: &Branch) -> Result<(), Error> {
        let mut nested = branch.nested.iter();
        for op in operations(request, branch.succeeded) {
            match &op.request {
                Some(Request::RequestRange(range)) => {
                    self.reader(None).check_revision_in_txn(range.revision)?;
                }
                Some(Request::RequestPut(put)) => self.check_put(put)?,
                Some(Request::RequestTxn(inner)) => {
                    self.check(inner, nested.next().expect("choose() added one for each"))?;
                }
                Some(Request::RequestDeleteRange(_)) | None => {}
            }
        }
        Ok(())
    }

    fn run(
        &mut self,
        transaction: &mut Transaction,
        request: TxnRequest,
        branch: &Branch,
    ) -> Result<TxnResponse, Error> {
        let ops = if branch.succeeded { request.success } else { request.failure };
        let mut nested = branch.nested.iter();
        let mut responses =
            Vec::with_capacity(transaction.allowance.as_ref().map_or(0, |_| ops.len()));
        for op in ops {
            let response = match op.request {
                Some(Request::RequestRange(range)) => {
                    self.writes.ranges += u64::from(transaction.allowance.is_some());
                    let reader = self.reader(Some(transaction));
                    let Some(allowance) = &mut transaction.allowance else { continue };
                    let mut response =
                        allowance.read(&reader, &range).map_err(ReadError::after_waiting)?;
                    response.header = self.header(transaction);
                    Some(Response::ResponseRange(response))
                }
                Some(Request::RequestPut(put)) => {
                    let mut response = self.put_in(transaction, put);
                    response.header = self.header(transaction);
                    Some(Response::ResponsePut(response))
                }
                Some(Request::RequestDeleteRange(delete)) => {
                    let mut response = self.delete_range_in(transaction, &delete);
                    response.header = self.header(transaction);
                    Some(Response::ResponseDeleteRange(response))
                }
                Some(Request::RequestTxn(inner)) => {
                    let branch = nested.next().expect("choose() added one for each");
                    let mut response = self.run(transaction, inner, branch)?;
                    response.header.get_or_insert_default();
                    Some(Response::ResponseTxn(response))
                }
                None => None,
            };
            if transaction.allowance.is_some() {
                responses.push(ResponseOp { response });
            }
        }
        Ok(TxnResponse { header: None, succeeded: branch.succeeded, responses })
    }

    fn header(&self, transaction: &Transaction) -> Option<ResponseHeader> {
        header_in_txn(self.reader(Some(transaction)).revision)
    }
}

impl View {
    /// Serves a transaction of range operations only. Also returns the number of ranges that were
    /// read, including those of comparisons.
    ///
    /// # Errors
    /// Those of `access`, [`Error::Compacted`], [`Error::FutureRevision`], and
    /// [`Error::KeyNotFound`] for any other operation; [`ReadError::NotInMemory`] without `wait`.
    pub fn read_txn(
        &self,
        request: &TxnRequest,
        access: &Access,
        wait: Option<MayWait>,
        allowance: &mut Allowance,
    ) -> Result<(TxnResponse, u64), ReadError> {
        check_access(request, access, &|_| Err(Error::KeyNotFound))?;
        let reader = self.reader(wait);
        let (succeeded, compared) = reader.hold(&request.compare)?;
        let read = |op: &RequestOp| {
            let Some(Request::RequestRange(range)) = &op.request else {
                return Err(Error::KeyNotFound.into());
            };
            reader.check_revision_in_txn(range.revision)?;
            let mut response = allowance.read(&reader, range)?;
            response.header = header_in_txn(reader.revision);
            Ok(ResponseOp { response: Some(Response::ResponseRange(response)) })
        };
        let responses = operations(request, succeeded).iter().map(read);
        let responses = responses.collect::<Result<Vec<_>, ReadError>>()?;
        let ranges = compared + responses.len() as u64;
        Ok((TxnResponse { header: None, succeeded, responses }, ranges))
    }
}

impl Reader<'_> {
    /// Whether all comparisons hold, and how many were evaluated.
    fn hold(&self, comparisons: &[Compare]) -> Result<(bool, u64), NotInMemory> {
        for (compare, number) in comparisons.iter().zip(1..) {
            if !self.holds(compare)? {
                return Ok((false, number));
            }
        }
        Ok((true, comparisons.len() as u64))
    }

    /// Whether the comparison holds for every key of its range.
    fn holds(&self, compare: &Compare) -> Result<bool, NotInMemory> {
        let range = KeyRange::new(&compare.key, &compare.range_end);
        if let KeyRange::Single(key) = &range {
            let entry = self.index.get(key).filter(Entry::is_live);
            return self.entry_holds(compare, entry);
        }
        let mut live = self.index.iter_live(&range).peekable();
        if live.peek().is_none() {
            return self.entry_holds(compare, None);
        }
        for (_, entry) in live {
            if !self.entry_holds(compare, Some(entry))? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Compares one key. A missing key has zero revisions, version and lease, and no value
    /// comparison holds for it.
    fn entry_holds(&self, compare: &Compare, entry: Option<Entry>) -> Result<bool, NotInMemory> {
        let number = |of: fn(&Entry) -> i64| entry.as_ref().map_or(0, of);
        // As in etcd, an unknown target compares as equal, and an unknown result always holds.
        let Ok(target) = CompareTarget::try_from(compare.target) else {
            return Ok(result_holds(compare, Ordering::Equal));
        };
        let ordering = match (target, &compare.target_union) {
            (CompareTarget::Value, union) => {
                let Some(entry) = entry else { return Ok(false) };
                let wanted: &[u8] = match union {
                    Some(TargetUnion::Value(value)) => value,
                    _ => &[],
                };
                let Some(record) = self.record(entry.revision)? else { return Ok(false) };
                record.value.as_ref().cmp(wanted)
            }
            (CompareTarget::Version, union) => {
                let wanted = match union {
                    Some(TargetUnion::Version(wanted)) => *wanted,
                    _ => 0,
                };
                number(|entry| entry.version).cmp(&wanted)
            }
            (CompareTarget::Create, union) => {
                let wanted = match union {
                    Some(TargetUnion::CreateRevision(wanted)) => *wanted,
                    _ => 0,
                };
                number(|entry| entry.create_revision).cmp(&wanted)
            }
            (CompareTarget::Mod, union) => {
                let wanted = match union {
                    Some(TargetUnion::ModRevision(wanted)) => *wanted,
                    _ => 0,
                };
                number(|entry| entry.revision.main).cmp(&wanted)
            }
            (CompareTarget::Lease, union) => {
                let wanted = match union {
                    Some(TargetUnion::Lease(wanted)) => *wanted,
                    _ => 0,
                };
                number(|entry| entry.lease).cmp(&wanted)
            }
        };
        Ok(result_holds(compare, ordering))
    }
}

/// Checks the access to all comparisons and to both branches, whichever is taken.
pub(crate) fn check_access(
    request: &TxnRequest,
    access: &Access,
    check_put: &dyn Fn(&PutRequest) -> Result<(), Error>,
) -> Result<(), Error> {
    for compare in &request.compare {
        access.check_read(&compare.key, &compare.range_end)?;
    }
    let mut ops = request.success.iter().chain(&request.failure);
    ops.try_for_each(|op| match &op.request {
        Some(Request::RequestRange(range)) => access.check_read(&range.key, &range.range_end),
        Some(Request::RequestPut(put)) => check_put(put),
        Some(Request::RequestDeleteRange(delete)) => check_delete_access(delete, access),
        Some(Request::RequestTxn(inner)) => check_access(inner, access, check_put),
        None => Ok(()),
    })
}

/// Inside a transaction, etcd's headers have a revision only.
fn header_in_txn(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader { revision, ..ResponseHeader::default() })
}

fn result_holds(compare: &Compare, ordering: Ordering) -> bool {
    match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => ordering == Ordering::Equal,
        Ok(CompareResult::NotEqual) => ordering != Ordering::Equal,
        Ok(CompareResult::Greater) => ordering == Ordering::Greater,
        Ok(CompareResult::Less) => ordering == Ordering::Less,
        Err(_) => true,
    }
}

fn operations(request: &TxnRequest, succeeded: bool) -> &[RequestOp] {
    if succeeded { &request.success } else { &request.failure }
}
