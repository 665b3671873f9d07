//! `undelete --kubernetes`: plans to bring back namespaces, definitions and single objects.

use castd_archive::kubernetes::{Danger, Incident, Moment, Subject};
use castd_archive::{Archive, Cluster, KeyRange, Step, Target};
use castd_common::cli::Failure;
use serde_json::json;

use super::args::{Keys, Undelete};
use super::plan_text::Layout;
use super::rollback::state_at_time;
use super::undelete::wait_for_revision;
use super::writer::Writer;
use super::{Console, Global, Servers, connect_to, failure, snapshot, target, time_needs_archive};

pub(super) async fn run(
    global: &Global,
    console: &Console,
    options: &Undelete,
) -> Result<(), Failure> {
    let subjects = subjects(options)?;
    let names: Vec<String> = subjects.iter().map(Subject::to_string).collect();
    let registry = &options.writing.registry();
    let range = registry.range();
    let servers = &Servers::new(global).await?;
    let cluster = connect_to(global, servers.clone())?;
    let mut archive = open_archive(&cluster, &range, &options.keys, console).await?;
    let moment = moment(options, archive.as_mut(), &range, console).await?;
    let is_chosen = !matches!(moment, Moment::BeforeDeletion);
    let search = Incident::find(&cluster, archive, registry.clone(), subjects, moment, console);
    let mut incident = search.await.map_err(failure)?;
    if options.include_deleted_again {
        incident.include_deleted_again();
    }
    let (mut plan, warnings) = incident.plan(&cluster).await.map_err(failure)?;
    let revision = incident.past.revision;
    // With --at, a changed object would come back with its older content.
    let has_no_at =
        options.past.snapshot.is_some() || plan.steps.iter().any(Step::is_changed_object);
    let at = if has_no_at { String::new() } else { format!(" --at {revision}") };
    let writer = Writer {
        console,
        servers,
        options: &options.writing,
        layout: Layout::Kinds(registry),
        title: format!("Plan to bring back {} as of revision {revision}:", names.join(", ")),
        fields: json!({ "to_revision": revision }),
        repeat: format!("repeat the command{}", at.replacen(' ', " with ", 1)),
        repeat_after_collector: format!(
            "run: {}{at} --include-deleted-again --apply",
            command(options, &names)
        ),
        undo_revision: incident.current.revision,
        refusal: None,
        idle_reason: if is_chosen {
            ": a living object is never replaced, so delete an unwanted one first. If the moment is too late, leave out --at, or use an older file"
        } else {
            ""
        },
        warnings,
    };
    if !options.writing.apply {
        return writer.run(&mut plan).await;
    }
    let written = writer.write(&mut plan).await;
    if plan.writes_objects() {
        // The writes were refused or interrupted, so there is no result to check.
        return written;
    }
    let live = cluster.current_state(&range, console).await.map_err(failure)?;
    let dangers = incident.check_result(&plan, &live).map_err(failure)?;
    let mut lines: Vec<String> = dangers.iter().map(Danger::to_string).collect();
    if lines.is_empty() {
        return written;
    }
    lines.extend(written.err().map(|failure| failure.text));
    Err(Failure::new(1, lines.join("\n")))
}

fn subjects(options: &Undelete) -> Result<Vec<Subject>, Failure> {
    let has_object = options.kubernetes.iter().any(|it| matches!(it, Subject::Object { .. }));
    if options.namespace.is_some() && !has_object {
        return Err(Failure::bad_arguments(
            "--namespace applies only to single objects, such as secrets/db",
        ));
    }
    let subjects = options.kubernetes.iter().cloned();
    Ok(subjects.map(|subject| subject.in_namespace(options.namespace.as_deref())).collect())
}

async fn open_archive<'a>(
    cluster: &Cluster,
    range: &KeyRange,
    keys: &Keys,
    console: &'a Console,
) -> Result<Option<Archive<'a>>, Failure> {
    let Some(archive) = keys.open_archive(console).await? else { return Ok(None) };
    let id = cluster.header(range).await.map_err(failure)?.cluster_id;
    if archive.chains().iter().any(|chain| chain.id.cluster != id) {
        let text = format!("the archive belongs to another cluster than {id:x}: check --endpoints");
        return Err(Failure::new(1, text));
    }
    let oldest = cluster.oldest_revision(range).await.map_err(|it| failure(it.into()))?;
    Ok(Some(wait_for_revision(archive, oldest - 1, keys, console).await?))
}

async fn moment(
    options: &Undelete,
    archive: Option<&mut Archive<'_>>,
    range: &KeyRange,
    console: &Console,
) -> Result<Moment, Failure> {
    if let Some(file) = &options.past.snapshot {
        return Ok(Moment::Saved(
            snapshot::read(file, range, &options.keys.source, console).await?,
        ));
    }
    match target(options.past.at)? {
        Target::Latest => Ok(Moment::BeforeDeletion),
        Target::Revision(revision) => Ok(Moment::Revision(revision)),
        Target::Time(time) => {
            let archive = archive.ok_or_else(time_needs_archive)?;
            state_at_time(archive, range, time, true, console).await.map(Moment::Saved)
        }
    }
}

/// The command with the flags that choose the objects and their source. The flags of the connection are left out,
/// because they may have a password.
fn command(options: &Undelete, subjects: &[String]) -> String {
    let source = &options.keys.source;
    let prefix = options.writing.registry();
    let flags = [
        ("namespace", options.namespace.clone()),
        ("kubernetes-prefix", (prefix != Default::default()).then(|| prefix.to_string())),
        ("archive", options.keys.archive.clone()),
        ("chain", source.chain.clone()),
        ("snapshot", options.past.snapshot.as_ref().map(|path| path.display().to_string())),
        ("key-file", source.access.key_file.as_ref().map(|path| path.display().to_string())),
    ];
    let mut command = "castctl undelete".to_owned();
    for subject in subjects {
        command += &format!(" --kubernetes {subject}");
    }
    for (flag, value) in flags {
        if let Some(value) = value {
            command += &format!(" --{flag} '{}'", value.replace('\'', r"'\''"));
        }
    }
    if source.access.cloud_credentials {
        command += " --cloud-credentials";
    }
    if options.writing.allow_unreadable {
        command += " --allow-unreadable";
    }
    command
}
