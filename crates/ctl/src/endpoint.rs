//! `endpoint`: health, status and hashes of members.

use std::fmt::Display;
use std::time::Instant;

use castd_common::cli::{self, Failure, Format, human_bytes, table};
use castd_common::go::GoDuration;
use castd_common::{errln, outln};
use castd_proto::etcdserverpb::alarm_request::AlarmAction;
use castd_proto::etcdserverpb::{
    AlarmRequest, HashKvRequest, HashKvResponse, Member, MemberListRequest, RangeRequest,
    StatusRequest, StatusResponse,
};
use castd_proto::{Error, LIMITS_KEY};
use futures_util::future::join_all;

use super::Context;
use super::args::{Endpoint, Global};
use super::connect::{Connection, describe, in_parentheses};
use super::fields::Fields;
use super::json::{json, object, quote};
use super::print::Printer;

/// The endpoints of the command, or those of all members.
pub(super) async fn endpoints(context: &Context, of_cluster: bool) -> Result<Vec<String>, Failure> {
    if !of_cluster {
        return Ok(context.servers.options.endpoints.clone());
    }
    let members = members(context).await?;
    Ok(members.iter().flat_map(|member| context.servers.urls_of(member)).collect())
}

async fn members(context: &Context) -> Result<Vec<Member>, Failure> {
    let listed = context.connection.call(MemberListRequest { linearizable: false }).await;
    let known = listed.map_err(|failure| {
        let text = "failed to fetch endpoints from etcd cluster member list";
        Failure::new(1, format!("{text}: {}", failure.text))
    })?;
    // Without a quorum, the list that this member knows is the best one.
    let current = context.connection.call(MemberListRequest { linearizable: true }).await;
    Ok(current.unwrap_or(known).members)
}

/// etcdctl leaves out members that have not started, and so passes a cluster that lacks a voter.
async fn health(context: &Context, of_cluster: bool) -> Result<(), Failure> {
    let mut endpoints = context.servers.options.endpoints.clone();
    let mut unstarted = Vec::new();
    if of_cluster {
        let members = members(context).await?;
        unstarted
            .extend(members.iter().filter(|it| it.client_urls.is_empty()).map(Health::unstarted));
        endpoints = members.iter().flat_map(|member| context.servers.urls_of(member)).collect();
    }
    let checks = endpoints.into_iter().map(|endpoint| Health::check(context, endpoint));
    let mut results = join_all(checks).await;
    results.extend(unstarted);
    let is_healthy = results.iter().all(|health| health.error.is_empty());
    show(context.printer, &results)?;
    if is_healthy { Ok(()) } else { Err(Failure::new(1, "unhealthy cluster")) }
}

pub(super) async fn endpoint(
    global: &Global,
    of_cluster: bool,
    command: Endpoint,
) -> Result<(), Failure> {
    let context = Context::new(global).await?;
    match command {
        Endpoint::Health => health(&context, of_cluster).await,
        Endpoint::Status => {
            let mut all = Vec::new();
            let mut has_failed = false;
            for endpoint in endpoints(&context, of_cluster).await? {
                match context.servers.call_at(&endpoint, StatusRequest {}).await {
                    Ok(status) => all.push(Status { endpoint, status }),
                    Err(error) => {
                        has_failed = true;
                        let text = in_parentheses(&error);
                        errln!("Failed to get the status of endpoint {endpoint} {text}");
                    }
                }
            }
            show(context.printer, &all)?;
            if has_failed { Err(Failure::new(1, "")) } else { Ok(()) }
        }
        Endpoint::Hashkv { rev } => {
            let mut all = Vec::new();
            let mut result = Ok(());
            for endpoint in endpoints(&context, of_cluster).await? {
                let request = HashKvRequest { revision: rev };
                match context.servers.call_at(&endpoint, request).await {
                    Ok(hash) => all.push(HashKv { endpoint, hash }),
                    Err(error) => {
                        let text = in_parentheses(&error);
                        errln!("Failed to get the hash of endpoint {endpoint} {text}");
                        result = Err(error);
                    }
                }
            }
            show(context.printer, &all)?;
            result
        }
    }
}

/// What is printed of an endpoint.
trait EndpointRow {
    const TITLES: &'static [&'static str];
    fn row(&self) -> Vec<String>;
    fn json(&self) -> String;
    fn fields(&self, fields: &mut Fields);
    /// For people. An error goes to standard error.
    fn simple(&self) -> Result<String, String> {
        Ok(self.row().join(", "))
    }
}

fn show<R: EndpointRow>(printer: Printer, all: &[R]) -> Result<(), Failure> {
    match printer.format {
        Format::Simple => {
            for endpoint in all {
                match endpoint.simple() {
                    Ok(line) => cli::write(format!("{line}\n").as_bytes())?,
                    Err(line) => errln!("{line}"),
                }
            }
        }
        Format::Table => {
            let rows: Vec<Vec<String>> = all.iter().map(R::row).collect();
            outln!("{}", table(R::TITLES, &rows))?;
        }
        Format::Json => {
            let objects: Vec<String> = all.iter().map(R::json).collect();
            outln!("[{}]", objects.join(","))?;
        }
        Format::Fields => {
            let mut fields = Fields::new(printer.hex);
            for endpoint in all {
                endpoint.fields(&mut fields);
                fields.text.push('\n');
            }
            cli::write(fields.text.as_bytes())?;
        }
        Format::Protobuf => return Err(printer.unsupported()),
    }
    Ok(())
}

struct Health {
    endpoint: String,
    took: String,
    /// Empty if it is healthy.
    error: String,
}

impl Health {
    /// A member has only peer URLs before its first start.
    fn unstarted(member: &Member) -> Self {
        let error = format!("member {:x} has not started", member.id);
        Self { endpoint: member.peer_urls.join(","), took: String::new(), error }
    }

    async fn check(context: &Context, endpoint: String) -> Self {
        let connection = match context.servers.connect_to(&endpoint) {
            Ok(connection) => connection,
            Err(failure) => return Self { endpoint, took: String::new(), error: failure.text },
        };
        let began = Instant::now();
        // A linearizable read needs a quorum. No limit refuses a read of this key.
        let read =
            connection.request(RangeRequest { key: LIMITS_KEY.into(), ..Default::default() });
        let read = read.await;
        let took = GoDuration::from(began.elapsed()).to_string();
        let error = match read {
            // A read that was refused went through the quorum, too.
            Err(status) if !status.message().ends_with("permission denied") => describe(&status),
            _ => match connection.call(list_alarms()).await {
                Ok(response) if response.alarms.is_empty() => lack_of_memory(&connection).await,
                Ok(response) => {
                    let names = response.alarms.iter().map(|alarm| alarm.alarm().as_str_name());
                    format!("Active Alarm(s): {} ", names.collect::<Vec<_>>().join(" "))
                }
                Err(_) => "Unable to fetch the alarm list".to_owned(),
            },
        };
        Self { endpoint, took, error }
    }
}

/// A member that refuses puts for lack of memory raises no alarm, and says so only in its status.
async fn lack_of_memory(connection: &Connection) -> String {
    let error = Error::KeysExceedMemory.to_string();
    match connection.call(StatusRequest {}).await {
        Ok(status) if status.errors.contains(&error) => {
            format!("Active Alarm(s): NOSPACE ({error})")
        }
        _ => String::new(),
    }
}

impl EndpointRow for Health {
    const TITLES: &'static [&'static str] = &["ENDPOINT", "HEALTH", "TOOK", "ERROR"];

    fn row(&self) -> Vec<String> {
        let health = self.error.is_empty().to_string();
        vec![self.endpoint.clone(), health, self.took.clone(), self.error.clone()]
    }

    fn json(&self) -> String {
        let endpoint = quote(&self.endpoint);
        let took = quote(&self.took);
        let error = quote(&self.error);
        let health = self.error.is_empty();
        let mut members: Vec<(&str, &dyn Display)> =
            vec![("endpoint", &endpoint), ("health", &health), ("took", &took)];
        if !health {
            members.push(("error", &error));
        }
        object(&members)
    }

    fn fields(&self, fields: &mut Fields) {
        fields.quoted("Endpoint", self.endpoint.as_bytes());
        fields.line("Health", self.error.is_empty()).line("Took", &self.took);
        fields.line("Error", &self.error);
    }

    fn simple(&self) -> Result<String, String> {
        let Self { endpoint, took, error } = self;
        if error.is_empty() {
            Ok(format!("{endpoint} is healthy: successfully committed proposal: took = {took}"))
        } else {
            Err(format!("{endpoint} is unhealthy: failed to commit proposal: {error}"))
        }
    }
}

struct Status {
    endpoint: String,
    status: StatusResponse,
}

impl EndpointRow for Status {
    const TITLES: &'static [&'static str] = &[
        "ENDPOINT",
        "ID",
        "VERSION",
        "STORAGE VERSION",
        "DB SIZE",
        "IN USE",
        "PERCENTAGE NOT IN USE",
        "QUOTA",
        "IS LEADER",
        "IS LEARNER",
        "RAFT TERM",
        "RAFT INDEX",
        "RAFT APPLIED INDEX",
        "ERRORS",
        "DOWNGRADE TARGET VERSION",
        "DOWNGRADE ENABLED",
    ];

    fn row(&self) -> Vec<String> {
        let status = &self.status;
        let member = status.header.unwrap_or_default().member_id;
        let downgrade = status.downgrade_info.clone().unwrap_or_default();
        let bytes = |count: i64| human_bytes(count.unsigned_abs());
        let used = (status.db_size_in_use * 100).checked_div(status.db_size).unwrap_or(100);
        vec![
            self.endpoint.clone(),
            format!("{member:x}"),
            status.version.clone(),
            status.storage_version.clone(),
            bytes(status.db_size),
            bytes(status.db_size_in_use),
            format!("{}%", 100 - used),
            bytes(status.db_size_quota),
            (status.leader == member).to_string(),
            status.is_learner.to_string(),
            status.raft_term.to_string(),
            status.raft_index.to_string(),
            status.raft_applied_index.to_string(),
            status.errors.join(", "),
            downgrade.target_version,
            downgrade.enabled.to_string(),
        ]
    }

    fn json(&self) -> String {
        let status = json(&self.status, false);
        object(&[("Endpoint", &quote(&self.endpoint)), ("Status", &status)])
    }

    fn fields(&self, fields: &mut Fields) {
        let status = &self.status;
        let downgrade = status.downgrade_info.clone().unwrap_or_default();
        fields
            .header(status.header.as_ref())
            .quoted("Version", status.version.as_bytes())
            .quoted("StorageVersion", status.storage_version.as_bytes())
            .line("DBSize", status.db_size)
            .line("DBSizeInUse", status.db_size_in_use)
            .line("DBSizeQuota", status.db_size_quota)
            .line("Leader", status.leader)
            .line("IsLearner", status.is_learner)
            .line("RaftIndex", status.raft_index)
            .line("RaftTerm", status.raft_term)
            .line("RaftAppliedIndex", status.raft_applied_index)
            .line("Errors", format_args!("[{}]", status.errors.join(" ")))
            .quoted("Endpoint", self.endpoint.as_bytes())
            .quoted("DowngradeTargetVersion", downgrade.target_version.as_bytes())
            .line("DowngradeEnabled", downgrade.enabled);
    }
}

struct HashKv {
    endpoint: String,
    hash: HashKvResponse,
}

impl EndpointRow for HashKv {
    const TITLES: &'static [&'static str] = &["ENDPOINT", "HASH", "HASH REVISION"];

    fn row(&self) -> Vec<String> {
        let HashKvResponse { hash, hash_revision, .. } = &self.hash;
        vec![self.endpoint.clone(), hash.to_string(), hash_revision.to_string()]
    }

    fn json(&self) -> String {
        let hash = json(&self.hash, false);
        object(&[("Endpoint", &quote(&self.endpoint)), ("HashKV", &hash)])
    }

    fn fields(&self, fields: &mut Fields) {
        fields.header(self.hash.header.as_ref()).quoted("Endpoint", self.endpoint.as_bytes());
        fields.line("Hash", self.hash.hash).line("HashRevision", self.hash.hash_revision);
    }
}

pub(super) fn list_alarms() -> AlarmRequest {
    AlarmRequest { action: AlarmAction::Get.into(), ..AlarmRequest::default() }
}
