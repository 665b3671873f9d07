//! castd's snapshots over HTTP/1.1. A proxy may limit the size of a body, so a snapshot is a
//! sequence of numbered posts. The last post is empty, and is answered after the installation.

use std::collections::HashMap;
use std::convert::Infallible;
use std::pin::pin;

use axum::body::Body;
use bytes::{Bytes, BytesMut};
use futures::{Stream, StreamExt, stream};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::MemberId;
use crate::peer_transport::connect::dialer::{HttpConnection, Timeouts};
use crate::peer_transport::connect::error::LinkError;
use crate::peer_transport::link::context::LinkContext;
use crate::peer_transport::rafthttp::post_snapshot;
use crate::peer_transport::wire::SNAPSHOT_PATH;

/// Maximum size of one post's body. It is below nginx's default limit of 1 MiB.
pub(crate) const PART_BYTES_MAX: usize = 1_000_000;

/// Posts the parts of one snapshot.
pub(super) struct PartSender {
    pub(super) connection: HttpConnection,
    /// The URL for reconnecting, since a proxy may close the connection after any response.
    pub(super) url: String,
    pub(super) timeouts: Timeouts,
}

impl PartSender {
    /// Posts all parts, and returns when the peer has installed the snapshot.
    pub(super) async fn send(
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
            let part = buffer.split_to(buffer.len().min(PART_BYTES_MAX)).freeze();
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

/// The snapshots whose parts are arriving, by the id of their sender.
#[derive(Default)]
pub(crate) struct PartReceiver(Mutex<HashMap<MemberId, Upload>>);

struct Upload {
    next_number: u64,
    parts: mpsc::Sender<Bytes>,
    /// The task that receives the snapshot. It times out if no further part arrives.
    receiving: JoinHandle<Result<(), Status>>,
}

impl PartReceiver {
    /// Accepts one part of a snapshot. Part 0 starts `receive`, with a body that consists of all
    /// parts.
    pub(crate) async fn take<F: Future<Output = Result<(), Status>> + Send + 'static>(
        &self,
        from: MemberId,
        number: u64,
        part: Bytes,
        receive: impl FnOnce(Body) -> F,
    ) -> Result<(), Status> {
        let earlier = self.0.lock().remove(&from).filter(|it| it.next_number == number);
        let Upload { parts, receiving, .. } = match earlier {
            Some(upload) => upload,
            None if number == 0 => {
                self.0.lock().retain(|_, upload| !upload.receiving.is_finished());
                let (parts, body) = mpsc::channel(1);
                let body = Body::from_stream(ReceiverStream::new(body).map(Ok::<_, Infallible>));
                Upload { next_number: 0, parts, receiving: tokio::spawn(receive(body)) }
            }
            None => return Err(Status::aborted("an earlier part of the snapshot is missing")),
        };
        if part.is_empty() || parts.send(part).await.is_err() {
            drop(parts);
            return receiving.await.map_err(|error| Status::internal(error.to_string()))?;
        }
        self.0.lock().entry(from).or_insert(Upload { next_number: number + 1, parts, receiving });
        Ok(())
    }
}
