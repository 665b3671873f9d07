//! `lock` and `elect`.

use std::time::Duration;

use castd_client::{KeepAlive, is_connection_lost};
use castd_common::cli::Failure;
use castd_common::signals::signal;
use castd_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseRevokeRequest, RangeRequest, RangeResponse,
};
use castd_proto::v3electionpb::{CampaignRequest, LeaderRequest};
use castd_proto::v3lockpb::LockRequest;
use tokio::process::Command;
use tokio::signal::unix::SignalKind;

use super::Context;
use super::args::Global;
use super::connect::{RETRY_PAUSE, describe};
use super::keys::print_range;

/// A revocation is repeated after this time, by which the client has turned to the next endpoint.
const REVOKE_PATIENCE: Duration = Duration::from_millis(1500);

/// TTL of a candidate's lease, and of a lock's without a positive `--ttl`, in seconds.
const DEFAULT_TTL: i64 = 60;

/// A lease that is renewed while a lock or an election needs it.
struct Session {
    id: i64,
    renewals: KeepAlive,
    is_expired: bool,
}

impl Session {
    async fn begin(context: &Context, ttl: i64) -> Result<Self, Failure> {
        let lease = context.connection.call(LeaseGrantRequest { ttl, id: 0 }).await?;
        let mut renewals = context.connection.client.keep_alive(lease.id);
        // Renew now: only then does `renewals` know the expiry time, in case the server hangs.
        match tokio::time::timeout(context.connection.timeout, renewals.next()).await {
            Ok(Ok(Some(_))) => Ok(Self { id: lease.id, renewals, is_expired: false }),
            Ok(Err(status)) => Err(Failure::new(1, describe(&status))),
            Ok(Ok(None)) | Err(_) => Err(Failure::new(1, "session expired")),
        }
    }

    /// Runs `work` as long as the lease lives and no signal arrives; `None` after a signal.
    async fn guard<T>(
        &mut self,
        work: impl Future<Output = Result<T, Failure>>,
    ) -> Result<Option<T>, Failure> {
        let (mut interrupt, mut terminate) =
            (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
        let expired = async { while let Ok(Some(_)) = self.renewals.next().await {} };
        tokio::select! {
            done = work => done.map(Some),
            () = expired => {
                self.is_expired = true;
                Err(Failure::new(1, "session expired"))
            }
            _ = interrupt.recv() => Ok(None),
            _ = terminate.recv() => Ok(None),
        }
    }

    /// Runs a command to its end. Signals do not end it earlier, so that it never runs without the lock.
    async fn run(&mut self, program: &str, mut command: Command) -> Result<(), Failure> {
        let failed = |error| Failure::new(1, format!("{program}: {error}"));
        let mut child = command.spawn().map_err(failed)?;
        let status = loop {
            tokio::select! {
                status = child.wait() => break status?,
                renewal = self.renewals.next(), if !self.is_expired => {
                    self.is_expired = !matches!(renewal, Ok(Some(_)));
                    if self.is_expired {
                        eprintln!("Warning: session expired: others may take the lock");
                    }
                }
            }
        };
        match status.success() {
            true => Ok(()),
            false => {
                let code = status.code().unwrap_or(1);
                Err(Failure::new(code as u8, format!("exit status {code}")))
            }
        }
    }

    /// Revokes the lease, which releases the lock or ends the leadership.
    async fn end(self, context: &Context) {
        if self.is_expired {
            return;
        }
        let revoke = || context.connection.request(LeaseRevokeRequest { id: self.id });
        if tokio::time::timeout(REVOKE_PATIENCE, revoke()).await.is_err() {
            // Ignore an error: the lease expires.
            let _ = revoke().await;
        }
    }
}

/// Waits for a lock or an election, without the timeout of other commands. Asks again after a lost
/// connection, which is safe with the same lease.
async fn wait<R: castd_client::Rpc>(context: &Context, request: R) -> Result<R::Response, Failure> {
    loop {
        match context.connection.client.call(request.clone()).await {
            Err(status) if is_connection_lost(&status) => tokio::time::sleep(RETRY_PAUSE).await,
            result => return result.map_err(|status| Failure::new(1, describe(&status))),
        }
    }
}

pub(super) async fn lock(global: &Global, ttl: i64, args: &[String]) -> Result<(), Failure> {
    let [name, command @ ..] = args else {
        return Err(Failure::bad_arguments(
            "lock takes a lock name argument and an optional command to execute",
        ));
    };
    let context = Context::new(global).await?;
    let ttl = if ttl > 0 { ttl } else { DEFAULT_TTL };
    let mut session = Session::begin(&context, ttl).await?;
    let request = LockRequest { name: name.clone().into(), lease: session.id };
    let locked = session.guard(wait(&context, request)).await;
    let result = match locked {
        Ok(Some(lock)) => {
            let revision = lock.header.unwrap_or_default().revision;
            match command {
                [] => hold(&context, &mut session, &lock.key).await,
                [program, args @ ..] => {
                    let mut command = Command::new(program);
                    command.args(args).env("ETCD_LOCK_REV", revision.to_string());
                    command.env("ETCD_LOCK_KEY", String::from_utf8_lossy(&lock.key).as_ref());
                    session.run(program, command).await
                }
            }
        }
        Ok(None) => Err(Failure::new(1, "context canceled")),
        Err(failure) => Err(failure),
    };
    session.end(&context).await;
    result
}

/// Prints a key, and waits for a signal.
async fn hold(context: &Context, session: &mut Session, key: &bytes::Bytes) -> Result<(), Failure> {
    let request = RangeRequest { key: key.clone(), ..RangeRequest::default() };
    let found = context.connection.call(request).await?;
    if found.kvs.is_empty() {
        return Err(Failure::new(1, "lock lost on init"));
    }
    print_range(context.printer, &found, false)?;
    session.guard(std::future::pending::<Result<(), Failure>>()).await.map(|_| ())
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

async fn observe(context: &Context, name: &str) -> Result<(), Failure> {
    let failed = |status: tonic::Status| Failure::new(1, describe(&status));
    let request = LeaderRequest { name: name.to_owned().into() };
    let connection = &context.connection;
    let open = || connection.retry(true, || connection.client.stream(request.clone()));
    let mut leaders = open().await.map_err(failed)?;
    let (mut interrupt, mut terminate) =
        (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    loop {
        let leader = tokio::select! {
            leader = leaders.message() => leader,
            _ = interrupt.recv() => return Ok(()),
            _ = terminate.recv() => return Ok(()),
        };
        let leader = match leader {
            Ok(Some(leader)) => leader,
            Ok(None) => return Err(Failure::new(1, "elect: observer lost")),
            Err(status) if is_connection_lost(&status) => {
                tokio::time::sleep(RETRY_PAUSE).await;
                leaders = open().await.map_err(failed)?;
                continue;
            }
            Err(status) => return Err(failed(status)),
        };
        let kvs: Vec<_> = leader.kv.into_iter().collect();
        let count = kvs.len() as i64;
        let response = RangeResponse { header: leader.header, kvs, count, more: false };
        print_range(context.printer, &response, false)?;
    }
}

async fn campaign(context: &Context, name: &str, proposal: &str) -> Result<(), Failure> {
    let mut session = Session::begin(context, DEFAULT_TTL).await?;
    let request = CampaignRequest {
        name: name.to_owned().into(),
        lease: session.id,
        value: proposal.to_owned().into(),
    };
    let result = match session.guard(wait(context, request)).await {
        Ok(Some(response)) => {
            let leader = response.leader.unwrap_or_default();
            hold(context, &mut session, &leader.key).await
        }
        Ok(None) => Err(Failure::new(1, "context canceled")),
        Err(failure) => Err(failure),
    };
    session.end(context).await;
    result
}
