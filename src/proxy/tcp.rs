//! `gateway start`: forwards each TCP connection to a member that accepts it.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use castd_client::srv::{self, Target};
use castd_common::cli::{Failure, non_empty, parse_go_duration};
use castd_common::logging::Json;
use castd_tls::{Connector, TlsOptions};
use clap::Args;
use rand::RngExt;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncWriteExt, copy};
use tokio::net::{TcpListener, TcpStream};

use super::{Servers, listen, termination};
use crate::server::{ACCEPT_BACKOFF, set_tcp_options};

/// Timeout for connecting to a member.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// TCP keep-alive probes start after a connection has been idle for this long, and repeat at the
/// same interval. etcd's gateway uses the same value.
const KEEPALIVE: Duration = Duration::from_secs(15);

#[derive(Args, Debug)]
pub(super) struct Options {
    /// The address to listen on.
    #[arg(long, default_value = "127.0.0.1:23790")]
    listen_addr: String,
    #[command(flatten)]
    servers: Servers,
    /// File with CA certificates. A member found in SRV records is ignored if these CAs do not
    /// verify its certificate.
    #[arg(long)]
    trusted_ca_file: Option<PathBuf>,
    /// How long to wait before trying an unreachable member again.
    #[arg(long, default_value = "1m", value_parser = parse_go_duration)]
    retry_delay: Duration,
}

/// A member to which connections are forwarded.
struct Member {
    address: String,
    /// The priority from the SRV record. Members with a lower number are preferred.
    priority: u16,
    weight: u16,
    /// Whether new connections may go to this member. After a failed attempt to connect, it is
    /// false until `--retry-delay` has passed.
    is_active: AtomicBool,
}

struct Gateway {
    members: Vec<Member>,
    /// The round-robin counter for members without weights.
    next: AtomicUsize,
    retry_delay: Duration,
}

/// Runs the gateway until SIGINT or SIGTERM arrives.
pub(super) async fn run(options: Options) -> Result<(), Failure> {
    let gateway = Arc::new(Gateway {
        members: members(&options).await?,
        next: AtomicUsize::new(0),
        retry_delay: options.retry_delay,
    });
    let listener = TcpListener::from_std(listen(&options.listen_addr).await?)?;
    let addresses: Vec<&str> = gateway.members.iter().map(|member| &member.address[..]).collect();
    let address = listener.local_addr()?;
    let endpoints = Json::of(&addresses);
    tracing::info!(%address, endpoints = endpoints.field(), "ready to proxy client requests");
    castd_common::os::notify_ready();
    let forward = |client| {
        let gateway = Arc::clone(&gateway);
        async move { gateway.forward(client).await }
    };
    tokio::select! {
        () = accept(listener, forward) => Ok(()),
        ended = termination() => Ok(ended?),
    }
}

/// Accepts connections forever, and runs `serve` for each connection in a separate task.
async fn accept<F>(listener: TcpListener, serve: impl Fn(TcpStream) -> F)
where
    F: Future<Output = ()> + Send + 'static,
{
    loop {
        match listener.accept().await {
            Ok((socket, _)) => {
                // This call fails if the connection is already closed. The error is ignored,
                // because the first read detects a closed connection too.
                let _ = set_tcp_options(&socket);
                tokio::spawn(serve(socket));
            }
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection");
                tokio::time::sleep(ACCEPT_BACKOFF).await;
            }
        }
    }
}

/// Returns the members to forward to. They come from DNS SRV records if `--discovery-srv` is set,
/// and otherwise from `--endpoints`.
async fn members(options: &Options) -> Result<Vec<Member>, Failure> {
    let servers = &options.servers;
    let new_member = |address, priority, weight| Member {
        address,
        priority,
        weight,
        is_active: AtomicBool::new(true),
    };
    let Some(domain) = servers.domain() else {
        let parse_endpoint = |endpoint: &String| {
            // Remove the scheme, such as `http://`, if the endpoint has one.
            let address = endpoint.split_once("://").map_or(&endpoint[..], |(_, address)| address);
            let address = address.trim_end_matches('/');
            match address.rsplit_once(':') {
                Some((_, port)) if port.parse::<u16>().is_ok() => {
                    Ok(new_member(address.to_owned(), 0, 0))
                }
                _ => Err(Failure::new(1, format!("endpoint {endpoint:?} has no port"))),
            }
        };
        return servers.endpoints.iter().map(parse_endpoint).collect();
    };
    let found = srv::client_targets(domain, &servers.discovery_srv_name).await;
    let targets = found.map_err(|error| Failure::new(1, error))?;
    let mut members = Vec::new();
    for (scheme, Target { host, port, priority, weight, .. }) in targets {
        let address = format!("{host}:{port}");
        if scheme == "http" && !servers.insecure_discovery {
            tracing::warn!(address, "ignoring a discovered endpoint without TLS");
        } else if let Err(error) = check_certificate(options, scheme, &address).await {
            tracing::warn!(address, %error, "ignoring an endpoint that is not trusted");
        } else {
            members.push(new_member(address, priority, weight));
        }
    }
    if members.is_empty() { Err(Failure::new(1, "no endpoints found")) } else { Ok(members) }
}

/// Connects to a member, and verifies its certificate against `--trusted-ca-file`. Skips the check
/// if that flag is not set, or the member does not use TLS.
async fn check_certificate(options: &Options, scheme: &str, address: &str) -> Result<(), String> {
    let trusted_ca = non_empty(options.trusted_ca_file.as_ref()).cloned();
    if trusted_ca.is_none() || scheme != "https" {
        return Ok(());
    }
    let tls_options = TlsOptions { trusted_ca, ..TlsOptions::default() };
    let connector = Connector::new(&tls_options)?;
    let connecting = castd_tls::connect(address, "h2", Some(&connector));
    let connected = tokio::time::timeout(CONNECT_TIMEOUT, connecting).await;
    let connected = connected.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
    connected.map(|_| ()).map_err(|error| error.to_string())
}

/// Copies bytes in both directions between a client and a member. Returns when the member closes
/// its connection, or when either connection fails.
async fn relay(mut client: TcpStream, mut server: TcpStream) -> io::Result<()> {
    let keepalive = TcpKeepalive::new().with_time(KEEPALIVE).with_interval(KEEPALIVE);
    for socket in [&client, &server] {
        SockRef::from(socket).set_tcp_keepalive(&keepalive)?;
    }
    let (mut from_client, mut to_client) = client.split();
    let (mut from_server, mut to_server) = server.split();
    let requests = async {
        copy(&mut from_client, &mut to_server).await?;
        // The client has stopped sending, but may still wait for a response, so the relay
        // continues. However, the client may also have given up because the member is unreachable.
        // For that case, set a timeout that ends the connection to the member.
        SockRef::from(to_server.as_ref()).set_tcp_user_timeout(Some(CONNECT_TIMEOUT))?;
        to_server.shutdown().await
    };
    tokio::select! {
        Err(error) = requests => Err(error),
        copied = copy(&mut from_server, &mut to_client) => copied.map(drop),
    }
}

impl Gateway {
    /// Forwards a client's connection to a member. Tries one member after the other, and closes the
    /// client's connection if none can be reached.
    async fn forward(self: &Arc<Self>, client: TcpStream) {
        while let Some(member) = self.pick() {
            let connecting = castd_tls::connect_tcp(&member.address);
            let connected = tokio::time::timeout(CONNECT_TIMEOUT, connecting).await;
            match connected.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
                Ok(server) => {
                    // A connection error affects only this client, so it is ignored.
                    let _ = relay(client, server).await;
                    return;
                }
                Err(error) => self.deactivate(member, &error),
            }
        }
        tracing::warn!("closed a connection, because no endpoint can be reached");
    }

    /// Picks one of the active members that have the lowest priority number. The pick is random, in
    /// proportion to their weights. If all their weights are 0, the pick is round-robin.
    fn pick(&self) -> Option<&Member> {
        let active =
            || self.members.iter().filter(|member| member.is_active.load(Ordering::Relaxed));
        let best_priority = active().map(|member| member.priority).min()?;
        let candidates: Vec<&Member> =
            active().filter(|member| member.priority == best_priority).collect();
        let total_weight: u32 = candidates.iter().map(|member| u32::from(member.weight)).sum();
        if total_weight == 0 {
            let pick_count = self.next.fetch_add(1, Ordering::Relaxed);
            return candidates.get(pick_count % candidates.len()).copied();
        }
        let mut remaining_weight = rand::rng().random_range(0..total_weight);
        for member in candidates {
            let weight = u32::from(member.weight);
            if remaining_weight < weight {
                return Some(member);
            }
            remaining_weight -= weight;
        }
        None
    }

    /// Marks a member as inactive, and makes it active again after the retry delay.
    fn deactivate(self: &Arc<Self>, member: &Member, error: &io::Error) {
        let was_active = member.is_active.swap(false, Ordering::Relaxed);
        if !was_active {
            return;
        }
        let address = member.address.clone();
        let interval = self.retry_delay;
        tracing::warn!(address, ?interval, %error, "deactivated endpoint");
        let gateway = Arc::clone(self);
        tokio::spawn(async move {
            tokio::time::sleep(interval).await;
            if let Some(member) = gateway.members.iter().find(|member| member.address == address) {
                member.is_active.store(true, Ordering::Relaxed);
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn gateway(members: &[(&str, u16, u16)]) -> Gateway {
        let member = |(address, priority, weight): &(&str, u16, u16)| Member {
            address: (*address).to_owned(),
            priority: *priority,
            weight: *weight,
            is_active: AtomicBool::new(true),
        };
        let members = members.iter().map(member).collect();
        Gateway { members, next: AtomicUsize::new(0), retry_delay: Duration::ZERO }
    }

    fn picks(gateway: &Gateway, count: usize) -> Vec<&str> {
        (0..count).filter_map(|_| gateway.pick()).map(|member| &member.address[..]).collect()
    }

    #[test]
    fn members_of_best_priority_take_turns() {
        let gateway = gateway(&[("a", 1, 0), ("b", 1, 0), ("c", 2, 0)]);
        assert_eq!(picks(&gateway, 4), ["a", "b", "a", "b"]);
        gateway.members[0].is_active.store(false, Ordering::Relaxed);
        gateway.members[1].is_active.store(false, Ordering::Relaxed);
        assert_eq!(picks(&gateway, 1), ["c"]);
        gateway.members[2].is_active.store(false, Ordering::Relaxed);
        assert!(gateway.pick().is_none());
    }

    #[test]
    fn members_are_picked_by_weight() {
        let gateway = gateway(&[("a", 1, 1), ("b", 1, 9), ("never", 1, 0)]);
        let picks = picks(&gateway, 1000);
        let of_a = picks.iter().filter(|address| **address == "a").count();
        assert!((20..300).contains(&of_a) && !picks.contains(&"never"), "{of_a}");
    }
}
