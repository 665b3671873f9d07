//! Faults of a running cluster.

pub(crate) mod inject;
mod plan;
mod replace;
mod slow_writes;
pub(crate) mod swap;

pub(crate) use plan::{FaultKind, PlannedFault, parse, plan};

use std::time::Duration;

use tokio::time::Instant;

use crate::client::CallError;

/// For each step of a change of the cluster.
const STEP_TIMEOUT: Duration = Duration::from_secs(40);
const STEP_PAUSE: Duration = Duration::from_millis(200);

/// Repeats a step until it succeeds or its time is over.
async fn retry<T>(step: impl AsyncFn() -> Result<T, CallError>) -> Result<T, CallError> {
    let deadline = Instant::now() + STEP_TIMEOUT;
    loop {
        match step().await {
            Err(_) if Instant::now() <= deadline => tokio::time::sleep(STEP_PAUSE).await,
            result => return result,
        }
    }
}
