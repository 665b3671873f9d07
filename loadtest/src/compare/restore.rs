//! A cluster is restored from its snapshot: the time until it serves again.

use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::time::Instant;

use castd_proto::etcdserverpb::SnapshotRequest;
use rustix::process::Signal;

use super::cluster::Cluster;
use super::metrics::{Metrics, PEAK_RSS, READY, RESTORE, Row};
use super::settings::{FILL_CLIENTS, Settings, VALUE_BYTES, count_once, new_dir};
use crate::error::LoadError;
use crate::grpc::{Endpoint, Security};
use crate::keys::KeySpace;
use crate::runtime::block_on;
use crate::server_security::root_user;
use crate::work::kv::fill;

pub(super) fn run(
    name: &str,
    server: &str,
    keys: u64,
    settings: &Settings<'_>,
    cluster: &mut Cluster,
) -> Result<Row, LoadError> {
    let keys = KeySpace::new("", keys)?;
    fill(&keys, VALUE_BYTES, 1, &settings.cluster_plan(cluster, FILL_CLIENTS))?;
    cluster.sync()?;
    let dir = new_dir(settings.dir)?;
    let snapshot = dir.path().join("snapshot.db");
    let user = settings.security.has_users.then(root_user);
    let as_root = Security { user, ..settings.security.of_clients() };
    block_on(save(&cluster.member(0)?.endpoint.clone().with_security(&as_root), &snapshot))?;
    cluster.stop(Signal::KILL)?;
    cluster.remove_data()?;

    let started = Instant::now();
    cluster.restore(&snapshot)?;
    let restored = started.elapsed();
    cluster.start_all()?;
    let metrics = Metrics::from([
        (READY, started.elapsed().as_secs_f64()),
        (RESTORE, restored.as_secs_f64()),
        (PEAK_RSS, cluster.memory()?.rss_peak_bytes as f64),
    ]);
    Ok(Row { metrics, ..Row::from_report(name, server, &count_once(&keys, settings, cluster)?) })
}

/// Syncs the file, so that its writes do not delay the restore.
async fn save(endpoint: &Endpoint, path: &Path) -> Result<(), LoadError> {
    let failed =
        |status: tonic::Status| LoadError::Call { action: "no snapshot", source: status.into() };
    let unwritten = |error| LoadError::file("cannot write", path, error);
    let client = endpoint.client().map_err(failed)?;
    let mut pieces = client.stream(SnapshotRequest {}).await.map_err(failed)?;
    let mut file = File::create(path).map_err(unwritten)?;
    while let Some(piece) = pieces.message().await.map_err(failed)? {
        file.write_all(&piece.blob).map_err(unwritten)?;
    }
    file.sync_all().map_err(unwritten)
}
