//! The threads of a run and what is measured from outside them.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::{Duration, Instant};

use tokio::sync::watch;
use tokio::task::JoinSet;

use super::budget::Cost;
use super::{Client, Pacer, Partition, Plan, Recorder, Schedule, Window, Workload};
use crate::client::{CallError, Channel};
use crate::error::LoadError;
use crate::load::usage::Usage;
use crate::runtime::{POLL, block_on};

/// Between the start signal and the first call, so that all threads have received it.
const START_DELAY: Duration = Duration::from_millis(2);
/// In the closed loop a client pauses after a lost connection, because its next call may fail at once.
const FAILURE_PAUSE: Duration = Duration::from_millis(20);

/// The result of a run.
#[derive(Debug)]
pub(crate) struct Measured<T> {
    /// The plan as it was carried out.
    pub(crate) plan: Plan,
    pub(crate) recorder: Recorder,
    /// The outputs of the workload, one for each thread.
    pub(crate) outputs: Vec<T>,
    /// Length of the window; shorter than planned when the limit of calls ended it.
    pub(crate) seconds: f64,
    /// Resources used in the window.
    pub(crate) usage: Usage,
}

impl<T> Measured<T> {
    /// Fails unless all calls were made and succeeded. `action` is what was tried.
    pub(crate) fn complete(self, action: &str) -> Result<Self, LoadError> {
        match self.recorder.errors.first_key_value() {
            _ if self.plan.is_stopped() => Err(LoadError::Interrupted),
            Some((text, count)) => {
                Err(LoadError::Usage(format!("{action}: {text} ({count} times)")))
            }
            None => Ok(self),
        }
    }
}

/// Runs `workload`. Failed calls are counted, not returned as errors.
pub(crate) fn measure<W: Workload>(
    workload: &W,
    plan: &Plan,
) -> Result<Measured<W::Output>, LoadError> {
    measure_with(workload, plan, |_| ())
}

/// The same, and calls `on_start` before the first call.
pub(crate) fn measure_with<W: Workload>(
    workload: &W,
    plan: &Plan,
    on_start: impl FnOnce(Window),
) -> Result<Measured<W::Output>, LoadError> {
    let plan = plan.clone().trimmed();
    let limit = Arc::new(CallLimit::new(&plan));
    std::thread::scope(|scope| {
        let (ready_sender, ready) = sync_channel(plan.threads);
        let (finished_sender, finished) = sync_channel(plan.threads);
        // Dropping this sender ends threads that wait for the start.
        let (start_sender, start) = watch::channel(None);
        let mut threads = Vec::with_capacity(plan.threads);
        for index in 0..plan.threads {
            let thread = LoadThread {
                index,
                plan: plan.clone(),
                limit: Arc::clone(&limit),
                ready: ready_sender.clone(),
                start: start.clone(),
                finished: finished_sender.clone(),
            };
            threads.push(scope.spawn(move || block_on(thread.run(workload))));
        }
        drop((ready_sender, finished_sender));
        for _ in 0..plan.threads {
            ready.recv().map_err(|_| LoadError::Thread)??;
        }
        let start =
            plan.gate.as_ref().map_or_else(|| Instant::now() + START_DELAY, |gate| gate.wait());
        let window = Window::new(start, plan.warmup, plan.duration, plan.total.is_some());
        plan.meter.start(window);
        on_start(window);
        // An unknown process is an error before the first call. One that dies later is not.
        Usage::sample(&plan.pids)?;
        let sample = || Usage::sample(&plan.pids).or_else(|_| Usage::sample(&[]));
        start_sender.send(Some(window)).map_err(|_| LoadError::Thread)?;

        while let Some(left) = window.begin.checked_duration_since(Instant::now())
            && !plan.is_stopped()
        {
            std::thread::sleep(left.min(POLL));
        }
        let before = sample()?;
        let ended_early = (0..plan.threads).all(|_| {
            let left = window.end.saturating_duration_since(Instant::now());
            !left.is_zero() && finished.recv_timeout(left).is_ok()
        });
        let usage = sample()?.since(&before);
        let elapsed = window.begin.elapsed();

        let mut recorder = Recorder::new(window, workload.kinds(), None);
        let mut outputs = Vec::with_capacity(plan.threads);
        for thread in threads {
            let (part, output) = thread.join().map_err(|_| LoadError::Thread)??;
            recorder.merge(part);
            outputs.push(output);
        }
        let duration = match recorder.last_end {
            Some(last) if ended_early => last.saturating_duration_since(window.begin),
            _ => plan.duration.min(elapsed),
        };
        let seconds = duration.as_secs_f64();
        Ok(Measured { plan, recorder, outputs, seconds, usage })
    })
}

/// Ends a run before its window does. All threads share it.
#[derive(Debug)]
struct CallLimit {
    total: Option<u64>,
    started: AtomicU64,
}

impl CallLimit {
    fn new(plan: &Plan) -> Self {
        Self { total: plan.total, started: AtomicU64::new(0) }
    }

    /// Counts a call of the window; `false` if it exceeds the limit.
    fn take(&self) -> bool {
        self.total.is_none_or(|total| self.started.fetch_add(1, Ordering::Relaxed) < total)
    }
}

/// One thread of the generator.
struct LoadThread {
    index: usize,
    plan: Plan,
    limit: Arc<CallLimit>,
    /// Receives one message when all connections are open or one failed.
    ready: SyncSender<Result<(), LoadError>>,
    start: watch::Receiver<Option<Window>>,
    /// Receives one message when all clients have ended.
    finished: SyncSender<()>,
}

impl LoadThread {
    async fn run<W: Workload>(mut self, workload: &W) -> Result<(Recorder, W::Output), LoadError> {
        let channels = match self.connect().await {
            Ok(channels) => channels,
            Err(error) => {
                // `measure` returns this error and ignores that of the thread.
                let _ = self.ready.send(Err(error));
                return Err(LoadError::Thread);
            }
        };
        let partition = Partition { index: self.index, count: self.plan.threads };
        let state = Rc::new(workload.state(partition));
        self.ready.send(Ok(())).map_err(|_| LoadError::Thread)?;
        let window = *self.start.wait_for(Option::is_some).await.map_err(|_| LoadError::Thread)?;
        let window = window.ok_or(LoadError::Thread)?;
        tokio::time::sleep_until(window.start.into()).await;

        let thread_rate = self.plan.rate.map(|rate| rate / self.plan.threads as f64);
        let first = window.start + self.plan.offset;
        let schedule = |rate| Schedule::new(first, rate).with_shape(self.plan.shape.clone());
        let pacer = thread_rate.map(schedule).map(Pacer::new);
        let timer = pacer.clone().map(|pacer| {
            tokio::task::spawn_local(async move { pacer.release_until(window.end).await })
        });
        let recorder = Recorder::new(window, workload.kinds(), Some(self.plan.meter.clone()));
        let shared = Rc::new(Shared {
            plan: self.plan.clone(),
            window,
            limit: Arc::clone(&self.limit),
            call_cost: Cost { bytes: workload.call_bytes(), changes: workload.call_changes() },
            recorder: RefCell::new(recorder),
            pacer,
        });
        let mut clients = JoinSet::new();
        // In the open loop the clients take the calls in this order.
        for number in 0..self.plan.clients {
            if let Some(channel) = channels.get(&(number % self.plan.channels())) {
                let client = workload.client(&state, number, Rc::clone(channel));
                clients.spawn_local(run_client(client, Rc::clone(&shared)));
            }
        }
        let all_ended = async { while clients.join_next().await.is_some() {} };
        let is_late = tokio::select! {
            () = all_ended => false,
            () = shared.drained() => true,
        };
        let unanswered = clients.len() as u64;
        clients.abort_all();
        // `measure` does not wait for this after an error.
        let _ = self.finished.send(());
        if let Some(timer) = timer {
            timer.abort();
        }
        let mut recorder = shared.recorder.borrow().clone();
        if is_late && unanswered > 0 {
            recorder.count_errors("no response before the end of the run".into(), unanswered);
        }
        recorder.unsent += shared.pacer.as_ref().map_or(0, |pacer| pacer.unsent());
        Ok((recorder, workload.output(&state)))
    }

    /// Opens the thread's channels. Returns them by their numbers.
    async fn connect(&self) -> Result<BTreeMap<usize, Rc<Channel>>, LoadError> {
        let Plan { endpoints, fails_over, threads, .. } = &self.plan;
        let numbers = (self.index..self.plan.channels()).step_by(*threads);
        let open = async |number: usize| {
            Channel::open(endpoints, number, *fails_over).await.map_err(LoadError::Connect)
        };
        Ok(BTreeMap::from_iter(self.plan.connecting.open_all(numbers, open).await?))
    }
}

/// What the clients of a thread share.
struct Shared {
    plan: Plan,
    call_cost: Cost,
    window: Window,
    limit: Arc<CallLimit>,
    recorder: RefCell<Recorder>,
    /// In the open loop only.
    pacer: Option<Rc<Pacer>>,
}

impl Shared {
    /// Waits until the next call is due. Returns when it was due, or `None` at the end.
    async fn next_call(&self) -> Option<Instant> {
        let scheduled = match &self.pacer {
            None => None,
            Some(pacer) => Some(pacer.next().await?),
        };
        while self.plan.budget.as_ref().is_some_and(|budget| budget.must_pause()) {
            if self.plan.is_stopped() || Instant::now() >= self.window.end {
                self.recorder.borrow_mut().unsent += u64::from(scheduled.is_some());
                return None;
            }
            Box::pin(tokio::time::sleep(POLL)).await;
        }
        let due = scheduled.unwrap_or_else(Instant::now);
        let is_over = due >= self.window.end || self.plan.is_stopped();
        let is_exhausted = due >= self.window.begin && !self.limit.take();
        let fits = || self.plan.budget.as_ref().is_none_or(|budget| budget.take(self.call_cost));
        (!is_over && !is_exhausted && fits()).then_some(due)
    }

    /// Waits until the run has ended or was stopped, and then for the time of the drain.
    async fn drained(&self) {
        let is_over = || self.plan.is_stopped() || Instant::now() >= self.window.end;
        self.plan.meter.observe_thread(is_over).await;
        if let Some(pacer) = self.pacer.as_ref().filter(|_| self.plan.is_stopped()) {
            pacer.close();
        }
        tokio::time::sleep(self.plan.drain_time()).await;
    }
}

async fn run_client<C: Client>(mut client: C, shared: Rc<Shared>) {
    loop {
        let prepared = client.before_call().await;
        let Some(due) = shared.next_call().await else {
            if let Err(error) = prepared {
                shared.recorder.borrow_mut().record_error(&error);
            }
            return;
        };
        let sent = if shared.pacer.is_some() { Instant::now() } else { due };
        let called = match prepared {
            Ok(()) => client.call().await,
            Err(error) => Err(error),
        };
        let result = match called {
            Ok(done) => {
                shared.recorder.borrow_mut().record_success(due, Instant::now(), done);
                let result = client.after_call().await;
                shared.recorder.borrow_mut().call_times.record(sent.elapsed());
                result
            }
            Err(error) => Err(error),
        };
        let is_lost = result.as_ref().is_err_and(CallError::is_connection_lost);
        if let Some(budget) = &shared.plan.budget {
            let is_refused = result.as_ref().is_err_and(CallError::has_no_effect);
            budget.settle(shared.call_cost, !is_lost && !is_refused);
        }
        if let Err(error) = result {
            shared.recorder.borrow_mut().record_error(&error);
        }
        match shared.pacer {
            _ if !is_lost => {}
            // A call can fail without ever waiting, and other tasks have to run.
            Some(_) => tokio::task::yield_now().await,
            None => tokio::time::sleep(FAILURE_PAUSE).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_grants_exactly_its_total() {
        let limit = CallLimit { total: Some(3), started: AtomicU64::new(0) };
        assert_eq!((0..10).filter(|_| limit.take()).count(), 3);
    }
}
