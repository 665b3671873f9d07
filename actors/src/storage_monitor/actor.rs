//! The actor: collects the findings, and carries out the decision.

use std::sync::Arc;
use std::time::{Duration, Instant};

use castd_storage::damage::Damage;
use castd_storage::disk::Disk;
use castd_storage::mvcc::View;
use castd_storage::pinned::{DirFault, DirLost};
use castd_storage::{LogIndex, MemberId};
use tokio::sync::oneshot;

use super::core::{Decision, Directory, Findings, decide};
use crate::framework::{Actor, Context, Inbox, Mailbox, Published, Throttle, run_blocking};
use crate::messages::budgets::Budgets;
use crate::messages::exit::{Exit, ExitSender};
use crate::messages::raft_node::{RaftMessage, RaftStatus};

/// How often a lasting fault is logged.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// A member is behind when a committed entry has waited this long. Clients give up by then.
const BEHIND_AFTER: Duration = Duration::from_secs(5);

/// Settings of StorageMonitor.
#[derive(Clone, Debug, Default)]
pub struct StorageSettings {
    /// How often the directories are inspected. With `None`, only damage leads to an inspection.
    pub inspection_interval: Option<Duration>,
    /// The client URL in the advice to save a snapshot.
    pub client_url: String,
}

/// StorageMonitor's connections.
pub struct StorageEdges {
    /// Owns the member's directories.
    pub disk: Arc<dyn Disk>,
    /// Is told whether to refuse writes.
    pub raft_requests: Mailbox<RaftMessage>,
    /// Tells whether this member is the only voter.
    pub raft: Published<RaftStatus>,
    /// Tells the size of the unsaved values.
    pub view: Published<View>,
    /// Memory is scarce once unsaved values take half of their limit, because writes then slow down.
    pub budgets: Published<Budgets>,
    /// Receives why the member must end.
    pub exit: ExitSender,
}

/// The actor. It stops once it has decided on an exit.
pub struct StorageMonitor {
    settings: StorageSettings,
    edges: StorageEdges,
    damages: Inbox<Damage>,
    /// The first damage that was reported.
    damage: Option<Damage>,
    damage_logs: Throttle,
    is_inspecting: bool,
    missing_since: Option<Instant>,
    forbidden_since: Option<Instant>,
    /// A recent commit index, and when it was seen.
    awaited_commit: Option<(LogIndex, Instant)>,
    decision: Decision,
    decision_logs: Throttle,
}

impl StorageMonitor {
    /// Creates the actor with its inbox.
    pub fn new(settings: StorageSettings, edges: StorageEdges, damages: Inbox<Damage>) -> Self {
        Self {
            settings,
            edges,
            damages,
            damage: None,
            damage_logs: Throttle::new(LOG_INTERVAL),
            is_inspecting: false,
            missing_since: None,
            forbidden_since: None,
            awaited_commit: None,
            decision: Decision::Serve,
            decision_logs: Throttle::new(LOG_INTERVAL),
        }
    }

    fn add_damage(&mut self, damage: Damage, context: &mut Context<Self>) {
        if self.damage_logs.pass(context.now()) {
            tracing::error!(error = %damage.range(), "a read has failed: it needs a damaged value");
        }
        if self.damage.is_none() {
            self.damage = Some(damage);
            self.inspect(context);
        }
    }

    /// Inspects the directories on another thread, and then decides.
    fn inspect(&mut self, context: &mut Context<Self>) {
        if std::mem::replace(&mut self.is_inspecting, true) {
            return;
        }
        // Only an inspection that begins after the damage shows whether the last copy is at stake.
        let damage = self.damage.clone();
        let disk = Arc::clone(&self.edges.disk);
        let inspection = run_blocking(move |_| disk.inspect());
        context.run_when_ready(inspection, move |monitor, context, inspected| {
            monitor.is_inspecting = false;
            let Ok(fault) = inspected else { return };
            let has_new_damage = damage != monitor.damage;
            monitor.judge(fault, damage, context);
            if has_new_damage {
                monitor.inspect(context);
            }
        });
    }

    fn judge(
        &mut self,
        fault: Option<DirFault>,
        damage: Option<Damage>,
        context: &mut Context<Self>,
    ) {
        let now = context.now();
        let raft = self.edges.raft.get();
        let decision = decide(Findings {
            directory: self.directory(fault.as_ref(), now),
            has_damage: damage.is_some(),
            is_only_voter: raft.voters == 1 && !raft.is_learner,
            is_memory_scarce: self.edges.view.get().unsaved_bytes()
                >= self.edges.budgets.get().unsaved_bytes / 2,
            is_behind: self.is_behind(&raft, now),
        });
        if decision == Decision::Exit {
            context.stop();
            if let Some(exit) = exit_cause(fault, damage) {
                self.edges.exit.send(exit);
            }
            return;
        }
        // Only once, because the directories of all members may be forbidden.
        if decision == Decision::HandOver && self.decision != decision && raft.is_leader {
            let (reply, _) = oneshot::channel();
            let transfer = RaftMessage::TransferLeader { to: MemberId::NONE, reply };
            // If the transfer fails, the exit ends the leadership.
            let _ = self.edges.raft_requests.try_send(transfer);
        }
        let refuses_writes = decision == Decision::RefuseWrites;
        if refuses_writes != raft.is_directory_lost {
            // If the mailbox is full, the next inspection tries again.
            let _ =
                self.edges.raft_requests.try_send(RaftMessage::SetDirectoryLost(refuses_writes));
        }
        self.log(decision, fault, now);
    }

    fn is_behind(&mut self, raft: &RaftStatus, now: Instant) -> bool {
        self.awaited_commit.take_if(|(index, _)| *index <= raft.applied);
        let (_, seen_at) = *self.awaited_commit.get_or_insert((raft.committed, now));
        now - seen_at >= BEHIND_AFTER
    }

    fn directory(&mut self, fault: Option<&DirFault>, now: Instant) -> Directory {
        let missing_since = self.missing_since.take().unwrap_or(now);
        let forbidden_since = self.forbidden_since.take().unwrap_or(now);
        match fault {
            None => Directory::Intact,
            Some(DirFault::Forbidden(_)) => {
                self.forbidden_since = Some(forbidden_since);
                Directory::Forbidden(now - forbidden_since)
            }
            Some(DirFault::Replaced(_)) => Directory::Replaced,
            Some(DirFault::Missing(_)) => {
                self.missing_since = Some(missing_since);
                Directory::Missing(now - missing_since)
            }
        }
    }

    /// Logs a new decision at once, and repeats it while the fault lasts.
    fn log(&mut self, decision: Decision, fault: Option<DirFault>, now: Instant) {
        let is_new = std::mem::replace(&mut self.decision, decision) != decision;
        if is_new {
            self.decision_logs = Throttle::new(LOG_INTERVAL);
        }
        let url = &self.settings.client_url;
        match (fault, decision) {
            (None, _) if is_new => tracing::info!("the data directory is back"),
            _ if !self.decision_logs.pass(now) => {}
            (Some(DirFault::Missing(path)), Decision::RefuseWrites) => tracing::error!(
                error = %DirLost::Missing(path),
                "refusing writes. This process may have the last copy of the data: before you stop it, run \
                 'castctl --endpoints={url} snapshot save backup.db'"
            ),
            (Some(DirFault::Missing(path)), _) => tracing::warn!(
                error = %DirLost::Missing(path),
                "this member exits in a few seconds, unless its files come back"
            ),
            (Some(DirFault::Forbidden(dir)), Decision::RefuseWrites) => tracing::error!(
                error = %dir,
                "refusing writes until this member may use its data directory again; no write is lost"
            ),
            (Some(DirFault::Forbidden(dir)), _) => tracing::warn!(
                error = %dir,
                "this member may not use its data directory. It goes on, but writes no checkpoint and \
                 could not start again: correct the owner or the mode, also of all files in it"
            ),
            (None | Some(DirFault::Replaced(_)), _) => {}
        }
    }
}

fn exit_cause(fault: Option<DirFault>, damage: Option<Damage>) -> Option<Exit> {
    match (damage, fault) {
        (Some(damage), _) => Some(Exit::Damaged(damage)),
        (None, Some(DirFault::Replaced(replaced))) => Some(Exit::Replaced(replaced)),
        (None, Some(DirFault::Missing(path))) => Some(Exit::Lost(DirLost::Missing(path))),
        (None, Some(DirFault::Forbidden(dir))) => Some(Exit::Lost(DirLost::Forbidden(dir.path))),
        (None, None) => None,
    }
}

impl Actor for StorageMonitor {
    const NAME: &'static str = "storage_monitor";

    fn start(&mut self, context: &mut Context<Self>) {
        if let Some(interval) = self.settings.inspection_interval {
            context.run_interval(interval, Self::inspect);
        }
    }

    fn step(&mut self, context: &mut Context<Self>) {
        for damage in context.take_batch(&mut self.damages).unwrap_or_default() {
            self.add_damage(damage, context);
        }
    }
}
