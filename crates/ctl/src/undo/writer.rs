//! Prints a plan, checks it against the quota, writes it, and prints the result.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use castd_archive::kubernetes::Omission;
use castd_archive::{Action, Observer, Outcome, Plan, Step};
use castd_common::cli::Failure;
use serde_json::{Value, json};

use super::args::Writing;
use super::plan_text::{Layout, has_failed, steps_text};
use super::{Console, Servers, failure, quota};

/// What differs between the commands that write a plan.
pub(super) struct Writer<'a> {
    pub(super) console: &'a Console,
    pub(super) servers: &'a Servers,
    pub(super) options: &'a Writing,
    pub(super) layout: Layout<'a>,
    pub(super) title: String,
    /// The command's own fields of the JSON output.
    pub(super) fields: Value,
    /// The flags that give the same plan at a later time.
    pub(super) repeat_flags: String,
    /// The revision of the keys that the plan was compared with.
    pub(super) undo_revision: i64,
    /// Follows "there is nothing to write".
    pub(super) idle_reason: &'static str,
    /// Printed below the plan.
    pub(super) warnings: Vec<String>,
    /// If set, `--apply` is refused with this reason.
    pub(super) obstacle: Option<&'static str>,
}

impl Writer<'_> {
    pub(super) async fn run(&self, plan: &mut Plan<'_>) -> Result<(), Failure> {
        let console = self.console;
        if !plan.steps.iter().any(Step::is_planned) {
            self.print(&self.title, &plan.steps, &self.warnings)?;
            console.note(&format!("there is nothing to write{}", self.idle_reason));
            return Ok(());
        }
        let room = quota::check(self.servers, &plan.steps, console).await;
        let obstacle = room.err().map(|lack| lack.to_string()).or(self.obstacle.map(str::to_owned));
        // The JSON output is one object: the plan or the result.
        if !(console.is_json && self.options.apply && obstacle.is_none()) {
            self.print(&self.title, &plan.steps, &self.warnings)?;
        }
        match obstacle {
            Some(reason) if self.options.apply => {
                return Err(Failure::new(1, format!("nothing was written: {reason}")));
            }
            Some(reason) => console.note(&format!("--apply would be refused: {reason}")),
            None => {}
        }
        console.note(&format!(
            "the writes are not atomic; if they are interrupted, repeat the command with {}",
            self.repeat_flags
        ));
        if !self.options.apply {
            console.note("nothing was written: add --apply");
            return Ok(());
        }
        // For Kubernetes, the way to undo it is to delete the object again.
        if !matches!(self.layout, Layout::Kinds(_)) {
            console.note(&format!(
                "to undo it, roll back without --archive, with --to-rev {}{}; that also undoes later \
                 writes, and works while the cluster has that revision",
                self.undo_revision,
                undo_flags(&plan.steps)
            ));
        }
        let result = plan.apply(console).await;
        self.print("Result:", &plan.steps, &[])?;
        result.map_err(failure)?;
        match plan.steps.iter().filter(|step| has_failed(step)).count() {
            0 => Ok(()),
            count => Err(Failure::new(1, format!("keys that were not rolled back: {count}"))),
        }
    }

    fn print(&self, title: &str, steps: &[Step<'_>], warnings: &[String]) -> Result<(), Failure> {
        let json = || {
            let mut fields = self.fields.clone();
            fields["undo_revision"] = self.undo_revision.into();
            fields["warnings"] = json!(self.warnings);
            fields["keys"] = steps.iter().map(step_json).collect();
            fields
        };
        self.console.print(json, || {
            let text = title.to_owned() + &steps_text(steps, self.layout, self.options.list_keys);
            warnings.iter().fold(text, |text, warning| text + "\nWarning: " + warning)
        })
    }
}

fn undo_flags(steps: &[Step<'_>]) -> String {
    let is_planned =
        |action: Action| steps.iter().any(|step| step.action == action && step.is_planned());
    let flags = [(Action::Overwrite, " --overwrite"), (Action::Recreate, " --delete")];
    flags.into_iter().filter(|(action, _)| is_planned(*action)).map(|(_, flag)| flag).collect()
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
        Outcome::ValueLost => ("value_lost", None),
        Outcome::DeletedInGap => ("deleted_in_gap", None),
        Outcome::TimeUnknown => ("time_unknown", None),
        Outcome::Omitted(Omission::Leased) => ("leased", None),
        Outcome::Omitted(Omission::OwnedPod) => ("owned_pod", None),
        Outcome::Omitted(Omission::DeletedAgain) => ("deleted_again", None),
        Outcome::Omitted(Omission::Orphan) => ("orphan", None),
        Outcome::Done => ("done", None),
        Outcome::Conflict => ("conflict", None),
        Outcome::Refused(status) => ("refused", Some(status.message())),
    };
    json!({
        "key": BASE64_STANDARD.encode(step.key),
        "action": action,
        "outcome": outcome,
        "error": error,
        "revision": step.revision,
        "time": step.time.map(|time| time.to_string()),
    })
}
