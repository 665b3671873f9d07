//! Settings of metrics, profiling, logging and tracing.

use super::{CASTD, FileKey, Flag, SINCE_3_4, SINCE_3_5, SINCE_3_6, Section};
use crate::config::value::Kind;

/// Defines a flag for distributed tracing that exists since etcd 3.6.
const fn tracing(
    name: &'static str,
    kind: Kind,
    default: &'static str,
    help: &'static str,
) -> Flag {
    Flag::new(Section::Tracing, name, kind, default, SINCE_3_6, help)
}

/// Defines a logging flag that exists since etcd 3.4 or earlier.
const fn logging(
    name: &'static str,
    kind: Kind,
    default: &'static str,
    help: &'static str,
) -> Flag {
    Flag::new(Section::Logging, name, kind, default, SINCE_3_4, help)
}

/// etcd's default value of `--log-rotation-config-json`.
const ROTATION_DEFAULT: &str = concat!(
    r#"{"maxsize": 100, "maxage": 0, "maxbackups": 0, "#,
    r#""localtime": false, "compress": false}"#
);

pub(super) const FLAGS: &[Flag] = &[
    Flag::new(
        Section::Monitoring,
        "enable-pprof",
        Kind::Bool,
        "false",
        SINCE_3_4,
        "Serve a CPU profile at /debug/pprof/profile on the client URLs.",
    ),
    Flag::new(
        Section::Monitoring,
        "metrics",
        Kind::Text,
        "basic",
        SINCE_3_4,
        "The level of detail of /metrics: basic or extensive. The level extensive adds a\n    \
         latency histogram for every gRPC method.",
    ),
    Flag::new(
        Section::Monitoring,
        "listen-metrics-urls",
        Kind::Urls,
        "",
        SINCE_3_4,
        "Additional URLs on which to serve /metrics, /health, /livez and /readyz.",
    ),
    logging("logger", Kind::Text, "zap", "The logger: zap or capnslog.")
        .no_effect("log lines always use zap's format; see --log-format"),
    logging(
        "log-outputs",
        Kind::UniqueList,
        "default",
        "Where to write the log: a comma-separated list of stderr, stdout, systemd/journal\n    \
         and file paths. The value default means stderr.",
    ),
    logging(
        "log-level",
        Kind::Text,
        "info",
        "The minimum log level: debug, info, warn, error, panic or fatal.",
    ),
    Flag::new(
        Section::Logging,
        "log-format",
        Kind::Text,
        "json",
        SINCE_3_6,
        "The log format: json or console.",
    ),
    Flag::new(
        Section::Logging,
        "enable-log-rotation",
        Kind::Bool,
        "false",
        SINCE_3_5,
        "Rotate the log file that is named in --log-outputs.",
    ),
    Flag::new(
        Section::Logging,
        "log-rotation-config-json",
        Kind::Text,
        ROTATION_DEFAULT,
        SINCE_3_5,
        "The settings for --enable-log-rotation, as a JSON object with the keys maxsize (in\n    \
         MiB), maxage (in days), maxbackups, localtime and compress.",
    ),
    Flag::new(
        Section::Logging,
        "audit-log",
        Kind::Text,
        "",
        CASTD,
        "A file that gets one JSON line for each change, with its revision, user, address and keys.",
    ),
    Flag::new(
        Section::Logging,
        "audit-log-max-megabytes",
        Kind::Uint,
        "500",
        CASTD,
        "The total size of the audit log and its four older files, in MiB. At least 5.",
    ),
    Flag::new(
        Section::Logging,
        "warning-unary-request-duration",
        Kind::Duration,
        "300ms",
        SINCE_3_6,
        "Log a warning for unary requests that take longer than this duration.",
    ),
    tracing("enable-distributed-tracing", Kind::Bool, "false", "Send OpenTelemetry traces."),
    tracing(
        "distributed-tracing-address",
        Kind::Text,
        "localhost:4317",
        "The address of the trace collector. Spans are sent with OTLP over gRPC, without TLS.",
    ),
    tracing("distributed-tracing-service-name", Kind::Text, "etcd", "The service name in traces."),
    tracing("distributed-tracing-instance-id", Kind::Text, "", "The instance id in traces."),
    tracing(
        "distributed-tracing-sampling-rate",
        Kind::Int,
        "0",
        "The number of calls to trace out of every million. If a client sends its own\n    \
         sampling decision, that decision applies instead.",
    ),
    Flag::new(
        Section::Hidden,
        "grpc-additional-server-options",
        Kind::List,
        "",
        SINCE_3_6,
        "Options of etcd's gRPC library.",
    )
    .not_yet("castd uses another gRPC library")
    .file(FileKey::OnlyInside("", "grpc-additional-server-options")),
];
