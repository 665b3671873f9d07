//! Translates the configuration into the options of the server and its services.

use std::net::ToSocketAddrs;
use std::sync::Arc;

use castd_common::ETCD_VERSION;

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

fn endpoints(urls: &[Url]) -> Result<Vec<Endpoint>, String> {
    urls.iter().map(endpoint).collect()
}

/// The endpoint to bind for a listen URL.
fn endpoint(url: &Url) -> Result<Endpoint, String> {
    let plain = match url.socket_path() {
        Some(path) => Endpoint::Unix(path),
        None => (castd_tls::decode_zone(url.host()), url.port().unwrap_or_default())
            .to_socket_addrs()
            .and_then(castd_tls::listen_address)
            .map(Endpoint::Tcp)
            .map_err(|error| format!("cannot listen on {}: {error}", url.as_str()))?,
    };
    Ok(if url.scheme().is_tls() { Endpoint::Tls(Box::new(plain)) } else { plain })
}
