//! `undelete`: plans to recreate the keys that were deleted in a span of revisions.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use castd_archive::{Archive, Deletions, Observer, Outcome, Start, Step, Timestamp};
use castd_common::cli::Failure;
use serde_json::json;

use super::args::{Keys, Undelete};
use super::plan_text::Layout;
use super::writer::Writer;
use super::{Console, Global, Servers, check_revision, connect_to, failure, runs};

const ARCHIVE_SPAN_DEFAULT: Duration = Duration::from_hours(1);
/// Three default flush intervals. An archive that is older is not expected to grow.
const ARCHIVE_LAG_MAX: Duration = Duration::from_secs(15);
const LISTING_PAUSE: Duration = Duration::from_secs(1);

pub(super) async fn run(
    global: &Global,
    console: &Console,
    options: &Undelete,
) -> Result<(), Failure> {
    if options.past.at.is_some() || options.past.snapshot.is_some() {
        let text =
            "--at and --snapshot need --kubernetes: for other keys, use them with 'rollback'";
        return Err(Failure::bad_arguments(text));
    }
    let keys = &options.keys;
    let range = keys.range()?;
    let mut start = options.start.parse(keys)?;
    let has_span = start.is_some() || options.to_rev.is_some();
    let limit = check_revision(options.to_rev.unwrap_or(i64::MAX))?;
    if options.start.from_rev.is_some_and(|first| first > limit) {
        return Err(Failure::bad_arguments("--from-rev is above --to-rev"));
    }
    // The last value of a deleted object often says that the object is being deleted.
    let registry = options.writing.registry();
    let left_alone = format!(
        "the keys below {registry} belong to Kubernetes, and are left alone: use 'undelete --kubernetes' with namespace/NAME, crd/NAME or KIND/NAME"
    );
    if registry.contains(&range.key) {
        return Err(Failure::new(1, left_alone));
    }
    let servers = &Servers::new(global).await?;
    let cluster = connect_to(global, servers.clone())?;
    let mut deletions = Deletions::new(&range, limit)?;
    let oldest = cluster.oldest_revision(&range).await.map_err(|status| failure(status.into()))?;
    let mut reads_cluster = true;
    let mut archived_from = None;
    if let Some(mut archive) = keys.open_archive(console).await? {
        let id = cluster.header(&range).await.map_err(failure)?.cluster_id;
        let is_archive_only = keys.source.chain.is_some() && limit <= archive.end().revision;
        reads_cluster = keys.source.check_cluster(&archive, id)?
            && archive.has_newest_chain
            && !is_archive_only;
        if reads_cluster {
            archive = wait_for_revision(archive, limit.min(oldest - 1), keys, console).await?;
        }
        let start = *start.insert(start_in(&archive, start, console));
        deletions.read_archive(&mut archive, start).await?;
        if !reads_cluster && options.to_rev > Some(archive.end().revision) {
            return Err(Failure::new(
                1,
                format!("--to-rev is beyond this chain, which ends at {}", archive.end()),
            ));
        }
        archived_from = archive.chains().iter().map(|chain| chain.start).min();
    }
    let current = cluster.current_state(&range, console).await.map_err(failure)?;
    if reads_cluster {
        deletions
            .read_cluster(&cluster, options.start.from_rev, current.revision, console)
            .await
            .map_err(failure)?;
    }
    if deletions.exclude(&registry.range().key) > 0 {
        console.note(&left_alone);
    }
    let reach = match archived_from {
        Some(point) => format!(
            "the oldest point of this --archive is {point}; --since or --from-rev sets the span"
        ),
        None => {
            format!("the cluster's oldest revision is {oldest}; anything older needs --archive")
        }
    };
    let span = span_text(&deletions, start);
    let mut plan = deletions.plan(&cluster, &current).await.map_err(failure)?;
    let Some(first) = deletions.first.filter(|_| !deletions.is_empty() || !plan.steps.is_empty())
    else {
        return Err(Failure::new(
            1,
            format!("no deletion was found in {span}{}\nHint: {reach}", keys.prefix_hint()),
        ));
    };
    if start.is_none() && oldest > 1 {
        console.note(&reach);
    }

    plan.registry = registry;
    let repeat = format!("repeat the command with --from-rev {first} --to-rev {}", deletions.last);
    let runs = deletions.runs(&plan.steps);
    let refusal = if has_span { None } else { runs::refusal(&runs, options.writing.list_keys) };
    let writer = Writer {
        console,
        servers,
        options: &options.writing,
        layout: Layout::Deletions,
        title: format!("Plan to undo the deletions of {span}:"),
        fields: json!({ "from_revision": first, "to_revision": deletions.last, "runs": runs::to_json(&runs) }),
        refusal,
        repeat_after_collector: repeat.clone(),
        repeat,
        undo_revision: current.revision,
        idle_reason: if plan.steps.iter().all(|step| matches!(step.outcome, Outcome::LeftAlone)) {
            ": all deleted keys exist again"
        } else {
            ""
        },
        warnings: BTreeSet::new(),
    };
    writer.run(&mut plan).await?;
    check_complete(&plan.steps, &deletions, options, &reach)
}

/// A running archiver may have revisions in memory that the cluster has just compacted.
pub(super) async fn wait_for_revision<'a>(
    mut archive: Archive<'a>,
    revision: i64,
    keys: &Keys,
    console: &'a Console,
) -> Result<Archive<'a>, Failure> {
    let deadline =
        Instant::now() + ARCHIVE_LAG_MAX.saturating_sub(Timestamp::now().since(archive.end().time));
    while archive.end().revision < revision && Instant::now() < deadline {
        tokio::time::sleep(LISTING_PAUSE).await;
        archive = keys.open_archive(console).await?.unwrap_or(archive);
    }
    Ok(archive)
}

/// The cluster has no times for the changes after the archive's end, so a later time means that end.
fn start_in(archive: &Archive<'_>, wanted: Option<Start>, console: &Console) -> Start {
    let end = archive.end();
    match wanted {
        None => Start::Time(end.time.min(Timestamp::now()).minus(ARCHIVE_SPAN_DEFAULT)),
        Some(Start::Time(time)) if time > end.time => {
            console
                .note(&format!("the archive ends before --since, at {end}; the span begins there"));
            Start::Time(end.time)
        }
        Some(start) => start,
    }
}

fn span_text(deletions: &Deletions, start: Option<Start>) -> String {
    let revisions = match deletions.first.filter(|first| *first <= deletions.last) {
        Some(first) => format!("revisions {first} to {}", deletions.last),
        None => "a span without revisions".to_owned(),
    };
    match start {
        Some(_) if deletions.begins_late => format!("{revisions} (since the archive began)"),
        Some(Start::Time(time)) => format!("{revisions} (since {time})"),
        _ => revisions,
    }
}

/// Fails if a key that was deleted in the span may stay missing.
fn check_complete(
    steps: &[Step<'_>],
    deletions: &Deletions,
    options: &Undelete,
    reach: &str,
) -> Result<(), Failure> {
    let revisions = |is_wanted: fn(&Outcome) -> bool| {
        steps.iter().filter(move |step| is_wanted(&step.outcome)).map(|step| step.revision)
    };
    let mut lines: Vec<String> = Vec::new();
    if deletions.has_gap {
        lines.push(
            "the history has a gap, so keys may be missing from the plan, or have older values"
                .to_owned(),
        );
    }
    let before_gaps: BTreeSet<i64> = revisions(|it| matches!(it, Outcome::DeletedInGap)).collect();
    if !before_gaps.is_empty() {
        let commands: Vec<String> =
            before_gaps.iter().rev().map(|it| format!("'rollback --at {it}'")).collect();
        lines.push(format!("the last values of some keys are in a gap of the history\nHint: first apply this plan. For their \
             values from before the gap, run {} with --archive, only on those keys or their prefix", commands.join(" and then ")));
    }
    if revisions(|it| matches!(it, Outcome::ValueLost)).next().is_some() {
        lines.push(format!("the last values of some keys are compacted\nHint: {reach}"));
    }
    if revisions(|it| matches!(it, Outcome::LeaseEnded)).next().is_some()
        && revisions(|it| matches!(it, Outcome::Planned | Outcome::Done)).next().is_none()
    {
        lines.push(
            "no key can come back, because the leases of the missing keys have ended".to_owned(),
        );
    }
    if (options.start.since.is_some() || deletions.is_empty())
        && let Some(revision) = revisions(|it| matches!(it, Outcome::TimeUnknown)).min()
    {
        lines.push(format!("some deletions are older than the archive\nHint: --from-rev {revision} includes the deletions without a time"));
    }
    if lines.is_empty() { Ok(()) } else { Err(Failure::new(1, lines.join("\n"))) }
}
