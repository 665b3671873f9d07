//! The urgent and the bulk lane: each sends raft messages on its own connection. A lane reconnects
//! when its connection breaks, and switches when a preferred kind of connection becomes possible.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Mutex, mpsc};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::context::{LinkContext, PendingQuestion, next_question};
use super::grpc_stream::GrpcStream;
use super::queue::{Lane, LaneReceiver};
use crate::Term;
use crate::framework::{Throttle, timer_now};
use crate::mixed::Program;
use crate::peer_transport::connect::callback::Callbacks;
use crate::peer_transport::connect::connector::{Connection, Connector, DialFailure};
use crate::peer_transport::connect::error::LinkError;
use crate::peer_transport::connect::ways::{Attempt, Ending, Outage, Way};
use crate::peer_transport::messages::{Notice, Protocol};
use crate::peer_transport::rafthttp::Http1Connection;

/// Minimum interval between log entries about failed connection attempts.
const FAILURE_LOG_INTERVAL: Duration = Duration::from_secs(30);
/// How long a lane that switches connections waits for the peer to receive the messages on the old
/// connection.
const FINISH_TIMEOUT: Duration = Duration::from_millis(500);
/// After a lane has switched connections, it reads its old stream of etcd's protocol for this long.
/// The peer writes to that stream until the peer has switched too.
const DRAIN_PERIOD: Duration = Duration::from_secs(10);

enum LaneConnection {
    Grpc(Box<GrpcStream>),
    Http1(Box<Http1Connection>),
}

impl Connection for LaneConnection {
    /// The lane, and the lock that [`Http1Connection::open`] takes.
    type Shared = (Lane, Arc<Mutex<()>>);

    async fn open(
        context: &LinkContext,
        (lane, lock): Self::Shared,
        attempt: &Attempt,
    ) -> Result<Self, LinkError> {
        Ok(match &attempt.way {
            Way::Grpc(_) | Way::Callback => {
                Self::Grpc(GrpcStream::open(context, lane, attempt).await?.into())
            }
            Way::Http1(url) => {
                let opening = Http1Connection::open(context, url, lane, attempt.timeouts, &lock);
                Self::Http1(opening.await?.into())
            }
        })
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

    async fn send_padding(&mut self) -> Result<(), LinkError> {
        match self {
            Self::Grpc(stream) => stream.send_padding().await,
            Self::Http1(connection) => connection.send_padding().await,
        }
    }
}

/// The task of a lane.
pub(super) struct MessageLane {
    context: LinkContext,
    lane: Lane,
    queue: LaneReceiver,
    /// The urgent lane also sends the questions.
    questions: Option<mpsc::Receiver<PendingQuestion>>,
    dialler: LaneDialler,
    callbacks: Callbacks,
    /// The tasks that still read old streams of etcd's protocol; see [`DRAIN_PERIOD`].
    draining: JoinSet<()>,
    /// The term in which the bulk lane got stuck. Cleared when a large parcel has passed, or a new
    /// term has begun.
    stuck_in_term: Option<Term>,
    /// The term in which the bulk lane stalled. Cleared at the next connection.
    stalled_in_term: Option<Term>,
}

impl MessageLane {
    pub(super) fn new(
        context: LinkContext,
        lane: Lane,
        queue: LaneReceiver,
        questions: Option<mpsc::Receiver<PendingQuestion>>,
    ) -> Self {
        let dialler = LaneDialler {
            connector: Connector::new(context.clone(), (lane, Arc::default())),
            context: context.clone(),
            reports: (lane == Lane::Urgent).then(|| Throttle::new(FAILURE_LOG_INTERVAL)),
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

    /// Connects and sends until the link is dropped.
    pub(super) async fn run(mut self) {
        while !self.queue.is_closed() {
            let (mut way, mut connection) = self.connect().await;
            let error = loop {
                match self.use_connection(&way, connection).await {
                    Ok(better) => (way, connection) = better,
                    Err(error) => break error,
                }
            };
            self.disconnected(&error).await;
        }
    }

    /// Waits for a connection. After dialling has failed, the lane refuses questions. If the outage
    /// lasts, the lane also drops its queued messages.
    async fn connect(&mut self) -> (Way, LaneConnection) {
        // Queued messages are kept during a short outage.
        let outdated_at = timer_now() + self.context.settings.keepalive_timeout / 2;
        let mut has_failed = false;
        loop {
            tokio::select! {
                connected = self.dialler.next() => match connected {
                    Some(connected) => return connected,
                    None => has_failed = true,
                },
                question = next_question(self.questions.as_mut()), if has_failed => question.refuse(),
            }
            if timer_now() >= outdated_at {
                self.drop_queued();
            }
        }
    }

    /// Sends until this connection breaks, or a preferred connection is open. Returns the preferred
    /// connection.
    async fn use_connection(
        &mut self,
        way: &Way,
        mut connection: LaneConnection,
    ) -> Result<(Way, LaneConnection), LinkError> {
        self.connected(way, &connection).await;
        self.check_repair(&mut connection).await?;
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
                if timeout(FINISH_TIMEOUT, stream.finish()).await != Ok(true) {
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
                while draining.try_join_next().is_some() {}
                draining.spawn(async move { drop(timeout(DRAIN_PERIOD, receiving).await) });
                stop.notify_one();
                if timeout(FINISH_TIMEOUT, sending).await.is_err() {
                    context.loss_reporter.report();
                }
                Ok(better)
            }
        }
    }

    /// If the lane is stuck, tests the new connection with a large parcel. The lane counts as
    /// working again when the parcel has passed, or a new term has begun. A stalled lane makes this
    /// test only once.
    async fn check_repair(&mut self, connection: &mut LaneConnection) -> Result<(), LinkError> {
        let stalled_in = self.stalled_in_term.take();
        // etcd has no route for the test.
        let stalled_in = if connection.program() == Program::Castd { stalled_in } else { None };
        let Some(stuck_in) = self.stuck_in_term.or(stalled_in) else { return Ok(()) };
        let mut term = self.context.term.subscribe();
        let mut result = Ok(());
        if **term.borrow() <= stuck_in {
            let limit = self.context.settings.etcd.read_timeout;
            tokio::select! {
                sent = timeout(limit, connection.send_padding()) => match sent {
                    Ok(sent) => sent?,
                    Err(_) if self.stuck_in_term.is_some() => return Err(LinkError::Stuck),
                    Err(_) => return Err(LinkError::Closed),
                },
                // The stuck padding blocks this connection, so the new term needs a new connection.
                _ = term.wait_for(|term| **term > stuck_in) => result = Err(LinkError::Closed),
            }
        }
        self.set_stuck(None).await;
        result
    }

    async fn set_stuck(&mut self, term: Option<Term>) {
        self.stuck_in_term = term;
        let LinkContext { peer, link_id, .. } = self.context;
        self.context.notify(Notice::Stuck { peer, link_id, term }).await;
    }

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

    /// Handles a broken connection. Messages in flight may be lost.
    async fn disconnected(&mut self, error: &LinkError) {
        let LinkContext { peer, link_id, .. } = self.context;
        let lane = self.lane;
        let is_stuck = matches!(error, LinkError::Stuck | LinkError::Stalled);
        self.dialler.connector.disconnected(if is_stuck { Ending::Stuck } else { Ending::Closed });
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
        if is_stuck {
            self.drop_queued();
        }
    }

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
    reports: Option<Throttle>,
}

impl LaneDialler {
    /// Waits for a connection, like [`Connector::next`]. Returns `None` if the peer cannot be
    /// dialled.
    async fn next(&mut self) -> Option<(Way, LaneConnection)> {
        let DialFailure { outage, error } = match self.connector.next().await {
            Ok(connected) => return Some(connected),
            Err(failure) => failure,
        };
        let LinkContext { peer, link_id, .. } = self.context;
        let reports = self.reports.as_mut()?;
        if reports.pass(timer_now()) {
            let peer = peer.to_string();
            tracing::warn!({ "remote-peer-id" = peer, %error }, "failed to connect to peer");
        }
        let is_turned_away = outage == Outage::TurnedAway;
        self.context.notify(Notice::DialFailed { peer, link_id, is_turned_away }).await;
        None
    }
}
