//! Hints for values with a unit, which etcd refuses where it expects a plain number.

use castd_common::cli::parse_bytes;
use castd_common::go::parse_duration;

use super::table::Flag;
use super::value::Kind;

/// The text to append to the error about `value`. It is empty if the right value is unknown.
pub(super) fn hint(flag: &Flag, value: &str) -> String {
    let bytes = parse_bytes(value).ok();
    let nanos = parse_duration(value).ok().and_then(|duration| u64::try_from(duration.0).ok());
    let (amount, unit_size, unit) = match flag.name {
        "heartbeat-interval" | "election-timeout" => (nanos, 1_000_000, "milliseconds"),
        "auth-token-ttl" => (nanos, 1_000_000_000, "seconds"),
        "quota-backend-bytes" | "max-request-bytes" | "memory-budget" => (bytes, 1, "bytes"),
        name if name.ends_with("-megabytes") => (bytes, 1 << 20, "MiB"),
        // Only a configuration file refuses a valid duration.
        _ if flag.kind == Kind::Duration => (nanos, 1, "nanoseconds"),
        _ => return String::new(),
    };
    match amount.filter(|amount| i64::try_from(*amount).is_ok()) {
        Some(amount) => format!(" (the unit is {unit}: write {})", amount.div_ceil(unit_size)),
        None => String::new(),
    }
}
