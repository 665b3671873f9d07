//! `history` and `diff`. Keys and values are quoted, or in JSON encoded as base64.

use std::io::{self, Write};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use castd_archive::{Change, Difference, KeyRange, Observer, Start, State, Target};
use castd_common::cli::Failure;
use castd_common::go::quote_bytes;
use castd_proto::mvccpb::KeyValue;
use serde_json::{Value, json};

use super::args::{Diff, History};
use super::{Console, Global, check_revision, connect, failure, target};

pub(super) async fn history(
    global: &Global,
    console: &Console,
    options: &History,
) -> Result<(), Failure> {
    let keys = &options.keys;
    let start = options.start.parse(keys)?.unwrap_or(Start::Revision(1));
    let range = keys.range()?;
    let mut is_empty = true;
    let mut print = |change: Change<'_>| {
        is_empty = false;
        console.progress.take();
        writeln!(io::stdout(), "{}", change_line(&change, console.is_json, options))
    };
    let result = match keys.open_archive(console).await? {
        Some(mut archive) => archive.history(&range, start, &mut print).await,
        None => {
            connect(global)
                .await?
                .history(&range, options.start.from_rev, console, &mut print)
                .await
        }
    };
    result.map_err(failure)?;
    if is_empty {
        console.note(&format!("no changes were found{}", keys.prefix_hint()));
    }
    Ok(())
}

fn change_line(&Change { pair, time }: &Change<'_>, is_json: bool, options: &History) -> String {
    let revision = pair.mod_revision;
    let kind = if pair.version == 0 { "DELETE" } else { "PUT" };
    if is_json {
        let time = time.map(|time| time.to_string());
        let without_value = KeyValue { value: Bytes::new(), ..pair.clone() };
        let kv = pair_json(if options.keys_only { &without_value } else { pair });
        return json!({ "revision": revision, "type": kind, "time": time, "kv": kv }).to_string();
    }
    let time = time
        .map_or(if options.keys.archive.is_some() { " -" } else { "" }.to_owned(), |time| {
            format!(" {time}")
        });
    let text = if options.keys_only { quote_bytes(&pair.key) } else { pair_text(pair) };
    format!("{revision}{time} {kind} {text}")
}

pub(super) async fn diff(
    global: &Global,
    console: &Console,
    options: &Diff,
) -> Result<(), Failure> {
    let (from, to) = read_states(global, console, options, &options.keys.range()?).await?;
    console.note(&format!(
        "comparing revision {} (-) with revision {} (+)",
        from.revision, to.revision
    ));
    for difference in from.diff(&to) {
        let difference = difference?;
        console
            .print(|| difference_json(&difference), || difference_text(&difference, pair_text))?;
    }
    Ok(())
}

pub(super) fn difference_json(Difference { key, old, new }: &Difference<'_>) -> Value {
    json!({
        "key": BASE64_STANDARD.encode(key),
        "old": old.as_ref().map(pair_json),
        "new": new.as_ref().map(pair_json),
    })
}

pub(super) fn difference_text(
    difference: &Difference<'_>,
    text: fn(&KeyValue) -> String,
) -> String {
    let old = difference.old.iter().map(|pair| format!("- {}", text(pair)));
    let new = difference.new.iter().map(|pair| format!("+ {}", text(pair)));
    old.chain(new).collect::<Vec<String>>().join("\n")
}

async fn read_states(
    global: &Global,
    console: &Console,
    options: &Diff,
    range: &KeyRange,
) -> Result<(State, State), Failure> {
    let first = check_revision(options.rev.unwrap_or_default())?;
    let second = target(options.to_rev.map(Target::Revision))?;
    if let Some(mut archive) = options.keys.open_archive(console).await? {
        let from = archive.state_at(range, first).await?;
        if let Target::Revision(revision) = second {
            return Ok((from, archive.state_at(range, revision).await?));
        }
        let (to, point) = archive.state(range, second).await?;
        console.note(&format!("the archive ends at {point}"));
        return Ok((from, to));
    }
    let cluster = connect(global).await?;
    let from = cluster.state(range, first, console).await.map_err(failure)?;
    let to = match options.to_rev {
        Some(revision) => cluster.state(range, revision, console).await,
        None => cluster.current_state(range, console).await,
    };
    Ok((from, to.map_err(failure)?))
}

pub(super) fn pair_text(pair: &KeyValue) -> String {
    let key = quote_bytes(&pair.key);
    match (pair.version, pair.lease) {
        (0, _) => key,
        (_, 0) => format!("{key} {}", quote_bytes(&pair.value)),
        (_, lease) => format!("{key} {} lease {lease:016x}", quote_bytes(&pair.value)),
    }
}

fn pair_json(pair: &KeyValue) -> Value {
    json!({
        "key": BASE64_STANDARD.encode(&pair.key),
        "value": BASE64_STANDARD.encode(&pair.value),
        "create_revision": pair.create_revision,
        "mod_revision": pair.mod_revision,
        "version": pair.version,
        "lease": pair.lease,
    })
}
