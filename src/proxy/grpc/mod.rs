//! The command `grpc-proxy start`. The proxy serves many clients while sending few requests to the
//! cluster.
//!
//! Clients that watch the same keys share one watch of the cluster. Serializable reads are cached
//! for a second. All other requests are forwarded as they are. The proxy passes each client's auth
//! token on to the member, and shares nothing between clients with different tokens.

mod budget;
mod caller;
mod cluster;
mod delivery;
mod gate;
mod keys;
mod lease;
mod metrics;
mod namespace;
mod options;
mod ordering;
mod pages;
mod replies;
mod serve;
mod tls;
mod watch;

use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;

use castd_client::{ClientBuilder, ClientOptions, Namespace};
use castd_common::cli::{Failure, Security};
use castd_tls::Certificate;

use super::{listen, termination};
use crate::api::http::profile_routes;
use crate::memory::{ClientBudget, PROXY_CONNECTION_BYTES};
use crate::node::max_proxy_connections;
use crate::server::{Listeners, Role, ServerOptions, Tls, serve_with};
use budget::Budget;
use cluster::{Advertised, sync_endpoints};
use keys::Keys;
use lease::Leases;
use metrics::Metrics;
use options::CONNECT_TIMEOUT;
pub(super) use options::Options;
use ordering::ReadOrder;
use serve::Proxy;
use tls::acceptor;
use watch::WatchHub;

/// How long a KV, `LeaseGrant` or `LeaseRevoke` request waits for a connection while no member can
/// be reached.
const CONNECTION_WAIT: Duration = Duration::from_secs(5);

/// Runs the gRPC proxy until the process receives a termination signal.
pub(super) async fn run(mut options: Options, open_files: Option<u64>) -> Result<(), Failure> {
    options.drop_empty_values();
    options.warn_about_ignored();
    check_resolver_flags(&options)?;

    let upstream = upstream_options(&options).await?;
    let client = ClientBuilder::from(upstream.clone()).connect_lazy();
    let client = client.map_err(|error| failure(error.to_string()))?;
    let namespace = Namespace::new(options.namespace.clone());
    let advertised = Advertised {
        url: options.advertise_client_url.clone(),
        prefix: options.resolver_prefix.clone(),
        ttl: options.resolver_ttl,
    };
    let order = ReadOrder::new(options.experimental_serializable_ordering);
    let server_options = ServerOptions {
        max_concurrent_streams: options.max_concurrent_streams,
        keepalive_interval: Some(options.grpc_keepalive_interval).filter(|it| !it.is_zero()),
        keepalive_timeout: options.grpc_keepalive_timeout,
        keepalive_min_time: options.grpc_keepalive_min_time,
        max_connections: max_proxy_connections(open_files, upstream.endpoints.len()),
        ..ServerOptions::default()
    };
    let memory = &server_options.services.memory;
    let owns_allocator = true;
    let _monitoring = memory.start(owns_allocator, |_| {})?;
    let metrics = Arc::new(Metrics::new(memory)?);
    let pools = memory.pools();
    let budget = Budget::new(memory.limit_bytes(), pools.clients.clone());
    pools.requests.resize(budget.upload_bytes.max(2 * options.max_send_bytes as u64));
    let proxy = Arc::new(Proxy {
        keys: Keys::new(
            client.wait_for_connection(CONNECTION_WAIT),
            namespace.clone(),
            budget.cache_bytes,
            Arc::clone(&metrics),
        ),
        watches: WatchHub::new(
            client.clone(),
            namespace.clone(),
            options.watch_progress_for_all,
            Arc::clone(&budget),
            Arc::clone(&metrics),
        ),
        metrics,
        profiles: options.enable_pprof.then(|| profile_routes(memory.clone())),
        order,
        logs_calls: options.experimental_enable_grpc_logging,
        leases: Leases::new(client.clone()),
        client: client.clone(),
        upstream,
        namespace,
        advertised: advertised.clone(),
        max_request_bytes: options.max_send_bytes,
        uploads: pools.requests.clone(),
        budget,
    });

    let tls = acceptor(&options, &["h2", "http/1.1"])?;
    let by_files = server_options.max_connections.clients;
    let limit =
        memory.limit_clients(ClientBudget::new(by_files, PROXY_CONNECTION_BYTES, tls.is_some()));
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
        () = advertised.register(client) => Ok(()),
        never = proxy.watches.evict_slow_clients() => never,
        ended = termination() => {
            proxy.watches.inform_watchers().await;
            Ok(ended?)
        }
    }
}

/// Checks the flags that make the proxy register its address in the cluster.
fn check_resolver_flags(options: &Options) -> Result<(), Failure> {
    let has_resolver_prefix = !options.resolver_prefix.is_empty();
    let has_resolver_ttl = options.resolver_ttl > 0;
    if has_resolver_prefix != has_resolver_ttl {
        let text = "--resolver-prefix and --resolver-ttl need each other";
        return Err(failure(text));
    }
    if has_resolver_prefix && options.advertise_client_url.is_empty() {
        return Err(failure("invalid advertise-client-url \"\""));
    }
    Ok(())
}

/// Builds the options for the proxy's own connections to the members.
async fn upstream_options(options: &Options) -> Result<ClientOptions, Failure> {
    let endpoints = options.servers.discover().await?;
    // Refuse a certificate with a common name. Members would take that name as a user name, and
    // every client of the proxy would act as that user.
    if let Some(path) = &options.cert {
        let certificate = Certificate::load(path)?;
        if !certificate.common_name.is_empty() {
            let name = certificate.common_name;
            return Err(failure(format!("cert has non empty Common Name ({name})")));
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
        keepalive_timeout: options.dial_keepalive_timeout,
        keepalive_while_idle: options.permit_without_stream,
        max_response_bytes: options.max_recv_bytes,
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
