//! `lease`: creates, renews and revokes leases.

use castd_common::cli::{Failure, Format};
use castd_common::outln;
use castd_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveResponse, LeaseLeasesRequest, LeaseRevokeRequest,
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};

use super::Context;
use super::args::{Global, Lease};
use super::connect::{BAD_CONNECTION, describe, in_parentheses};
use super::keys::{parse_lease, parse_number};

pub(super) async fn run(global: &Global, command: Lease) -> Result<(), Failure> {
    match command {
        Lease::Grant { args } => {
            let [ttl] = &args[..] else {
                return Err(Failure::bad_arguments("lease grant command needs TTL argument"));
            };
            let bad = |error| Failure::bad_arguments(format!("bad TTL ({error})"));
            let ttl = parse_number(ttl).map_err(bad)?;
            let context = Context::new(global).await?;
            let granted = context.connection.call(LeaseGrantRequest { ttl, id: 0 }).await;
            let response = granted.map_err(|failure| {
                Failure::new(1, format!("failed to grant lease {}", in_parentheses(&failure)))
            })?;
            context.printer.print(&response, || {
                format!("lease {:016x} granted with TTL({}s)\n", response.id, response.ttl)
            })
        }
        Lease::Revoke { args } => {
            let id = id(&args, "lease revoke command needs 1 argument")?;
            let context = Context::new(global).await?;
            let revoked = context.connection.call(LeaseRevokeRequest { id }).await;
            let response = revoked.map_err(|failure| {
                Failure::new(1, format!("failed to revoke lease {}", in_parentheses(&failure)))
            })?;
            context.printer.print(&response, || format!("lease {id:016x} revoked\n"))
        }
        Lease::Timetolive { keys, args } => {
            let id = id(&args, "lease timetolive command needs lease ID as argument")?;
            let context = Context::new(global).await?;
            let found = context.connection.call(LeaseTimeToLiveRequest { id, keys }).await;
            let response = found.map_err(bad_connection)?;
            context.printer.print(&response, || time_to_live(&response, keys))
        }
        Lease::List => {
            let context = Context::new(global).await?;
            let listed = context.connection.call(LeaseLeasesRequest {}).await;
            let response = listed.map_err(bad_connection)?;
            context.printer.print(&response, || {
                let ids = response.leases.iter().map(|lease| format!("{:016x}\n", lease.id));
                format!("found {} leases\n{}", response.leases.len(), ids.collect::<String>())
            })
        }
        Lease::KeepAlive { once, args } => {
            let id = id(&args, "lease keep-alive command needs lease ID as argument")?;
            keep_alive(&Context::new(global).await?, id, once).await
        }
    }
}

fn id(args: &[String], missing: &str) -> Result<i64, Failure> {
    let [id] = args else { return Err(Failure::bad_arguments(missing)) };
    parse_lease(id).map_err(|error| {
        Failure::bad_arguments(format!("bad lease ID arg ({error}), expecting ID in Hex"))
    })
}

fn bad_connection(failure: Failure) -> Failure {
    Failure::new(BAD_CONNECTION, failure.text)
}

fn time_to_live(response: &LeaseTimeToLiveResponse, keys: bool) -> String {
    let LeaseTimeToLiveResponse { id, ttl, granted_ttl, .. } = response;
    if *granted_ttl == 0 && *ttl == -1 {
        return format!("lease {id:016x} already expired\n");
    }
    let text = format!("lease {id:016x} granted with TTL({granted_ttl}s), remaining({ttl}s)");
    if !keys {
        return text + "\n";
    }
    let keys: Vec<_> = response.keys.iter().map(|key| String::from_utf8_lossy(key)).collect();
    format!("{text}, attached keys([{}])\n", keys.join(" "))
}

async fn keep_alive(context: &Context, id: i64, once: bool) -> Result<(), Failure> {
    let failed = |status: tonic::Status| Failure::new(BAD_CONNECTION, describe(&status));
    let print = |response: &LeaseKeepAliveResponse| {
        context.printer.print(response, || {
            format!("lease {:016x} keepalived with TTL({})\n", response.id, response.ttl)
        })
    };
    if once {
        let response = context.connection.client.keep_alive_once(id).await.map_err(failed)?;
        if response.ttl <= 0 {
            return Err(Failure::new(BAD_CONNECTION, "etcdserver: requested lease not found"));
        }
        return print(&response);
    }
    let mut renewals = context.connection.client.keep_alive(id);
    while let Some(response) = renewals.next().await.map_err(failed)? {
        print(&response)?;
    }
    if context.printer.format == Format::Simple {
        outln!("lease {id:016x} expired or revoked.")?;
    }
    Ok(())
}
