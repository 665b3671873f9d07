//! Puts and reads all keys of a space, before or after a measurement.

use std::collections::HashMap;
use std::sync::atomic::Ordering;

use castd_proto::etcdserverpb::RangeRequest;

use super::requests::next_page;
use super::{KvOptions, KvWorkload, Operation};
use crate::client::{CallError, Connection, Endpoint};
use crate::error::LoadError;
use crate::load::driver::{Measured, Plan};
use crate::load::keys::KeySpace;
use crate::load::work::Values;
use crate::load::work::leases::Leases;
use crate::runtime::block_on;

/// Keys in each response of [`read_revisions`].
const REVISIONS_PAGE_KEYS: i64 = 10_000;
const CANNOT_PUT: &str = "cannot put the keys";
const PREFILL_CLIENTS: usize = 64;
/// Puts in each transaction of [`prefill`]; servers accept 128 by default.
const PREFILL_BATCH: u64 = 100;
/// Large values are put in smaller batches, far below the limit of a request.
const PREFILL_BATCH_BYTES: u64 = 128 << 10;

/// Puts every key once, as fast as the server accepts them. Only the plan's servers, clients and
/// connections matter.
pub(crate) fn fill(
    keys: &KeySpace,
    values: &Values,
    plan: &Plan,
) -> Result<Measured<()>, LoadError> {
    let workload = KvWorkload::new(Operation::Fill { batch: 1 }, keys.clone(), values.clone());
    workload.run(plan, None)?.calls.complete(CANNOT_PUT)
}

/// Puts every key once, before a workload that needs them.
pub(crate) fn prefill(keys: &KeySpace, values: &Values, plan: &Plan) -> Result<(), LoadError> {
    prefill_with_leases(keys, values, None, plan)
}

pub(crate) fn prefill_with_leases(
    keys: &KeySpace,
    values: &Values,
    leases: Option<Leases>,
    plan: &Plan,
) -> Result<(), LoadError> {
    let batch = (PREFILL_BATCH_BYTES / keys.put_bytes(values.bytes_max())).clamp(1, PREFILL_BATCH);
    let workload = KvWorkload::new(Operation::Fill { batch }, keys.clone(), values.clone())
        .with_options(KvOptions { leases, ..KvOptions::default() });
    workload.run(&plan.preparation(PREFILL_CLIENTS), None)?.calls.complete(CANNOT_PUT)?;
    // After a linearizable read a member has the keys for serializable reads, too.
    for endpoint in &plan.endpoints {
        plan.prefilled_revision.fetch_max(current_revision(keys, endpoint)?, Ordering::Relaxed);
    }
    Ok(())
}

/// The store's revision, from a linearizable read of one of the keys.
pub(crate) fn current_revision(keys: &KeySpace, endpoint: &Endpoint) -> Result<i64, LoadError> {
    block_on(async {
        let connection = Connection::open(endpoint).await.map_err(LoadError::Connect)?;
        let get = RangeRequest { key: keys.key(0), keys_only: true, ..RangeRequest::default() };
        Ok(connection.call(&get).await.map_err(read_failed)?.header.unwrap_or_default().revision)
    })
}

fn read_failed(source: CallError) -> LoadError {
    LoadError::Call { action: "cannot read the keys", source }
}

/// The mod revision of each key that a member has, by the key's index.
pub(crate) async fn read_revisions(
    keys: &KeySpace,
    endpoint: &Endpoint,
) -> Result<HashMap<u64, i64>, LoadError> {
    let connection = Connection::open(endpoint).await.map_err(LoadError::Connect)?;
    let (key, range_end) = keys.range();
    let mut request = RangeRequest {
        key,
        range_end,
        limit: REVISIONS_PAGE_KEYS,
        keys_only: true,
        ..RangeRequest::default()
    };
    let mut revisions = HashMap::new();
    loop {
        let response = connection.call(&request).await.map_err(read_failed)?;
        revisions.extend(
            response.kvs.iter().filter_map(|kv| Some((keys.index(&kv.key)?, kv.mod_revision))),
        );
        let Some(next) = next_page(&response) else { return Ok(revisions) };
        request.key = next;
    }
}
