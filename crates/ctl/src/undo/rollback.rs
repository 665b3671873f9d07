//! `rollback`: prints the plan and the result.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use castd_archive::{
    Action, Cluster, KeyRange, Observer, Outcome, Plan, Scope, State, Step, Target,
};
use castd_common::cli::Failure;
use serde_json::{Value, json};

use super::args::Rollback;
use super::{Console, Global, connect, failure, target};
use crate::fields::quote_bytes;

/// The plan shows this many keys of each kind. JSON has all keys.
const EXAMPLES: usize = 10;

pub(super) async fn run(
    global: &Global,
    console: &Console,
    options: &Rollback,
) -> Result<(), Failure> {
    let (range, cluster) = (options.keys.range()?, connect(global).await?);
    let past = read_past(&cluster, console, options, &range).await?;
    let current = cluster.current_state(&range, console).await.map_err(failure)?;
    let scope = Scope { overwrites: options.overwrite, deletes: options.delete };
    let mut plan = Plan::new(&cluster, &current, &past, scope).await.map_err(failure)?;
    let (to, from) = (past.revision, current.revision);
    let json = |steps: &[Step<'_>]| json!({ "to_revision": to, "undo_revision": from, "keys": steps.iter().map(step_json).collect::<Value>() });
    let print = |title: &str, steps: &[Step<'_>]| {
        console.print(|| json(steps), || title.to_owned() + &steps_text(steps))
    };
    let has_work = plan.steps.iter().any(|step| matches!(step.outcome, Outcome::Planned));
    let will_write = has_work && options.apply;
    if !(will_write && console.is_json) {
        print(&format!("Plan to go back to revision {to}:"), &plan.steps)?;
    }
    if !has_work {
        console.note(&format!("there is nothing to write{}", options.keys.prefix_hint()));
        return Ok(());
    }
    console.note(&format!("a rollback is not atomic beyond one transaction; if it is interrupted, repeat it with --to-rev {to}"));
    if !will_write {
        console.note("nothing was written: add --apply");
        return Ok(());
    }
    console.note(&format!(
        "to undo it, roll back without --archive, with --to-rev {from}{}; that also undoes later \
         writes, and a compaction can remove the revision",
        undo_flags(&plan.steps)
    ));
    let result = plan.apply(console).await;
    print("Result:", &plan.steps)?;
    result.map_err(failure)?;
    match plan.steps.iter().filter(|step| has_failed(step)).count() {
        0 => Ok(()),
        count => Err(Failure::new(1, format!("keys that were not rolled back: {count}"))),
    }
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
            let id = cluster.header(range).await.map_err(failure)?.cluster_id;
            let other = archive.chains().iter().rfind(|chain| chain.id.cluster != id);
            if let Some(other) = other.filter(|_| options.keys.source.chain.is_none()) {
                return Err(Failure::new(
                    1,
                    format!(
                        "the archive belongs to another cluster than {id:x}: check --endpoints, or confirm with --chain {}",
                        other.id
                    ),
                ));
            }
            let (state, point) = archive.state(range, target).await?;
            if options.to_time.is_some() {
                console.note(&format!("{target} means {point}"));
            }
            Ok(state)
        }
    }
}

fn undo_flags(steps: &[Step<'_>]) -> String {
    let is_planned = |action: Action| {
        steps.iter().any(|step| step.action == action && matches!(step.outcome, Outcome::Planned))
    };
    let flags = [(Action::Overwrite, " --overwrite"), (Action::Recreate, " --delete")];
    flags.into_iter().filter(|(action, _)| is_planned(*action)).map(|(_, flag)| flag).collect()
}

fn has_failed(step: &Step<'_>) -> bool {
    matches!(step.outcome, Outcome::Conflict | Outcome::Refused(_))
}

fn heading(step: &Step<'_>) -> &'static str {
    match (&step.outcome, step.action) {
        (Outcome::Planned, Action::Recreate) => "to recreate",
        (Outcome::Planned, Action::Overwrite) => "to overwrite",
        (Outcome::Planned, Action::Delete) => "to delete",
        (Outcome::Done, Action::Recreate) => "recreated",
        (Outcome::Done, Action::Overwrite) => "overwritten",
        (Outcome::Done, Action::Delete) => "deleted",
        (Outcome::LeftAlone, Action::Delete) => "newer, left alone without --delete",
        (Outcome::LeftAlone, _) => "changed, left alone without --overwrite",
        (Outcome::LeaseEnded, _) => "skipped, because the lease has ended",
        (Outcome::Conflict, _) => "in conflict with another writer",
        (Outcome::Refused(_), _) => "refused by the server",
    }
}

/// Counts the steps of each kind. Lists all keys that have failed, and examples of the other keys.
fn steps_text(steps: &[Step<'_>]) -> String {
    let mut sorted: Vec<&Step<'_>> = steps.iter().collect();
    sorted.sort_by_key(|step| {
        (!matches!(step.outcome, Outcome::Planned | Outcome::Done), heading(step))
    });
    let mut text = String::new();
    for group in sorted.chunk_by(|a, b| heading(a) == heading(b)) {
        text += &format!("\n  {}: {}", heading(group[0]), group.len());
        let shown = match group[0].outcome {
            Outcome::Done => continue,
            _ if has_failed(group[0]) => group.len(),
            _ => EXAMPLES,
        };
        for step in group.iter().take(shown) {
            text += &format!("\n    {}", quote_bytes(step.key));
            if let Outcome::Refused(status) = &step.outcome {
                text += &format!(": {}", status.message());
            }
        }
        if group.len() > shown {
            text += "\n    ...";
        }
    }
    text
}

fn step_json(step: &Step<'_>) -> Value {
    let action = match step.action {
        Action::Recreate => "recreate",
        Action::Overwrite => "overwrite",
        Action::Delete => "delete",
    };
    let (outcome, error) = match &step.outcome {
        Outcome::Planned => ("planned", None),
        Outcome::LeftAlone => ("left_alone", None),
        Outcome::LeaseEnded => ("lease_ended", None),
        Outcome::Done => ("done", None),
        Outcome::Conflict => ("conflict", None),
        Outcome::Refused(status) => ("refused", Some(status.message())),
    };
    json!({ "key": BASE64_STANDARD.encode(step.key), "action": action, "outcome": outcome, "error": error })
}
