//! `rollback`: plans the way back to the keys of a revision or a time.

use castd_archive::{Cluster, Error, KeyRange, Observer, Plan, Scope, State, Target};
use castd_common::cli::Failure;
use serde_json::json;

use super::args::Rollback;
use super::plan_text::Layout;
use super::writer::Writer;
use super::{Console, Global, Servers, connect_to, failure, target};

pub(super) async fn run(
    global: &Global,
    console: &Console,
    options: &Rollback,
) -> Result<(), Failure> {
    let (range, servers) = (options.keys.range()?, &Servers::new(global).await?);
    let cluster = connect_to(global, servers.clone())?;
    let past = read_past(&cluster, console, options, &range).await?;
    let current = cluster.current_state(&range, console).await.map_err(failure)?;
    let scope = Scope { overwrites: options.overwrite, deletes: options.delete };
    let mut plan = Plan::new(&cluster, &current, &past, scope).await.map_err(failure)?;
    plan.registry = options.writing.registry();
    let writer = Writer {
        console,
        servers,
        options: &options.writing,
        layout: Layout::Puts,
        title: format!("Plan to go back to revision {}:", past.revision),
        fields: json!({ "to_revision": past.revision }),
        repeat_flags: format!("--to-rev {}", past.revision),
        undo_revision: current.revision,
        idle_reason: options.keys.prefix_hint(),
        warnings: Vec::new(),
        obstacle: None,
    };
    writer.run(&mut plan).await
}

async fn read_past(
    cluster: &Cluster,
    console: &Console,
    options: &Rollback,
    range: &KeyRange,
) -> Result<State, Failure> {
    match (target(options.to_rev, options.to_time)?, options.keys.open_archive(console).await?) {
        (Target::Latest, _) => Err(Failure::bad_arguments("rollback needs --to-rev or --to-time")),
        (Target::Time(_), None) => {
            Err(Failure::bad_arguments("--to-time needs --archive: a cluster does not store times"))
        }
        (Target::Revision(revision), None) => {
            cluster.state(range, revision, console).await.map_err(failure)
        }
        (target, Some(mut archive)) => {
            let header = cluster.header(range).await.map_err(failure)?;
            options.keys.source.check_cluster(&archive, header.cluster_id)?;
            if let Target::Revision(revision) = target {
                let state = archive.state_at(range, revision).await?;
                if options.keys.source.chain.is_none() && revision <= header.revision {
                    check_same_history(cluster, console, range, &state).await.map_err(failure)?;
                }
                return Ok(state);
            }
            let (state, point) = archive.state(range, target).await?;
            if let Some(time) = options.to_time {
                if let Some(after) = archive.end_of_outage(point, time).await? {
                    let text = format!(
                        "the keys at {time} are unknown: the archiver did not see the cluster between {point} and {after}\n\
                         Hint: find the exact point with 'history --from-rev {}', and use --to-rev",
                        point.revision
                    );
                    if options.delete || options.overwrite {
                        return Err(Failure::new(1, text));
                    }
                    console.note(&text);
                }
                console.note(&format!("{target} means {point}"));
            }
            Ok(state)
        }
    }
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
