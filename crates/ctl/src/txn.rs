//! `txn`: reads conditions and requests from standard input.

use std::ffi::OsString;
use std::io::BufRead;
use std::os::unix::ffi::OsStringExt;

use castd_common::cli::{self, Failure, Format};
use castd_common::outln;
use castd_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use castd_proto::etcdserverpb::request_op::Request;
use castd_proto::etcdserverpb::response_op::Response;
use castd_proto::etcdserverpb::{Compare, RequestOp, TxnRequest, TxnResponse};
use clap::{Parser, Subcommand};

use super::Context;
use super::args::{Del, Get, Global, Put};
use super::keys::{delete_request, parse_number, put_request, range_request};
use super::print::Printer;

/// The exit code for input that cannot be understood.
pub(super) const INVALID_INPUT: u8 = 3;

pub(super) async fn run(
    global: &Global,
    is_interactive: bool,
    args: &[String],
) -> Result<(), Failure> {
    if !args.is_empty() {
        return Err(Failure::bad_arguments("txn command does not accept argument"));
    }
    let context = Context::new(global).await?;
    let prompt = |text: &str| if is_interactive { outln!("{text}") } else { Ok(()) };
    prompt("compares:")?;
    let compare = read_group(parse_compare)?;
    prompt("success requests (get, put, del):")?;
    let success = read_group(parse_request)?;
    prompt("failure requests (get, put, del):")?;
    let failure = read_group(parse_request)?;
    let response = context.connection.call(TxnRequest { compare, success, failure }).await?;
    if context.printer.format == Format::Simple {
        return cli::write(&simple(context.printer, &response));
    }
    context.printer.print(&response, String::new)
}

fn simple(printer: Printer, response: &TxnResponse) -> Vec<u8> {
    let mut text = if response.succeeded { b"SUCCESS\n".to_vec() } else { b"FAILURE\n".to_vec() };
    for response in response.responses.iter().filter_map(|op| op.response.as_ref()) {
        text.push(b'\n');
        let pairs = match response {
            Response::ResponseRange(range) => &range.kvs[..],
            Response::ResponsePut(put) => {
                text.extend(b"OK\n");
                put.prev_kv.as_slice()
            }
            Response::ResponseDeleteRange(deleted) => {
                text.extend(format!("{}\n", deleted.deleted).bytes());
                &deleted.prev_kvs[..]
            }
            Response::ResponseTxn(txn) => {
                text.extend(simple(printer, txn));
                &[]
            }
        };
        for kv in pairs {
            printer.append_pair(kv, false, &mut text);
        }
    }
    text
}

/// Reads lines until an empty one.
fn read_group<T>(parse: fn(&str) -> Result<T, Failure>) -> Result<Vec<T>, Failure> {
    let mut group = Vec::new();
    loop {
        let mut line = String::new();
        if std::io::stdin().lock().read_line(&mut line)? == 0 {
            let text = "EOF\nHint: each of the three groups of lines ends with an empty line";
            return Err(Failure::new(INVALID_INPUT, text));
        }
        if line.trim().is_empty() {
            return Ok(group);
        }
        group.push(parse(line.trim())?);
    }
}

/// Parses a condition such as `mod("key") > "0"`.
fn parse_compare(line: &str) -> Result<Compare, Failure> {
    let malformed = |reason: &str| {
        let text = format!("malformed comparison: {line}{reason}");
        Failure::new(INVALID_INPUT, text)
    };
    let (target, rest) = line.split_once('(').ok_or_else(|| malformed(""))?;
    let (key, rest) = unquote(rest).ok_or_else(|| malformed(""))?;
    let rest = rest.strip_prefix(')').ok_or_else(|| malformed(""))?.trim_start();
    let (operator, rest) = rest.split_once(' ').ok_or_else(|| malformed(""))?;
    let (value, _) = unquote(rest.trim_start()).ok_or_else(|| malformed(""))?;
    let text = String::from_utf8_lossy(&value);
    let number = || {
        let invalid =
            |_| Failure::new(INVALID_INPUT, format!("invalid txn compare request: {line}"));
        parse_number(&text).map_err(invalid)
    };
    let (target, union) = match target {
        "ver" | "version" => (CompareTarget::Version, TargetUnion::Version(number()?)),
        "c" | "create" => (CompareTarget::Create, TargetUnion::CreateRevision(number()?)),
        "m" | "mod" => (CompareTarget::Mod, TargetUnion::ModRevision(number()?)),
        "val" | "value" => (CompareTarget::Value, TargetUnion::Value(value.clone().into())),
        "lease" => (CompareTarget::Lease, TargetUnion::Lease(number()?)),
        other => return Err(malformed(&format!(" (unknown target {other})"))),
    };
    let result = match operator {
        "=" => CompareResult::Equal,
        "!=" => CompareResult::NotEqual,
        ">" => CompareResult::Greater,
        "<" => CompareResult::Less,
        other => return Err(malformed(&format!(" (unknown operator {other})"))),
    };
    Ok(Compare {
        result: result.into(),
        target: target.into(),
        key: key.into(),
        target_union: Some(union),
        ..Compare::default()
    })
}

/// The lines of a transaction's requests.
#[derive(Debug, Parser)]
#[command(no_binary_name = true, disable_help_flag = true)]
struct Line {
    #[command(subcommand)]
    request: LineRequest,
}

#[derive(Debug, Subcommand)]
enum LineRequest {
    Get(Get),
    Put(Put),
    Del(Del),
}

fn parse_request(line: &str) -> Result<RequestOp, Failure> {
    let words = split(line).map_err(|text| Failure::new(INVALID_INPUT, text))?;
    if words.len() < 2 {
        let text = format!("invalid txn compare request: {line}");
        return Err(Failure::new(INVALID_INPUT, text));
    }
    let invalid = |_| Failure::new(INVALID_INPUT, format!("invalid txn request: {line}"));
    let request = match cli::try_parse::<Line>(words).map_err(invalid)?.request {
        LineRequest::Get(options) => Request::RequestRange(range_request(&options)?),
        LineRequest::Put(options) => Request::RequestPut(put_request(&options)?),
        LineRequest::Del(options) => Request::RequestDeleteRange(delete_request(&options)?),
    };
    Ok(RequestOp { request: Some(request) })
}

/// Splits a line into words. `'…'` and `"…"` keep blanks; the latter has the escapes of Go.
///
/// # Errors
/// When a quote is not closed, or an escape is invalid.
pub(super) fn split(line: &str) -> Result<Vec<OsString>, String> {
    let mut words = Vec::new();
    let mut rest = line.trim_start();
    while let Some(first) = rest.chars().next() {
        let word;
        (word, rest) = match first {
            '"' => {
                let (word, rest) =
                    unquote(rest).ok_or_else(|| format!("invalid quotes: {rest}"))?;
                (OsString::from_vec(word), rest)
            }
            '\'' => {
                let (word, rest) =
                    rest[1..].split_once('\'').ok_or_else(|| format!("invalid quotes: {rest}"))?;
                (word.into(), rest)
            }
            _ => {
                let end = rest.find(char::is_whitespace).unwrap_or(rest.len());
                (rest[..end].into(), &rest[end..])
            }
        };
        words.push(word);
        rest = rest.trim_start();
    }
    Ok(words)
}

/// The value of a text in Go's double quotes, and what follows it.
fn unquote(text: &str) -> Option<(Vec<u8>, &str)> {
    let mut rest = text.strip_prefix('"')?;
    let mut value = Vec::new();
    let mut utf8 = [0; 4];
    loop {
        let mut chars = rest.chars();
        match chars.next()? {
            '"' => return Some((value, chars.as_str())),
            '\\' => {
                let escape = chars.next()?;
                rest = chars.as_str();
                let (radix, length) = match escape {
                    'x' => (16, 2),
                    'u' => (16, 4),
                    'U' => (16, 8),
                    '0'..='7' => (8, 3),
                    _ => {
                        value.push(match escape {
                            'a' => 7,
                            'b' => 8,
                            'f' => 12,
                            'n' => b'\n',
                            'r' => b'\r',
                            't' => b'\t',
                            'v' => 11,
                            '\\' | '"' => escape as u8,
                            _ => return None,
                        });
                        continue;
                    }
                };
                // An octal escape begins with its first digit.
                let start = text.len() - rest.len() - usize::from(radix == 8);
                let number = u32::from_str_radix(text.get(start..start + length)?, radix).ok()?;
                rest = &text[start + length..];
                match escape {
                    'u' | 'U' => {
                        value.extend(char::from_u32(number)?.encode_utf8(&mut utf8).bytes())
                    }
                    _ => value.push(u8::try_from(number).ok()?),
                }
            }
            other => {
                value.extend(other.encode_utf8(&mut utf8).bytes());
                rest = chars.as_str();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_are_split_like_in_etcdctl() {
        let words = split(r#"put  'a b' "c\td\x41" e\ --x='y"#).unwrap();
        assert_eq!(words, ["put", "a b", "c\tdA", "e\\", "--x='y"]);
        assert!(split("'open").is_err() && split(r#""open"#).is_err());
    }

    #[test]
    fn escapes_are_those_of_go() {
        let value = |text| unquote(text).map(|(value, rest)| (value, rest.to_owned()));
        assert_eq!(value(r#""\101\u00e9\\" x"#), Some(("Aé\\".into(), " x".to_owned())));
        for invalid in [r#""\q""#, r#""\x4"#, r#""\777""#, "a", r#""\uD800""#] {
            assert_eq!(value(invalid), None, "{invalid}");
        }
    }

    #[test]
    fn condition_is_parsed() {
        let compare = parse_compare(r#"mod("a b") > "7""#).unwrap();
        assert_eq!((&compare.key[..], compare.result()), (&b"a b"[..], CompareResult::Greater));
        assert_eq!(compare.target_union, Some(TargetUnion::ModRevision(7)));
        for invalid in ["", "mod", r#"colour("a") = "b""#, r#"mod("a") ~ "1""#, r#"mod("a") = "x""#]
        {
            assert!(parse_compare(invalid).is_err(), "{invalid}");
        }
    }
}
