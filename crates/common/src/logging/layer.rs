//! The `tracing` layer that converts events to log lines.

use super::encode::Record;
use super::json::Json;
use super::logger::{LogError, Logger};
use super::{FATAL, Level, LogConfig, Output, PANIC, journal, panics};
use serde_json::Value;
use std::error::Error;
use std::fmt;
use std::path::Path;
use std::time::SystemTime;
use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::subscriber::Interest;
use tracing::{Event, Metadata, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::{Context, SubscriberExt};

/// Opens the outputs and installs the logger for the whole process. Succeeds only once.
pub fn init(config: &LogConfig) -> Result<Logger, LogError> {
    install(Logger::open(config)?, config)
}

/// As [`init`], but an event does not wait for the outputs. Call [`Logger::flush`] before the process
/// exits. A panic and an event of the level `fatal` do that themselves.
pub fn init_for_server(config: &LogConfig) -> Result<Logger, LogError> {
    let logger = install(Logger::open_queued(config)?, config)?;
    panics::install_hook(logger.clone());
    Ok(logger)
}

fn install(logger: Logger, config: &LogConfig) -> Result<Logger, LogError> {
    let subscriber = tracing_subscriber::registry().with(LogLayer(logger.clone()));
    tracing::subscriber::set_global_default(subscriber)
        .map_err(|_| LogError::AlreadyInitialized)?;
    if config.outputs.contains(&Output::Journal) && Path::new(journal::SOCKET).metadata().is_err() {
        tracing::warn!(path = journal::SOCKET, "can't find journal; logging to standard error");
    }
    Ok(logger)
}

/// Passes events to the logger.
pub(super) struct LogLayer(pub(super) Logger);

fn level_of(metadata: &Metadata<'_>) -> Level {
    match metadata.target() {
        FATAL => Level::Fatal,
        PANIC => Level::Panic,
        _ => Level::from(metadata.level()),
    }
}

/// Whether the event comes from a castd crate.
fn is_castd(metadata: &Metadata<'_>) -> bool {
    metadata.module_path().unwrap_or_else(|| metadata.target()).starts_with("castd")
}

impl LogLayer {
    fn is_enabled(&self, metadata: &Metadata<'_>) -> bool {
        if !metadata.is_event() || *metadata.level() == tracing::Level::TRACE {
            return false;
        }
        let configured = self.0.level();
        let min = match (is_castd(metadata), configured) {
            (true, level) => level,
            (false, Level::Debug) => Level::Info,
            (false, level) => level.max(Level::Warn),
        };
        level_of(metadata) >= min
    }
}

impl<S: Subscriber> Layer<S> for LogLayer {
    fn register_callsite(&self, metadata: &'static Metadata<'static>) -> Interest {
        if self.is_enabled(metadata) { Interest::always() } else { Interest::never() }
    }

    fn enabled(&self, metadata: &Metadata<'_>, _: Context<'_, S>) -> bool {
        self.is_enabled(metadata)
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(match self.0.level() {
            Level::Debug => LevelFilter::DEBUG,
            Level::Info => LevelFilter::INFO,
            Level::Warn => LevelFilter::WARN,
            Level::Error | Level::Dpanic | Level::Panic | Level::Fatal => LevelFilter::ERROR,
        })
    }

    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut parts = Parts::default();
        event.record(&mut parts);
        let metadata = event.metadata();
        self.0.record(&Record {
            level: level_of(metadata),
            time: SystemTime::now(),
            logger: parts.logger.as_deref(),
            file: metadata.file().unwrap_or_else(|| metadata.target()),
            line: metadata.line().unwrap_or(0),
            message: &parts.message,
            fields: &parts.fields,
        });
    }
}

/// The message and fields of an event.
#[derive(Default)]
struct Parts {
    message: String,
    logger: Option<String>,
    fields: Vec<(&'static str, Value)>,
}

impl Parts {
    fn push(&mut self, field: &Field, value: Value) {
        match (field.name(), value) {
            ("message", Value::String(text)) => self.message = text,
            ("logger", Value::String(text)) => self.logger = Some(text),
            (name, value) => self.fields.push((name, value)),
        }
    }
}

impl Visit for Parts {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.push(field, Value::String(format!("{value:?}")));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.push(field, Value::String(value.to_owned()));
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.push(field, Value::Bool(value));
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.push(field, Value::from(value));
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.push(field, Value::from(value));
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        // JSON has no infinity and no NaN: both are strings, as in etcd.
        let number = serde_json::Number::from_f64(value);
        let value = number.map_or_else(|| Value::String(value.to_string()), Value::Number);
        self.push(field, value);
    }

    fn record_error(&mut self, field: &Field, value: &(dyn Error + 'static)) {
        let value = match value.downcast_ref::<Json>() {
            Some(json) => json.0.clone(),
            None => Value::String(value.to_string()),
        };
        self.push(field, value);
    }
}
