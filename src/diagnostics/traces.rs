//! Exports traces to an OpenTelemetry collector: one span for each sampled call, with a child span
//! for each stage of the call.
//!
//! A background thread of the OpenTelemetry SDK exports the spans. Its queue holds 2,048 spans.
//! While the queue is full, new spans are dropped.

use std::time::{Duration, Instant, SystemTime};

use castd_actors::framework::Throttle;
use http::HeaderMap;
use opentelemetry::propagation::{Extractor, TextMapPropagator};
use opentelemetry::trace::{Span as _, SpanKind, Status, TraceContextExt, Tracer, TracerProvider};
use opentelemetry::{Context, KeyValue};
use opentelemetry_otlp::WithTonicConfig;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{
    Sampler, SdkTracer, SdkTracerProvider, Span, SpanData, SpanExporter,
};
use parking_lot::Mutex;
use tonic::Code;

use super::slow::EndedCall;
use super::timeline::Stage;
use super::trace_target::Target;
use crate::config::TraceOptions;
use crate::methods::Method;
use crate::metrics::code_name;

/// Maximum number of stage spans per call. The limit is needed because a `Lock` call can repeat its
/// stages many times.
const STAGES_MAX: usize = 32;

/// How long a stopping member waits for the collector to accept the remaining spans.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// Minimum time between two warnings that traces could not be sent.
const WARN_INTERVAL: Duration = Duration::from_secs(60);

/// Why the trace exporter could not be started.
#[derive(Debug, thiserror::Error)]
#[error("cannot send traces to {address:?}: {source}")]
pub struct TraceError {
    address: String,
    source: Box<dyn std::error::Error + Send + Sync>,
}

/// A handle to the trace exporter. All clones use the same exporter.
#[derive(Clone, Debug)]
pub struct Traces {
    provider: SdkTracerProvider,
    tracer: SdkTracer,
}

impl Traces {
    /// Starts the export. The connection to the collector runs on the current runtime.
    ///
    /// # Errors
    /// When the address is invalid.
    pub fn start(options: &TraceOptions) -> Result<Self, TraceError> {
        let failed = |source| TraceError { address: options.address.clone(), source };
        let target = Target::parse(&options.address).map_err(|error| failed(error.into()))?;
        let channel = target.channel().map_err(|error| failed(error.into()))?;
        let exporter = opentelemetry_otlp::SpanExporter::builder()
            .with_tonic()
            .with_channel(channel)
            .build()
            .map_err(|error| failed(error.into()))?;
        let instance_id = Some(options.instance_id.clone()).filter(|id| !id.is_empty());
        let resource = Resource::builder()
            .with_service_name(options.service_name.clone())
            .with_attributes(instance_id.map(|id| KeyValue::new("service.instance.id", id)));
        let ratio_sampler =
            Sampler::TraceIdRatioBased(f64::from(options.samples_per_million) / 1e6);
        let warnings = Mutex::new(Throttle::new(WARN_INTERVAL));
        let provider = SdkTracerProvider::builder()
            .with_batch_exporter(LoggingExporter { exporter, warnings })
            .with_sampler(Sampler::ParentBased(Box::new(ratio_sampler)))
            .with_resource(resource.build())
            .build();
        Ok(Self { tracer: provider.tracer("castd"), provider })
    }

    /// Sends the queued spans and stops the export. Gives up if the collector does not respond
    /// soon.
    pub async fn stop(self) {
        let stopping = move || self.provider.shutdown_with_timeout(SHUTDOWN_TIMEOUT);
        // The exporter logs its own failures.
        let _ = tokio::task::spawn_blocking(stopping).await;
    }

    /// Starts the span of a call. If `headers` carry the client's trace context, the span joins
    /// that trace. Returns `None` if the call is not sampled.
    pub(super) fn start_call(
        &self,
        method: Method,
        headers: &HeaderMap,
        started: Instant,
    ) -> Option<Box<CallSpan>> {
        let propagator = TraceContextPropagator::new();
        let parent = propagator.extract_with_context(&Context::new(), &Headers(headers));
        let start_time = SystemTime::now();
        let builder = self.tracer.span_builder(method.full_name()).with_kind(SpanKind::Server);
        let span = builder.with_start_time(start_time).start_with_context(&self.tracer, &parent);
        if !span.is_recording() {
            return None;
        }
        let tracer = self.tracer.clone();
        Some(Box::new(CallSpan { tracer, span, started, start_time, stages: Vec::new() }))
    }
}

/// The span of a call in progress.
pub(super) struct CallSpan {
    tracer: SdkTracer,
    span: Span,
    /// The start of the call on the monotonic clock.
    started: Instant,
    /// The start of the call on the wall clock.
    start_time: SystemTime,
    stages: Vec<StageSpan>,
}

/// A period that a call has spent in one stage.
struct StageSpan {
    stage: Stage,
    start: Instant,
    end: Instant,
}

impl CallSpan {
    /// Records a period spent in `stage`. Extends the previous period instead, if the new period
    /// directly continues it.
    pub(super) fn add_stage(&mut self, stage: Stage, start: Instant, end: Instant) {
        if let Some(last) = self.stages.last_mut()
            && last.stage == stage
            && last.end == start
        {
            last.end = end;
        } else if self.stages.len() < STAGES_MAX {
            self.stages.push(StageSpan { stage, start, end });
        }
    }

    /// Creates a child span for each recorded stage, and ends the call's span.
    pub(super) fn end(self, call: &EndedCall<'_>) {
        let Self { tracer, mut span, started, start_time, stages } = self;
        let wall_time = |at: Instant| start_time + at.saturating_duration_since(started);
        let parent = Context::new().with_remote_span_context(span.span_context().clone());
        for StageSpan { stage, start, end } in stages {
            let builder = tracer.span_builder(stage.name()).with_start_time(wall_time(start));
            let mut child = builder.start_with_context(&tracer, &parent);
            child.end_with_timestamp(wall_time(end));
        }
        span.set_attributes([
            KeyValue::new("rpc.system", "grpc"),
            KeyValue::new("rpc.service", call.method.service()),
            KeyValue::new("rpc.method", call.method.name()),
            KeyValue::new("rpc.grpc.status_code", call.code as i64),
            KeyValue::new("castd.request", call.summary.to_string()),
        ]);
        let client_ip = call.remote.map(|remote| remote.ip().to_string());
        span.set_attributes(client_ip.map(|ip| KeyValue::new("client.address", ip)));
        span.set_attributes(call.user.map(|user| KeyValue::new("user.name", user.to_string())));
        if call.code != Code::Ok {
            span.set_status(Status::error(code_name(call.code as usize)));
        }
        span.end_with_timestamp(start_time + call.took);
    }
}

/// Lets OpenTelemetry read the trace context from HTTP headers.
struct Headers<'a>(&'a HeaderMap);

impl Extractor for Headers<'_> {
    fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name)?.to_str().ok()
    }

    fn keys(&self) -> Vec<&str> {
        self.0.keys().map(http::HeaderName::as_str).collect()
    }
}

/// Wraps the exporter, and logs a warning when spans are lost because an export failed.
#[derive(Debug)]
struct LoggingExporter {
    exporter: opentelemetry_otlp::SpanExporter,
    warnings: Mutex<Throttle>,
}

impl SpanExporter for LoggingExporter {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let exported = self.exporter.export(batch).await;
        if let Err(error) = &exported
            && self.warnings.lock().pass(Instant::now())
        {
            tracing::warn!(%error, "failed to send traces; dropping them");
        }
        exported
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.exporter.set_resource(resource);
    }
}
