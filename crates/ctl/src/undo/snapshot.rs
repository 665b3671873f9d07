//! `--snapshot`: reads a snapshot file, and compares it with the cluster.

use std::path::Path;

use castd_archive::{Cause, Comparison, KeyRange, Observer, State};
use castd_common::cli::Failure;
use castd_proto::mvccpb::KeyValue;

use super::args::{Keys, Source};
use super::history::{difference_json, difference_text, pair_text};
use super::{Console, Global, connect, failure};

/// The keys of a range in a snapshot file, or in a base of an archive in a directory.
pub(super) async fn read(
    file: &Path,
    range: &KeyRange,
    source: &Source,
    console: &Console,
) -> Result<State, Failure> {
    if file.extension().is_none_or(|extension| extension != "base") {
        return State::of_snapshot(file, range).map_err(failure);
    }
    let path =
        file.canonicalize().map_err(|error| Failure::new(1, format!("{file:?}: {error}")))?;
    let Some((url, chain, revision)) = locate_base(&path) else {
        return Err(Failure::new(
            1,
            format!("{file:?} does not have its name and place in an archive"),
        ));
    };
    let source = Source { chain: Some(chain.to_owned()), access: source.access.clone() };
    source.open(&url, console).await?.state_at(range, revision).await.map_err(failure)
}

/// The URL of the archive, the chain and the revision. A base is `ARCHIVE/CHAIN/REVISION-*.base`.
fn locate_base(path: &Path) -> Option<(String, &str, i64)> {
    let chain = path.parent()?;
    let revision = path.file_name()?.to_str()?.split('-').next()?.parse().ok()?;
    Some((format!("file://{}", chain.parent()?.to_str()?), chain.file_name()?.to_str()?, revision))
}

pub(super) async fn diff(
    global: &Global,
    console: &Console,
    file: &Path,
    keys: &Keys,
) -> Result<(), Failure> {
    let range = keys.range()?;
    let saved = read(file, &range, &keys.source, console).await?;
    let cluster = connect(global).await?;
    let comparison = Comparison::new(&cluster, &range, saved, console).await.map_err(failure)?;
    let revision = comparison.file.revision;
    let now = comparison.current.revision;
    console.note(&format!(
        "comparing the file at revision {revision} (-) with the cluster at revision {now} (+)"
    ));
    if now < revision {
        console.note("the cluster has not reached the file's revision, so the file's last writes are differences too");
    } else if comparison.then.is_none() {
        console.note("the cluster has compacted the file's revision, so keys that were written or deleted since may have differed before");
    }
    let differing = comparison.keys()?;
    if differing.is_empty() {
        console.note(&format!("no difference was found{}", keys.prefix_hint()));
    }
    if !console.is_json && differing.first().is_none_or(|(cause, _)| *cause != Cause::Differs) {
        console.print(|| ().into(), || format!("{}: 0", names_of(Cause::Differs).1))?;
    }
    for group in differing.chunk_by(|a, b| a.0 == b.0) {
        let (name, heading) = names_of(group[0].0);
        if !console.is_json {
            console.print(|| ().into(), || format!("{heading}: {}", group.len()))?;
        }
        for (_, key) in group {
            let difference = comparison.difference(key)?;
            let json = || {
                let mut fields = difference_json(&difference);
                fields["cause"] = name.into();
                fields
            };
            console.print(json, || difference_text(&difference, versioned_text))?;
        }
    }
    Ok(())
}

/// The name in JSON, and the heading.
fn names_of(cause: Cause) -> (&'static str, &'static str) {
    match cause {
        Cause::Differs => ("differs", "Different at the file's revision"),
        Cause::DiffersAndWritten => {
            ("differs_and_written", "Different at the file's revision, and written since")
        }
        Cause::Unknown => ("unknown", "Deleted since, or missing at the file's revision"),
        Cause::WrittenSince => ("written_since", "Written since by clients"),
    }
}

fn versioned_text(pair: &KeyValue) -> String {
    format!("{} version {}", pair_text(pair), pair.version)
}
