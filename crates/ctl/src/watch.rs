//! `watch`: prints the changes of keys, and runs a command for each.

use std::io::BufRead;
use std::process::Stdio;

use bytes::Bytes;
use castd_client::{Client, Watcher, prefix_end};
use castd_common::cli::{self, Failure, Format};
use castd_common::errln;
use castd_common::go::quote_bytes;
use castd_proto::etcdserverpb::{WatchCreateRequest, WatchResponse};
use castd_proto::mvccpb::Event;
use clap::Parser;
use tokio::process::Command;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

use super::Context;
use super::args::{Global, Watch};
use super::connect::describe;
use super::fields::event_type;
use super::print::Printer;
use super::txn::{INVALID_INPUT, split};

/// The exit code when the server ends a watch.
const INTERRUPTED: u8 = 5;

/// Lines of standard input that wait to be carried out.
const LINES_MAX: usize = 16;

pub(super) async fn run(global: &Global, options: Watch) -> Result<(), Failure> {
    let env = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
    let defaults = (env("ETCDCTL_WATCH_KEY"), env("ETCDCTL_WATCH_RANGE_END"));
    if let (None, Some(end)) = &defaults {
        let text = format!("ETCDCTL_WATCH_KEY is empty but got ETCDCTL_WATCH_RANGE_END={end:?}");
        return Err(Failure::bad_arguments(text));
    }
    let defaults: Vec<String> = [defaults.0, defaults.1].into_iter().flatten().collect();
    if options.interactive {
        return interactive(&Context::new(global).await?, &defaults).await;
    }
    let request = create_request(&options, &defaults).map_err(Failure::bad_arguments)?;
    let context = Context::new(global).await?;
    let watcher = context.connection.client.require_leader().watch(request);
    // No progress requests will come.
    let (_progress, requests) = watch::channel(());
    follow(watcher, context.printer, options.exec, requests).await?;
    Err(Failure::new(INTERRUPTED, "watch is canceled by the server"))
}

fn create_request(options: &Watch, defaults: &[String]) -> Result<WatchCreateRequest, String> {
    let args = match (&options.args[..], defaults) {
        ([], []) => return Err("bad number of arguments".to_owned()),
        ([], defaults) => defaults,
        (_, [_, ..]) => {
            return Err("bad number of arguments (found conflicting environment key)".to_owned());
        }
        (args, []) => args,
    };
    let key = Bytes::copy_from_slice(args[0].as_bytes());
    let range_end = match args.get(1) {
        Some(_) if options.prefix => {
            return Err("`range_end` and `--prefix` are mutually exclusive".to_owned());
        }
        Some(end) => Bytes::copy_from_slice(end.as_bytes()),
        None if options.prefix => prefix_end(&key),
        None => Bytes::new(),
    };
    // The empty prefix stands for all keys.
    let key = if options.prefix && key.is_empty() { Bytes::from_static(b"\0") } else { key };
    Ok(WatchCreateRequest {
        key,
        range_end,
        start_revision: options.rev,
        prev_kv: options.prev_kv,
        progress_notify: options.progress_notify,
        ..WatchCreateRequest::default()
    })
}

/// Prints responses until the server ends the watch.
async fn follow(
    mut watcher: Watcher,
    printer: Printer,
    exec: Vec<String>,
    mut progress: watch::Receiver<()>,
) -> Result<(), Failure> {
    loop {
        let response = tokio::select! {
            response = watcher.next() => response,
            Ok(()) = progress.changed() => {
                watcher.request_progress();
                continue;
            }
        };
        let response = match response {
            Err(status) if status.message() == "etcdserver: no leader" => {
                errln!("watch was canceled ({})", status.message());
                return Ok(());
            }
            response => response.map_err(|status| Failure::new(1, describe(&status)))?,
        };
        if response.created && !response.canceled {
            continue;
        }
        show(printer, &response)?;
        for event in &response.events {
            execute(&exec, &response, event).await?;
        }
        if response.canceled {
            return Ok(());
        }
    }
}

fn show(printer: Printer, response: &WatchResponse) -> Result<(), Failure> {
    if response.canceled {
        let reason = match response.compact_revision {
            0 => response.cancel_reason.as_str(),
            _ => "etcdserver: mvcc: required revision has been compacted",
        };
        errln!("watch was canceled ({reason})");
    } else if response.events.is_empty() {
        let revision = response.header.as_ref().map_or(0, |header| header.revision);
        cli::write(format!("progress notify: {revision}\n").as_bytes())?;
    }
    if printer.format != Format::Simple {
        return printer.print(response, String::new);
    }
    let mut text = Vec::new();
    for event in &response.events {
        text.extend(format!("{}\n", event_type(event.r#type())).bytes());
        for kv in event.prev_kv.iter().chain(&event.kv) {
            printer.append_pair(kv, false, &mut text);
        }
    }
    cli::write(&text)
}

/// Runs the command for an event, which it finds in its environment.
async fn execute(exec: &[String], response: &WatchResponse, event: &Event) -> Result<(), Failure> {
    let [program, args @ ..] = exec else { return Ok(()) };
    let kv = event.kv.clone().unwrap_or_default();
    let revision = response.header.as_ref().map_or(0, |header| header.revision);
    let status = Command::new(program)
        .args(args)
        .env("ETCD_WATCH_REVISION", revision.to_string())
        .env("ETCD_WATCH_EVENT_TYPE", format!("{:?}", event_type(event.r#type())))
        .env("ETCD_WATCH_KEY", quote_bytes(&kv.key))
        .env("ETCD_WATCH_VALUE", quote_bytes(&kv.value))
        .stdin(Stdio::null())
        .status()
        .await;
    let reason = match status {
        Ok(status) if status.success() => return Ok(()),
        Ok(status) => status.to_string(),
        Err(error) => error.to_string(),
    };
    errln!("command {exec:?} error ({reason})");
    Err(Failure::new(1, ""))
}

/// Carries out the lines of standard input.
async fn interactive(context: &Context, defaults: &[String]) -> Result<(), Failure> {
    let mut lines = read_lines()?;
    let (progress, _) = watch::channel(());
    // Ended when this function returns.
    let mut watches = JoinSet::new();
    while let Some(line) = lines.recv().await {
        let words = split(&line).map_err(|text| Failure::new(INVALID_INPUT, text))?;
        match words.first().and_then(|word| word.to_str()) {
            None => errln!("Invalid command: {line} (watch and progress supported)"),
            Some("progress") => progress.send_replace(()),
            Some("watch") if words.len() < 2 && defaults.is_empty() => {
                errln!("Invalid command {line} (command type or key is not provided)");
            }
            Some("watch") => match start(&context.connection.client, &words, defaults) {
                Ok((watcher, exec)) => {
                    let following = follow(watcher, context.printer, exec, progress.subscribe());
                    watches.spawn(async move {
                        if let Err(Failure { text, .. }) = following.await {
                            errln!("Error: {text}");
                        }
                    });
                }
                Err(text) => return Err(Failure::bad_arguments(text)),
            },
            Some(_) => errln!("Invalid command {line} (only support watch)"),
        }
    }
    Err(Failure::new(INVALID_INPUT, "error reading watch request line: EOF"))
}

/// A line of standard input.
#[derive(Debug, Parser)]
#[command(disable_help_flag = true)]
struct Line {
    #[command(flatten)]
    options: Watch,
}

fn start(
    client: &Client,
    words: &[std::ffi::OsString],
    defaults: &[String],
) -> Result<(Watcher, Vec<String>), String> {
    let Line { options } =
        cli::try_parse(words.iter().cloned()).map_err(|error| error.to_string())?;
    let request = create_request(&options, defaults)?;
    Ok((client.require_leader().watch(request), options.exec))
}

/// Reads standard input on a thread of its own.
fn read_lines() -> Result<mpsc::Receiver<String>, Failure> {
    let (sender, lines) = mpsc::channel(LINES_MAX);
    std::thread::Builder::new().name("stdin".to_owned()).spawn(move || {
        for line in std::io::stdin().lock().lines().map_while(Result::ok) {
            if sender.blocking_send(line).is_err() {
                return;
            }
        }
    })?;
    Ok(lines)
}
