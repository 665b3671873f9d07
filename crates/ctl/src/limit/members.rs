//! Asks each member whether it enforces the rules.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use castd_common::cli::Failure;
use castd_common::errln;
use castd_proto::castdpb::{LimitsRequest, LimitsResponse};
use castd_proto::etcdserverpb::{Member, MemberListRequest};
use futures_util::future::join_all;
use tonic::{Code, Status};

use crate::Context;
use crate::connect::{Connection, Servers};

/// The time between two questions to a member that does not have the new rules yet.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A member that enforces rules.
pub(super) struct Enforcer {
    name: String,
    connection: Connection,
}

/// Returns the members that answer. Fails unless each member will enforce a new rule.
pub(super) async fn enforcers(
    context: &Context,
    ignores_unreachable: bool,
) -> Result<Vec<Enforcer>, Failure> {
    let refusal = |reason: String| Err(Failure::new(1, format!("no limit was set: {reason}")));
    let list = context.connection.call(MemberListRequest { linearizable: true }).await?;
    // The question needs no user, and a learner refuses a login.
    let mut servers = context.servers.clone();
    servers.options.credentials = None;
    let answers = join_all(list.members.iter().map(|member| ask(&servers, member))).await;
    let mut enforcers = Vec::new();
    let mut asked = BTreeSet::new();
    let mut cluster_size = 0;
    for (member, answer) in list.members.iter().zip(answers) {
        let name = format!("{:x} {}", member.id, member.name.escape_debug()).trim_end().to_owned();
        match answer {
            Ok((connection, answer)) => {
                asked.insert(answer.member_id);
                cluster_size = cluster_size.max(answer.members);
                enforcers.push(Enforcer { name, connection });
            }
            Err(status) if status.code() == Code::Unimplemented => {
                return refusal(format!(
                    "member {name} would not enforce it: it runs etcd, or an older castd"
                ));
            }
            Err(status) if ignores_unreachable => {
                asked.insert(member.id);
                errln!("Warning: member {name} does not answer: {}", status.message());
            }
            Err(status) => {
                let hint =
                    "if that member runs the same castd as the others, add --ignore-unreachable";
                return refusal(format!(
                    "member {name} does not answer: {}\nHint: {hint}",
                    status.message()
                ));
            }
        }
    }
    if enforcers.is_empty() || (asked.len() as u64) < cluster_size {
        return refusal(
            "some members cannot be asked\nHint: name a member in --endpoints, not a proxy"
                .to_owned(),
        );
    }
    Ok(enforcers)
}

/// Waits until the members enforce the rules of `revision`, or later rules.
pub(super) async fn wait_for(enforcers: &[Enforcer], revision: i64) -> Result<(), Failure> {
    let started = Instant::now();
    for Enforcer { name, connection } in enforcers {
        let is_current = |answer: LimitsResponse| answer.revision >= revision;
        while !connection.request(LimitsRequest {}).await.is_ok_and(is_current) {
            if started.elapsed() > connection.timeout {
                let text = format!("the rule is stored, but member {name} does not enforce it yet");
                return Err(Failure::new(1, text));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
    Ok(())
}

async fn ask(servers: &Servers, member: &Member) -> Result<(Connection, LimitsResponse), Status> {
    let mut last_error = Status::unavailable("it has not started");
    for url in servers.urls_of(member) {
        let connection = servers.connect_to(&url).map_err(|it| Status::unavailable(it.text))?;
        // One attempt, so that a member that is down does not delay the rule.
        match connection.client.call(LimitsRequest {}).await {
            Ok(answer) => return Ok((connection, answer)),
            Err(status) if status.code() == Code::Unimplemented => return Err(status),
            Err(status) => last_error = status,
        }
    }
    Err(last_error)
}
