//! CPU profiles of the process, in the format that `go tool pprof` reads.

use std::collections::HashMap;
use std::io::Write;
use std::time::{Duration, UNIX_EPOCH};

use flate2::Compression;
use flate2::write::GzEncoder;
use pprof::{ProfilerGuard, Report};
use prost::Message;
use tokio::sync::Semaphore;

/// Number of samples per second of CPU time. Go uses the same rate.
const FREQUENCY_HZ: i32 = 100;

/// Profiling starts only if memory use is at least this far below the memory limit. The profiler
/// itself takes about 100 MB. The rest is for the requests that are served during profiling.
const FREE_BYTES_MIN: u64 = 256 << 20;

/// Allows one profile at a time, because the process has only one profiling timer.
static PROFILER: Semaphore = Semaphore::const_new(1);

/// Why a CPU profile could not be taken.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ProfileError {
    #[error("cpu profiling already in use")]
    InUse,
    #[error("less than {} MiB of the memory limit are free", FREE_BYTES_MIN >> 20)]
    NoMemory,
    #[error("{0}; the profiler needs a writable directory for temporary files (TMPDIR)")]
    Profiler(#[from] pprof::Error),
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error(transparent)]
    Thread(#[from] tokio::task::JoinError),
}

/// Samples all threads for `duration`, and returns the compressed profile. Dropping the future ends
/// the sampling.
pub(crate) async fn cpu_profile(
    duration: Duration,
    free_bytes: u64,
) -> Result<Vec<u8>, ProfileError> {
    let permit = PROFILER.try_acquire().map_err(|_| ProfileError::InUse)?;
    if free_bytes < FREE_BYTES_MIN {
        return Err(ProfileError::NoMemory);
    }
    // A tuple drops its fields in order. So dropping `running` first stops the profiler, and only
    // then releases the permit for the next profiler.
    let running = tokio::task::spawn_blocking(|| start().map(|guard| (guard, permit))).await??;
    tokio::time::sleep(duration).await;
    tokio::task::spawn_blocking(move || {
        let (guard, _permit) = &running;
        let report = guard.report().build()?;
        drop(running);
        let mut compressed = GzEncoder::new(Vec::new(), Compression::fast());
        let profile = Builder::default().build(&report);
        compressed.write_all(&profile.encode_to_vec())?;
        Ok(compressed.finish()?)
    })
    .await?
}

/// Starts sampling the process. Sampling ends when the returned guard is dropped.
fn start() -> Result<ProfilerGuard<'static>, ProfileError> {
    // Samples are taken in the handler of `SIGPROF`. The first sample loads the unwind tables,
    // which allocates memory, and allocating is unsafe if the signal has interrupted the allocator.
    // So trigger the first sample here: start a slow profiler (1 Hz), and raise the signal by hand
    // long before its timer fires.
    let warm_up = ProfilerGuard::new(1)?;
    signal_hook::low_level::raise(signal_hook::consts::SIGPROF)?;
    drop(warm_up);
    Ok(ProfilerGuard::new(FREQUENCY_HZ)?)
}

/// Builds a profile, and assigns ids to its strings and functions.
#[derive(Default)]
struct Builder {
    profile: Profile,
    strings: HashMap<String, u64>,
    /// The id of each function, keyed by the index of its name in the string table. Each function
    /// has exactly one `Location`, which has the same id.
    functions: HashMap<u64, u64>,
}

impl Builder {
    /// Converts the profiler's report into pprof's `Profile` message.
    fn build(mut self, report: &Report) -> Profile {
        // pprof requires the empty string at index 0 of the string table.
        self.string_index("");
        let period_ns = 1_000_000_000 / i64::from(FREQUENCY_HZ);
        let count =
            ValueType { name: self.string_index("samples"), unit: self.string_index("count") };
        let cpu =
            ValueType { name: self.string_index("cpu"), unit: self.string_index("nanoseconds") };
        for (stack, samples) in &report.data {
            let symbols = stack.frames.iter().flatten();
            let locations = symbols.map(|symbol| self.location_id(&symbol.name())).collect();
            let thread = Label {
                key: self.string_index("thread"),
                text: self.string_index(&stack.thread_name),
            };
            let sample_count = *samples as i64;
            let values = vec![sample_count, sample_count * period_ns];
            self.profile.samples.push(Sample { locations, values, labels: vec![thread] });
        }
        let started = report.timing.start_time.duration_since(UNIX_EPOCH).unwrap_or_default();
        let mapping = Mapping { id: 1, file: self.string_index("castd"), has_functions: true };
        Profile {
            sample_types: vec![count, cpu],
            mappings: vec![mapping],
            started_ns: started.as_nanos() as i64,
            duration_ns: report.timing.duration.as_nanos() as i64,
            period_type: Some(cpu),
            period_ns,
            ..self.profile
        }
    }

    /// Returns the index of `text` in the profile's string table. Adds `text` if it is new.
    fn string_index(&mut self, text: &str) -> u64 {
        *self.strings.entry(text.to_owned()).or_insert_with(|| {
            self.profile.strings.push(text.to_owned());
            self.profile.strings.len() as u64 - 1
        })
    }

    /// Returns the location id of the function with this name. Adds the function and its location
    /// to the profile if the function is new.
    fn location_id(&mut self, function: &str) -> u64 {
        let name = self.string_index(function);
        *self.functions.entry(name).or_insert_with(|| {
            let id = self.profile.functions.len() as u64 + 1;
            self.profile.functions.push(Function { id, name });
            let lines = vec![Line { function: id }];
            self.profile.locations.push(Location { id, mapping: 1, lines });
            id
        })
    }
}

// The messages below are the subset of pprof's `profile.proto` that castd writes. Text, such as a
// name or a unit, is stored as an index into `Profile::strings`.

#[derive(Message)]
struct Profile {
    #[prost(message, repeated, tag = "1")]
    sample_types: Vec<ValueType>,
    #[prost(message, repeated, tag = "2")]
    samples: Vec<Sample>,
    #[prost(message, repeated, tag = "3")]
    mappings: Vec<Mapping>,
    #[prost(message, repeated, tag = "4")]
    locations: Vec<Location>,
    #[prost(message, repeated, tag = "5")]
    functions: Vec<Function>,
    #[prost(string, repeated, tag = "6")]
    strings: Vec<String>,
    #[prost(int64, tag = "9")]
    started_ns: i64,
    #[prost(int64, tag = "10")]
    duration_ns: i64,
    #[prost(message, optional, tag = "11")]
    period_type: Option<ValueType>,
    #[prost(int64, tag = "12")]
    period_ns: i64,
}

#[derive(Clone, Copy, Message)]
struct ValueType {
    #[prost(uint64, tag = "1")]
    name: u64,
    #[prost(uint64, tag = "2")]
    unit: u64,
}

#[derive(Message)]
struct Sample {
    /// The location ids of the call stack, innermost frame first.
    #[prost(uint64, repeated, tag = "1")]
    locations: Vec<u64>,
    #[prost(int64, repeated, tag = "2")]
    values: Vec<i64>,
    #[prost(message, repeated, tag = "3")]
    labels: Vec<Label>,
}

#[derive(Message)]
struct Label {
    #[prost(uint64, tag = "1")]
    key: u64,
    #[prost(uint64, tag = "2")]
    text: u64,
}

#[derive(Message)]
struct Mapping {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(uint64, tag = "5")]
    file: u64,
    #[prost(bool, tag = "7")]
    has_functions: bool,
}

#[derive(Message)]
struct Location {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(uint64, tag = "2")]
    mapping: u64,
    #[prost(message, repeated, tag = "4")]
    lines: Vec<Line>,
}

#[derive(Message)]
struct Line {
    #[prost(uint64, tag = "1")]
    function: u64,
}

#[derive(Message)]
struct Function {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(uint64, tag = "2")]
    name: u64,
}
