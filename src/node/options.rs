//! Translates the configuration into the options of the server and its services.

use std::net::{SocketAddr, ToSocketAddrs, UdpSocket};
use std::sync::Arc;

use castd_common::ETCD_VERSION;
use rustix::io::Errno;

use crate::api::http::HttpOptions;
use crate::auth::{JwtKey, Passwords, Tokens};
use crate::config::{Config, MetricsDetail, TokenKind, Url};
use crate::memory::MemoryMonitor;
use crate::resources::plan::Plan;
use crate::server::{Endpoint, ServerOptions};
use crate::services::ServiceOptions;

/// Builds the server's options from the configuration and from the budgets in `plan`.
///
/// # Errors
/// When the host of a listen URL cannot be resolved, or the key for JWT tokens cannot be loaded.
pub(crate) fn server_options(
    config: &Config,
    plan: &Plan,
    memory: &MemoryMonitor,
) -> Result<ServerOptions, String> {
    let to_usize = |limit: u64| usize::try_from(limit).unwrap_or(usize::MAX);
    let keepalive_interval = config.keepalive.interval;
    Ok(ServerOptions {
        services: ServiceOptions {
            limits: Arc::default(),
            is_audited: config.audit_log.is_some(),
            version: ETCD_VERSION.to_owned(),
            max_request_bytes: to_usize(config.max_request_bytes),
            backups_max: plan.backups,
            memory: memory.clone(),
            max_txn_ops: to_usize(config.max_txn_ops),
            election_timeout: config.election_timeout(),
            slow_request: config.warning_unary_request_duration,
            slow_apply: config.warning_apply_duration,
            traces: None,
            extensive_metrics: config.metrics == MetricsDetail::Extensive,
            accepts_certificates: config.tls.client.client_cert_auth,
            tokens: Arc::new(tokens(&config.auth.tokens)?),
            passwords: Arc::new(Passwords::with_limits(config.auth.bcrypt_cost, plan.logins)),
        },
        http: HttpOptions {
            cors_origins: config.cors_origins.clone(),
            host_whitelist: config.host_whitelist.clone(),
            enable_gateway: config.enable_grpc_gateway,
            enable_v2: config.enable_v2,
            enable_pprof: config.enable_pprof,
        },
        client: endpoints(&config.listen.client_urls)?,
        client_http: endpoints(&config.listen.client_http_urls)?,
        metrics: endpoints(&config.listen.metrics_urls)?,
        peer: endpoints(&config.listen.peer_urls)?,
        reuse_port: config.listen.reuse_port,
        stream_window_bytes: plan.stream_window_bytes,
        max_concurrent_streams: config.max_concurrent_streams,
        keepalive_interval: (!keepalive_interval.is_zero()).then_some(keepalive_interval),
        keepalive_timeout: config.keepalive.timeout,
        keepalive_min_time: config.keepalive.min_time,
        ..ServerOptions::default()
    })
}

/// Sets up the configured kind of auth tokens. For JWT, this loads the key.
fn tokens(kind: &TokenKind) -> Result<Tokens, String> {
    Ok(match kind {
        TokenKind::Simple => Tokens::Simple,
        TokenKind::Jwt(options) => Tokens::Jwt(JwtKey::load(options)?),
        TokenKind::Disabled => Tokens::Disabled,
    })
}

/// Converts listen URLs to the endpoints to bind. One URL may resolve to several endpoints.
fn endpoints(urls: &[Url]) -> Result<Vec<Endpoint>, String> {
    let mut all = Vec::new();
    for url in urls {
        let endpoints = match url.socket_path() {
            Some(path) => vec![Endpoint::Unix(path)],
            None => tcp_endpoints(url)?,
        };
        for endpoint in endpoints {
            all.push(if url.scheme().is_tls() {
                Endpoint::Tls(Box::new(endpoint))
            } else {
                endpoint
            });
        }
    }
    Ok(all)
}

/// Resolves the host of a listen URL, and keeps only the addresses that this machine has. For
/// example, `localhost` may resolve to an IPv4 and an IPv6 address, but some containers have only
/// one of the two.
fn tcp_endpoints(url: &Url) -> Result<Vec<Endpoint>, String> {
    let port = url.port().unwrap_or_default();
    let failed = |reason: &str| format!("cannot listen on {}: {reason}", url.as_str());
    let addresses = (castd_tls::decode_zone(url.host()), port)
        .to_socket_addrs()
        .map_err(|error| failed(&error.to_string()))?;
    let mut addresses: Vec<_> = addresses.collect();
    addresses.dedup();
    if addresses.is_empty() {
        return Err(failed("the host has no address"));
    }
    Ok(retain_local(addresses).into_iter().map(Endpoint::Tcp).collect())
}

/// Keeps only the addresses that belong to this machine. If no address does, keeps them all, so
/// that the later attempt to bind them fails with a useful error.
fn retain_local(mut addresses: Vec<SocketAddr>) -> Vec<SocketAddr> {
    if addresses.iter().any(is_local) {
        addresses.retain(is_local);
    }
    addresses
}

/// Whether this machine has the IP address. Tests this by binding a UDP socket to the address.
fn is_local(address: &SocketAddr) -> bool {
    let Err(error) = UdpSocket::bind((address.ip(), 0)) else { return true };
    let has_code = |errno: Errno| error.raw_os_error() == Some(errno.raw_os_error());
    let is_address_missing = has_code(Errno::ADDRNOTAVAIL) || has_code(Errno::AFNOSUPPORT);
    !is_address_missing
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn foreign_addresses_are_removed_unless_all_are_foreign() {
        let local: SocketAddr = "127.0.0.1:2380".parse().unwrap();
        // This address is reserved for documentation, so the test machine does not have it.
        let foreign: SocketAddr = "192.0.2.1:2380".parse().unwrap();
        assert_eq!(retain_local(vec![foreign, local]), [local]);
        assert_eq!(retain_local(vec![foreign]), [foreign], "binding it must fail with its name");
    }
}
