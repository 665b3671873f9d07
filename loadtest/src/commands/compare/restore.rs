//! A cluster is restored from its snapshot: the time until it serves again.

use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::time::Instant;

use castd_client::StreamRpc;
use castd_proto::etcdserverpb::{SnapshotRequest, SnapshotResponse};
use rustix::process::Signal;

use super::metrics::{Metrics, PEAK_RSS, READY, RESTORE, Row};
use super::servers::Servers;
use super::settings::{DRAIN, FILL_CLIENTS, Settings, count_once, new_dir, values};
use crate::client::Session;
use crate::error::LoadError;
use crate::load::keys::KeySpace;
use crate::load::work::kv::fill;
use crate::runtime::block_on;

pub(super) fn run(
    name: &str,
    server: &str,
    keys: u64,
    settings: &Settings<'_>,
    servers: &mut Servers,
) -> Result<Row, LoadError> {
    let keys = KeySpace::new("", keys)?;
    fill(&keys, &values(), &settings.cluster_plan(servers, FILL_CLIENTS))?;
    servers.sync()?;
    let dir = new_dir(settings.dir)?;
    let snapshot = dir.path().join("snapshot.db");
    block_on(save(&servers.cluster.root_session(0, DRAIN), &snapshot))?;
    servers.stop(Signal::KILL)?;
    let cluster = &servers.cluster;
    (0..cluster.len()).try_for_each(|member| block_on(cluster.wipe(member)))?;

    let started = Instant::now();
    (0..cluster.len()).try_for_each(|member| block_on(cluster.restore(member, &snapshot)))?;
    let restored = started.elapsed();
    servers.start_all()?;
    let metrics = Metrics::from([
        (READY, started.elapsed().as_secs_f64()),
        (RESTORE, restored.as_secs_f64()),
        (PEAK_RSS, servers.memory()?.rss_peak_bytes as f64),
    ]);
    Ok(Row { metrics, ..Row::from_report(name, server, &count_once(&keys, settings, servers)?) })
}

/// Syncs the file, so that its writes do not delay the restore.
async fn save(session: &Session, path: &Path) -> Result<(), LoadError> {
    let failed = |source| LoadError::Call { action: "no snapshot", source };
    let unwritten = |error| LoadError::file("cannot write", path, error);
    let connection = session.connect().await.map_err(failed)?;
    let pieces = connection.request_stream(SnapshotRequest::PATH, &SnapshotRequest {}).await;
    let mut pieces = pieces.map_err(failed)?.decoded::<SnapshotResponse>();
    let mut file = File::create(path).map_err(unwritten)?;
    while let Some(piece) = pieces.next().await.map_err(failed)? {
        file.write_all(&piece.blob).map_err(unwritten)?;
    }
    file.sync_all().map_err(unwritten)
}
