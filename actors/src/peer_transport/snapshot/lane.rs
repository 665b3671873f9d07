//! The snapshot lane: streams this member's state to a peer.
//!
//! A separate thread encodes the state piece by piece. Only a few pieces are buffered, so the
//! thread runs no faster than the network.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock};
use std::task::{Poll, ready};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use castd_proto::castdpb::{SnapshotPiece, snapshot_piece};
use castd_storage::damage::Damage;
use castd_storage::etcd::{StreamKind, write_snapshot};
use castd_storage::mixed::{Program, check_snapshot};
use castd_storage::snapshot::Export;
use castd_storage::{Error, EtcdVersion, LogIndex, MemberId};
use futures_util::future::BoxFuture;
use futures_util::stream::{self, Stream, StreamExt};
use raft::eraftpb::Message;
use tokio::sync::mpsc;
use tokio::time::{interval_at, timeout};
use tonic::Code;

use super::connection::{CastdConnection, EtcdConnection};
use crate::framework::{Mailbox, SendError, timer_now};
use crate::messages::mvcc::MvccHandle;
use crate::messages::raft_node::RaftInbound;
use crate::messages::storage_monitor::DamageReporter;
use crate::peer_transport::connect::connector::{Connection, Connector};
use crate::peer_transport::connect::error::LinkError;
use crate::peer_transport::connect::ways::Ending;
use crate::peer_transport::link::context::LinkContext;
use crate::peer_transport::rafthttp::post_snapshot;

/// A snapshot is sent in pieces of this size.
const PIECE_BYTES: usize = 128 << 10;
/// Maximum number of encoded pieces that wait to be sent.
const PIECES_AHEAD: usize = 4;
/// The time limit for connecting to the peer, as a multiple of the normal response timeout. The
/// limit is long enough even for the connection attempt with the longest timeout.
const CONNECT_TIMEOUTS: u32 = 16;
/// How long to wait for the peer to install a snapshot that was sent over HTTP/1.1. The wait needs
/// a limit because HTTP/1.1, unlike HTTP/2, has no pings that would detect a dead connection.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(600);

/// Provides the state for snapshots.
pub trait SnapshotSource: Send + Sync + 'static {
    /// Exports the latest applied state.
    ///
    /// # Errors
    /// When the state is not available.
    fn export(&self) -> BoxFuture<'_, Result<Export, Error>>;
    /// Reports that an export has a damaged value.
    fn report_damage(&self, damage: Damage);
}

/// The [`SnapshotSource`] of a running member.
pub(crate) struct StoreSnapshots {
    pub(crate) mvcc: MvccHandle,
    pub(crate) damages: DamageReporter,
}

impl SnapshotSource for StoreSnapshots {
    fn export(&self) -> BoxFuture<'_, Result<Export, Error>> {
        Box::pin(self.mvcc.export())
    }

    fn report_damage(&self, damage: Damage) {
        self.damages.report(damage);
    }
}

/// Raft's request to send a snapshot. Raft is told the result exactly once: if the request is
/// dropped before a result was reported, a failure is reported.
#[derive(Debug)]
pub(crate) struct OutgoingSnapshot {
    message: Message,
    raft: Mailbox<RaftInbound>,
    is_reported: bool,
}

impl OutgoingSnapshot {
    pub(crate) fn new(message: Message, raft: Mailbox<RaftInbound>) -> Self {
        Self { message, raft, is_reported: false }
    }

    /// Tells raft whether the snapshot has arrived at the peer.
    async fn report(mut self, arrived: bool) {
        let sent = RaftInbound::SnapshotSent { to: MemberId::new(self.message.to), arrived };
        // Fails only if RaftNode has stopped.
        let _ = self.raft.send(sent).await;
        self.is_reported = true;
    }
}

impl Drop for OutgoingSnapshot {
    /// Reports a failure to raft, unless a result was already reported.
    fn drop(&mut self) {
        if self.is_reported {
            return;
        }
        let sent = RaftInbound::SnapshotSent { to: MemberId::new(self.message.to), arrived: false };
        // `drop` cannot wait. If raft's mailbox is full, a new task delivers the report.
        if let Err(SendError::Full(sent)) = self.raft.try_send(sent)
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            let raft = self.raft.clone();
            runtime.spawn(async move { raft.send(sent).await });
        }
    }
}

/// The task that sends snapshots to one peer.
pub(crate) struct SnapshotLane {
    context: LinkContext,
    queue: mpsc::Receiver<OutgoingSnapshot>,
    source: Arc<dyn SnapshotSource>,
    to_castd: Connector<CastdConnection>,
    to_etcd: Connector<EtcdConnection>,
}

impl SnapshotLane {
    pub(crate) fn new(
        context: LinkContext,
        queue: mpsc::Receiver<OutgoingSnapshot>,
        source: Arc<dyn SnapshotSource>,
    ) -> Self {
        let to_castd = Connector::new(context.clone(), ());
        let to_etcd = Connector::new(context.clone(), ());
        Self { context, queue, source, to_castd, to_etcd }
    }

    /// Sends the queued snapshots one at a time, and reports each result to raft. Returns when the
    /// link to the peer is dropped.
    pub(crate) async fn run(mut self) {
        while let Some(snapshot) = self.queue.recv().await {
            let guard = self.context.metrics.snapshots.begin();
            let result = self.send(snapshot.message.clone()).await;
            // Each snapshot uses a new connection. Tell the connectors how the last one ended.
            let ending = if result.is_ok() { Ending::Finished } else { Ending::Broken };
            self.to_castd.disconnected(ending);
            self.to_etcd.disconnected(ending);
            let peer = self.context.peer.to_string();
            match &result {
                Ok(sent) => {
                    guard.arrived();
                    tracing::info!(
                        { "remote-peer-id" = peer, index = sent.index.get(), bytes = sent.bytes,
                          took = ?sent.took },
                        "sent database snapshot"
                    );
                }
                Err(SendFailure { error, .. }) => {
                    drop(guard);
                    tracing::warn!({ "remote-peer-id" = peer, %error }, "failed to send snapshot");
                }
            }
            // If the connection failed only after the last piece was sent, the peer may still
            // install the snapshot. Report such a snapshot as arrived; raft then probes the peer to
            // find out.
            let arrived = match result {
                Ok(_) => true,
                Err(failure) => failure.is_fully_sent,
            };
            snapshot.report(arrived).await;
        }
    }

    /// Exports the current state, and sends it in the format of the program that the peer runs.
    async fn send(&mut self, mut message: Message) -> Result<SentSnapshot, SendFailure> {
        let start = timer_now();
        let link_error = |what: &str, error: &dyn std::fmt::Display| {
            LinkError::Disconnected(format!("{what}: {error}"))
        };
        let export =
            self.source.export().await.map_err(|error| link_error("cannot export", &error))?;
        let index = export.index();
        export
            .set_metadata(&mut message)
            .map_err(|error| LinkError::Disconnected(error.to_string()))?;
        tracing::info!(
            { "remote-peer-id" = %self.context.peer, index = index.get(),
              size = export.size_hint() },
            "sending snapshot"
        );
        let progress = Arc::new(Progress::default());
        match self.context.status.get().programs.get(&self.context.peer) {
            Some(Program::Etcd(etcd)) => {
                let checked = check_snapshot(&export.meta().cluster, etcd.version);
                let format_version =
                    checked.map_err(|error| link_error("etcd cannot install it", &error))?;
                self.send_to_etcd(message, export, format_version, &progress).await?;
            }
            _ => self.send_to_castd(message, export, &progress).await?,
        }
        let bytes = progress.bytes.load(Relaxed);
        Ok(SentSnapshot { index, bytes, took: start.elapsed() })
    }

    /// Sends the snapshot in castd's format, and waits until the peer has installed it.
    async fn send_to_castd(
        &mut self,
        message: Message,
        export: Export,
        progress: &Arc<Progress>,
    ) -> Result<(), SendFailure> {
        let connection = connect(&mut self.to_castd, &self.context).await?;
        let encoded = encode_on_thread(&self.source, |sender| {
            for piece in export.into_pieces(PIECE_BYTES) {
                sender.blocking_send(piece?)?;
            }
            Ok(())
        })?;
        let pieces = counted(encoded, Arc::clone(progress));
        // Once the last piece was sent, the peer is installing the snapshot.
        let is_installing = || progress.is_complete.load(Relaxed);
        let context = &self.context;
        match connection {
            CastdConnection::Grpc(mut client) => {
                let request = context.call_metadata.request(body(message, pieces));
                // After the last piece, wait without a time limit, because installing the state can
                // take long. HTTP/2 pings detect a dead peer meanwhile.
                let call = client.send_snapshot(request);
                let answered = wait_unless_stalled(context, call, progress, is_installing).await?;
                let Err(status) = answered else { return Ok(()) };
                // These codes mean a broken connection. The peer's own errors have other codes.
                let is_broken = matches!(status.code(), Code::Unknown | Code::Unavailable);
                Err(SendFailure {
                    error: status.into(),
                    is_fully_sent: is_broken && is_installing(),
                })
            }
            CastdConnection::Http1(part_sender) => {
                // The body starts with the raft message, which is followed by the state.
                let mut frame = BytesMut::new();
                StreamKind::Message.encode(&message, &mut frame);
                let body = stream::iter([frame.freeze()]).chain(pieces);
                let call = part_sender.send(context, body);
                // After the last piece, wait for the installation while the peer is active, but at
                // most for `INSTALL_TIMEOUT`. The deadline is set when it is first checked.
                let deadline = OnceLock::new();
                let may_wait = || {
                    if !is_installing() || !is_peer_active(context) {
                        return false;
                    }
                    let now = timer_now();
                    let install_deadline = *deadline.get_or_init(|| timer_now() + INSTALL_TIMEOUT);
                    now < install_deadline
                };
                match wait_unless_stalled(context, call, progress, may_wait).await {
                    Ok(answered) => answered.map_err(SendFailure::from),
                    Err(error) => Err(SendFailure { error, is_fully_sent: is_installing() }),
                }
            }
        }
    }

    /// Sends the snapshot in the format of etcd `version`, and waits until the peer has stored it.
    async fn send_to_etcd(
        &mut self,
        message: Message,
        export: Export,
        version: EtcdVersion,
        progress: &Arc<Progress>,
    ) -> Result<(), SendFailure> {
        let encoded = encode_on_thread(&self.source, move |sender| {
            // Collect the encoded bytes in `buffer`, and send them whenever they fill a piece.
            let mut buffer = BytesMut::new();
            write_snapshot(message, export, version, |bytes| {
                buffer.extend_from_slice(bytes);
                if buffer.len() < PIECE_BYTES {
                    return Ok(());
                }
                let piece = buffer.split().freeze();
                sender.blocking_send(piece).map_err(EncodeError::from)
            })?;
            Ok(sender.blocking_send(buffer.freeze())?)
        })?;
        let pieces = counted(encoded, Arc::clone(progress));
        let mut body = Box::pin(pieces.peekable());
        // Wait for the first piece before connecting. Encoding the first piece can take long, and
        // etcd closes a connection that is silent for 5 seconds.
        body.as_mut().peek().await;
        let EtcdConnection(mut connection) = connect(&mut self.to_etcd, &self.context).await?;
        let call = post_snapshot(&mut connection, &self.context, "/raft/snapshot", body);
        // etcd answers as soon as it has synced the snapshot file, before it installs the state. So
        // no extra wait for the installation is needed.
        let may_wait = || false;
        match wait_unless_stalled(&self.context, call, progress, may_wait).await {
            Ok(answered) => answered.map_err(SendFailure::from),
            Err(error) => {
                Err(SendFailure { error, is_fully_sent: progress.is_complete.load(Relaxed) })
            }
        }
    }
}

/// Whether the peer is reachable, meaning that heartbeats get through to it.
fn is_peer_active(context: &LinkContext) -> bool {
    context.status.get().active_since.contains_key(&context.peer)
}

/// Connects to the peer. Failed attempts are retried as long as the peer is active, because an
/// active peer receives heartbeats, which proves that a connection is possible.
async fn connect<C: Connection>(
    connector: &mut Connector<C>,
    context: &LinkContext,
) -> Result<C, LinkError> {
    let mut last_error = LinkError::NoMember;
    let connecting = async {
        loop {
            match connector.next().await {
                Ok((_, connection)) => return Some(connection),
                Err(failure) => last_error = failure.error,
            }
            if !is_peer_active(context) {
                return None;
            }
        }
    };
    let limit = CONNECT_TIMEOUTS * context.settings.timeouts().answer;
    if let Ok(Some(connection)) = timeout(limit, connecting).await {
        return Ok(connection);
    }
    connector.give_up();
    Err(last_error)
}

/// Waits for `call`, the request that sends the snapshot. Fails if no byte was sent during a whole
/// `snapshot_stall` period, unless `may_wait` returns true at the end of that period.
async fn wait_unless_stalled<R>(
    context: &LinkContext,
    call: impl Future<Output = R>,
    progress: &Progress,
    may_wait: impl Fn() -> bool,
) -> Result<R, LinkError> {
    let stall = context.settings.snapshot_stall;
    let mut checks = interval_at(tokio::time::Instant::now() + stall, stall);
    let mut bytes_before = 0;
    tokio::pin!(call);
    loop {
        tokio::select! {
            result = &mut call => return Ok(result),
            _ = checks.tick() => {
                let bytes = progress.bytes.load(Relaxed);
                if bytes == bytes_before && !may_wait() {
                    return Err(LinkError::Disconnected("no progress".to_owned()));
                }
                bytes_before = bytes;
            }
        }
    }
}

/// The progress of one snapshot transfer.
#[derive(Default)]
struct Progress {
    /// Number of bytes sent.
    bytes: AtomicU64,
    /// Whether the last piece was sent.
    is_complete: AtomicBool,
}

struct SendFailure {
    error: LinkError,
    /// Whether the connection broke only after the last piece was sent. If so, the peer may still
    /// install the snapshot.
    is_fully_sent: bool,
}

impl From<LinkError> for SendFailure {
    fn from(error: LinkError) -> Self {
        Self { error, is_fully_sent: false }
    }
}

struct SentSnapshot {
    index: LogIndex,
    bytes: u64,
    took: Duration,
}

/// Why a snapshot was not encoded to its end.
#[derive(Debug, thiserror::Error)]
enum EncodeError {
    #[error("the transfer has ended")]
    Ended(#[from] mpsc::error::SendError<Bytes>),
    #[error(transparent)]
    Damaged(#[from] Damage),
}

/// Runs `encode` on a new thread, and returns the channel on which the encoded pieces of the
/// snapshot arrive. The thread waits while that channel is full.
fn encode_on_thread(
    source: &Arc<dyn SnapshotSource>,
    encode: impl FnOnce(&mpsc::Sender<Bytes>) -> Result<(), EncodeError> + Send + 'static,
) -> Result<mpsc::Receiver<Bytes>, LinkError> {
    let source = Arc::clone(source);
    let (pieces, encoded) = mpsc::channel(PIECES_AHEAD);
    let thread = std::thread::Builder::new().name("snapshot_export".to_owned());
    let spawned = thread.spawn(move || {
        if let Err(EncodeError::Damaged(damage)) = encode(&pieces) {
            source.report_damage(damage);
            // Closing the channel would end the body, and etcd would take it for a whole snapshot.
            // So let the transfer stall, until it times out or the member ends.
            futures_executor::block_on(pieces.closed());
        }
    });
    spawned.map_err(|error| LinkError::Disconnected(format!("cannot start a thread: {error}")))?;
    Ok(encoded)
}

/// Turns the encoded pieces of a snapshot into a stream, and records the sent bytes in `progress`.
fn counted(
    mut encoded: mpsc::Receiver<Bytes>,
    progress: Arc<Progress>,
) -> impl Stream<Item = Bytes> + Send {
    stream::poll_fn(move |context| {
        let piece = ready!(encoded.poll_recv(context));
        if let Some(piece) = &piece {
            progress.bytes.fetch_add(piece.len() as u64, Relaxed);
        } else {
            progress.is_complete.store(true, Relaxed);
        }
        Poll::Ready(piece)
    })
}

/// Builds the request stream of the gRPC call `SendSnapshot`: first the raft message, then the
/// pieces of the state.
fn body(
    message: Message,
    pieces: impl Stream<Item = Bytes> + Send,
) -> impl Stream<Item = SnapshotPiece> + Send {
    let wrap = |piece| SnapshotPiece { piece: Some(piece) };
    let first = wrap(snapshot_piece::Piece::Message(message));
    let rest = pieces.map(move |bytes| wrap(snapshot_piece::Piece::State(bytes)));
    stream::once(std::future::ready(first)).chain(rest)
}
