//! `lock` and `elect`.

use std::time::Duration;

use bytes::Bytes;
use castd_client::{Error, LockGuard, Session};
use castd_common::cli::Failure;
use castd_common::signals::signal;
use castd_proto::etcdserverpb::{RangeRequest, RangeResponse};
use tokio::process::Command;
use tokio::signal::unix::SignalKind;

use super::Context;
use super::args::Global;
use super::connect::failure;
use super::keys::print_range;

/// TTL of a candidate's lease, and of a lock's without a positive `--ttl`.
const DEFAULT_TTL: Duration = Duration::from_secs(60);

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
            [program, args @ ..] => run_command(session, &guard, program, args).await,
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
    session: &Session,
    guard: &LockGuard,
    program: &str,
    args: &[String],
) -> Result<(), Failure> {
    let mut command = Command::new(program);
    command.args(args).env("ETCD_LOCK_REV", guard.revision().to_string());
    command.env("ETCD_LOCK_KEY", String::from_utf8_lossy(guard.key()).as_ref());
    let spawned = command.spawn();
    let mut child = spawned.map_err(|error| Failure::new(1, format!("{program}: {error}")))?;
    let status = tokio::select! {
        status = child.wait() => status?,
        () = session.lost() => {
            eprintln!("Warning: session expired: others may take the lock");
            child.wait().await?
        }
    };
    if status.success() {
        return Ok(());
    }
    let code = status.code().unwrap_or(1);
    Err(Failure::new(code as u8, format!("exit status {code}")))
}
