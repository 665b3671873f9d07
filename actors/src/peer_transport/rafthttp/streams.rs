//! Sends raft messages in etcd's protocol. The peer requests a stream with GET, and this member
//! writes the messages into the endless response body.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use castd_storage::etcd::StreamKind;
use castd_storage::mixed::Program;
use raft::eraftpb::MessageType;
use tokio::sync::mpsc;
use tokio::time::sleep;

use crate::messages::peer_transport::Lane;
use crate::peer_transport::link::queue::{
    BULK_QUEUE, LaneReceiver, LaneSender, count_appends, lane_queue,
};
use crate::peer_transport::metrics::LinkMetrics;
use crate::peer_transport::settings::PeerSettings;

/// An idle stream gets a heartbeat at this interval. etcd closes a stream after 5 seconds of
/// silence.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(1500);
/// Encoded messages are written in pieces of at most this size. The write timeout applies to each
/// piece, so a large message does not time out just because it is large.
const PIECE_BYTES: usize = 256 << 10;
/// The largest header in front of an encoded message: a type byte and an 8-byte length.
const FRAME_HEADER_BYTES_MAX: usize = 9;

/// The streams on which one peer receives raft messages in etcd's protocol. Each stream has a queue
/// of messages, and ends when that queue is dropped.
#[derive(Debug, Default)]
pub(in crate::peer_transport) struct OutgoingStreams {
    queues: BTreeMap<StreamKind, LaneSender>,
    program: Option<Program>,
}

impl OutgoingStreams {
    /// Starts a task that writes queued messages to `body`, the stream that the peer has requested.
    /// The new stream replaces any previous stream of the same kind.
    pub fn attach(
        &mut self,
        program: Program,
        kind: StreamKind,
        body: mpsc::Sender<Bytes>,
        metrics: LinkMetrics,
        settings: &PeerSettings,
    ) {
        self.keep_only(program);
        self.program = Some(program);
        let (sender, queue) = lane_queue(BULK_QUEUE, settings.ask_timeout);
        self.queues.insert(kind, sender);
        tokio::spawn(write(kind, queue, body, metrics, settings.etcd.write_timeout));
    }

    /// Returns the queue of the open stream that should carry this type of message. Bulk messages,
    /// such as entries, use etcd's `msgapp` stream if it is open. Everything else uses the
    /// `message` stream.
    pub fn queue_for(&self, message_type: MessageType) -> Option<&LaneSender> {
        let open_queue = |kind| self.queues.get(&kind).filter(|queue| !queue.is_closed());
        // etcd expects only `MsgAppend` on the `msgapp` stream; castd accepts all bulk messages.
        let is_bulk = match self.program {
            Some(Program::Castd) => Lane::of(message_type) == Some(Lane::Bulk),
            _ => message_type == MessageType::MsgAppend,
        };
        if is_bulk && let Some(queue) = open_queue(StreamKind::MsgApp) {
            return Some(queue);
        }
        open_queue(StreamKind::Message)
    }

    /// Whether the peer has opened the `message` stream. That stream can carry all types of
    /// messages.
    pub fn is_open(&self) -> bool {
        // Heartbeats always use the `message` stream.
        self.queue_for(MessageType::MsgHeartbeat).is_some()
    }

    /// The program (castd or etcd) that the peer ran when it last opened a stream.
    pub fn program(&self) -> Option<Program> {
        self.program
    }

    /// Closes all streams if the peer has switched from etcd to castd, or from castd to etcd.
    /// `program` is the program that the peer runs now.
    pub fn keep_only(&mut self, program: Program) {
        let was_castd = self.program == Some(Program::Castd);
        let is_castd = program == Program::Castd;
        if was_castd != is_castd {
            self.queues.clear();
        }
    }
}

/// Writes the queued messages to the response body, and a heartbeat when the queue is idle. Returns
/// when the queue or the body is closed, or a write times out.
async fn write(
    kind: StreamKind,
    mut queue: LaneReceiver,
    body: mpsc::Sender<Bytes>,
    metrics: LinkMetrics,
    timeout: Duration,
) {
    loop {
        let mut frames = BytesMut::new();
        tokio::select! {
            biased;
            batch = queue.recv() => {
                let Some(batch) = batch else { return };
                frames.reserve(batch.bytes + FRAME_HEADER_BYTES_MAX * batch.messages.len());
                for message in &batch.messages {
                    kind.encode(message, &mut frames);
                }
                metrics.sent_bytes.inc_by(batch.bytes as u64);
                metrics.appends_sent.inc_by(count_appends(&batch.messages));
            }
            () = body.closed() => return,
            () = sleep(HEARTBEAT_INTERVAL) => kind.encode_heartbeat(&mut frames),
        }
        while !frames.is_empty() {
            let piece = frames.split_to(frames.len().min(PIECE_BYTES)).freeze();
            if body.send_timeout(piece, timeout).await.is_err() {
                metrics.send_failures.inc();
                return;
            }
        }
    }
}
