//! What a member needs when it has the process to itself: signals, the umask, limits and systemd.

use std::pin::pin;

use castd_actors::actor_system::StartError;
use castd_common::os::{notify_ready, notify_stopping, raise_open_files_limit};
use castd_common::signals::signal;
use rustix::fs::Mode;
use tokio::signal::unix::{Signal, SignalKind};

use super::run::{Ending, Launch};
use super::startup::Startup;
use super::{Member, RunError};
use crate::config::Config;

/// Why a member has stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopReason {
    /// The member received this signal.
    Signal(i32),
    /// The member was removed from its cluster.
    Removed,
}

/// Runs a member until it receives a signal or is removed from its cluster. This takes over the
/// signals and the umask of the process; [`Member`] does not.
///
/// # Errors
/// When the member cannot start, or has to stop because it cannot rely on its data. [`RunError`]
/// lists the causes.
pub async fn run(config: Config) -> Result<StopReason, RunError> {
    let mut signals = Signals::listen().map_err(RunError::system("listen for signals"))?;
    let startup = Startup::begin().map_err(StartError::Thread)?;
    raise_open_files_limit();
    let launch = Launch { startup, owns_process: true, ..Launch::default() };
    let mut member = Member::spawn(config, launch, None)?;
    // The exit must not wait for a migration or a slow checkpoint. Both may be interrupted.
    member.detach();
    let mut ending = pin!(supervise(&member));
    let signal = tokio::select! {
        ending = &mut ending => return ending.map(|_| StopReason::Removed),
        signal = signals.next() => signal,
    };
    tracing::info!(signal, "received signal; shutting down");
    member.request_stop();
    Ok(match ending.await? {
        Ending::Requested => StopReason::Signal(signal),
        Ending::Removed => StopReason::Removed,
    })
}

/// Takes the process's part in each step of the member, until the member ends.
async fn supervise(member: &Member) -> Result<Ending, RunError> {
    // An earlier umask would restrict the permissions of the Unix sockets.
    member.wait_for(|status| status.is_started).await;
    rustix::process::umask(Mode::RWXG | Mode::RWXO);
    if member.wait_for(|status| status.is_ready || status.is_stopping).await.is_ready {
        notify_ready();
    }
    if member.wait_for(|status| status.is_stopping).await.is_stopping {
        notify_stopping();
    }
    member.ending().await
}

pub(crate) struct Signals {
    terminate: Signal,
    interrupt: Signal,
    /// Handlers for SIGUSR1, SIGUSR2 and SIGALRM, which would otherwise end the process. As in
    /// etcd, these signals are ignored.
    _ignored: [Signal; 3],
}

impl Signals {
    pub(crate) fn listen() -> std::io::Result<Self> {
        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            _ignored: [
                signal(SignalKind::user_defined1())?,
                signal(SignalKind::user_defined2())?,
                signal(SignalKind::alarm())?,
            ],
        })
    }

    /// Waits for SIGTERM or SIGINT, and returns the signal's number.
    pub(crate) async fn next(&mut self) -> i32 {
        tokio::select! {
            _ = self.terminate.recv() => SignalKind::terminate().as_raw_value(),
            _ = self.interrupt.recv() => SignalKind::interrupt().as_raw_value(),
        }
    }
}
