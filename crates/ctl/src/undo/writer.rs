//! Prints a plan, checks it against the quota, writes it, and prints the result.

use std::collections::BTreeSet;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use castd_archive::kubernetes::{Omission, Warning};
use castd_archive::{Action, Observer, Outcome, Plan, Step};
use castd_common::cli::Failure;
use serde_json::{Value, json};

use super::args::Writing;
use super::plan_text::{Layout, has_failed, steps_text};
use super::{Console, Servers, failure, quota};

const UNREADABLE: &str = "the API server may be unable to read some values\nHint: check that each API server \
    still has the encryption key or the version in the warning, and add --allow-unreadable";

/// What differs between the commands that write a plan.
pub(super) struct Writer<'a> {
    pub(super) console: &'a Console,
    pub(super) servers: &'a Servers,
    pub(super) options: &'a Writing,
    pub(super) layout: Layout<'a>,
    pub(super) title: String,
    /// The command's own fields of the JSON output.
    pub(super) fields: Value,
    /// How to get the same plan at a later time.
    pub(super) repeat: String,
    /// How to bring back the objects that Kubernetes has deleted again.
    pub(super) repeat_after_collector: String,
    /// The revision of the keys that the plan was compared with.
    pub(super) undo_revision: i64,
    /// Follows "there is nothing to write".
    pub(super) idle_reason: &'static str,
    /// The command's own reason to refuse `--apply`.
    pub(super) refusal: Option<String>,
    /// Printed below the plan.
    pub(super) warnings: BTreeSet<Warning>,
}

impl Writer<'_> {
    pub(super) async fn run(&self, plan: &mut Plan<'_>) -> Result<(), Failure> {
        self.write(plan).await?;
        let failures = self.warnings.iter().filter(|warning| warning.is_failure());
        let lines: Vec<String> = failures.map(Warning::to_string).collect();
        if lines.is_empty() { Ok(()) } else { Err(Failure::new(1, lines.join("\n"))) }
    }

    /// As [`Self::run`], but no warning makes it fail.
    pub(super) async fn write(&self, plan: &mut Plan<'_>) -> Result<(), Failure> {
        let console = self.console;
        if !plan.steps.iter().any(Step::is_planned) {
            self.print_plan(&plan.steps)?;
            console.note(&format!("there is nothing to write{}", self.idle_reason));
            return Ok(());
        }
        let obstacle = self.obstacle(&plan.steps).await;
        // The JSON output is one object: the plan or the result.
        if !(console.is_json && self.options.apply && obstacle.is_none()) {
            self.print_plan(&plan.steps)?;
        }
        match obstacle {
            Some(reason) if self.options.apply => {
                return Err(Failure::new(1, format!("nothing was written: {reason}")));
            }
            Some(reason) => {
                console.note(&format!("--apply would be refused: {reason}"));
                return Ok(());
            }
            None => {}
        }
        console
            .note(&format!("the writes are not atomic; if they are interrupted, {}", self.repeat));
        if !self.options.apply {
            console.note("nothing was written: add --apply");
            return Ok(());
        }
        // For Kubernetes, the way to undo it is to delete the object again.
        if !matches!(self.layout, Layout::Kinds(_)) {
            console.note(&format!(
                "to undo it, roll back without --archive or --snapshot, with --at {}{}; that also undoes later \
                 writes, and works while the cluster has that revision",
                self.undo_revision,
                undo_flags(&plan.steps)
            ));
        }
        self.apply(plan).await
    }

    async fn apply(&self, plan: &mut Plan<'_>) -> Result<(), Failure> {
        let mut result = plan.apply(self.console).await;
        if result.is_ok() {
            result = plan.confirm_objects(self.console).await;
        }
        self.print(&plan.steps, || format!("Result:{}", self.steps_text(&plan.steps)))?;
        result.map_err(failure)?;
        let undone = plan.steps.iter().filter(|it| matches!(it.outcome, Outcome::Undone)).count();
        if undone > 0 {
            let text = format!(
                "objects that Kubernetes has deleted again: {undone}\nHint: stop each kube-controller-manager, and {}",
                self.repeat_after_collector
            );
            return Err(Failure::new(1, text));
        }
        match plan.steps.iter().filter(|step| has_failed(step)).count() {
            0 => Ok(()),
            count if matches!(self.layout, Layout::Kinds(_)) => {
                let hint = format!("stop the programs that write them, and {}", self.repeat);
                Err(Failure::new(1, format!("objects that are not back: {count}\nHint: {hint}")))
            }
            count => Err(Failure::new(1, format!("keys that were not rolled back: {count}"))),
        }
    }

    /// Why `--apply` is refused.
    async fn obstacle(&self, steps: &[Step<'_>]) -> Option<String> {
        if self.refusal.is_some() {
            return self.refusal.clone();
        }
        if let Err(lack) = quota::check(self.servers, steps, self.console).await {
            return Some(lack.to_string());
        }
        let is_unreadable = self.warnings.iter().any(|it| matches!(it, Warning::Unreadable { .. }));
        (is_unreadable && !self.options.allow_unreadable).then(|| UNREADABLE.to_owned())
    }

    fn steps_text(&self, steps: &[Step<'_>]) -> String {
        steps_text(steps, self.layout, self.options.list_keys)
    }

    fn print_plan(&self, steps: &[Step<'_>]) -> Result<(), Failure> {
        self.print(steps, || {
            let warnings = self.warnings.iter().map(|warning| format!("\nWarning: {warning}"));
            format!("{}{}{}", self.title, self.steps_text(steps), warnings.collect::<String>())
        })
    }

    fn print(&self, steps: &[Step<'_>], text: impl FnOnce() -> String) -> Result<(), Failure> {
        let json = || {
            let mut fields = self.fields.clone();
            fields["undo_revision"] = self.undo_revision.into();
            fields["warnings"] = self.warnings.iter().map(Warning::to_string).collect();
            fields["keys"] = steps.iter().map(step_json).collect();
            fields
        };
        self.console.print(json, text)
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
        Outcome::Omitted(Omission::Changed) => ("changed", None),
        Outcome::Omitted(Omission::Orphan) => ("orphan", None),
        Outcome::Omitted(Omission::TerminatingPod) => ("terminating_pod", None),
        Outcome::Omitted(Omission::WasTerminating) => ("was_terminating", None),
        Outcome::WrittenSince => ("written_since", None),
        Outcome::Undone => ("undone", None),
        Outcome::Done => ("done", None),
        Outcome::Conflict => ("conflict", None),
        Outcome::Refused(status) => ("refused", Some(status.message())),
    };
    json!({
        "key": BASE64_STANDARD.encode(step.key),
        "action": action,
        "outcome": outcome,
        "error": error,
        "deletes_leased_key": step.deletes_leased_key,
        "revision": step.revision,
        "time": step.time.map(|time| time.to_string()),
    })
}
