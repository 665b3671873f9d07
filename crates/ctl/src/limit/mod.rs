//! `limit`: reads and changes the rules in the key `castd/limits`.

mod members;

use bytes::Bytes;
use castd_common::cli::{self, Failure, Format, human_bytes, parse_bytes};
use castd_common::limits::{Measure, Network, Rule, Rules};
use castd_common::{errln, outln};
use castd_proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use castd_proto::etcdserverpb::request_op::Request;
use castd_proto::etcdserverpb::{
    AuthStatusRequest, AuthUserGetRequest, Compare, DeleteRangeRequest, PutRequest, RangeRequest,
    RequestOp, TxnRequest,
};
use castd_proto::{Error, LIMITS_KEY};
use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};

use super::Context;
use super::args::Global;

const KEY: Bytes = Bytes::from_static(LIMITS_KEY);

#[derive(Debug, Subcommand)]
pub(crate) enum Limit {
    /// Add a rule, or change the given limits of a rule. Each member counts for itself, over all
    /// clients that match.
    Set {
        #[command(flatten)]
        clients: Clients,
        #[command(flatten)]
        amounts: Amounts,
        /// Go on although a member does not answer. It must run the same castd as the others.
        #[arg(long)]
        ignore_unreachable: bool,
    },
    /// Remove the rule with exactly this user and host.
    Remove(Clients),
    /// Print the rules.
    List,
}

#[derive(Args, Debug)]
#[group(required = true)]
pub(crate) struct Clients {
    /// The user whom the rule limits. (--user is the user who runs this command.)
    #[arg(long, value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    for_user: Option<String>,
    /// The IP address or the network, such as 10.0.0.0/24, that the rule limits.
    #[arg(long, value_name = "ADDRESS")]
    for_host: Option<Network>,
}

#[derive(Args, Debug)]
#[group(required = true)]
pub(crate) struct Amounts {
    /// Calls in a second that put keys or grant a lease. 0 stops them.
    #[arg(long, value_name = "COUNT")]
    writes: Option<u64>,
    /// Bytes of put keys and values in a second, such as 1MB.
    #[arg(long, value_name = "SIZE", value_parser = |text: &str| parse_bytes(text).map(Size))]
    write_bytes: Option<Size>,
    /// Calls in a second that only read.
    #[arg(long, value_name = "COUNT")]
    reads: Option<u64>,
    /// Open watchers. Only new and resumed watchers are refused.
    #[arg(long, value_name = "COUNT")]
    watchers: Option<u64>,
}

/// A flag of the type `u64` would get Go's syntax for numbers, which has no units.
#[derive(Clone, Copy, Debug)]
struct Size(u64);

impl From<Clients> for Rule {
    fn from(clients: Clients) -> Self {
        Self { user: clients.for_user, host: clients.for_host, ..Self::default() }
    }
}

pub(super) async fn run(global: &Global, command: Limit) -> Result<(), Failure> {
    let context = Context::new(global).await?;
    match command {
        Limit::Set { clients, amounts, ignore_unreachable } => {
            set(&context, clients.into(), &amounts, ignore_unreachable).await
        }
        Limit::Remove(clients) => remove(&context, &clients.into()).await,
        Limit::List => list(&context).await,
    }
}

async fn set(
    context: &Context,
    clients: Rule,
    amounts: &Amounts,
    ignores_unreachable: bool,
) -> Result<(), Failure> {
    let enforcers = members::enforcers(context, ignores_unreachable).await?;
    if let Some(user) = &clients.user {
        check_user(context, user).await?;
    }
    let revision = change(context, |rules| {
        let found = rules.iter().position(|rule| rule.has_same_clients(&clients));
        let rule =
            if let Some(at) = found { &mut rules[at] } else { rules.push_mut(clients.clone()) };
        rule.writes = amounts.writes.or(rule.writes);
        rule.write_bytes = amounts.write_bytes.map(|size| size.0).or(rule.write_bytes);
        rule.reads = amounts.reads.or(rule.reads);
        rule.watchers = amounts.watchers.or(rule.watchers);
        Ok(())
    });
    members::wait_for(&enforcers, revision.await?).await?;
    outln!("Limit for {} set", clients.name())
}

async fn remove(context: &Context, clients: &Rule) -> Result<(), Failure> {
    let name = clients.name();
    let removal = |rules: &mut Vec<Rule>| {
        let count = rules.extract_if(.., |rule| rule.has_same_clients(clients)).count();
        if count > 0 { Ok(()) } else { Err(Failure::new(1, format!("no rule for {name} exists"))) }
    };
    change(context, removal).await?;
    outln!("Limit for {name} removed")
}

async fn list(context: &Context) -> Result<(), Failure> {
    let (rules, _) = read(context).await?;
    let row = |rule: &Rule| {
        let cell = |measure| match rule.limit(measure) {
            Some(bytes) if measure == Measure::WriteBytes => human_bytes(bytes),
            Some(count) => count.to_string(),
            None => "-".to_owned(),
        };
        std::iter::once(rule.name()).chain(Measure::ALL.map(cell)).collect()
    };
    match context.printer.format {
        Format::Json => outln!("{}", serde_json::to_string(&rules)?),
        Format::Simple | Format::Table => {
            let titles = ["CLIENTS", "WRITES/S", "WRITE BYTES/S", "READS/S", "WATCHERS"];
            let rows: Vec<Vec<String>> = rules.rules.iter().map(row).collect();
            outln!("{}", cli::table(&titles, &rows))
        }
        _ => Err(context.printer.unsupported()),
    }
}

/// Fails for a user whom no rule limits. An unknown user may be a typing error, or have a certificate.
async fn check_user(context: &Context, user: &str) -> Result<(), Failure> {
    // A caller without the role root may be denied both answers.
    let Ok(auth) = context.connection.request(AuthStatusRequest {}).await else { return Ok(()) };
    if !auth.enabled {
        errln!("Warning: authentication is off, so only a certificate can name the user {user:?}.");
        return Ok(());
    }
    match context.connection.request(AuthUserGetRequest { name: user.to_owned() }).await {
        Ok(found) if found.roles.iter().any(|role| role == "root") => {
            let text = format!("the user {user:?} has the role root, which is never limited");
            return Err(Failure::new(1, text));
        }
        Err(status) if status.message() == Error::UserNotFound.to_string() => {
            errln!("Warning: the cluster has no user {user:?}.");
        }
        _ => {}
    }
    Ok(())
}

/// The rules, and the mod revision of their key.
async fn read(context: &Context) -> Result<(Rules, i64), Failure> {
    let found =
        context.connection.call(RangeRequest { key: KEY, ..RangeRequest::default() }).await?;
    let Some(pair) = found.kvs.first() else { return Ok((Rules::default(), 0)) };
    let rules = Rules::parse(&pair.value).map_err(|error| {
        let hint = "put a valid value, or remove all rules with: castctl del castd/limits";
        Failure::new(1, format!("cannot read castd/limits: {error}\nHint: {hint}"))
    })?;
    Ok((rules, pair.mod_revision))
}

/// Edits the rules, and returns their new revision. Begins again if another client has changed them.
async fn change(
    context: &Context,
    edit: impl Fn(&mut Vec<Rule>) -> Result<(), Failure>,
) -> Result<i64, Failure> {
    loop {
        let (mut rules, revision) = read(context).await?;
        edit(&mut rules.rules)?;
        let value = serde_json::to_vec(&rules)?;
        Rules::parse(&value).map_err(|error| Failure::new(1, error.to_string()))?;
        let request = if rules.rules.is_empty() {
            Request::RequestDeleteRange(DeleteRangeRequest { key: KEY, ..Default::default() })
        } else {
            Request::RequestPut(PutRequest { key: KEY, value: value.into(), ..Default::default() })
        };
        let is_unchanged = Compare {
            key: KEY,
            target: CompareTarget::Mod.into(),
            target_union: Some(TargetUnion::ModRevision(revision)),
            ..Compare::default()
        };
        let success = vec![RequestOp { request: Some(request) }];
        let txn = TxnRequest { compare: vec![is_unchanged], success, failure: Vec::new() };
        let response = context.connection.call(txn).await?;
        if response.succeeded {
            return Ok(response.header.unwrap_or_default().revision);
        }
    }
}
