//! Builds a [`MessagePlan`] for each kind of response of the KV service. The plans encode protobuf
//! fields in ascending order of their field numbers.

use castd_proto::etcdserverpb::RangeResponse;
use castd_proto::etcdserverpb::response_op::Response;

use super::MessagePlan;
use super::pairs::{Pairs, RANGE_PAIRS};
use crate::block_file::MayWait;
use crate::damage::Damage;
use crate::mvcc::allowance::DeferredRanges;
use crate::mvcc::view::View;

/// The protobuf field number of `PutResponse.prev_kv`.
const PREVIOUS_PAIR: u32 = 2;
/// The protobuf field number of `DeleteRangeResponse.prev_kvs`.
const DELETED_PAIRS: u32 = 3;
/// The protobuf field number of `TxnResponse.responses`.
const TXN_RESULTS: u32 = 3;

impl View {
    /// Returns a plan that encodes `response`, including the key-value pairs that were left out of
    /// it to save memory. `deferred` lists these pairs. `self` must be the view that the response
    /// was read from. For a write, it must be the first view that includes the write.
    ///
    /// # Errors
    /// When pairs are sorted by their values, and a value is damaged.
    pub fn plan_response(
        &self,
        response: Response,
        deferred: &mut DeferredRanges,
        wait: MayWait,
    ) -> Result<MessagePlan, Damage> {
        let mut plan_deferred = |field: u32| {
            let Some(selection) = deferred.next_result() else { return Ok(MessagePlan::default()) };
            Pairs::plan(self, selection, field, wait).map(|(plan, _summary)| plan)
        };
        match response {
            Response::ResponsePut(put) => {
                Ok(MessagePlan::from_fields(&put).chain(plan_deferred(PREVIOUS_PAIR)?))
            }
            Response::ResponseDeleteRange(deletion) => {
                Ok(MessagePlan::from_fields(&deletion).chain(plan_deferred(DELETED_PAIRS)?))
            }
            Response::ResponseRange(range) => {
                let plan = MessagePlan::from_fields(&range);
                let Some(selection) = deferred.next_result() else { return Ok(plan) };
                let count = selection.count(self);
                let (pairs, summary) = Pairs::plan(self, selection, RANGE_PAIRS, wait)?;
                let totals = RangeResponse { more: summary.more, count, ..Default::default() };
                Ok(plan.chain(pairs).chain(MessagePlan::from_fields(&totals)))
            }
            Response::ResponseTxn(mut txn) => {
                let results = std::mem::take(&mut txn.responses);
                let mut plan = MessagePlan::from_fields(&txn);
                for op in results {
                    let op_plan = match op.response {
                        Some(result) => {
                            let field = field_in_op(&result);
                            self.plan_response(result, deferred, wait)?.into_field(field)
                        }
                        None => MessagePlan::default(),
                    };
                    plan = plan.chain(op_plan.into_field(TXN_RESULTS));
                }
                Ok(plan)
            }
        }
    }
}

/// The protobuf field number that `ResponseOp` uses for this kind of result.
fn field_in_op(result: &Response) -> u32 {
    match result {
        Response::ResponseRange(_) => 1,
        Response::ResponsePut(_) => 2,
        Response::ResponseDeleteRange(_) => 3,
        Response::ResponseTxn(_) => 4,
    }
}
