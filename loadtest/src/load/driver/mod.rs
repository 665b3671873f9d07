//! Runs a workload: threads, clients, pacing, and the measured window.
//!
//! Owns: a thread with its own runtime for each part of the connections.
//! Receives: a [`Workload`] that defines the calls, and a [`Plan`] with their number and timing.
//! Returns: [`Measured`]: latencies, errors, CPU time and memory.
//! Never: allocates or does I/O between two successful calls of a client, except for the series.

mod budget;
mod connecting;
mod gate;
mod meter;
mod pacing;
mod plan;
mod recorder;
mod run;
mod shape;
mod window;

pub(crate) use budget::{Account, WriteBudget};
pub(crate) use connecting::Connecting;
pub(crate) use gate::StartGate;
pub(crate) use meter::{Meter, PhaseCalls, Second};
use pacing::{Pacer, Schedule};
pub(crate) use plan::{COUNTED_DURATION_MAX, Plan};
pub(crate) use recorder::Recorder;
pub(crate) use run::{Measured, measure, measure_with};
pub(crate) use shape::{Shape, Slope};
pub(crate) use window::Window;

use std::rc::Rc;

use crate::client::{CallError, Channel};

/// Which of the generator's threads, for dividing keys among them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Partition {
    pub(crate) index: usize,
    pub(crate) count: usize,
}

/// What a successful call did.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Done {
    /// Index in [`Workload::kinds`].
    pub(crate) kind: usize,
    /// Keys read or written.
    pub(crate) keys: u64,
}

impl Done {
    pub(crate) const ONE: Self = Self::keys(1);

    pub(crate) const fn keys(keys: u64) -> Self {
        Self { kind: 0, keys }
    }
}

/// Makes one call after the other.
pub(crate) trait Client: 'static {
    /// Runs before the client waits for its next call, and is not part of that call's latency.
    async fn before_call(&mut self) -> Result<(), CallError> {
        Ok(())
    }

    async fn call(&mut self) -> Result<Done, CallError>;

    /// Runs after each successful call, and is not part of its latency.
    async fn after_call(&mut self) -> Result<(), CallError> {
        Ok(())
    }
}

/// A kind of load.
pub(crate) trait Workload: Send + Sync {
    /// State that the clients of one thread share.
    type State: 'static;
    type Client: Client;
    /// What a thread returns besides latencies.
    type Output: Default + Send + 'static;

    /// Names of the kinds of calls, if there are several.
    fn kinds(&self) -> &'static [&'static str] {
        &[]
    }

    /// The most bytes that one call adds to the store.
    fn call_bytes(&self) -> u64 {
        0
    }

    /// The most keys that a call puts.
    fn call_changes(&self) -> u64 {
        u64::from(self.call_bytes() > 0)
    }

    /// Prepares the state of a thread before the run starts.
    fn state(&self, partition: Partition) -> Self::State;

    /// Creates client number `number`, counted over all threads.
    fn client(&self, state: &Rc<Self::State>, number: usize, channel: Rc<Channel>) -> Self::Client;

    fn output(&self, _state: &Self::State) -> Self::Output {
        Self::Output::default()
    }
}
