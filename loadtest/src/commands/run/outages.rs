//! Finds the times in which a member does not answer, and whether the member or the link is to blame.

use std::cell::{Cell, RefCell};
use std::time::{Duration, Instant};

use tokio::time::{sleep, timeout};

use super::STALL_SECONDS_MIN;
use super::metrics::MetricsSource;
use crate::client::{CallError, Connection, Endpoint, Scrape};
use crate::report::{Outage, OutageKind};

/// Waiting time is counted in these steps, so that a pause of the generator counts as one step only.
const STEP: Duration = Duration::from_millis(100);
/// Pings and probes alone receive fewer bytes than this in one step.
const RESPONDING_BYTES: u64 = 1000;
/// After this silence the link is probed, each time for this long.
const PROBE_DELAY: Duration = Duration::from_millis(300);
const PROBE_TIMEOUT: Duration = Duration::from_millis(600);
/// A call that needs no lock and no permission.
const HEALTH_CHECK: &str = "/grpc.health.v1.Health/Check";
const START_TIME: &str = "process_start_time_seconds";
pub(super) const CPU_TIME: &str = "process_cpu_seconds_total";
/// A member that uses less of a core has time to answer.
const IDLE_CORES_MAX: f64 = 0.25;

/// The outages of one member.
#[derive(Debug)]
pub(super) struct OutageLog {
    endpoint: Endpoint,
    metrics: MetricsSource,
    /// Identifies the member's process.
    start_time: Cell<Option<f64>>,
    silence: Cell<Option<Silence>>,
    ended: RefCell<Vec<(OutageKind, Instant, Instant)>>,
}

/// The time since a call that has not been answered.
#[derive(Debug, Clone, Copy)]
struct Silence {
    since: Instant,
    /// Without the time in which the generator did not run, or received responses.
    waited: Duration,
    kind: OutageKind,
}

impl Silence {
    fn is_outage(&self) -> bool {
        let is_stall = matches!(self.kind, OutageKind::Stall | OutageKind::LinkStall);
        !is_stall || self.waited.as_secs_f64() >= STALL_SECONDS_MIN
    }
}

impl OutageLog {
    pub(super) fn new(
        endpoint: &Endpoint,
        metrics: &MetricsSource,
        scrape: Option<&Scrape>,
    ) -> Self {
        Self {
            endpoint: endpoint.clone().without_user(),
            metrics: metrics.clone(),
            start_time: Cell::new(scrape.and_then(|it| it.get(START_TIME))),
            silence: Cell::default(),
            ended: RefCell::default(),
        }
    }

    /// Repeats a call until the member answers it, also with a refusal. `is_connected` tells whether
    /// the connection of the last call has lasted. Returns also the time that the answer took, unless there
    /// was an outage or the generator paused.
    pub(super) async fn ask<T>(
        &self,
        is_connected: bool,
        call: impl AsyncFn() -> Result<T, CallError>,
    ) -> (Result<T, CallError>, Option<Duration>) {
        let kind = if is_connected { OutageKind::Stall } else { OutageKind::LinkCut };
        let mut silence = Silence { since: Instant::now(), waited: Duration::ZERO, kind };
        self.silence.set(Some(silence));
        let result = tokio::select! {
            result = self.repeat(call) => result,
            never = self.count_steps() => never,
            never = self.probe() => never,
        };
        let end = Instant::now();
        silence = self.silence.take().unwrap_or(silence);
        if silence.is_outage() {
            let kind = self.check_process(silence.kind).await;
            self.ended.borrow_mut().push((kind, silence.since, end));
        }
        let took = end - silence.since;
        (result, (!silence.is_outage() && took < silence.waited + 2 * STEP).then_some(took))
    }

    /// How long the member has not answered.
    pub(super) fn silence(&self) -> Duration {
        self.silence.get().map_or(Duration::ZERO, |silence| silence.waited)
    }

    /// The member, if it is stalled now.
    pub(super) fn stalled(&self) -> Option<&Endpoint> {
        let silence = self.silence.get().filter(Silence::is_outage)?;
        matches!(silence.kind, OutageKind::Stall | OutageKind::LinkStall).then_some(&self.endpoint)
    }

    /// All outages so far, with times that count from `begin`.
    pub(super) fn outages(&self, begin: Instant) -> Vec<Outage> {
        let second = |at: Instant| match at.checked_duration_since(begin) {
            Some(after) => after.as_secs_f64(),
            None => -(begin - at).as_secs_f64(),
        };
        let current = self.silence.get().filter(Silence::is_outage);
        let current = current.map(|silence| (silence.kind, silence.since, Instant::now()));
        let member = Some(self.endpoint.to_string());
        let outage = |(kind, start, end)| Outage {
            kind,
            member: member.clone(),
            start: second(start),
            end: second(end),
        };
        self.ended.borrow().iter().copied().chain(current).map(outage).collect()
    }

    fn update(&self, change: impl FnOnce(Silence) -> Silence) {
        self.silence.set(self.silence.get().map(change));
    }

    async fn repeat<T>(
        &self,
        call: impl AsyncFn() -> Result<T, CallError>,
    ) -> Result<T, CallError> {
        loop {
            match call().await {
                Err(CallError::Timeout) => {}
                // The connection may have been closed on purpose, and the next one may work.
                Err(CallError::Connection(_) | CallError::Reset(_))
                    if !self.has_lost_connection() =>
                {
                    self.update(|silence| Silence { kind: OutageKind::LinkCut, ..silence });
                }
                Err(error) if error.is_connection_lost() => {
                    // Attempts to connect also time out while a member or its link is stalled.
                    let is_refused = !error.to_string().ends_with(&CallError::Timeout.to_string());
                    if is_refused {
                        self.update(|silence| Silence { kind: OutageKind::Down, ..silence });
                    }
                    sleep(STEP).await;
                }
                result => return result,
            }
        }
    }

    fn has_lost_connection(&self) -> bool {
        self.silence
            .get()
            .is_some_and(|it| matches!(it.kind, OutageKind::LinkCut | OutageKind::Down))
    }

    async fn count_steps(&self) -> ! {
        loop {
            let before = self.endpoint.traffic.received_bytes();
            sleep(STEP).await;
            // A member that sends responses has not stalled, and neither has its link.
            if self.endpoint.traffic.received_bytes() - before < RESPONDING_BYTES {
                self.update(|silence| Silence { waited: silence.waited + STEP, ..silence });
            }
        }
    }

    async fn probe(&self) -> ! {
        sleep(PROBE_DELAY).await;
        loop {
            let started = Instant::now();
            let (is_link_stalled, ()) =
                tokio::join!(Box::pin(self.is_link_stalled()), sleep(PROBE_TIMEOUT));
            // After a pause of the generator the probe has timed out for no reason.
            if is_link_stalled
                && started.elapsed() < 2 * PROBE_TIMEOUT
                && !self.has_lost_connection()
            {
                self.update(|silence| Silence { kind: OutageKind::LinkStall, ..silence });
            }
        }
    }

    /// The machine of a frozen member still accepts connections. So does a proxy in front of a stalled link: then
    /// it takes another address, at which the member answers and has time to spare.
    async fn is_link_stalled(&self) -> bool {
        let socket =
            timeout(PROBE_TIMEOUT, castd_tls::connect_tcp(self.endpoint.authority().as_str()));
        let answer = timeout(PROBE_TIMEOUT, async {
            Connection::open(&self.endpoint).await?.call_once::<()>(HEALTH_CHECK, &()).await
        });
        let cores = timeout(PROBE_TIMEOUT, async {
            let before = self.metrics.scrape().await?;
            sleep(PROBE_TIMEOUT / 2).await;
            self.metrics.scrape().await?.rate_since(&before, CPU_TIME)
        });
        let (socket, answer, cores) = tokio::join!(socket, answer, cores);
        let is_idle = cores.ok().flatten().is_some_and(|cores| cores < IDLE_CORES_MAX);
        socket.is_err() || answer.is_err() && is_idle
    }

    /// After lost connections, the start time of the member's process tells a restart from a cut link.
    async fn check_process(&self, kind: OutageKind) -> OutageKind {
        if matches!(kind, OutageKind::Stall | OutageKind::LinkStall) {
            return kind;
        }
        let now = self.metrics.scrape().await.and_then(|scrape| scrape.get(START_TIME));
        match self.start_time.replace(now).zip(now) {
            Some((before, now)) if before == now => OutageKind::LinkCut,
            Some(_) => OutageKind::Restart,
            None => kind,
        }
    }
}
