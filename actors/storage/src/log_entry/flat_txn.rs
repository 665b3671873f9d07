//! Transactions that are nested too deeply for recursion.
//!
//! etcd accepts transactions that are nested as deeply as `--max-txn-ops` allows, which could
//! overflow the stack of recursive code. So beyond [`NESTING_MAX`] levels, a nested transaction is
//! *flattened*: in the branch that contains it, it is replaced by this sequence of operations:
//!
//! ```text
//!   transaction with only the comparisons │ success … │ ELSE_OR_END │ failure … │ ELSE_OR_END
//! ```
//! Code that only visits all parts of a transaction, such as the permission check, needs no special
//! case for this form. Only etcd members propose such deep transactions, so castd never has to
//! build a response for one.

use castd_proto::etcdserverpb::request_op::Request;
use castd_proto::etcdserverpb::{Compare, RequestOp, TxnRequest};

use crate::damage::Damage;

/// Maximum nesting depth of decoded transactions. A deeper transaction is *flattened*: its
/// operations are inlined into the branch that contains it.
pub(super) const NESTING_MAX: usize = 256;

/// Marks the end of the success branch or the failure branch of a flattened transaction. The marker
/// is an empty operation. No real request contains an empty operation, because members refuse it.
pub(super) const ELSE_OR_END: RequestOp = RequestOp { request: None };

/// Replaces each flattened transaction by the operations of the branch that its comparisons select.
/// `comparisons_hold` returns whether all given comparisons are true.
pub(crate) fn choose_flat_branches(
    txn: &mut TxnRequest,
    comparisons_hold: &impl Fn(&[Compare]) -> Result<bool, Damage>,
) -> Result<(), Damage> {
    for ops in [&mut txn.success, &mut txn.failure] {
        if ops.contains(&ELSE_OR_END) {
            retain_taken_branches(ops, comparisons_hold)?;
        }
        for op in ops {
            if let Some(Request::RequestTxn(nested)) = &mut op.request {
                choose_flat_branches(nested, comparisons_hold)?;
            }
        }
    }
    Ok(())
}

/// Keeps only the operations in branches that are taken. Also removes the comparisons and the end
/// markers of the flattened transactions.
fn retain_taken_branches(
    ops: &mut Vec<RequestOp>,
    comparisons_hold: &impl Fn(&[Compare]) -> Result<bool, Damage>,
) -> Result<(), Damage> {
    // A stack with one element for each branch whose end marker is still to come. The element says
    // whether that branch is taken. The top of the stack is the current branch.
    let mut branches = Vec::new();
    for op in std::mem::take(ops) {
        let is_taken = branches.last().copied().unwrap_or(true);
        match &op.request {
            Some(Request::RequestTxn(txn)) => {
                let succeeds = is_taken && comparisons_hold(&txn.compare)?;
                let fails = is_taken && !succeeds;
                // The success branch comes first in `ops`, so it goes on top.
                branches.extend([fails, succeeds]);
            }
            // `ELSE_OR_END` ends the current branch.
            None => _ = branches.pop(),
            Some(_) if is_taken => ops.push(op),
            Some(_) => {}
        }
    }
    Ok(())
}
