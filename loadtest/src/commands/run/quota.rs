//! Guards the quota for a single command, which has no other rule of a run.

use std::sync::Arc;

use super::Settings;
use super::monitor::Monitor;
use super::trial::warn;
use crate::error::LoadError;
use crate::load::driver::Plan;
use crate::runtime::{block_on, until};

/// The result of a workload that the guard may have ended early.
#[derive(Debug)]
pub(crate) struct Guarded<T> {
    pub(crate) result: T,
    /// The member whose quota has ended the workload.
    pub(crate) full_member: Option<String>,
    /// Whether calls had to wait for the guard.
    pub(crate) has_paused: bool,
}

/// Runs `work` with a plan that ends before any member's quota is full.
pub(crate) fn within_quota<T: Send>(
    settings: &Settings,
    plan: &Plan,
    work: impl FnOnce(&Plan) -> Result<T, LoadError> + Send,
) -> Result<Guarded<T>, LoadError> {
    std::thread::scope(|scope| {
        block_on(async {
            let monitor = Monitor::of_quota(settings).await?;
            monitor.unseen.iter().for_each(|text| warn(text));
            let plan = Plan { budget: Some(Arc::clone(&monitor.budget)), ..plan.clone() };
            let thread = scope.spawn(move || work(&plan));
            tokio::select! {
                () = until(|| thread.is_finished()) => {}
                () = monitor.guard_sizes() => {}
            }
            let has_paused = monitor.budget.has_paused();
            let full_member = monitor.exhausted().map(|(_, member)| member);
            match (thread.join().map_err(|_| LoadError::Thread)?, full_member) {
                // The guard has stopped the puts that prepare the workload.
                (Err(_), Some(member)) => Err(LoadError::QuotaReached(member)),
                (result, full_member) => Ok(Guarded { result: result?, full_member, has_paused }),
            }
        })
    })
}
