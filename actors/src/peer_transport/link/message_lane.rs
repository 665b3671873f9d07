//! Runs the urgent lane (heartbeats and elections) and the bulk lane (entries). Each lane sends
//! raft messages on its own connection. A lane reconnects when its connection breaks, and switches
//! to a better kind of connection when that becomes possible.

use std::sync::Arc;
use std::time::Duration;

use castd_storage::Term;
use castd_storage::mixed::Program;
use tokio::sync::{Mutex, mpsc};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::context::{LinkContext, PendingQuestion, next_question};
use super::queue::LaneReceiver;
use crate::framework::{Throttle, timer_now};
use crate::messages::peer_transport::Lane;
use crate::peer_transport::connect::connector::{Connection, Connector, DialFailure};
use crate::peer_transport::connect::error::LinkError;
use crate::peer_transport::connect::ways::{Attempt, Ending, Outage, Way};
use crate::peer_transport::grpc::callback::Callbacks;
use crate::peer_transport::grpc::stream::GrpcStream;
use crate::peer_transport::messages::{Notice, Protocol};
use crate::peer_transport::rafthttp::Http1Connection;

/// Minimum interval between log entries about failed connection attempts.
const FAILURE_LOG_INTERVAL: Duration = Duration::from_secs(30);
/// When a lane switches to a better connection, it waits this long for the peer to receive the
/// messages that are still in flight on the old connection.
const FINISH_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a lane keeps reading the old stream after it has switched from etcd's protocol to a
/// better connection. The peer writes to the old stream until the peer has switched too.
const DRAIN_PERIOD: Duration = Duration::from_secs(10);

enum LaneConnection {
    Grpc(Box<GrpcStream>),
    Http1(Box<Http1Connection>),
}

impl Connection for LaneConnection {
    /// What all connection attempts of one lane share: the lane's type, and a lock that lets only
    /// one attempt at a time request a stream (see [`Http1Connection::open`]).
    type Shared = (Lane, Arc<Mutex<()>>);

    async fn open(
        context: &LinkContext,
        (lane, lock): Self::Shared,
        attempt: &Attempt,
    ) -> Result<Self, LinkError> {
        match &attempt.way {
            Way::Grpc(_) | Way::Callback => {
                let stream = GrpcStream::open(context, lane, attempt).await?;
                Ok(Self::Grpc(Box::new(stream)))
            }
            Way::Http1(url) => {
                let connection =
                    Http1Connection::open(context, url, lane, attempt.timeouts, &lock).await?;
                Ok(Self::Http1(Box::new(connection)))
            }
        }
    }

    fn may_upgrade(&self) -> bool {
        self.program() == Program::Castd
    }
}

impl LaneConnection {
    fn program(&self) -> Program {
        match self {
            Self::Grpc(_) => Program::Castd,
            Self::Http1(connection) => connection.program(),
        }
    }

    fn protocol(&self) -> Protocol {
        match self {
            Self::Grpc(_) => Protocol::Grpc,
            Self::Http1(_) => Protocol::Http1,
        }
    }

    /// Tests whether large packets get through, by sending a large dummy payload to the peer.
    async fn send_padding(&mut self) -> Result<(), LinkError> {
        match self {
            Self::Grpc(stream) => stream.send_padding().await,
            Self::Http1(connection) => connection.send_padding().await,
        }
    }
}

/// The task that sends the queued raft messages of the urgent lane or the bulk lane.
pub(super) struct MessageLane {
    context: LinkContext,
    lane: Lane,
    queue: LaneReceiver,
    /// The queued questions (requests to the peer). `None` for the bulk lane, which sends no
    /// questions.
    questions: Option<mpsc::Receiver<PendingQuestion>>,
    dialler: LaneDialler,
    callbacks: Callbacks,
    /// The tasks that keep reading a replaced HTTP/1.1 stream for [`DRAIN_PERIOD`], because the
    /// peer may still write to that stream.
    draining: JoinSet<()>,
    /// The term in which the bulk lane got stuck, meaning that its entries stopped arriving.
    /// Cleared when a large test message has reached the peer, or when a new term has begun.
    stuck_in_term: Option<Term>,
    /// The term in which the bulk lane stalled. In a stall, this member's proposals do not reach
    /// the peer, or an etcd peer's entries do not reach this member. Unlike `stuck_in_term`, this
    /// field is cleared as soon as the lane reconnects.
    stalled_in_term: Option<Term>,
}

impl MessageLane {
    pub(super) fn new(
        context: LinkContext,
        lane: Lane,
        queue: LaneReceiver,
        questions: Option<mpsc::Receiver<PendingQuestion>>,
    ) -> Self {
        let stream_request_lock = Arc::new(Mutex::new(()));
        let dialler = LaneDialler {
            connector: Connector::new(context.clone(), (lane, stream_request_lock)),
            context: context.clone(),
            log_throttle: (lane == Lane::Urgent).then(|| Throttle::new(FAILURE_LOG_INTERVAL)),
        };
        Self {
            context,
            lane,
            queue,
            questions,
            dialler,
            callbacks: Callbacks::default(),
            draining: JoinSet::new(),
            stuck_in_term: None,
            stalled_in_term: None,
        }
    }

    /// Sends the queued messages, and reconnects whenever the connection breaks. Returns when the
    /// queue is closed, which happens when the link to the peer is dropped.
    pub(super) async fn run(mut self) {
        while !self.queue.is_closed() {
            let (mut way, mut connection) = self.connect().await;
            let error = loop {
                match self.use_connection(&way, connection).await {
                    Ok((better_way, better_connection)) => {
                        way = better_way;
                        connection = better_connection;
                    }
                    Err(error) => break error,
                }
            };
            self.disconnected(&error).await;
        }
    }

    /// Waits for a connection. After dialling has failed once, queued questions (requests to the
    /// peer) fail immediately instead of waiting. If there is still no connection after half the
    /// keep-alive timeout, the queued raft messages are dropped too.
    async fn connect(&mut self) -> (Way, LaneConnection) {
        // Queued messages are kept during a short outage.
        let drop_queued_at = timer_now() + self.context.settings.keepalive_timeout / 2;
        let mut has_failed = false;
        loop {
            tokio::select! {
                connected = self.dialler.next() => match connected {
                    Some(connected) => return connected,
                    None => has_failed = true,
                },
                question = next_question(self.questions.as_mut()), if has_failed => question.refuse(),
            }
            if timer_now() >= drop_queued_at {
                self.drop_queued();
            }
        }
    }

    /// Sends on `connection`, and meanwhile tries to open a better kind of connection. Returns the
    /// better connection once it is open, or an error if `connection` breaks first.
    async fn use_connection(
        &mut self,
        way: &Way,
        mut connection: LaneConnection,
    ) -> Result<(Way, LaneConnection), LinkError> {
        self.connected(way, &connection).await;
        self.check_recovery(&mut connection).await?;
        let Self { context, queue, questions, dialler, callbacks, draining, .. } = self;
        let upgrading = async {
            loop {
                if let Some(better) = dialler.next().await {
                    return better;
                }
            }
        };
        match connection {
            LaneConnection::Grpc(mut stream) => {
                let better = tokio::select! {
                    error = stream.run(queue, questions.as_mut(), callbacks) => return Err(error),
                    better = upgrading => better,
                };
                // End the old stream. If the peer does not confirm, messages may have been lost.
                let is_confirmed = timeout(FINISH_TIMEOUT, stream.finish()).await == Ok(true);
                if !is_confirmed {
                    context.loss_reporter.report();
                }
                Ok(better)
            }
            LaneConnection::Http1(mut http1) => {
                let mut receiving = Box::pin(http1.receive());
                let stop = tokio::sync::Notify::new();
                let sending = http1.send(queue, questions.as_mut(), &stop);
                tokio::pin!(sending);
                let better = tokio::select! {
                    error = &mut receiving => return Err(error),
                    error = &mut sending => return Err(error),
                    better = upgrading => better,
                };
                // Remove the tasks that have finished reading earlier streams.
                while draining.try_join_next().is_some() {}
                // Keep reading the old stream in the background, and ignore how it ends.
                draining.spawn(async move {
                    let _ = timeout(DRAIN_PERIOD, receiving).await;
                });
                // Let the POST request that is in flight finish. If it does not, messages may have
                // been lost.
                stop.notify_one();
                if timeout(FINISH_TIMEOUT, sending).await.is_err() {
                    context.loss_reporter.report();
                }
                Ok(better)
            }
        }
    }

    /// Tests a new connection with a large message if the previous connection was stuck or stalled
    /// (it was open, but its data did not arrive). Reports the lane as recovered when the test
    /// message has reached the peer, or when a new term has begun.
    ///
    /// A stuck lane repeats the test on each new connection until it recovers. A stalled lane is
    /// tested only on its first new connection.
    async fn check_recovery(&mut self, connection: &mut LaneConnection) -> Result<(), LinkError> {
        let stalled_in = self.stalled_in_term.take();
        // A stalled lane to an etcd peer is not tested, because etcd has no route for the test.
        let stalled_in = if connection.program() == Program::Castd { stalled_in } else { None };
        let Some(failed_term) = self.stuck_in_term.or(stalled_in) else { return Ok(()) };
        let mut current_term = self.context.term.subscribe();
        let mut result = Ok(());
        let is_same_term = **current_term.borrow() <= failed_term;
        if is_same_term {
            let limit = self.context.settings.etcd.read_timeout;
            tokio::select! {
                sent = timeout(limit, connection.send_padding()) => match sent {
                    Ok(sent) => sent?,
                    Err(_elapsed) if self.stuck_in_term.is_some() => return Err(LinkError::Stuck),
                    Err(_elapsed) => return Err(LinkError::Closed),
                },
                // A new term ends the test. The unfinished test message still blocks this
                // connection, so the lane must open a new connection.
                _ = current_term.wait_for(|term| **term > failed_term) => {
                    result = Err(LinkError::Closed);
                }
            }
        }
        self.set_stuck(None).await;
        result
    }

    /// Records the term in which the lane got stuck (`None` if it has recovered), and tells
    /// PeerTransport.
    async fn set_stuck(&mut self, term: Option<Term>) {
        self.stuck_in_term = term;
        let LinkContext { peer, link_id, .. } = self.context;
        self.context.notify(Notice::Stuck { peer, link_id, term }).await;
    }

    /// Tells PeerTransport that the lane has connected.
    async fn connected(&self, way: &Way, connection: &LaneConnection) {
        let LinkContext { peer, link_id, .. } = self.context;
        let lane = self.lane;
        let protocol = Some(connection.protocol());
        self.context.notify(Notice::LaneChanged { peer, link_id, lane, protocol }).await;
        if lane == Lane::Urgent {
            let program = connection.program();
            let is_dialled = *way != Way::Callback;
            self.context.notify(Notice::Connected { peer, link_id, program, is_dialled }).await;
        }
    }

    /// Handles a broken connection: tells PeerTransport, and tells raft that messages in flight may
    /// have been lost.
    async fn disconnected(&mut self, error: &LinkError) {
        let LinkContext { peer, link_id, .. } = self.context;
        let lane = self.lane;
        let is_stuck_or_stalled = matches!(error, LinkError::Stuck | LinkError::Stalled);
        let ending = if is_stuck_or_stalled { Ending::Stuck } else { Ending::Closed };
        self.dialler.connector.disconnected(ending);
        self.context.loss_reporter.report();
        self.context.metrics.send_failures.inc();
        self.context.notify(Notice::LaneChanged { peer, link_id, lane, protocol: None }).await;
        if lane == Lane::Urgent {
            let error = error.to_string();
            self.context.notify(Notice::Disconnected { peer, link_id, error }).await;
        }
        match *error {
            LinkError::Stuck if self.stuck_in_term.is_none() => {
                self.set_stuck(Some(*self.context.term.get())).await;
            }
            LinkError::Stalled => {
                self.stalled_in_term = Some(*self.context.term.get());
                self.context.notify(Notice::Stalled { peer, link_id }).await;
            }
            LinkError::Refused(refusal) => {
                self.context.notify(Notice::Refused { peer, refusal }).await
            }
            _ => {}
        }
        if is_stuck_or_stalled {
            self.drop_queued();
        }
    }

    /// Drops all queued messages, counts them in the metrics, and reports the loss to raft.
    fn drop_queued(&mut self) {
        let messages = self.queue.clear() as u64;
        if messages == 0 {
            return;
        }
        let metrics = &self.context.metrics;
        let dropped = match self.lane {
            Lane::Urgent => &metrics.dropped_urgent,
            Lane::Bulk | Lane::Snapshot => &metrics.dropped_bulk,
        };
        dropped.inc_by(messages);
        metrics.send_failures.inc_by(messages);
        self.context.loss_reporter.report();
    }
}

/// Opens a lane's connections, and reports failed attempts.
struct LaneDialler {
    connector: Connector<LaneConnection>,
    context: LinkContext,
    /// Limits the log entries about failures. `None` in the bulk lane, which reports no failures.
    log_throttle: Option<Throttle>,
}

impl LaneDialler {
    /// Waits for a new connection, and returns it together with the way in which it was opened.
    /// Returns `None` if the peer cannot be dialled.
    async fn next(&mut self) -> Option<(Way, LaneConnection)> {
        let DialFailure { outage, error } = match self.connector.next().await {
            Ok(connected) => return Some(connected),
            Err(failure) => failure,
        };
        let LinkContext { peer, link_id, .. } = self.context;
        // Only the urgent lane reports failures. The bulk lane has no `log_throttle`, so `?`
        // returns `None` here.
        let log_throttle = self.log_throttle.as_mut()?;
        if log_throttle.pass(timer_now()) {
            let peer = peer.to_string();
            tracing::warn!({ "remote-peer-id" = peer, %error }, "failed to connect to peer");
        }
        let is_turned_away = outage == Outage::TurnedAway;
        self.context.notify(Notice::DialFailed { peer, link_id, is_turned_away }).await;
        None
    }
}
