//! `alarm`, `defrag`, `move-leader`, `downgrade` and `upgrade`.

use std::time::Instant;

use castd_common::cli::{Failure, Progress};
use castd_common::go::GoDuration;
use castd_common::{errln, outln};
use castd_proto::UPGRADE_ACTION;
use castd_proto::etcdserverpb::downgrade_request::DowngradeAction;
use castd_proto::etcdserverpb::{
    AlarmRequest, AlarmResponse, AlarmType, DowngradeRequest, MoveLeaderRequest, StatusRequest,
    alarm_request::AlarmAction,
};

use super::Context;
use super::args::{Alarm, Downgrade, Global};
use super::connect::in_parentheses;
use super::endpoint::{endpoints, list_alarms};
use super::member::parse_id;

pub(super) async fn alarm(global: &Global, command: Alarm) -> Result<(), Failure> {
    let (name, args) = match &command {
        Alarm::List { args } => ("list", args),
        Alarm::Disarm { args } => ("disarm", args),
    };
    if !args.is_empty() {
        let text = format!("alarm {name} command accepts no arguments");
        return Err(Failure::bad_arguments(text));
    }
    let context = Context::new(global).await?;
    let response = match command {
        Alarm::List { .. } => context.connection.call(list_alarms()).await?,
        Alarm::Disarm { .. } => disarm_all(&context).await?,
    };
    context.printer.print(&response, || {
        let alarms = response.alarms.iter();
        let line = |member, alarm| format!("memberID:{member} alarm:{alarm} \n");
        alarms.map(|alarm| line(alarm.member_id, alarm.alarm().as_str_name())).collect()
    })
}

async fn disarm_all(context: &Context) -> Result<AlarmResponse, Failure> {
    let active = context.connection.call(list_alarms()).await?;
    let mut all = AlarmResponse::default();
    for alarm in active.alarms.into_iter().filter(|alarm| alarm.alarm() != AlarmType::None) {
        let request = AlarmRequest {
            action: AlarmAction::Deactivate.into(),
            member_id: alarm.member_id,
            alarm: alarm.alarm,
        };
        let response = context.connection.call(request).await?;
        all.header = response.header;
        all.alarms.extend(response.alarms);
    }
    Ok(all)
}

pub(super) async fn defragment(global: &Global, of_cluster: bool) -> Result<(), Failure> {
    let context = Context::new(global).await?;
    let mut has_failed = false;
    for endpoint in endpoints(&context, of_cluster).await? {
        let progress = Progress::spinner("defragmenting");
        let began = Instant::now();
        let result = async { context.servers.connect_to(&endpoint)?.defragment().await }.await;
        let took = GoDuration::from(began.elapsed());
        drop(progress);
        match result {
            Ok(()) => outln!("Finished defragmenting etcd member[{endpoint}]. took {took}")?,
            Err(error) => {
                has_failed = true;
                let text = in_parentheses(&error);
                errln!("Failed to defragment etcd member[{endpoint}]. took {took}. {text}");
            }
        }
    }
    if has_failed { Err(Failure::new(1, "")) } else { Ok(()) }
}

pub(super) async fn move_leader(global: &Global, args: &[String]) -> Result<(), Failure> {
    let [target] = args else {
        return Err(Failure::bad_arguments("move-leader command needs 1 argument"));
    };
    let target = parse_id(target).map_err(Failure::bad_arguments)?;
    let context = Context::new(global).await?;
    let endpoints = &context.servers.options.endpoints;
    for endpoint in endpoints {
        let connection = context.servers.connect_to(endpoint)?;
        let status = connection.call(StatusRequest {}).await?;
        let leader = status.leader;
        if status.header.unwrap_or_default().member_id == leader {
            let response = connection.call(MoveLeaderRequest { target_id: target }).await?;
            return context.printer.print(&response, || {
                format!("Leadership transferred from {leader:x} to {target:x}\n")
            });
        }
    }
    let text = format!("no leader endpoint given at [{}]", endpoints.join(" "));
    Err(Failure::bad_arguments(text))
}

pub(super) async fn downgrade(global: &Global, command: Downgrade) -> Result<(), Failure> {
    let version = |args: &[String]| match args {
        [] => Err(Failure::bad_arguments("TARGET_VERSION not provided")),
        [version] if version.is_empty() => {
            Err(Failure::bad_arguments("target version not provided"))
        }
        [version] => Ok(version.clone()),
        _ => Err(Failure::bad_arguments("too many arguments")),
    };
    let (name, action, version) = match &command {
        Downgrade::Validate { args } => ("validate", DowngradeAction::Validate, version(args)?),
        Downgrade::Enable { args } => ("enable", DowngradeAction::Enable, version(args)?),
        Downgrade::Cancel => ("cancel", DowngradeAction::Cancel, String::new()),
    };
    let context = Context::new(global).await?;
    let request = DowngradeRequest { action: action.into(), version };
    let response = context.connection.call(request).await?;
    context.printer.print(&response, || {
        format!("Downgrade {name} success, cluster version {}\n", response.version)
    })
}

pub(super) async fn upgrade(global: &Global, version: String) -> Result<(), Failure> {
    let context = Context::new(global).await?;
    let request = DowngradeRequest { action: UPGRADE_ACTION, version };
    let response = context.connection.call(request).await.map_err(|failure| {
        if failure.text.ends_with(&castd_proto::Error::UnknownMethod.to_string()) {
            Failure::new(1, "this endpoint runs etcd: name a member that runs castd")
        } else {
            failure
        }
    })?;
    context
        .printer
        .print(&response, || format!("Upgrade success, cluster version {}\n", response.version))
}
