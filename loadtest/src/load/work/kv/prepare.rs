//! Puts and reads all keys of a space, before or after a measurement.

use std::collections::HashMap;

use castd_proto::etcdserverpb::RangeRequest;
use castd_proto::mvccpb::KeyValue;

use super::requests::next_page;
use super::{KvWorkload, Operation};
use crate::client::{CallError, Connection, Endpoint};
use crate::error::LoadError;
use crate::load::driver::{Measured, Plan, measure};
use crate::load::keys::KeySpace;
use crate::runtime::block_on;

/// Keys in each response of [`read_revisions`].
const REVISIONS_PAGE_KEYS: i64 = 10_000;
const PREFILL_CLIENTS: usize = 64;
/// Puts in each transaction of [`prefill`]; servers accept 128 by default.
const PREFILL_BATCH: u64 = 100;
/// Large values are put in smaller batches, far below the limit of a request.
const PREFILL_BATCH_BYTES: u64 = 128 << 10;

/// Puts every key once, as fast as the server accepts them. Only the plan's servers, clients and
/// connections matter.
pub(crate) fn fill(
    keys: &KeySpace,
    value_bytes: usize,
    batch: u64,
    plan: &Plan,
) -> Result<Measured<()>, LoadError> {
    let workload = KvWorkload::new(Operation::Fill { batch }, keys.clone(), value_bytes);
    measure(&workload, &plan.counted(keys.count().div_ceil(batch)))?.complete("cannot put the keys")
}

/// Puts every key once, before a workload that needs them.
pub(crate) fn prefill(keys: &KeySpace, value_bytes: usize, plan: &Plan) -> Result<(), LoadError> {
    let batch = (PREFILL_BATCH_BYTES / keys.put_bytes(value_bytes)).clamp(1, PREFILL_BATCH);
    fill(keys, value_bytes, batch, &plan.preparation(PREFILL_CLIENTS))?;
    // After a linearizable read a member has the keys for serializable reads and watches, too.
    block_on(async {
        for endpoint in &plan.endpoints {
            let connection = Connection::open(endpoint).await.map_err(LoadError::Connect)?;
            let get = RangeRequest { key: keys.key(0), keys_only: true, ..RangeRequest::default() };
            connection.call(&get).await.map_err(read_failed)?;
        }
        Ok(())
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
    let mut revisions = HashMap::new();
    scan(keys, endpoint, |kv| {
        let index = keys.index(&kv.key).ok_or_else(|| {
            LoadError::server(&endpoint.to_string(), format!("unexpected key {:?}", kv.key))
        })?;
        revisions.insert(index, kv.mod_revision);
        Ok(())
    })
    .await?;
    Ok(revisions)
}

/// Reads all keys in the range of `keys`, without their values.
pub(super) async fn scan(
    keys: &KeySpace,
    endpoint: &Endpoint,
    mut visit: impl FnMut(&KeyValue) -> Result<(), LoadError>,
) -> Result<(), LoadError> {
    let connection = Connection::open(endpoint).await.map_err(LoadError::Connect)?;
    let (start, range_end) = keys.range();
    let mut request = RangeRequest {
        key: start.clone(),
        range_end,
        limit: REVISIONS_PAGE_KEYS,
        keys_only: true,
        ..RangeRequest::default()
    };
    loop {
        let response = connection.call(&request).await.map_err(read_failed)?;
        response.kvs.iter().try_for_each(&mut visit)?;
        if !response.more {
            return Ok(());
        }
        request.key = next_page(&response, &start).map_err(read_failed)?;
    }
}
