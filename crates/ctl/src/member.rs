//! `member`: lists and changes the members.

use castd_common::cli::{Failure, Format, table};
use castd_common::outln;
use castd_proto::etcdserverpb::{
    Member as MemberInfo, MemberAddRequest, MemberAddResponse, MemberListRequest,
    MemberPromoteRequest, MemberRemoveRequest, MemberUpdateRequest,
};

use super::Context;
use super::args::{Global, Member};
use super::keys::{is_serializable, number_error};
use super::print::lines;

pub(super) async fn member(global: &Global, command: Member) -> Result<(), Failure> {
    match command {
        Member::List { consistency } => {
            let linearizable = !is_serializable(&consistency)?;
            let context = Context::new(global).await?;
            let response = context.connection.call(MemberListRequest { linearizable }).await?;
            let rows: Vec<Vec<String>> = response.members.iter().map(member_row).collect();
            if context.printer.format == Format::Table {
                let titles = ["ID", "STATUS", "NAME", "PEER ADDRS", "CLIENT ADDRS", "IS LEARNER"];
                outln!("{}", table(&titles, &rows))?;
                return Ok(());
            }
            context.printer.print(&response, || lines(&rows))
        }
        Member::Add { peer_urls, learner, args } => add(global, &peer_urls, learner, &args).await,
        Member::Remove { args } => {
            let id = member_id(&args)?;
            let context = Context::new(global).await?;
            let response = context.connection.call(MemberRemoveRequest { id }).await?;
            let cluster = response.header.unwrap_or_default().cluster_id;
            context.printer.print(&response, || {
                format!("Member {id:16x} removed from cluster {cluster:16x}\n")
            })
        }
        Member::Update { peer_urls, args } => {
            let id = member_id(&args)?;
            let peer_urls = split_urls(&peer_urls)?;
            let context = Context::new(global).await?;
            let response = context.connection.call(MemberUpdateRequest { id, peer_urls }).await?;
            let cluster = response.header.unwrap_or_default().cluster_id;
            context
                .printer
                .print(&response, || format!("Member {id:16x} updated in cluster {cluster:16x}\n"))
        }
        Member::Promote { args } => {
            let id = member_id(&args)?;
            let context = Context::new(global).await?;
            let response = context.connection.call(MemberPromoteRequest { id }).await?;
            let cluster = response.header.unwrap_or_default().cluster_id;
            context
                .printer
                .print(&response, || format!("Member {id:16x} promoted in cluster {cluster:16x}\n"))
        }
    }
}

fn member_id(args: &[String]) -> Result<u64, Failure> {
    let [id] = args else { return Err(Failure::bad_arguments("member ID is not provided")) };
    parse_id(id).map_err(|error| {
        Failure::bad_arguments(format!("bad member ID arg ({error}), expecting ID in Hex"))
    })
}

pub(super) fn parse_id(text: &str) -> Result<u64, String> {
    u64::from_str_radix(text, 16).map_err(|error| number_error("ParseUint", text, &error))
}

fn split_urls(urls: &str) -> Result<Vec<String>, Failure> {
    match urls {
        "" => Err(Failure::bad_arguments("member peer urls not provided")),
        urls => Ok(urls.split(',').map(str::to_owned).collect()),
    }
}

fn member_row(member: &MemberInfo) -> Vec<String> {
    let status = if member.name.is_empty() { "unstarted" } else { "started" };
    vec![
        format!("{:x}", member.id),
        status.to_owned(),
        member.name.clone(),
        member.peer_urls.join(","),
        member.client_urls.join(","),
        member.is_learner.to_string(),
    ]
}

async fn add(
    global: &Global,
    peer_urls: &str,
    is_learner: bool,
    args: &[String],
) -> Result<(), Failure> {
    let name = match args {
        [] => return Err(Failure::bad_arguments("member name not provided")),
        [name] => name,
        args => {
            let urls = args.iter().filter(|arg| arg.to_lowercase().starts_with("http"));
            let hints = urls.map(|url| format!(", did you mean --peer-urls={url}"));
            let text = format!("too many arguments{}", hints.collect::<String>());
            return Err(Failure::bad_arguments(text));
        }
    };
    let request = MemberAddRequest { peer_urls: split_urls(peer_urls)?, is_learner };
    let context = Context::new(global).await?;
    let response = context.connection.call(request).await?;
    context.printer.print(&response, || start_settings(&response, name, peer_urls))
}

/// What has to be set to start a member that was added.
fn start_settings(response: &MemberAddResponse, name: &str, peer_urls: &str) -> String {
    let added = response.member.clone().unwrap_or_default();
    let cluster = response.header.unwrap_or_default().cluster_id;
    let role = if added.is_learner { " as learner" } else { "" };
    let members = response.members.iter().flat_map(|member| {
        let name = if member.id == added.id { name } else { &member.name };
        member.peer_urls.iter().map(move |url| format!("{name}={url}"))
    });
    let members = members.collect::<Vec<_>>().join(",");
    format!(
        "Member {:16x} added{role} to cluster {cluster:16x}\n\nETCD_NAME={name:?}\n\
         ETCD_INITIAL_CLUSTER={members:?}\nETCD_INITIAL_ADVERTISE_PEER_URLS={peer_urls:?}\n\
         ETCD_INITIAL_CLUSTER_STATE=\"existing\"\n",
        added.id
    )
}
