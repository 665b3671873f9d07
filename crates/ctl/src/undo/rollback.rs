//! `rollback`: plans the way back to the keys of a revision, a time or a snapshot file.

use std::collections::BTreeSet;

use castd_archive::kubernetes::Warning;
use castd_archive::{
    Archive, Cluster, Error, KeyRange, Observer, Plan, Scope, State, Target, Timestamp,
};
use castd_common::cli::Failure;
use serde_json::json;
use tonic::Code;

use super::args::Rollback;
use super::plan_text::Layout;
use super::writer::Writer;
use super::{Console, Global, Servers, connect_to, failure, snapshot, target, time_needs_archive};

pub(super) async fn run(
    global: &Global,
    console: &Console,
    options: &Rollback,
) -> Result<(), Failure> {
    let range = options.keys.range()?;
    let servers = &Servers::new(global).await?;
    let cluster = connect_to(global, servers.clone())?;
    let past = read_past(&cluster, console, options, &range).await?;
    let current = cluster.current_state(&range, console).await.map_err(failure)?;
    let scope = Scope { overwrites: options.overwrite, deletes: options.delete };
    let mut plan = Plan::new(&cluster, &current, &past, scope).await.map_err(failure)?;
    plan.registry = options.writing.registry();
    let is_snapshot = options.past.snapshot.is_some();
    if is_snapshot && range.is_prefix {
        plan.spare_later_writes(current.revision);
    }
    if let Some(file) = &options.past.snapshot
        && plan.writes_objects()
        && !options.writing.allow_unreadable
    {
        let identity = plan.registry.identity();
        let saved = snapshot::read(file, &identity, &options.keys.source, console).await?;
        let live = cluster.current_state(&identity, console).await.map_err(failure)?;
        plan.registry.check_same_cluster(&saved, &live).map_err(failure)?;
    }
    let warnings = check_objects(&cluster, &mut plan, &current, console).await.map_err(failure)?;
    let repeat_flags =
        if is_snapshot { String::new() } else { format!(" with --at {}", past.revision) };
    let writer = Writer {
        console,
        servers,
        options: &options.writing,
        layout: Layout::Puts,
        title: format!("Plan to go back to revision {}:", past.revision),
        fields: json!({ "to_revision": past.revision }),
        repeat: format!("repeat the command{repeat_flags}"),
        repeat_after_collector: format!("repeat the command{repeat_flags}"),
        undo_revision: current.revision,
        refusal: None,
        idle_reason: if plan.steps.is_empty() { options.keys.prefix_hint() } else { "" },
        warnings,
    };
    writer.run(&mut plan).await
}

/// Compares a plan that writes objects of Kubernetes with all live objects, as far as the user may read them.
async fn check_objects(
    cluster: &Cluster,
    plan: &mut Plan<'_>,
    current: &State,
    console: &Console,
) -> Result<BTreeSet<Warning>, Error> {
    if !plan.writes_objects() {
        return Ok(BTreeSet::new());
    }
    match cluster.current_state(&plan.registry.range(), console).await {
        Err(Error::Cluster(status)) if status.code() == Code::PermissionDenied => {
            console.note("without the permission to read all keys of Kubernetes, the plan is checked only against its own keys");
            plan.check_objects(current).await
        }
        live => plan.check_objects(&live?).await,
    }
}

async fn read_past(
    cluster: &Cluster,
    console: &Console,
    options: &Rollback,
    range: &KeyRange,
) -> Result<State, Failure> {
    if let Some(file) = &options.past.snapshot {
        return snapshot::read(file, range, &options.keys.source, console).await;
    }
    let target = target(options.past.at)?;
    match (target, options.keys.open_archive(console).await?) {
        (Target::Latest, _) => Err(Failure::bad_arguments("rollback needs --at or --snapshot")),
        (Target::Time(_), None) => Err(time_needs_archive()),
        (Target::Revision(revision), None) => {
            cluster.state(range, revision, console).await.map_err(failure)
        }
        (Target::Revision(revision), Some(mut archive)) => {
            let header = cluster.header(range).await.map_err(failure)?;
            options.keys.source.check_cluster(&archive, header.cluster_id)?;
            let state = archive.state_at(range, revision).await?;
            if options.keys.source.chain.is_none() && revision <= header.revision {
                check_same_history(cluster, console, range, &state).await.map_err(failure)?;
            }
            Ok(state)
        }
        (Target::Time(time), Some(mut archive)) => {
            let header = cluster.header(range).await.map_err(failure)?;
            options.keys.source.check_cluster(&archive, header.cluster_id)?;
            let must_be_exact = options.delete || options.overwrite;
            state_at_time(&mut archive, range, time, must_be_exact, console).await
        }
    }
}

/// The keys of the last mark up to `time`. With `must_be_exact`, it fails if the archiver was down then.
pub(super) async fn state_at_time(
    archive: &mut Archive<'_>,
    range: &KeyRange,
    time: Timestamp,
    must_be_exact: bool,
    console: &Console,
) -> Result<State, Failure> {
    let target = Target::Time(time);
    let (state, point) = archive.state(range, target).await.map_err(failure)?;
    if let Some(after) = archive.end_of_outage(point, time).await? {
        let text = format!(
            "the keys at {time} are unknown: the archiver did not see the cluster between {point} and {after}\n\
             Hint: find the exact point with 'history --from-rev {}', and name its revision in --at",
            point.revision
        );
        if must_be_exact {
            return Err(Failure::new(1, text));
        }
        console.note(&text);
    }
    console.note(&format!("{target} means {point}"));
    Ok(state)
}

/// Fails if the cluster and the archive have different keys at the revision of `archived`. That happens after a restore
/// without `--bump-revision`, which reuses revisions. A revision that the cluster has compacted cannot be checked.
async fn check_same_history(
    cluster: &Cluster,
    console: &Console,
    range: &KeyRange,
    archived: &State,
) -> Result<(), Error> {
    let own = match cluster.state(range, archived.revision, console).await {
        Err(Error::Compacted { .. }) => return Ok(()),
        result => result?,
    };
    match own.diff(archived).next().transpose()? {
        Some(_) => Err(Error::OtherHistory(archived.revision)),
        None => Ok(()),
    }
}
