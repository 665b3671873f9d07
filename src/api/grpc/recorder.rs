//! Metrics of one call.

use std::sync::Arc;
use std::time::Instant;

use tonic::Code;

use crate::methods::Method;
use crate::metrics::Metrics;
use crate::services::Services;

/// Counts a call when it starts, and its status code when this is dropped.
pub(super) struct CallRecorder {
    metrics: Arc<Metrics>,
    method: Method,
    /// Set only if handling times are recorded, because reading the clock has a cost.
    started: Option<Instant>,
    code: Code,
}

impl CallRecorder {
    pub(super) fn start(services: &Services, method: Method) -> Self {
        Self::new(&services.metrics, method, services.options.extensive_metrics)
    }

    /// `timed` also records the handling time.
    pub(super) fn new(metrics: &Arc<Metrics>, method: Method, timed: bool) -> Self {
        metrics.calls.record_started(method);
        let started = timed.then(Instant::now);
        // Without another code, the client has canceled the call.
        Self { metrics: Arc::clone(metrics), method, started, code: Code::Cancelled }
    }

    pub(super) fn set_code(&mut self, code: Code) {
        self.code = code;
    }
}

impl Drop for CallRecorder {
    fn drop(&mut self) {
        let seconds = || self.started.map_or(0.0, |started| started.elapsed().as_secs_f64());
        self.metrics.calls.record_handled(self.method, self.code as usize, seconds);
    }
}
