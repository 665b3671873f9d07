//! Commands that read and write keys. The requests of `get`, `put` and `del` are also the lines of a
//! transaction.

use std::ffi::OsString;
use std::io::Read;
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

use bytes::Bytes;
use castd_client::prefix_end;
use castd_common::cli::{Failure, Format};
use castd_common::{errln, outln};
use castd_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use castd_proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse,
};

use super::Context;
use super::args::{Del, Get, Global, Put};
use super::connect::describe;
use super::print::Printer;

/// The exit code for values that a flag does not have.
const BAD_VALUE: u8 = 4;

/// How long a deletion of a range can be interrupted.
const RANGE_PAUSE: Duration = Duration::from_secs(2);

/// The end of all keys.
const ALL: Bytes = Bytes::from_static(b"\0");

pub(super) async fn get(global: &Global, options: &Get) -> Result<(), Failure> {
    let request = range_request(options)?;
    let context = Context::new(global).await?;
    let response = if options.stream {
        stream(&context, request).await?
    } else {
        context.connection.call(request).await?
    };
    if options.count_only && context.printer.format != Format::Fields {
        return Err(Failure::bad_arguments("--count-only is only for `--write-out=fields`"));
    }
    if options.print_value_only && context.printer.format != Format::Simple {
        return Err(Failure::bad_arguments("print-value-only is only for `--write-out=simple`"));
    }
    print_range(context.printer, &response, options.print_value_only)
}

pub(super) fn print_range(
    printer: Printer,
    response: &RangeResponse,
    value_only: bool,
) -> Result<(), Failure> {
    if printer.format == Format::Simple {
        return printer.print_pairs("", &response.kvs, value_only);
    }
    printer.print(response, String::new)
}

/// Receives a range in several parts.
async fn stream(context: &Context, request: RangeRequest) -> Result<RangeResponse, Failure> {
    let failed = |status: tonic::Status| Failure::new(1, describe(&status));
    let mut parts = context.connection.stream(request).await.map_err(failed)?;
    let mut all = RangeResponse::default();
    while let Some(part) = parts.message().await.map_err(failed)? {
        let part = part.range_response.unwrap_or_default();
        all.header = part.header.or(all.header);
        all.more |= part.more;
        all.count = all.count.max(part.count);
        all.kvs.extend(part.kvs);
    }
    Ok(all)
}

/// Key and end of a range, as the flags describe it.
fn range(args: &[OsString], is_prefix: bool, from_key: bool) -> Result<(Bytes, Bytes), Failure> {
    if is_prefix && from_key {
        return Err(Failure::bad_arguments(
            "`--prefix` and `--from-key` cannot be set at the same time, choose one",
        ));
    }
    let key = Bytes::copy_from_slice(args[0].as_bytes());
    if let Some(end) = args.get(1) {
        if is_prefix || from_key {
            return Err(Failure::bad_arguments(
                "too many arguments, only accept one argument when `--prefix` or `--from-key` is set",
            ));
        }
        return Ok((key, Bytes::copy_from_slice(end.as_bytes())));
    }
    Ok(match key.is_empty() {
        true if is_prefix || from_key => (ALL, ALL),
        _ if is_prefix => (key.clone(), prefix_end(&key)),
        _ if from_key => (key, ALL),
        _ => (key, Bytes::new()),
    })
}

pub(super) fn is_serializable(consistency: &str) -> Result<bool, Failure> {
    match consistency {
        "s" => Ok(true),
        "l" => Ok(false),
        other => Err(Failure::new(BAD_VALUE, format!("unknown consistency flag {other:?}"))),
    }
}

pub(super) fn range_request(options: &Get) -> Result<RangeRequest, Failure> {
    if options.args.is_empty() {
        return Err(Failure::bad_arguments(
            "get command needs one argument as key and an optional argument as range_end",
        ));
    }
    if options.keys_only && options.count_only {
        return Err(Failure::bad_arguments(
            "`--keys-only` and `--count-only` cannot be set at the same time, choose one",
        ));
    }
    let bad = |text: String| Failure::new(BAD_VALUE, text);
    let serializable = is_serializable(&options.consistency)?;
    let (key, range_end) = range(&options.args, options.prefix, options.from_key)?;
    let order = match options.order.to_uppercase().as_str() {
        "" => SortOrder::None,
        "ASCEND" => SortOrder::Ascend,
        "DESCEND" => SortOrder::Descend,
        _ => return Err(bad(format!("bad sort order {}", options.order))),
    };
    let target = match options.sort_by.to_uppercase().as_str() {
        "" | "KEY" => SortTarget::Key,
        "CREATE" => SortTarget::Create,
        "MODIFY" => SortTarget::Mod,
        "VALUE" => SortTarget::Value,
        "VERSION" => SortTarget::Version,
        _ => return Err(bad(format!("bad sort target {}", options.sort_by))),
    };
    for (name, min, max) in [
        ("CreateRev", options.min_create_rev, options.max_create_rev),
        ("ModRev", options.min_mod_rev, options.max_mod_rev),
    ] {
        if max > 0 && min > max {
            return Err(bad(format!("getMin{name}(={min}) > getMax{name}(={max})")));
        }
    }
    Ok(RangeRequest {
        key,
        range_end,
        limit: options.limit,
        revision: options.rev.max(0),
        sort_order: order.into(),
        sort_target: target.into(),
        serializable,
        keys_only: options.keys_only,
        count_only: options.count_only,
        min_mod_revision: options.min_mod_rev.max(0),
        max_mod_revision: options.max_mod_rev.max(0),
        min_create_revision: options.min_create_rev.max(0),
        max_create_revision: options.max_create_rev.max(0),
    })
}

pub(super) async fn put(global: &Global, options: &Put) -> Result<(), Failure> {
    let request = put_request(options)?;
    let context = Context::new(global).await?;
    let response = context.connection.call(request).await?;
    if context.printer.format == Format::Simple {
        return context.printer.print_pairs("OK\n", response.prev_kv.as_slice(), false);
    }
    context.printer.print(&response, String::new)
}

pub(super) fn put_request(options: &Put) -> Result<PutRequest, Failure> {
    let missing = "put command needs 1 argument and input from stdin or 2 arguments";
    let Some(key) = options.args.first() else { return Err(Failure::bad_arguments(missing)) };
    if options.ignore_value && options.args.len() > 1 {
        return Err(Failure::bad_arguments(
            "put command needs only 1 argument when 'ignore-value' is set",
        ));
    }
    let value = match options.args.get(1) {
        _ if options.ignore_value => Vec::new(),
        Some(value) => value.as_bytes().to_vec(),
        None => {
            let mut value = Vec::new();
            std::io::stdin().read_to_end(&mut value)?;
            if value.is_empty() {
                return Err(Failure::bad_arguments(missing));
            }
            value
        }
    };
    let lease = parse_lease(&options.lease).map_err(|error| {
        Failure::bad_arguments(format!("bad lease ID ({error}), expecting ID in Hex"))
    })?;
    Ok(PutRequest {
        key: Bytes::copy_from_slice(key.as_bytes()),
        value: value.into(),
        lease,
        prev_kv: options.prev_kv,
        ignore_value: options.ignore_value,
        ignore_lease: options.ignore_lease,
    })
}

/// Parses the id of a lease, in hexadecimal. Fails with Go's texts.
pub(super) fn parse_lease(text: &str) -> Result<i64, String> {
    i64::from_str_radix(text, 16).map_err(|error| number_error("ParseInt", text, &error))
}

/// Parses a decimal number. Fails with Go's texts.
pub(super) fn parse_number(text: &str) -> Result<i64, String> {
    text.parse().map_err(|error| number_error("ParseInt", text, &error))
}

pub(super) fn number_error(function: &str, text: &str, error: &std::num::ParseIntError) -> String {
    use std::num::IntErrorKind::{NegOverflow, PosOverflow};
    let reason = match error.kind() {
        PosOverflow | NegOverflow => "value out of range",
        _ => "invalid syntax",
    };
    format!("strconv.{function}: parsing {}: {reason}", castd_common::go::quote(text))
}

pub(super) async fn delete(global: &Global, options: &Del) -> Result<(), Failure> {
    let request = delete_request(options)?;
    let context = Context::new(global).await?;
    let response = context.connection.call(request).await?;
    if context.printer.format == Format::Simple {
        let heading = format!("{}\n", response.deleted);
        return context.printer.print_pairs(&heading, &response.prev_kvs, false);
    }
    context.printer.print(&response, String::new)
}

pub(super) fn delete_request(options: &Del) -> Result<DeleteRangeRequest, Failure> {
    if options.args.is_empty() || options.args.len() > 2 {
        return Err(Failure::bad_arguments(
            "del command needs one argument as key and an optional argument as range_end",
        ));
    }
    let (key, range_end) = range(&options.args, options.prefix, options.from_key)?;
    if let ([from, to], false) = (&options.args[..], options.range) {
        errln!(
            "Warning: Keys between {from:?} and {to:?} will be deleted. Please interrupt the command \
             within next 2 seconds to cancel. You can provide `--range` flag to avoid the delay."
        );
        std::thread::sleep(RANGE_PAUSE);
    }
    Ok(DeleteRangeRequest { key, range_end, prev_kv: options.prev_kv })
}

pub(super) async fn compact(
    global: &Global,
    physical: bool,
    args: &[String],
) -> Result<(), Failure> {
    let [revision] = args else {
        return Err(Failure::bad_arguments("compaction command needs 1 argument"));
    };
    let revision = parse_number(revision).map_err(|error| Failure::new(1, error))?;
    let context = Context::new(global).await?;
    context.connection.call(CompactionRequest { revision, physical }).await?;
    outln!("compacted revision {revision}")?;
    Ok(())
}
