//! Sends and receives snapshots between castd members over HTTP/1.1. A proxy may limit the size of
//! a request body, so a snapshot is split into *parts*, each in its own numbered POST request. An
//! empty part marks the end. The receiver answers that last request only after it has installed the
//! snapshot.

use std::collections::HashMap;
use std::convert::Infallible;
use std::pin::pin;

use axum::body::Body;
use bytes::{Bytes, BytesMut};
use castd_storage::MemberId;
use futures_util::{Stream, StreamExt, stream};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::peer_transport::connect::dialer::{HttpConnection, Timeouts};
use crate::peer_transport::connect::error::LinkError;
use crate::peer_transport::link::context::LinkContext;
use crate::peer_transport::rafthttp::post_snapshot;
use crate::peer_transport::wire::SNAPSHOT_PATH;

/// Maximum size of one part of a snapshot. It is below nginx's default limit of 1 MiB for request
/// bodies.
pub(crate) const PART_BYTES_MAX: usize = 1_000_000;

/// Sends one snapshot over HTTP/1.1, split into several POST requests (parts).
pub(crate) struct PartSender {
    pub(crate) connection: HttpConnection,
    /// The URL for reconnecting, since a proxy may close the connection after any response.
    pub(crate) url: String,
    pub(crate) timeouts: Timeouts,
}

impl PartSender {
    /// Regroups `pieces` into parts of at most [`PART_BYTES_MAX`], and posts each part in its own
    /// request. An empty part marks the end. Returns when the peer has installed the snapshot.
    pub(crate) async fn send(
        mut self,
        context: &LinkContext,
        pieces: impl Stream<Item = Bytes>,
    ) -> Result<(), LinkError> {
        let mut pieces = pin!(pieces.fuse());
        let mut buffer = BytesMut::new();
        for number in 0_u64.. {
            while buffer.len() < PART_BYTES_MAX
                && let Some(piece) = pieces.next().await
            {
                buffer.extend_from_slice(&piece);
            }
            let part_bytes = buffer.len().min(PART_BYTES_MAX);
            let part = buffer.split_to(part_bytes).freeze();
            if !self.connection.is_reusable().await {
                self.connection =
                    context.settings.dialer.open_http(&self.url, self.timeouts).await?;
            }
            let path = format!("{SNAPSHOT_PATH}/{number}");
            let is_last = part.is_empty();
            post_snapshot(&mut self.connection, context, &path, stream::iter([part])).await?;
            if is_last {
                break;
            }
        }
        Ok(())
    }
}

/// Reassembles snapshots that arrive split into several POST requests (parts).
#[derive(Default)]
pub(crate) struct PartReceiver {
    /// The unfinished snapshots, by the id of their sender.
    uploads: Mutex<HashMap<MemberId, Upload>>,
}

/// A snapshot of which some parts have arrived.
struct Upload {
    next_number: u64,
    parts: mpsc::Sender<Bytes>,
    /// The task that receives the snapshot. It times out if no further part arrives.
    receiving: JoinHandle<Result<(), Status>>,
}

impl PartReceiver {
    /// Accepts one part of a snapshot from the member `from`.
    ///
    /// - Part 0 spawns `receive` as a task, and gives it a streaming body.
    /// - The bytes of every part are appended to that body.
    /// - An empty part ends the body. This function then waits for the task, and returns its
    ///   result.
    pub(crate) async fn take<F: Future<Output = Result<(), Status>> + Send + 'static>(
        &self,
        from: MemberId,
        number: u64,
        part: Bytes,
        receive: impl FnOnce(Body) -> F,
    ) -> Result<(), Status> {
        // Take out the sender's unfinished upload. Discard it if it expects a different part
        // number.
        let earlier =
            self.uploads.lock().remove(&from).filter(|upload| upload.next_number == number);
        let Upload { parts, receiving, .. } = match earlier {
            Some(upload) => upload,
            None if number == 0 => {
                // Forget the uploads whose tasks have ended.
                self.uploads.lock().retain(|_, upload| !upload.receiving.is_finished());
                let (parts, queued_parts) = mpsc::channel(1);
                let part_stream = ReceiverStream::new(queued_parts).map(Ok::<_, Infallible>);
                let body = Body::from_stream(part_stream);
                Upload { next_number: 0, parts, receiving: tokio::spawn(receive(body)) }
            }
            None => return Err(Status::aborted("an earlier part of the snapshot is missing")),
        };
        // An empty part ends the snapshot. A failed send means that the receiving task has ended
        // early. In both cases, close the body and return the task's result.
        if part.is_empty() || parts.send(part).await.is_err() {
            drop(parts);
            return match receiving.await {
                Ok(result) => result,
                Err(join_error) => Err(Status::internal(join_error.to_string())),
            };
        }
        self.uploads.lock().entry(from).or_insert(Upload {
            next_number: number + 1,
            parts,
            receiving,
        });
        Ok(())
    }
}
