//! Asks each member whether it enforces the rules.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use castd_common::cli::Failure;
use castd_common::errln;
use castd_proto::castdpb::{LimitsRequest, LimitsResponse};
use castd_proto::etcdserverpb::{Member, MemberListRequest};
use futures_util::future::join_all;
use tonic::Code;

use crate::Context;
use crate::connect::{Connection, Servers, describe};

/// The time between two questions to a member that does not have the new rules yet.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Why a member is not known to enforce rules.
#[derive(Debug, thiserror::Error)]
enum Doubt {
    #[error("it runs etcd, or a castd before 0.7.0")]
    Unsupported,
    #[error("it does not answer: {0}")]
    Unreachable(String),
}

struct Enforcer {
    name: String,
    connection: Connection,
    first_answer: LimitsResponse,
}

/// The members of the cluster, by their answers.
#[derive(Default)]
pub(super) struct Members {
    enforcers: Vec<Enforcer>,
    doubts: Vec<(String, Doubt)>,
}

impl Members {
    pub(super) async fn find(context: &Context) -> Result<Self, Failure> {
        let list = context.connection.call(MemberListRequest { linearizable: true }).await?;
        // The question needs no user, and a learner refuses a login.
        let mut servers = context.servers.clone();
        servers.options.credentials = None;
        let answers = join_all(list.members.iter().map(|member| ask(&servers, member))).await;
        let mut members = Self::default();
        for (member, answer) in list.members.iter().zip(answers) {
            let name = match member.name.as_str() {
                "" => format!("{:x}", member.id),
                name => name.escape_debug().to_string(),
            };
            match answer {
                Ok((connection, first_answer)) => {
                    members.enforcers.push(Enforcer { name, connection, first_answer });
                }
                Err(doubt) => members.doubts.push((name, doubt)),
            }
        }
        Ok(members)
    }

    /// Fails unless each member will enforce a new rule.
    pub(super) fn require_all(self, ignores_unreachable: bool) -> Result<Self, Failure> {
        let refusal = |reason: String| Err(Failure::new(1, format!("no limit was set: {reason}")));
        if let Some((name, doubt)) =
            self.doubts.iter().find(|it| matches!(it.1, Doubt::Unsupported))
        {
            return refusal(format!("member {name} would not enforce it: {doubt}"));
        }
        for (name, doubt) in &self.doubts {
            if !ignores_unreachable {
                let hint = "if that member runs castd 0.7.0 or later, add --ignore-unreachable";
                return refusal(format!("member {name} may not enforce it: {doubt}\nHint: {hint}"));
            }
            errln!("Warning: member {name} was not checked: {doubt}");
        }
        let answers = self.enforcers.iter().map(|enforcer| enforcer.first_answer);
        let answered: BTreeSet<u64> = answers.clone().map(|answer| answer.member_id).collect();
        let size = answers.map(|answer| answer.members).max().unwrap_or_default();
        if ((answered.len() + self.doubts.len()) as u64) < size {
            return refusal(format!(
                "only {} of {size} members were asked\nHint: name a member in --endpoints, not a proxy",
                answered.len()
            ));
        }
        Ok(self)
    }

    /// Waits until the members enforce the rules of `revision`, or later rules.
    pub(super) async fn wait_for(&self, revision: i64) -> Result<(), Failure> {
        let started = Instant::now();
        for Enforcer { name, connection, .. } in &self.enforcers {
            let is_current = |answer: LimitsResponse| answer.revision >= revision;
            while !connection.request(LimitsRequest {}).await.is_ok_and(is_current) {
                if started.elapsed() > connection.timeout {
                    let text =
                        format!("the rule is stored, but member {name} does not enforce it yet");
                    return Err(Failure::new(1, text));
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }
}

async fn ask(servers: &Servers, member: &Member) -> Result<(Connection, LimitsResponse), Doubt> {
    let mut doubt = Doubt::Unreachable("it has not started".to_owned());
    for url in servers.urls_of(member) {
        let connection =
            servers.connect_to(&url).map_err(|failure| Doubt::Unreachable(failure.text))?;
        // One attempt, so that a member that is down does not delay the rule.
        match connection.client.call(LimitsRequest {}).await {
            Ok(answer) => return Ok((connection, answer)),
            Err(status) if status.code() == Code::Unimplemented => return Err(Doubt::Unsupported),
            Err(status) => doubt = Doubt::Unreachable(describe(&status)),
        }
    }
    Err(doubt)
}
