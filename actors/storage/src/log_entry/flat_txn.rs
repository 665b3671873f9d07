//! Transactions that are nested too deeply for recursion.
//!
//! etcd nests transactions as deeply as `--max-txn-ops` allows. Beyond [`NESTING_MAX`] levels, a
//! nested transaction is *flattened*: it becomes this sequence of operations in the branch that
//! contains it:
//!
//! ```text
//!   transaction with only the comparisons │ success … │ ELSE_OR_END │ failure … │ ELSE_OR_END
//! ```
//! Code that visits all parts of a transaction, such as the check of permissions, works on this
//! form. castd never proposes such a transaction, so no client waits for its response.

use castd_proto::etcdserverpb::request_op::Request;
use castd_proto::etcdserverpb::{Compare, RequestOp, TxnRequest};

/// Levels of nested transactions that are not flattened.
pub(super) const NESTING_MAX: usize = 256;

/// Ends a branch. Members refuse requests with an empty operation, so no log contains an empty
/// operation.
pub(super) const ELSE_OR_END: RequestOp = RequestOp { request: None };

/// Replaces each flat transaction by the operations of the branch that it takes.
pub(crate) fn choose_flat_branches(txn: &mut TxnRequest, hold: &impl Fn(&[Compare]) -> bool) {
    for ops in [&mut txn.success, &mut txn.failure] {
        if ops.contains(&ELSE_OR_END) {
            retain_taken(ops, hold);
        }
        for op in ops {
            if let Some(Request::RequestTxn(nested)) = &mut op.request {
                choose_flat_branches(nested, hold);
            }
        }
    }
}

fn retain_taken(ops: &mut Vec<RequestOp>, hold: &impl Fn(&[Compare]) -> bool) {
    // For each branch that has not ended: whether the branch is taken. The current branch is the
    // last.
    let mut branches = Vec::new();
    ops.retain(|op| {
        let is_taken = branches.last().copied().unwrap_or(true);
        match &op.request {
            Some(Request::RequestTxn(txn)) => {
                let succeeds = is_taken && hold(&txn.compare);
                branches.extend([is_taken && !succeeds, succeeds]);
            }
            None => _ = branches.pop(),
            Some(_) => return is_taken,
        }
        false
    });
}
