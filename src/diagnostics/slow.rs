//! Logs slow requests, with the same messages and fields as etcd. At the log level `debug`, logs
//! every unary request.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use castd_common::clients::ClientName;
use castd_common::logging::{Json, format_time};
use castd_proto::castdpb::SlowRequest;
use castd_storage::summary::{Detail, Summary};
use parking_lot::Mutex;
use serde_json::{Map, Value};
use tonic::Code;
use tracing::Level;

use super::Diagnostics;
use super::timeline::{Stage, Timeline};
use crate::methods::Method;
use crate::metrics::code_name;

/// Maximum number of slow requests that are logged per second. Slow reads have a separate limit of
/// the same size.
const LOGGED_PER_SECOND: u32 = 20;

/// Number of recent slow requests that are kept for the `Activity` RPC.
const RECENT_MAX: usize = 20;

/// A call that has ended.
pub(super) struct EndedCall<'a> {
    pub(super) method: Method,
    pub(super) code: Code,
    pub(super) took: Duration,
    pub(super) timeline: &'a Timeline,
    pub(super) remote: Option<SocketAddr>,
    pub(super) user: Option<&'a Arc<str>>,
    pub(super) summary: &'a Summary,
    pub(super) request_bytes: u64,
    pub(super) response_bytes: u64,
    pub(super) response_count: i64,
}

impl EndedCall<'_> {
    fn is_abandoned(&self) -> bool {
        matches!(self.code, Code::Cancelled | Code::DeadlineExceeded)
    }

    fn outcome(&self) -> &'static str {
        if self.is_abandoned() { "abandoned" } else { code_name(self.code as usize) }
    }

    /// The call's duration, for deciding whether the call was slow. The time that `Lock` and
    /// `Campaign` spend waiting for the lock or the leadership is left out. The result is zero for
    /// the `Activity` RPC, so that the requests of `castctl top` never count as slow.
    fn working_time(&self) -> Duration {
        match self.method {
            Method::Lock | Method::Campaign => {
                self.took.saturating_sub(self.timeline.spent(Stage::Handler))
            }
            Method::Activity => Duration::ZERO,
            _ => self.took,
        }
    }

    /// The time that a read-only `Range` or `Txn` spent on the read index and on reading the store.
    /// etcd compares this duration with `--warning-apply-duration`. Zero for all other calls.
    fn reading_time(&self) -> Duration {
        let spent = |stage| self.timeline.spent(stage);
        let is_read = matches!(self.method, Method::Range | Method::Txn);
        // A `Txn` that writes has spent time in raft.
        if is_read && spent(Stage::Raft).is_zero() {
            spent(Stage::ReadIndex) + spent(Stage::Read)
        } else {
            Duration::ZERO
        }
    }

    fn remote_text(&self) -> String {
        self.remote.map_or_else(|| "unix".to_owned(), |remote| remote.to_string())
    }

    /// The time spent in each stage, as a JSON object. Stages that took no time are left out.
    fn stages(&self) -> Json {
        let mut stages: Map<String, Value> = Map::new();
        for stage in Stage::ALL {
            let spent = self.timeline.spent(stage);
            if !spent.is_zero() {
                stages.insert(stage.name().to_owned(), format!("{spent:?}").into());
            }
        }
        Json::of(&stages)
    }

    /// Logs etcd's `request stats` line. `suppressed` is the number of lines that the rate limit
    /// has dropped since the last logged line.
    fn log_stats(&self, is_slow: bool, suppressed: u64) {
        let request_count = match self.summary.detail {
            Detail::Put { .. } => 1,
            Detail::Txn { success, failure, .. } => success + failure,
            _ => 0,
        };
        // The size of these requests is not logged, because it would reveal the length of the
        // password.
        let has_password = matches!(
            self.method,
            Method::Authenticate | Method::UserAdd | Method::UserChangePassword
        );
        let request_size = if has_password { -1 } else { self.request_bytes.cast_signed() };
        let start_time = format_time(SystemTime::now() - self.took);
        let path = format!("/{}", self.method.full_name());
        let has_failed = self.code != Code::Ok;
        // This is a macro because `tracing` requires the level of an event to be a constant.
        macro_rules! log {
            ($level:expr) => {
                tracing::event!(
                    $level,
                    { "start time" = start_time, "time spent" = ?self.took, remote = self.remote_text(),
                      "response type" = path, "request count" = request_count,
                      "request size" = request_size, "response count" = self.response_count,
                      "response size" = self.response_bytes, "request content" = %self.summary,
                      user = self.user.map(|user| &**user), outcome = self.outcome(),
                      "ended in" = has_failed.then(|| self.timeline.current.name()),
                      stages = self.stages().field(), suppressed = (suppressed > 0).then_some(suppressed) },
                    "request stats"
                )
            };
        }
        if is_slow { log!(Level::WARN) } else { log!(Level::DEBUG) }
    }

    /// Logs etcd's warning `apply request took too long`. `expected` is the threshold that the read
    /// has exceeded.
    fn log_slow_read(&self, expected: Duration) {
        let kind = if self.method == Method::Txn { "read-only txn " } else { "read-only range " };
        let count = self.response_count;
        let size = self.response_bytes;
        tracing::warn!(
            { took = ?self.reading_time(), "expected-duration" = ?expected, prefix = kind,
              request = %self.summary, response = format!("range_response_count:{count} size:{size}"),
              error = (self.code != Code::Ok).then(|| self.outcome()), remote = self.remote_text(),
              user = self.user.map(|user| &**user), stages = self.stages().field() },
            "apply request took too long"
        );
    }

    /// Describes the call for the `Activity` response. [`SlowLog::recent`] fills in `seconds_ago`.
    fn to_report(&self) -> SlowRequest {
        SlowRequest {
            seconds_ago: 0.0,
            client: ClientName::new(self.remote, self.user.cloned()).to_string(),
            method: self.method.name().to_owned(),
            request: self.summary.to_string(),
            seconds: self.took.as_secs_f64(),
            stage: self.timeline.longest().name().to_owned(),
            outcome: self.outcome().to_owned(),
        }
    }
}

impl Diagnostics {
    /// Logs a unary call if it was slow, or if the log level is `debug`.
    pub(super) fn report_call(&self, call: &EndedCall<'_>, now: Instant) {
        let was_logged = self.report_if_slow(call, now);
        if !was_logged && tracing::event_enabled!(Level::DEBUG) {
            call.log_stats(false, 0);
        }
    }

    /// Counts and logs a call if it was slow. Returns whether the `request stats` line was logged.
    fn report_if_slow(&self, call: &EndedCall<'_>, now: Instant) -> bool {
        let slow_request = self.settings.slow_request;
        let slow_apply = self.settings.slow_apply;
        if call.took <= slow_request.min(slow_apply) {
            return false;
        }
        if call.reading_time() > slow_apply {
            self.store_counters.slow_applies.inc();
            let may_log = self.slow.reads.lock().admit(now).is_some();
            if may_log {
                call.log_slow_read(slow_apply);
            }
        }
        if call.working_time() <= slow_request {
            return false;
        }
        let stage = call.timeline.longest().name();
        self.metrics.services.slow_requests.with_label_values(&[stage]).inc();
        let Some(suppressed) = self.slow.requests.lock().admit(now) else { return false };
        call.log_stats(true, suppressed);
        let mut recent = self.slow.recent.lock();
        recent.truncate(RECENT_MAX - 1);
        recent.push_front((now, call.to_report()));
        true
    }
}

/// Keeps the most recent slow requests, and limits how often slow requests and slow reads are
/// logged.
pub(super) struct SlowLog {
    requests: Mutex<RateLimit>,
    reads: Mutex<RateLimit>,
    /// The recently logged requests with their end times, newest first.
    recent: Mutex<VecDeque<(Instant, SlowRequest)>>,
}

impl SlowLog {
    pub(super) fn new(now: Instant) -> Self {
        let limit = || Mutex::new(RateLimit { since: now, logged: 0, suppressed: 0 });
        Self { requests: limit(), reads: limit(), recent: Mutex::default() }
    }

    /// Returns the recent slow requests, newest first, with their age at `now`.
    pub(super) fn recent(&self, now: Instant) -> Vec<SlowRequest> {
        let with_age = |(ended, request): &(Instant, SlowRequest)| SlowRequest {
            seconds_ago: now.saturating_duration_since(*ended).as_secs_f64(),
            ..request.clone()
        };
        self.recent.lock().iter().map(with_age).collect()
    }
}

struct RateLimit {
    /// The start of the current one-second window.
    since: Instant,
    logged: u32,
    suppressed: u64,
}

impl RateLimit {
    /// Decides whether a line may be logged now. If so, returns the number of lines that were
    /// suppressed since the last logged line. Otherwise returns `None`.
    fn admit(&mut self, now: Instant) -> Option<u64> {
        if now.saturating_duration_since(self.since) >= Duration::from_secs(1) {
            self.since = now;
            self.logged = 0;
        }
        if self.logged == LOGGED_PER_SECOND {
            self.suppressed += 1;
            return None;
        }
        self.logged += 1;
        Some(std::mem::take(&mut self.suppressed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suppressed_lines_are_counted_in_next_logged_line() {
        let since = Instant::now();
        let mut limit = RateLimit { since, logged: 0, suppressed: 0 };
        assert_eq!((0..100).filter_map(|_| limit.admit(since)).count(), 20);
        assert_eq!(limit.admit(since + Duration::from_secs(1)), Some(80));
    }
}
