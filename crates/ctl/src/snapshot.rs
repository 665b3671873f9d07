//! `snapshot`: saves a backup.

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};

use castd_common::cli::{Failure, Progress};
use castd_common::{errln, outln};
use castd_proto::Error;
use castd_proto::etcdserverpb::{SnapshotRequest, StatusRequest};

use super::Context;
use super::args::Global;
use super::connect::describe;

/// The exit code when a backup could not be completed.
const INTERRUPTED: u8 = 5;

pub(super) async fn snapshot(global: &Global, args: &[PathBuf]) -> Result<(), Failure> {
    let [path] = args else {
        return Err(Failure::bad_arguments("snapshot save expects one argument <filename>"));
    };
    let context = Context::new(global).await?;
    if let endpoints @ [_, _, ..] = &context.servers.options.endpoints[..] {
        let text = format!(
            "snapshot must be requested to one selected node, not multiple [{}]",
            endpoints.join(" ")
        );
        return Err(Failure::new(INTERRUPTED, text));
    }
    let saving = save(&context, path);
    let saved = if context.has_timeout {
        tokio::time::timeout(context.connection.timeout, saving)
            .await
            .unwrap_or_else(|_| Err(Failure::new(INTERRUPTED, "context deadline exceeded")))
    } else {
        saving.await
    };
    let version = saved?;
    warn_if_quarantined(&context).await;
    outln!("Snapshot saved at {}", path.display())?;
    if !version.is_empty() {
        outln!("Server version {version}")?;
    }
    Ok(())
}

async fn warn_if_quarantined(context: &Context) {
    let Ok(status) = context.connection.request(StatusRequest {}).await else { return };
    for warning in [Error::Quarantined, Error::AwaitsMajority].map(|error| error.to_string()) {
        if status.errors.contains(&warning) {
            errln!("Warning: {warning}");
        }
    }
}

/// Saves a backup. The file has its name only when it is complete.
async fn save(context: &Context, path: &Path) -> Result<String, Failure> {
    let part = PathBuf::from(format!("{}.part", path.display()));
    let result = receive(context, &part).await;
    match &result {
        Ok(_) => {
            fs::rename(&part, path)?;
            castd_common::os::sync_parent(path)?;
        }
        // Fails if the file was not created.
        Err(_) => drop(fs::remove_file(&part)),
    }
    result
}

async fn receive(context: &Context, path: &Path) -> Result<String, Failure> {
    let failed = |status: tonic::Status| Failure::new(INTERRUPTED, describe(&status));
    let mut pieces = context.connection.stream(SnapshotRequest {}).await.map_err(failed)?;
    let mut file = castd_common::os::create_private(path)
        .map_err(|error| Failure::new(INTERRUPTED, format!("{}: {error}", path.display())))?;
    let mut progress = None;
    let mut version = String::new();
    while let Some(piece) = pieces.message().await.map_err(failed)? {
        if !piece.version.is_empty() {
            version = piece.version;
        }
        let total = piece.remaining_bytes + piece.blob.len() as u64;
        progress.get_or_insert_with(|| Progress::new("saving", total)).add(piece.blob.len() as u64);
        file.write_all(&piece.blob)?;
    }
    file.sync_all()?;
    Ok(version)
}
