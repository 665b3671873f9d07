//! Receives a snapshot from another member, and builds the store's state from it.

use axum::body::Body;
use bytes::Bytes;
use castd_proto::castdpb::{SnapshotPiece, snapshot_piece};
use castd_storage::etcd::{DatabaseReceiver, EtcdError, FrameDecoder, StreamKind};
use castd_storage::snapshot::{ReceivedSnapshot, SnapshotError, SnapshotReceiver};
use castd_storage::{ClusterId, LogIndex, MemberId, Term};
use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt, TryStreamExt};
use raft::eraftpb::{Message, MessageType};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;
use tonic::{Status, Streaming};

use crate::peer_transport::settings::PeerSettings;

/// Maximum number of received pieces that wait for the builder, the thread that builds the state.
const PIECES_AHEAD: usize = 4;

/// The format of a snapshot's data.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Format {
    Castd,
    /// etcd's database file.
    Etcd,
}

/// A snapshot that is being received. Its `MsgSnapshot` has arrived, and the state follows in
/// `pieces`.
pub(crate) struct IncomingSnapshot {
    message: Message,
    format: Format,
    pieces: BoxStream<'static, Result<Bytes, Status>>,
}

impl IncomingSnapshot {
    /// Reads the raft message, which is the first item of the gRPC stream.
    pub(crate) async fn from_grpc(
        mut pieces: Streaming<SnapshotPiece>,
        settings: &PeerSettings,
    ) -> Result<Self, Status> {
        let Ok(result) = timeout(settings.snapshot_stall, pieces.message()).await else {
            return Err(stalled());
        };
        let first = result?;
        let Some(SnapshotPiece { piece: Some(snapshot_piece::Piece::Message(message)) }) = first
        else {
            return Err(Status::invalid_argument("the first piece is not a raft message"));
        };
        let pieces = pieces.map(|piece| match piece?.piece {
            Some(snapshot_piece::Piece::State(bytes)) => Ok(bytes),
            _ => Err(Status::invalid_argument("a piece has no state")),
        });
        Ok(Self { message, format: Format::Castd, pieces: pieces.boxed() })
    }

    /// Reads the raft message from the start of an HTTP/1.1 body. The rest of the body is the
    /// state.
    pub(crate) async fn from_body(
        body: Body,
        format: Format,
        settings: &PeerSettings,
    ) -> Result<Self, Status> {
        let mut body =
            body.into_data_stream().map_err(|error| Status::unavailable(error.to_string()));
        let mut decoder = FrameDecoder::new(StreamKind::Message);
        let message = loop {
            let Ok(next) = timeout(settings.snapshot_stall, body.next()).await else {
                return Err(stalled());
            };
            let Some(bytes) = next else {
                return Err(Status::invalid_argument("the raft message is incomplete"));
            };
            decoder.push(&bytes?);
            match decoder.next_message() {
                Ok(Some(message)) => break message,
                Ok(None) => {}
                Err(error) => return Err(Status::invalid_argument(error.to_string())),
            }
        };
        // The decoder may already hold the first bytes of the state.
        let first_bytes = decoder.into_rest();
        let pieces = stream::iter([Ok(first_bytes)]).chain(body);
        Ok(Self { message, format, pieces: pieces.boxed() })
    }

    /// Checks that the raft message is a snapshot from the member `from` to this member. Returns
    /// the sender's term.
    pub(crate) fn checked_term(
        &self,
        from: MemberId,
        settings: &PeerSettings,
    ) -> Result<Term, Status> {
        check_message(&self.message, from, settings.identity.member_id)?;
        Ok(Term::new(self.message.term))
    }

    /// Receives the remaining pieces, and builds the state from them. Returns the raft message and
    /// the state.
    pub(crate) async fn receive(
        self,
        settings: &PeerSettings,
    ) -> Result<(Message, ReceivedSnapshot), Status> {
        let Self { mut message, format, pieces } = self;
        let files = settings.block_files.clone();
        match format {
            Format::Castd => {
                let mut receiver = SnapshotReceiver::with_files(files);
                let build = move |mut pieces: Pieces| {
                    while let Some(piece) = pieces.next()? {
                        receiver.take(&piece)?;
                    }
                    Ok(receiver.finish()?)
                };
                receive_state(message, pieces, build, settings).await
            }
            Format::Etcd => {
                let files = files.ok_or_else(|| Status::internal("no data directory"))?;
                let snapshot = message.get_snapshot().clone();
                let cluster_id = settings.identity.cluster_id;
                message.mut_snapshot().clear_data();
                let build = move |mut pieces: Pieces| {
                    let mut database = DatabaseReceiver::new(files)?;
                    while let Some(piece) = pieces.next()? {
                        database.take(&piece)?;
                    }
                    Ok(database.finish(&snapshot, cluster_id)?)
                };
                receive_state(message, pieces, build, settings).await
            }
        }
    }
}

/// Runs `build` on a separate thread, forwards the received pieces to it, and checks the built
/// state against the raft message.
async fn receive_state(
    message: Message,
    pieces: impl Stream<Item = Result<Bytes, Status>> + Unpin,
    build: impl FnOnce(Pieces) -> Built + Send + 'static,
    settings: &PeerSettings,
) -> Result<(Message, ReceivedSnapshot), Status> {
    let index = LogIndex::new(message.get_snapshot().get_metadata().index);
    let log = ReceiveLog::begin(format!("{}", MemberId::new(message.from)), index);

    let (sender, receiver) = mpsc::channel(PIECES_AHEAD);
    let built = build_on_thread(move || build(Pieces { receiver }))?;
    let forwarded = forward(pieces, sender, settings).await;
    let result = match built.await {
        Ok(build_result) => match (forwarded, build_result) {
            // `EndedEarly` is only a consequence of the transfer's error, so report that error.
            (Err(status), Ok(_) | Err(BuildError::EndedEarly)) => Err(status),
            // Any other error of the builder explains why the transfer ended.
            (_, Err(error)) => Err(Status::data_loss(error.to_string())),
            (Ok(()), Ok(state)) => {
                let checked = check_state(&state, &message, settings.identity.cluster_id);
                checked.map(|()| (message, state))
            }
        },
        Err(_) => Err(Status::internal("the snapshot builder ended early")),
    };
    let error_text = result.as_ref().err().map(Status::message);
    log.end(error_text);
    result
}

/// Logs the start and the result of a snapshot transfer. If this value is dropped before
/// [`Self::end`] is called, it logs a failure. That happens when the sender disconnects, or when a
/// newer snapshot replaces the transfer.
struct ReceiveLog {
    peer: String,
    index: LogIndex,
    has_ended: bool,
}

impl ReceiveLog {
    fn begin(peer: String, index: LogIndex) -> Self {
        tracing::info!({ "remote-peer-id" = peer, index = index.get() }, "receiving snapshot");
        Self { peer, index, has_ended: false }
    }

    fn end(mut self, error: Option<&str>) {
        self.has_ended = true;
        match error {
            None => {
                tracing::info!(
                    { "remote-peer-id" = self.peer, index = self.index.get() },
                    "received snapshot"
                );
            }
            Some(error) => self.log_failure(error),
        }
    }

    fn log_failure(&self, error: &str) {
        tracing::warn!(
            { "remote-peer-id" = self.peer, index = self.index.get(), error },
            "failed to receive snapshot"
        );
    }
}

impl Drop for ReceiveLog {
    fn drop(&mut self) {
        if !self.has_ended {
            self.log_failure("the sender disconnected, or another leader sends a snapshot");
        }
    }
}

fn check_message(message: &Message, from: MemberId, own_id: MemberId) -> Result<(), Status> {
    let is_snapshot = message.msg_type() == MessageType::MsgSnapshot;
    if is_snapshot && message.from == from.get() && message.to == own_id.get() {
        return Ok(());
    }
    Err(Status::invalid_argument("the raft message is not a snapshot for this member"))
}

/// Checks that the received state belongs to this cluster, and that its index and term match the
/// raft message.
fn check_state(
    state: &ReceivedSnapshot,
    message: &Message,
    cluster_id: ClusterId,
) -> Result<(), Status> {
    let expected = message.get_snapshot().get_metadata();
    let is_expected = state.index().get() == expected.index && state.term().get() == expected.term;
    if is_expected && state.meta().cluster_id == cluster_id {
        return Ok(());
    }
    Err(Status::data_loss("the state does not match the raft message"))
}

fn stalled() -> Status {
    Status::deadline_exceeded("the snapshot makes no progress")
}

/// A piece of a snapshot, for the thread that builds the state. [`None`] marks the end of a
/// complete snapshot.
type Piece = Option<Bytes>;

/// Forwards the received pieces to the builder, the thread that builds the state.
async fn forward(
    mut pieces: impl Stream<Item = Result<Bytes, Status>> + Unpin,
    builder: mpsc::Sender<Piece>,
    settings: &PeerSettings,
) -> Result<(), Status> {
    loop {
        let Ok(next) = timeout(settings.snapshot_stall, pieces.next()).await else {
            return Err(stalled());
        };
        // `None` is forwarded too. It tells the builder that the snapshot is complete.
        let piece = next.transpose()?;
        let is_last = piece.is_none();
        // A failed send means that the builder has stopped. The builder reports the error.
        if builder.send(piece).await.is_err() || is_last {
            return Ok(());
        }
    }
}

/// The receiving end of the channel that carries a snapshot's pieces to the builder thread.
struct Pieces {
    receiver: mpsc::Receiver<Piece>,
}

impl Pieces {
    /// Blocks until the next piece arrives. Returns `Ok(None)` after the last piece, and an error
    /// if the transfer was aborted.
    fn next(&mut self) -> Result<Piece, BuildError> {
        self.receiver.blocking_recv().ok_or(BuildError::EndedEarly)
    }
}

#[derive(Debug, thiserror::Error)]
enum BuildError {
    #[error("the snapshot ended early")]
    EndedEarly,
    #[error(transparent)]
    Castd(#[from] SnapshotError),
    #[error(transparent)]
    Etcd(#[from] EtcdError),
}

type Built = Result<ReceivedSnapshot, BuildError>;

/// Builds the state on a separate thread, because decoding and indexing a large state takes
/// seconds.
fn build_on_thread(
    build: impl FnOnce() -> Built + Send + 'static,
) -> Result<oneshot::Receiver<Built>, Status> {
    let (done, built) = oneshot::channel();
    let thread = std::thread::Builder::new().name("snapshot_import".to_owned());
    let spawned = thread.spawn(move || {
        // Fails if the transfer was aborted meanwhile.
        let _ = done.send(build());
    });
    spawned.map_err(|e| Status::resource_exhausted(format!("cannot start a thread: {e}")))?;
    Ok(built)
}
