//! The command `grpc-proxy start`. The proxy serves many clients while sending few requests to the
//! cluster.
//!
//! Clients that watch the same keys share one watch of the cluster. Serializable reads are cached
//! for a second. Other responses are passed on without decoding them. The proxy passes each
//! client's auth token on to the member, and shares nothing between clients with different tokens.

mod cache;
mod caller;
mod cluster;
mod keys;
mod lease;
mod metrics;
mod options;
mod outgoing;
mod pages;
mod replies;
mod serve;
mod tls;
mod watch;
mod wire;

use std::net::TcpListener;
use std::sync::Arc;
use std::sync::atomic::AtomicI64;
use std::time::Duration;

use castd_client::{ClientBuilder, ClientOptions};
use castd_common::cli::{Failure, Security};
use castd_tls::Certificate;

use super::{listen, termination};
use crate::api::http::profile_routes;
use crate::memory::{ClientBudget, ProxyPools};
use crate::resources::descriptors::max_proxy_connections;
use crate::server::{Listeners, Role, ServerOptions, Tls, serve_with};
use crate::services::MESSAGE_OVERHEAD_BYTES;
use cache::ReadCache;
use cluster::{Advertised, sync_endpoints};
use metrics::Metrics;
pub(super) use options::Options;
use options::{CONNECT_TIMEOUT, or_default_timeout};
use replies::Replies;
use serve::Proxy;
use tls::acceptor;
use watch::{Log, WatchHub};
use wire::Prefix;

/// How long a KV, `LeaseGrant` or `LeaseRevoke` request waits for a connection while no member can
/// be reached.
const CONNECTION_WAIT: Duration = Duration::from_secs(5);

/// Runs the gRPC proxy until the process receives a termination signal.
pub(super) async fn run(mut options: Options, open_files: Option<u64>) -> Result<(), Failure> {
    options.drop_empty_values();
    options.check()?;

    let upstream = upstream_options(&options).await?;
    let server_options = ServerOptions {
        keepalive_interval: Some(options.grpc_keepalive_interval).filter(|it| !it.is_zero()),
        keepalive_timeout: or_default_timeout(options.grpc_keepalive_timeout),
        keepalive_min_time: options.grpc_keepalive_min_time,
        max_connections: max_proxy_connections(open_files, upstream.endpoints.len()),
        ..ServerOptions::default()
    };
    let memory = &server_options.services.memory;
    let client = ClientBuilder::from(upstream.clone()).connect_lazy();
    let client = client.map_err(|error| failure(error.to_string()))?;
    let tls = acceptor(&options, &["h2", "http/1.1"])?;

    let budget = ClientBudget::of_proxy(server_options.max_connections.clients, tls.is_some());
    let limit = memory.limit_clients(budget);
    let request_bytes_max = options.request_bytes_max() + MESSAGE_OVERHEAD_BYTES;
    let pools = ProxyPools::new(memory.pools(), budget, request_bytes_max);
    let log = Log::new(Arc::clone(&pools));
    log.resize(memory.usage());
    let resized_log = Arc::clone(&log);
    let owns_allocator = true;
    let _monitoring = memory.start(owns_allocator, move |usage| resized_log.resize(usage))?;

    let advertised = Advertised {
        url: options.advertise_client_url.clone(),
        prefix: options.resolver_prefix.clone(),
        ttl: options.resolver_ttl,
    };
    let metrics = Arc::new(Metrics::new(memory)?);
    let replies = Replies { prefix: Prefix::new(&options.namespace), log };
    let proxy = Arc::new(Proxy {
        waiting_client: client.wait_for_connection(CONNECTION_WAIT),
        cache: ReadCache::new(pools.cache.clone()).into(),
        ordered_revision: options.experimental_serializable_ordering.then(AtomicI64::default),
        watches: Arc::new(WatchHub {
            client: client.clone(),
            prefix: replies.prefix.clone(),
            log: Arc::clone(&replies.log),
            metrics: Arc::clone(&metrics),
            notifies_all: options.watch_progress_for_all,
            response_bytes_max: options.response_bytes_max(),
            streams: Default::default(),
        }),
        metrics,
        profiles: options.enable_pprof.then(|| profile_routes(memory.clone())),
        logs_calls: options.experimental_enable_grpc_logging,
        client: client.clone(),
        upstream,
        advertised,
        request_bytes_max,
        replies,
        pools,
    });

    let listener = listen(&options.listen_addr).await?;
    let address = listener.local_addr()?;
    tracing::info!(%address, "listening for gRPC proxy client requests");
    let mut listeners = Listeners::default();
    // This role limits pings also with TLS. The proxy serves its pages in any role.
    listeners.add(Role::GrpcOnly, listener, tls);
    if let Some((listener, tls)) = metrics_listener(&options).await? {
        listeners.add(Role::Metrics, listener, tls);
    }
    let _server =
        serve_with(Arc::clone(&proxy), listeners, &proxy.metrics.registry, &server_options)?;
    tracing::info!({ %address, "client-connections-max" = limit.connections, "client-connections-limited-by" = limit.cause() }, "started gRPC proxy");
    castd_common::os::notify_ready();
    tokio::select! {
        () = sync_endpoints(&proxy.client, options.endpoints_auto_sync_interval) => Ok(()),
        () = proxy.advertised.register(proxy.in_namespace(&client)) => Ok(()),
        never = proxy.watches.inform_periodically() => never,
        ended = termination() => {
            proxy.watches.inform_before_stop().await;
            Ok(ended?)
        }
    }
}

/// Builds the options for the proxy's own connections to the members.
async fn upstream_options(options: &Options) -> Result<ClientOptions, Failure> {
    let endpoints = options.servers.discover().await?;
    // Refuse a certificate with a common name. Members would take that name as a user name, and
    // every client of the proxy would act as that user.
    if let Some(path) = &options.cert {
        let certificate = Certificate::load(path)?;
        if !certificate.common_name.is_empty() {
            let text = format!("cert has non empty Common Name ({})", certificate.common_name);
            return Err(failure(format!("{text}: {}", path.display())));
        }
    }
    let security = Security {
        cert: options.cert.as_ref(),
        key: options.key.as_ref(),
        cacert: options.cacert.as_ref(),
        skip_verification: options.insecure_skip_tls_verify,
        // Endpoints without a scheme use TLS only if one of the settings above is given.
        is_insecure: true,
    };
    Ok(ClientOptions {
        tls: security.connector(&endpoints).map_err(|error| failure(error.text))?,
        endpoints,
        connect_timeout: CONNECT_TIMEOUT,
        keepalive_interval: options.dial_keepalive_time,
        keepalive_timeout: or_default_timeout(options.dial_keepalive_timeout),
        keepalive_while_idle: options.permit_without_stream,
        max_response_bytes: options.response_bytes_max(),
        ..ClientOptions::default()
    })
}

/// Binds `--metrics-addr`, if that flag is set. Returns the listener, and a TLS acceptor if the URL
/// is `https`.
async fn metrics_listener(
    options: &Options,
) -> Result<Option<(TcpListener, Option<Tls>)>, Failure> {
    let Some(url) = &options.metrics_addr else { return Ok(None) };
    let (address, tls) = match url.split_once("://") {
        Some(("http", address)) => (address, None),
        Some(("https", address)) => (address, acceptor(options, &["http/1.1"])?),
        _ => {
            return Err(failure(format!(
                "cannot parse --metrics-addr {url:?}: no http:// or https://"
            )));
        }
    };
    if tls.is_none() && url.starts_with("https") {
        let text =
            format!("cannot listen on TLS for {address}: --key-file and --cert-file are missing");
        return Err(failure(text));
    }
    Ok(Some((listen(address).await?, tls)))
}

/// An error that ends the proxy with exit code 1.
fn failure(text: impl Into<String>) -> Failure {
    Failure::new(1, text)
}
