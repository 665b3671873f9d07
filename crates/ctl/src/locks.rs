//! `lock` and `elect`.

use std::io;
use std::os::unix::process::ExitStatusExt;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use bytes::Bytes;
use castd_client::{Client, Error, LockGuard, Session};
use castd_common::cli::Failure;
use castd_common::errln;
use castd_common::signals::signal;
use castd_proto::etcdserverpb::{RangeRequest, RangeResponse};
use tokio::process::{Child, Command};
use tokio::signal::unix::SignalKind;

use super::Context;
use super::args::Global;
use super::connect::failure;
use super::keys::print_range;

/// TTL of a candidate's lease, and of a lock's without a positive `--ttl`.
const DEFAULT_TTL: Duration = Duration::from_secs(60);

/// etcdctl's exit code when a signal has ended the lock's command.
const KILLED: u8 = 255;

/// The pause between failed renewals of a lost session doubles from the first of these to the second.
const RETRY_PAUSE_FIRST: Duration = Duration::from_millis(50);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(1);

pub(super) async fn lock(global: &Global, ttl: i64, args: &[String]) -> Result<(), Failure> {
    let [name, command @ ..] = args else {
        return Err(Failure::bad_arguments(
            "lock takes a lock name argument and an optional command to execute",
        ));
    };
    let context = Context::new(global).await?;
    let ttl = if ttl > 0 { Duration::from_secs(ttl.unsigned_abs()) } else { DEFAULT_TTL };
    with_session(&context, ttl, async |session| {
        let guard = wait(session.lock(name)).await?;
        match command {
            [] => hold(&context, session, guard.key()).await,
            [program, args @ ..] => {
                run_command(&context.connection.client, session, &guard, program, args).await
            }
        }
    })
    .await
}

pub(super) async fn elect(global: &Global, listen: bool, args: &[String]) -> Result<(), Failure> {
    match (args, listen) {
        ([name], true) => observe(&Context::new(global).await?, name).await,
        ([name, proposal], false) => campaign(&Context::new(global).await?, name, proposal).await,
        ([_], false) => Err(Failure::bad_arguments("no proposal argument but -l not set")),
        ([_, _], true) => Err(Failure::bad_arguments("proposal given but -l is set")),
        _ => Err(Failure::bad_arguments(
            "elect takes one election name argument and an optional proposal argument",
        )),
    }
}

async fn campaign(context: &Context, name: &str, proposal: &str) -> Result<(), Failure> {
    with_session(context, DEFAULT_TTL, async |session| {
        let leadership = wait(session.campaign(name, proposal)).await?;
        hold(context, session, leadership.key()).await
    })
    .await
}

async fn observe(context: &Context, name: &str) -> Result<(), Failure> {
    // Fails if no server can be reached. Once it runs, the observer waits for the servers.
    context.connection.client.leader(name).await.map_err(failure)?;
    let mut leaders = context.connection.client.observe(name);
    let print = async {
        while let Some(leader) = leaders.next().await {
            let Some(leader) = leader.map_err(failure)? else { continue };
            let header = leaders.header();
            let response = RangeResponse { header, kvs: vec![leader], count: 1, more: false };
            print_range(context.printer, &response, false)?;
        }
        Err(Failure::new(1, "elect: observer lost"))
    };
    until_signal(print).await?.unwrap_or(Ok(()))
}

async fn with_session(
    context: &Context,
    ttl: Duration,
    work: impl AsyncFnOnce(&Session) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let session = context.connection.client.session(ttl).await.map_err(failure)?;
    let result = work(&session).await;
    if !session.is_lost() {
        // After an error the lease expires.
        let _ = session.close().await;
    }
    result
}

/// Runs `work` until a signal arrives. Returns `None` after a signal.
async fn until_signal<T>(work: impl Future<Output = T>) -> Result<Option<T>, Failure> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    tokio::select! {
        done = work => Ok(Some(done)),
        _ = interrupt.recv() => Ok(None),
        _ = terminate.recv() => Ok(None),
    }
}

/// Waits for a lock or an election, without the timeout of other commands.
async fn wait<T>(turn: impl Future<Output = Result<T, Error>>) -> Result<T, Failure> {
    match until_signal(turn).await? {
        Some(result) => result.map_err(failure),
        None => Err(Failure::new(1, "context canceled")),
    }
}

/// Prints a key, and waits for a signal.
async fn hold(context: &Context, session: &Session, key: &[u8]) -> Result<(), Failure> {
    let request = RangeRequest { key: Bytes::copy_from_slice(key), ..RangeRequest::default() };
    let found = context.connection.call(request).await?;
    if found.kvs.is_empty() {
        return Err(Failure::new(1, "lock lost on init"));
    }
    print_range(context.printer, &found, false)?;
    match until_signal(session.lost()).await? {
        Some(()) => Err(failure(Error::SessionLost)),
        None => Ok(()),
    }
}

/// Runs a command to its end. Signals do not end it earlier, so that it never runs without the lock.
async fn run_command(
    client: &Client,
    session: &Session,
    guard: &LockGuard,
    program: &str,
    args: &[String],
) -> Result<(), Failure> {
    let mut command = Command::new(program);
    command.args(args).stdin(Stdio::null());
    command.env("ETCD_LOCK_REV", guard.revision().to_string());
    command.env("ETCD_LOCK_KEY", String::from_utf8_lossy(guard.key()).as_ref());
    // As in etcdctl, the variables of an outer lock take precedence.
    command.envs(std::env::vars_os());
    let spawned = command.spawn();
    let mut child = spawned.map_err(|error| Failure::new(1, format!("{program}: {error}")))?;
    let status = tokio::select! {
        status = child.wait() => status?,
        () = session.lost() => {
            errln!("Warning: session expired: others may take the lock");
            renew_until_exit(client, session, &mut child).await?
        }
    };
    match status.code() {
        Some(0) => Ok(()),
        Some(code) => Err(Failure::new(code as u8, format!("exit status {code}"))),
        None => {
            Err(Failure::new(KILLED, format!("signal {}", status.signal().unwrap_or_default())))
        }
    }
}

/// A session is lost before its lease ends, and a restart or an election prolongs the lease. So the command
/// may still have its lock.
async fn renew_until_exit(
    client: &Client,
    session: &Session,
    child: &mut Child,
) -> io::Result<ExitStatus> {
    let mut is_renewed = false;
    let renewals = async {
        let mut pause = RETRY_PAUSE_FIRST;
        loop {
            let ttl = client.keep_alive_once(session.id()).await.map(|response| response.ttl);
            if !is_renewed && matches!(ttl, Ok(1..)) {
                errln!("The lease was renewed after all: the lock is still held");
            }
            is_renewed = matches!(ttl, Ok(1..));
            pause = match ttl {
                Ok(..=0) => return,
                Ok(ttl) => Duration::from_secs(ttl.unsigned_abs()) / 3,
                Err(_) => RETRY_PAUSE_MAX.min(2 * pause),
            };
            tokio::time::sleep(pause).await;
        }
    };
    let status = tokio::select! {
        status = child.wait() => status,
        () = renewals => child.wait().await,
    };
    if is_renewed {
        // After an error the lease expires.
        let _ = session.clone().close().await;
    }
    status
}
