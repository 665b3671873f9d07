//! Begins and ends faults.

use std::sync::atomic::Ordering;
use std::time::Duration;

use castd_proto::etcdserverpb::PutRequest;
use rand::rngs::SmallRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use rustix::process::Signal;
use tokio::time::Instant;

use super::replace::{lose_disk, replace_member};
use super::{FaultKind, PlannedFault, STEP_TIMEOUT, retry, slow_writes, swap};

use crate::cluster::Cluster;
use crate::cluster::network::Link;
use crate::cluster::requests::READ_TIMEOUT;
use crate::error::LoadError;

/// Large puts while a disk is full. Members reserve up to 64 MiB for their log.
const LARGE_PUTS: usize = 100;
/// Below the 1.5 MiB that a request may have.
const LARGE_VALUE_BYTES: usize = 1 << 20;
const LARGE_PUTS_TIMEOUT: Duration = Duration::from_secs(15);

/// An active fault.
#[derive(Debug)]
pub(crate) struct ActiveFault {
    /// Its kind and the affected members.
    pub(crate) text: String,
    undo: Undo,
}

/// How a fault ends.
#[derive(Debug)]
enum Undo {
    Nothing,
    HealNetwork,
    Start(Vec<usize>),
    Continue(usize),
    FreeDisk(usize),
    WaitForDisk(usize),
    RestoreData,
}

/// Begins a fault. An error says that it could not be injected, or that the cluster refuses a
/// change of membership.
pub(crate) async fn begin(
    cluster: &mut Cluster,
    planned: &PlannedFault,
) -> Result<ActiveFault, LoadError> {
    let mut random = SmallRng::seed_from_u64(planned.seed);
    let kind = planned.kind;
    let leader = match kind {
        FaultKind::PartitionLeader
        | FaultKind::KillLeader
        | FaultKind::PauseLeader
        | FaultKind::TermLeader
        | FaultKind::MoveLeader => cluster.leader().await,
        // Half of the disk faults affect a leader.
        FaultKind::DiskFull | FaultKind::DiskStall if random.random() => cluster.leader().await,
        _ => None,
    };
    let target = leader.unwrap_or_else(|| random.random_range(0..cluster.len()));
    let name = cluster.name(target).to_owned();
    let (text, undo) = match kind {
        _ if kind.needs_network() => {
            (change_network(cluster, kind, target, &mut random)?, Undo::HealNetwork)
        }
        FaultKind::KillMajority => {
            let mut members = shuffled(cluster.voters(), &mut random);
            members.truncate(cluster.voters() / 2 + 1);
            kill(cluster, members).await?
        }
        FaultKind::KillAll => kill_all(cluster).await?,
        FaultKind::TermOne | FaultKind::TermLeader => terminate(cluster, target).await?,
        FaultKind::PauseShort | FaultKind::PauseLong | FaultKind::PauseLeader => {
            cluster.set_paused(target, true).await?;
            (name, Undo::Continue(target))
        }
        FaultKind::RollingRestart => (rolling_restart(cluster).await?, Undo::Nothing),
        FaultKind::MoveLeader => (move_leader(cluster, target, &mut random).await, Undo::Nothing),
        FaultKind::DiskFull => {
            fill_disk(cluster, target).await?;
            (name, Undo::FreeDisk(target))
        }
        FaultKind::DiskStall => {
            let duration = planned.duration;
            cluster.allow_exit(target);
            cluster.on(target, move |host| host.disk()?.stall(duration)).await?;
            (name, Undo::WaitForDisk(target))
        }
        FaultKind::ReplaceMember => {
            (replace_member(cluster, target % cluster.voters()).await?, Undo::Nothing)
        }
        FaultKind::LoseDisk => {
            let mut members = (target..cluster.len()).chain(0..target);
            let member = members.find(|it| cluster.program(*it).can_join()).unwrap_or(target);
            (lose_disk(cluster, member).await?, Undo::Nothing)
        }
        FaultKind::SwapProgram => {
            let order = shuffled(cluster.len(), &mut random);
            (swap::trade(cluster, &order).await?, Undo::Nothing)
        }
        FaultKind::SlowWrites => (slow_writes::run(cluster, target).await?, Undo::Nothing),
        FaultKind::Sabotage => (save_data(cluster).await?, Undo::RestoreData),
        _ => kill(cluster, vec![target]).await?,
    };
    Ok(ActiveFault { text: format!("{}: {text}", kind.name()), undo })
}

/// Ends a fault. Returns its description.
pub(crate) async fn end(cluster: &mut Cluster, fault: ActiveFault) -> Result<String, LoadError> {
    let mut text = fault.text;
    match fault.undo {
        Undo::Nothing => {}
        Undo::HealNetwork => {
            if let Some(network) = cluster.network() {
                network.links().heal();
            }
        }
        Undo::Start(members) => {
            for member in members {
                cluster.start(member).await?;
            }
        }
        Undo::Continue(member) => cluster.set_paused(member, false).await?,
        Undo::FreeDisk(member) => {
            cluster.on(member, |host| host.disk()?.free()).await?;
            text.push_str(restart_if_exited(cluster, member).await?);
        }
        Undo::WaitForDisk(member) => {
            cluster.on(member, |host| host.disk()?.wait_stall()).await?;
            text.push_str(restart_if_exited(cluster, member).await?);
        }
        Undo::RestoreData => {
            kill_all(cluster).await?;
            for member in 0..cluster.len() {
                cluster.on(member, |host| host.restore_data()).await?;
            }
            cluster.start_all().await?;
        }
    }
    Ok(text)
}

/// Fills a member's disk, then writes more than members reserve for their logs, until this one
/// exits.
async fn fill_disk(cluster: &mut Cluster, member: usize) -> Result<(), LoadError> {
    cluster.allow_exit(member);
    cluster.on(member, |host| host.disk()?.fill()).await?;
    let deadline = Instant::now() + LARGE_PUTS_TIMEOUT;
    // This key has no watchers.
    let key = "large".into();
    let value = vec![b'x'; LARGE_VALUE_BYTES].into();
    let put = PutRequest { key, value, ..PutRequest::default() };
    for _ in 0..LARGE_PUTS {
        let is_running = cluster.on(member, |host| host.is_running()).await?;
        if !is_running || Instant::now() > deadline {
            break;
        }
        // The put only has to reach the logs.
        let _ = cluster.root_session(member + 1, READ_TIMEOUT).call(&put).await;
    }
    Ok(())
}

/// After a disk fault. Returns what the member did.
async fn restart_if_exited(
    cluster: &mut Cluster,
    member: usize,
) -> Result<&'static str, LoadError> {
    if cluster.on(member, |host| host.is_running()).await? {
        cluster.end_disk_fault(member);
        return Ok(", which continued");
    }
    cluster.start(member).await?;
    Ok(", which exited and was restarted")
}

fn shuffled(count: usize, random: &mut SmallRng) -> Vec<usize> {
    let mut members: Vec<usize> = (0..count).collect();
    members.shuffle(random);
    members
}

fn names(cluster: &Cluster, members: &[usize]) -> String {
    members.iter().map(|member| cluster.name(*member)).collect::<Vec<_>>().join(" ")
}

fn change_network(
    cluster: &Cluster,
    kind: FaultKind,
    target: usize,
    random: &mut SmallRng,
) -> Result<String, LoadError> {
    let no_network = || LoadError::Usage("this fault needs a network of namespaces".into());
    let links = cluster.network().ok_or_else(no_network)?.links();
    // The last node is that of the clients.
    let members = cluster.len();
    let nodes = links.nodes();
    let apply = |is_affected: &dyn Fn(usize, usize) -> bool, change: &dyn Fn(&Link)| {
        for (from, to) in (0..nodes).flat_map(|from| (0..nodes).map(move |to| (from, to))) {
            if from != to && is_affected(from, to) {
                change(links.get(from, to));
            }
        }
    };
    let between_members = |from: usize, to: usize| from < members && to < members;
    let cut = |is_affected: &dyn Fn(usize, usize) -> bool| {
        apply(&|from, to| between_members(from, to) && is_affected(from, to), &|link| {
            link.is_cut.store(true, Ordering::Relaxed);
        });
    };
    let order = shuffled(members, random);
    let name = cluster.name(target).to_owned();
    match kind {
        FaultKind::Isolate => {
            apply(&|from, to| from == target || to == target, &|link| {
                link.is_cut.store(true, Ordering::Relaxed);
            });
            Ok(name)
        }
        FaultKind::CutIn => {
            cut(&|_, to| to == target);
            Ok(name)
        }
        FaultKind::CutOut => {
            cut(&|from, _| from == target);
            Ok(name)
        }
        FaultKind::PartitionSplit => {
            let minority = &order[..(members - 1) / 2];
            cut(&|from, to| minority.contains(&from) != minority.contains(&to));
            Ok(format!("{} from the others", names(cluster, minority)))
        }
        FaultKind::Bridge => {
            let middle = order[0];
            let half = &order[1..1 + (members - 1) / 2];
            cut(&|from, to| {
                from != middle && to != middle && half.contains(&from) != half.contains(&to)
            });
            let middle = cluster.name(middle);
            let half = names(cluster, half);
            Ok(format!("{half} from the others except {middle}"))
        }
        FaultKind::Loss | FaultKind::Delay => {
            let all_links = random.random_bool(0.5);
            let clients = random.random_bool(0.3);
            let loss_permille = random.random_range(10..=300);
            let delay_ms = random.random_range(10..=200);
            let is_loss = kind == FaultKind::Loss;
            let is_affected = |from, to| {
                (clients || between_members(from, to))
                    && (all_links || from == target || to == target)
            };
            apply(&is_affected, &|link| {
                if is_loss {
                    link.loss_permille.store(loss_permille, Ordering::Relaxed)
                } else {
                    link.delay_ms.store(delay_ms, Ordering::Relaxed)
                }
            });
            let amount = if is_loss {
                format!("{:.1} %", f64::from(loss_permille) / 10.0)
            } else {
                format!("{delay_ms} ms")
            };
            let place = if all_links { "all links" } else { name.as_str() };
            let and_clients = if clients { ", clients too" } else { "" };
            Ok(format!("{amount} on {place}{and_clients}"))
        }
        _ => {
            cut(&|from, to| (from == target) != (to == target));
            Ok(name)
        }
    }
}

async fn kill(cluster: &mut Cluster, members: Vec<usize>) -> Result<(String, Undo), LoadError> {
    cluster.stop(&members, Signal::KILL).await?;
    Ok((names(cluster, &members), Undo::Start(members)))
}

async fn kill_all(cluster: &mut Cluster) -> Result<(String, Undo), LoadError> {
    kill(cluster, (0..cluster.len()).collect()).await
}

/// Copies the data of all members, from the same moment.
async fn save_data(cluster: &mut Cluster) -> Result<String, LoadError> {
    kill_all(cluster).await?;
    for member in 0..cluster.len() {
        cluster.on(member, |host| host.save_data()).await?;
    }
    cluster.start_all().await?;
    // Data has to be written before it can be lost.
    cluster.wait_serving(STEP_TIMEOUT).await?;
    Ok("all members lose what is written until the end of this fault".to_owned())
}

async fn terminate(cluster: &mut Cluster, member: usize) -> Result<(String, Undo), LoadError> {
    let time = cluster.stop(&[member], Signal::TERM).await?;
    let text = format!("{}, exited after {} ms", cluster.name(member), time.as_millis());
    Ok((text, Undo::Start(vec![member])))
}

async fn rolling_restart(cluster: &mut Cluster) -> Result<String, LoadError> {
    let start = Instant::now();
    for member in 0..cluster.len() {
        terminate(cluster, member).await?;
        cluster.start(member).await?;
        retry(async || cluster.revision(member).await).await.map_err(|failure| {
            cluster.error(member, &format!("does not serve after a restart: {failure}"))
        })?;
    }
    Ok(format!("all members, in {:.1} s", start.elapsed().as_secs_f64()))
}

async fn move_leader(cluster: &Cluster, leader: usize, random: &mut SmallRng) -> String {
    let to = (leader + random.random_range(1..cluster.voters().max(2))) % cluster.voters();
    let moved = cluster.move_leader(leader, to).await;
    let from = cluster.name(leader);
    let to = cluster.name(to);
    match moved {
        Ok(()) => format!("{from} to {to}"),
        Err(failure) => format!("{from} to {to} failed: {failure}"),
    }
}
