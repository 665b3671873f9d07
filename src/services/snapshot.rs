//! `Maintenance/Snapshot`: streams a backup of the store in etcd's database format, while the
//! member keeps serving other requests.

use std::future::ready;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use aws_lc_rs::digest::{Context, SHA256};
use castd_actors::actor_system::data_dir::Salvaged;
use castd_actors::framework::Held;
use castd_proto::etcdserverpb::{SnapshotRequest, SnapshotResponse};
use castd_storage::damage::Damage;
use castd_storage::etcd::EtcdDatabase;
use castd_storage::mvcc::DamagedValues;
use castd_storage::snapshot::Export;
use castd_storage::{Code, EtcdVersion};
use futures_util::{StreamExt, stream};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::{Call, Responses, ServiceError, Services};
use crate::memory::Pools;

/// The number of bytes of the backup file that each response carries. The value is etcd's.
const CHUNK_BYTES: usize = 32 * 1024;

/// The backup thread passes its responses to the network thread in batches of this many. After each
/// batch it pauses for a third of the time that the batch took, to leave CPU time for other requests.
const BATCH_RESPONSES: usize = 8;

/// The maximum length of the backup thread's pause after a batch of responses. If a batch took
/// long, the thread was already idle while it waited for a slow client, so a short pause is enough.
const PAUSE_MAX: Duration = Duration::from_millis(2);

/// A backup that has waited this long for others is logged.
const WAIT_WARNING_AFTER: Duration = Duration::from_secs(1);

/// The interval at which a waiting backup checks whether enough memory is free.
const MEMORY_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Why a backup is incomplete.
#[derive(Debug, thiserror::Error)]
enum Interruption {
    #[error("the client has cancelled its snapshot")]
    Cancelled,
    #[error("the client has stopped reading its snapshot, and another snapshot waits")]
    Stalled,
    #[error(transparent)]
    Damaged(#[from] Damage),
}

type Batches = mpsc::Sender<Vec<SnapshotResponse>>;

/// Streams a backup. The last response has the SHA-256 of the file. As in etcd, no response has a
/// header.
pub(crate) async fn snapshot(
    call: Call,
    _request: SnapshotRequest,
) -> Result<Responses<SnapshotResponse>, ServiceError> {
    let services = Arc::clone(&call.services);
    // Wait for a thread before starting the export, because an export keeps a view of the store in
    // memory for as long as it exists.
    let place = wait_for_place(&services).await;
    let export = services.actors.export().await?;
    if services.actors.quarantine().withholds_data() {
        tracing::warn!("sending a backup of a quarantined member, whose data may be wrong");
    }
    let (batches, received) = mpsc::channel(1);
    // The output of this future is the error that ends the stream, or `None` if there is no error
    // to send.
    let sending = async move {
        let started = Instant::now();
        let kept = services.pools().backup_views.keep(export.view(), started);
        let is_last_copy = services.actors.raft_status().is_directory_lost;
        let work = move |_| {
            let (export, damaged) =
                if is_last_copy { salvage(&export) } else { (export, DamagedValues::default()) };
            send(export, damaged, &batches, &place)
        };
        let result = services.read_threads.run_backup(kept, work).await;
        services.metrics.services.snapshot_seconds.observe(started.elapsed().as_secs_f64());
        match result {
            Ok(Ok(bytes)) => tracing::info!(
                { "total-bytes" = bytes, took = ?started.elapsed() },
                "successfully sent database snapshot to client"
            ),
            Ok(Err(Interruption::Cancelled)) => tracing::warn!("{}", Interruption::Cancelled),
            Ok(Err(stalled @ Interruption::Stalled)) => {
                tracing::warn!("{stalled}");
                return Some(Err(ServiceError::new(
                    Code::Unavailable,
                    format!("castd: {stalled}"),
                )));
            }
            Ok(Err(Interruption::Damaged(damage))) => return Some(Err(services.damaged(damage))),
            Err(error) => return Some(Err(error)),
        }
        None
    };
    // `sending` runs as a separate task, because the response stream is not polled while its client
    // does not read. If the backup fails, the task's error becomes the last item of the stream.
    let task = tokio::spawn(sending);
    let failure = stream::once(task).filter_map(|joined| ready(joined.ok().flatten()));
    Ok(ReceiverStream::new(received).flat_map(stream::iter).map(Ok).chain(failure).boxed())
}

/// Leaves damaged values out of the backup of a member whose directory is gone. Otherwise they
/// would fail the backup, and the process has the last copy of all other data.
fn salvage(export: &Export) -> (Export, DamagedValues) {
    let salvaged = Salvaged::of(export);
    if salvaged.has_lost_history {
        tracing::error!("values are damaged: the snapshot has no history");
    }
    for key in &salvaged.lost_keys {
        tracing::error!(key = %key.escape_ascii(), "values are damaged: the snapshot lacks this key");
    }
    (salvaged.export, salvaged.damaged)
}

/// Waits for a place in the pool of backups, and for memory to keep the newest view.
async fn wait_for_place(services: &Services) -> Held {
    let Pools { backups, backup_views, .. } = services.pools();
    let mut waiting = pin!(async {
        let place = backups.take(1).await;
        while !backup_views.has_room_for(&services.actors.view()) {
            backups.reclaim(1, Instant::now());
            tokio::time::sleep(MEMORY_CHECK_INTERVAL).await;
        }
        place
    });
    if let Ok(place) = tokio::time::timeout(WAIT_WARNING_AFTER, &mut waiting).await {
        return place;
    }
    tracing::warn!("a snapshot waits for other snapshots");
    waiting.await
}

/// Converts `export` to an etcd database file, and sends the file in chunks, followed by its
/// SHA-256. Returns the size of the file.
fn send(
    export: Export,
    damaged: DamagedValues,
    batches: &Batches,
    place: &Held,
) -> Result<u64, Interruption> {
    let send_batch = |batch: Vec<SnapshotResponse>| {
        let sending = place.wait_for(batches.send(batch));
        match futures_executor::block_on(sending) {
            Some(Ok(())) => Ok(()),
            Some(Err(_)) => Err(Interruption::Cancelled),
            None => Err(Interruption::Stalled),
        }
    };
    let version = export.meta().cluster.version.clone().unwrap_or_default();
    // Use the format of etcd 3.7, or of the cluster version if that is lower.
    let database =
        EtcdDatabase::writer_without(export, EtcdVersion::V3_7.limit(&version), damaged)?;
    let total_bytes = database.bytes();
    tracing::info!({ "total-bytes" = total_bytes }, "sending database snapshot to client");
    let mut remaining_bytes = total_bytes;
    let mut digest = Context::new(&SHA256);
    let mut chunk = Vec::with_capacity(CHUNK_BYTES);
    let mut batch = Vec::new();
    let mut batch_started = Instant::now();
    // Adds the buffer `chunk` to the batch and leaves it empty. Sends a full batch, and pauses.
    let mut send_chunk = |chunk: &mut Vec<u8>| {
        remaining_bytes -= chunk.len() as u64;
        digest.update(chunk);
        let blob = std::mem::replace(chunk, Vec::with_capacity(CHUNK_BYTES)).into();
        let version = version.clone();
        batch.push(SnapshotResponse { header: None, remaining_bytes, blob, version });
        if batch.len() == BATCH_RESPONSES {
            send_batch(std::mem::take(&mut batch))?;
            let pause = batch_started.elapsed() / 3;
            std::thread::sleep(pause.min(PAUSE_MAX));
            batch_started = Instant::now();
        }
        Ok::<_, Interruption>(())
    };
    database.write(|mut bytes| {
        while !bytes.is_empty() {
            let free_bytes = CHUNK_BYTES - chunk.len();
            let (fitting, rest) = bytes.split_at(bytes.len().min(free_bytes));
            chunk.extend_from_slice(fitting);
            bytes = rest;
            if chunk.len() == CHUNK_BYTES {
                send_chunk(&mut chunk)?;
            }
        }
        Ok::<_, Interruption>(())
    })?;
    if !chunk.is_empty() {
        send_chunk(&mut chunk)?;
    }
    let blob = digest.finish().as_ref().to_vec().into();
    batch.push(SnapshotResponse { blob, version, ..SnapshotResponse::default() });
    send_batch(batch)?;
    Ok(total_bytes)
}
