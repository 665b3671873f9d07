//! `grpc-proxy start`: serves many clients with few requests to the cluster.
//!
//! Watches of the same keys are merged, and so are renewals of leases. Serializable reads are cached for
//! a second. All other requests are forwarded as they are. Clients' tokens are passed on, and nothing is
//! shared between clients with different tokens.

mod caller;
mod cluster;
mod keys;
mod lease;
mod locks;
mod metrics;
mod pages;
mod watch;

use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use castd_client::{Client, ClientOptions, Namespace};
use castd_proto::etcdserverpb::{
    LeaseKeepAliveRequest, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, MemberListRequest,
    WatchRequest,
};
use castd_tls::{
    Acceptor, Certificate, CipherSuites, KeyPairFiles, TlsOptions, Version, create_self_signed,
};
use clap::Args;
use futures::StreamExt;
use futures::future::ready;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, Request, Response};
use http_body_util::StreamBody;
use hyper::body::{Frame, Incoming};
use hyper::service::service_fn as http_service;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use prost::Message;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tonic::body::Body;
use tonic::codec::BufferSettings;
use tonic::metadata::GRPC_CONTENT_TYPE;
use tonic::server::Grpc;
use tonic::{Status, Streaming};
use tonic_prost::ProstCodec;
use tower::{Service, ServiceExt, service_fn};

use super::{Servers, accept, listen, termination};
use crate::cli::{Failure, parse_go_duration};
use crate::grpc::{Method, is_grpc, with_go_status};
use crate::server::{ServerOptions, client_builder};
use caller::Caller;
use cluster::{Advertised, sync_endpoints};
use keys::Keys;
use lease::Leases;
use metrics::Metrics;
use watch::WatchHub;

/// Timeout for TLS handshakes, and for connecting to a member.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Requests may be this much larger than the limit, as in etcd. The member returns the error.
const MESSAGE_OVERHEAD_BYTES: usize = 512 << 10;

#[derive(Args, Debug)]
pub(super) struct Options {
    /// The address to listen on.
    #[arg(long, default_value = "127.0.0.1:23790")]
    listen_addr: String,
    #[command(flatten)]
    servers: Servers,
    /// Another address to serve metrics and health checks on, as a URL.
    #[arg(long)]
    metrics_addr: Option<String>,
    /// This proxy's address for clients, which it returns as the only member.
    #[arg(long, default_value = "127.0.0.1:23790")]
    advertise_client_url: String,
    /// The prefix under which all proxies of this cluster register.
    #[arg(long, default_value = "", hide_default_value = true)]
    resolver_prefix: String,
    /// TTL of the registration, in seconds.
    #[arg(long, default_value_t = 0, hide_default_value = true, allow_negative_numbers = true)]
    resolver_ttl: i64,
    /// The prefix of all keys, which clients do not see.
    #[arg(long, default_value = "", hide_default_value = true)]
    namespace: String,
    /// The directory of generated certificates.
    #[arg(long, default_value = "default.proxy")]
    data_dir: PathBuf,
    /// The most streams of a connection.
    #[arg(long, default_value_t = u32::MAX, hide_default_value = true)]
    max_concurrent_streams: u32,
    /// The largest request of a client, in bytes.
    #[arg(long, default_value_t = 1_572_864)]
    max_send_bytes: usize,
    /// The largest response of a member with keys or events, in bytes.
    #[arg(long, default_value_t = i32::MAX as usize)]
    max_recv_bytes: usize,
    /// Interval of replacing the endpoints by the client URLs of the members; 0 disables it.
    #[arg(long, default_value = "0", value_parser = parse_go_duration)]
    endpoints_auto_sync_interval: Duration,
    /// Also ping the member while no request is open.
    #[arg(long)]
    permit_without_stream: bool,
    /// Log connections and requests.
    #[arg(long)]
    pub(super) debug: bool,
    /// Interval of pings to idle clients.
    #[arg(long, default_value = "2h", value_parser = parse_go_duration)]
    grpc_keepalive_interval: Duration,
    /// Timeout for a client's response to a ping.
    #[arg(long, default_value = "20s", value_parser = parse_go_duration)]
    grpc_keepalive_timeout: Duration,
    /// Interval of pings to the member.
    #[arg(long, default_value = "10s", value_parser = parse_go_duration)]
    dial_keepalive_time: Duration,
    /// Timeout for the member's response to a ping.
    #[arg(long, default_value = "20s", value_parser = parse_go_duration)]
    dial_keepalive_timeout: Duration,
    /// This proxy's certificate for members.
    #[arg(long)]
    cert: Option<PathBuf>,
    /// The key of this certificate.
    #[arg(long)]
    key: Option<PathBuf>,
    /// The CA certificates of the members.
    #[arg(long)]
    cacert: Option<PathBuf>,
    /// Do not verify the members' certificates: for tests only.
    #[arg(long)]
    insecure_skip_tls_verify: bool,
    /// This proxy's certificate for clients.
    #[arg(long)]
    cert_file: Option<PathBuf>,
    /// The key of this certificate.
    #[arg(long)]
    key_file: Option<PathBuf>,
    /// The CA certificates of clients, which then need a certificate.
    #[arg(long)]
    trusted_ca_file: Option<PathBuf>,
    /// The cipher suites for TLS 1.2 with clients.
    #[arg(long, value_delimiter = ',')]
    listen_cipher_suites: Vec<String>,
    /// The lowest version of TLS for clients: TLS1.2 or TLS1.3.
    #[arg(long, default_value = "TLS1.2")]
    tls_min_version: String,
    /// The highest one; the newest if it is empty.
    #[arg(long, default_value = "", hide_default_value = true)]
    tls_max_version: String,
    /// Serial numbers of client certificates that are rejected.
    #[arg(long)]
    client_crl_file: Option<PathBuf>,
    /// Generate a certificate for clients.
    #[arg(long)]
    auto_tls: bool,
    /// The validity of the generated certificate, in years.
    #[arg(long, default_value_t = 1)]
    self_signed_cert_validity: u32,
}

/// Serves requests. One for all connections.
struct Proxy {
    client: Client,
    /// For pages that members serve.
    upstream: ClientOptions,
    metrics: Arc<Metrics>,
    keys: Keys,
    watches: Arc<WatchHub>,
    leases: Arc<Leases>,
    namespace: Namespace,
    advertised: Advertised,
    max_request_bytes: usize,
}

pub(super) async fn run(options: Options) -> Result<(), Failure> {
    if options.resolver_prefix.is_empty() != (options.resolver_ttl < 1) {
        let text = "--resolver-prefix and --resolver-ttl need each other";
        return Err(Failure::new(1, text));
    }
    if !options.resolver_prefix.is_empty() && options.advertise_client_url.is_empty() {
        return Err(Failure::new(1, "invalid advertise-client-url \"\""));
    }
    let upstream = upstream(&options).await?;
    let client = Client::new(upstream.clone()).map_err(|error| Failure::new(1, error))?;
    let namespace = Namespace::new(options.namespace.clone());
    let advertised = Advertised {
        url: options.advertise_client_url.clone(),
        prefix: options.resolver_prefix.clone(),
        ttl: options.resolver_ttl,
    };
    let metrics = Arc::new(Metrics::new()?);
    let proxy = Arc::new(Proxy {
        keys: Keys::new(client.clone(), namespace.clone(), Arc::clone(&metrics)),
        watches: WatchHub::new(client.clone(), namespace.clone(), Arc::clone(&metrics)),
        metrics,
        leases: Leases::new(client.clone()),
        client: client.clone(),
        upstream,
        namespace,
        advertised: advertised.clone(),
        max_request_bytes: options.max_send_bytes,
    });
    let tls = acceptor(&options, &["h2", "http/1.1"])?;
    let listener = listen(&options.listen_addr).await?;
    tracing::info!(address = %listener.local_addr()?, "started the gRPC proxy");
    let builder = client_builder(&ServerOptions {
        max_concurrent_streams: options.max_concurrent_streams,
        keepalive_interval: Some(options.grpc_keepalive_interval).filter(|it| !it.is_zero()),
        keepalive_timeout: options.grpc_keepalive_timeout,
        ..ServerOptions::default()
    });
    let serve_with = |builder: auto::Builder<TokioExecutor>, tls: Option<Arc<Acceptor>>| {
        let proxy = Arc::clone(&proxy);
        move |socket| serve(Arc::clone(&proxy), builder.clone(), tls.clone(), socket)
    };
    let metrics = metrics_listener(&options).await?;
    let serve_metrics = async {
        let Some((listener, tls)) = metrics else { return std::future::pending().await };
        accept(listener, serve_with(auto::Builder::new(TokioExecutor::new()).http1_only(), tls))
            .await;
    };
    crate::node::notify_ready();
    tokio::select! {
        () = accept(listener, serve_with(builder, tls.clone())) => Ok(()),
        () = serve_metrics => Ok(()),
        () = sync_endpoints(&proxy.client, options.endpoints_auto_sync_interval) => Ok(()),
        () = advertised.register(client) => Ok(()),
        ended = termination() => Ok(ended?),
    }
}

/// How to connect to the members.
async fn upstream(options: &Options) -> Result<ClientOptions, Failure> {
    let endpoints = options.servers.discover().await?;
    // Members would take it for the user of all clients.
    if let Some(path) = &options.cert {
        let certificate = Certificate::read(path).map_err(|error| Failure::new(1, error))?;
        if !certificate.common_name.is_empty() {
            let name = certificate.common_name;
            return Err(Failure::new(1, format!("cert has non empty Common Name ({name})")));
        }
    }
    let security = crate::ctl::Security {
        cert: options.cert.as_ref(),
        key: options.key.as_ref(),
        cacert: options.cacert.as_ref(),
        skip_verification: options.insecure_skip_tls_verify,
        is_insecure: true,
    };
    Ok(ClientOptions {
        tls: security.connector(&endpoints).map_err(|error| Failure::new(1, error.text))?,
        endpoints,
        connect_timeout: CONNECT_TIMEOUT,
        keepalive_interval: options.dial_keepalive_time,
        keepalive_timeout: options.dial_keepalive_timeout,
        keepalive_while_idle: options.permit_without_stream,
        max_response_bytes: options.max_recv_bytes,
        ..ClientOptions::default()
    })
}

/// Listens on `--metrics-addr`.
async fn metrics_listener(
    options: &Options,
) -> Result<Option<(TcpListener, Option<Arc<Acceptor>>)>, Failure> {
    let Some(url) = &options.metrics_addr else { return Ok(None) };
    let (address, tls) = match url.split_once("://") {
        Some(("http", address)) => (address, None),
        Some(("https", address)) => (address, acceptor(options, &["http/1.1"])?),
        _ => {
            return Err(Failure::new(
                1,
                format!("cannot parse --metrics-addr {url:?}: no http:// or https://"),
            ));
        }
    };
    if tls.is_none() && url.starts_with("https") {
        let text =
            format!("cannot listen on TLS for {address}: --key-file and --cert-file are missing");
        return Err(Failure::new(1, text));
    }
    Ok(Some((listen(address).await?, tls)))
}

/// TLS for clients, if there is a certificate.
fn acceptor(options: &Options, protocols: &[&str]) -> Result<Option<Arc<Acceptor>>, Failure> {
    let server = match (&options.cert_file, &options.key_file) {
        (Some(certificate), Some(key)) => {
            KeyPairFiles { certificate: certificate.clone(), key: key.clone() }
        }
        (None, None) if options.auto_tls => {
            let directory = options.data_dir.join("fixtures/proxy");
            std::fs::create_dir_all(&directory)?;
            let host = options.listen_addr.rsplit_once(':').map_or("", |(host, _)| host);
            create_self_signed(
                &directory,
                vec![host.to_owned()],
                options.self_signed_cert_validity,
            )?
        }
        (None, None) if options.trusted_ca_file.is_some() || options.client_crl_file.is_some() => {
            let text = "--trusted-ca-file and --client-crl-file need --cert-file and --key-file";
            return Err(Failure::new(1, text));
        }
        (None, None) => return Ok(None),
        _ => return Err(Failure::new(1, "--cert-file and --key-file need each other")),
    };
    let version = |text: &str, default| match text {
        "" => Ok(default),
        "TLS1.2" => Ok(Version::Tls12),
        "TLS1.3" => Ok(Version::Tls13),
        _ => Err(Failure::new(1, format!("unexpected TLS version {text:?}"))),
    };
    let min = version(&options.tls_min_version, Version::Tls12)?;
    let max = version(&options.tls_max_version, Version::Tls13)?;
    let mut names = options.listen_cipher_suites.clone();
    names.retain(|name| !name.is_empty());
    let suites = CipherSuites::new(&names, min, max);
    let (cipher_suites, skipped) = suites.map_err(|error| Failure::new(1, error))?;
    if !skipped.is_empty() {
        tracing::warn!(?skipped, "these cipher suites do not exist in castd");
    }
    let tls = TlsOptions {
        server: Some(server),
        cipher_suites,
        trusted_ca: options.trusted_ca_file.clone(),
        client_cert_auth: options.trusted_ca_file.is_some(),
        revocation_list: options.client_crl_file.clone(),
        ..TlsOptions::default()
    };
    let acceptor = Acceptor::new(&tls, protocols).map_err(|error| Failure::new(1, error))?;
    Ok(Some(Arc::new(acceptor)))
}

async fn serve(
    proxy: Arc<Proxy>,
    builder: auto::Builder<TokioExecutor>,
    tls: Option<Arc<Acceptor>>,
    socket: TcpStream,
) {
    let Some(tls) = tls else { return serve_connection(proxy, builder, socket).await };
    match tokio::time::timeout(CONNECT_TIMEOUT, tls.accept(socket)).await {
        Ok(Ok((socket, _))) => serve_connection(proxy, builder, socket).await,
        Ok(Err(error)) => tracing::warn!(%error, "rejected a connection"),
        Err(_) => tracing::warn!("rejected a connection: TLS handshake timeout"),
    }
}

async fn serve_connection<S>(proxy: Arc<Proxy>, builder: auto::Builder<TokioExecutor>, socket: S)
where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    let service = http_service(move |request| {
        let proxy = Arc::clone(&proxy);
        async move { Ok::<_, Infallible>(proxy.respond(request).await) }
    });
    // Errors of a connection concern its client only.
    let _ = builder.serve_connection(TokioIo::new(socket), service).await;
}

impl Proxy {
    async fn respond(self: Arc<Self>, request: Request<Incoming>) -> Response<Body> {
        if !is_grpc(&request) {
            return pages::respond(&self, request.uri().path()).await;
        }
        let caller = Caller::of(request.headers());
        match Method::find(request.uri().path()) {
            Some(Method::Range) => {
                self.unary(request, move |proxy, request| async move {
                    proxy.keys.range(caller, request).await
                })
                .await
            }
            Some(Method::Put) => {
                self.unary(request, move |proxy, request| async move {
                    proxy.keys.put(caller, request).await
                })
                .await
            }
            Some(Method::DeleteRange) => {
                self.unary(request, move |proxy, request| async move {
                    proxy.keys.delete_range(caller, request).await
                })
                .await
            }
            Some(Method::Txn) => {
                self.unary(request, move |proxy, request| async move {
                    proxy.keys.txn(caller, request).await
                })
                .await
            }
            Some(Method::LeaseTimeToLive) => {
                self.unary(request, move |proxy, request| proxy.time_to_live(caller, request)).await
            }
            Some(Method::MemberList) => {
                self.unary(request, move |proxy, _: MemberListRequest| async move {
                    proxy.advertised.members(&caller.client(&proxy.client)).await
                })
                .await
            }
            Some(Method::Watch) => self.watch(caller, request),
            Some(Method::LeaseKeepAlive) => {
                let leases = Arc::clone(&self.leases);
                let serve = service_fn(
                    move |requests: tonic::Request<Streaming<LeaseKeepAliveRequest>>| {
                        let requests = requests.into_inner();
                        let responses = Arc::clone(&leases).keep_alive(caller.clone(), requests);
                        ready(Ok(tonic::Response::new(responses)))
                    },
                );
                Grpc::new(ProstCodec::default()).streaming(serve, request).await
            }
            Some(Method::RangeStream) if !self.namespace.is_everything() => {
                Status::unimplemented("castd: RangeStream does not work with --namespace")
                    .into_http()
            }
            Some(Method::LeaseRevoke) => {
                let response = self.forward(request).await;
                self.leases.forget();
                response
            }
            Some(method) if !self.namespace.is_everything() => {
                self.forward_in_namespace(method, caller, request).await
            }
            _ => self.forward(request).await,
        }
    }

    /// Serves a call with one request and one response.
    async fn unary<Q, A, F>(
        self: Arc<Self>,
        request: Request<Incoming>,
        handler: impl FnOnce(Arc<Self>, Q) -> F + Send + 'static,
    ) -> Response<Body>
    where
        Q: Message + Default + 'static,
        A: Message + Default + 'static,
        F: Future<Output = Result<A, Status>> + Send + 'static,
    {
        let mut grpc = Grpc::new(ProstCodec::<A, Q>::default())
            .max_decoding_message_size(self.max_request_bytes + MESSAGE_OVERHEAD_BYTES)
            .max_encoding_message_size(usize::MAX);
        let mut handler = Some(handler);
        let serve = service_fn(move |request: tonic::Request<Q>| {
            let called =
                handler.take().map(|handler| handler(Arc::clone(&self), request.into_inner()));
            async move {
                let called = called.ok_or_else(|| Status::internal("a call was served twice"))?;
                called.await.map(tonic::Response::new)
            }
        });
        with_go_status(grpc.unary(serve, request).await)
    }

    fn watch(&self, caller: Caller, request: Request<Incoming>) -> Response<Body> {
        let decoder =
            ProstCodec::<WatchRequest, WatchRequest>::raw_decoder(BufferSettings::default());
        let limit = Some(self.max_request_bytes + MESSAGE_OVERHEAD_BYTES);
        let requests = Streaming::new_request(decoder, request.into_body(), None, limit);
        let responses = watch::serve(Arc::clone(&self.watches), caller, requests);
        // The stream ends with an error, or because the client has gone.
        let frames = responses.map(|chunk| match chunk {
            Ok(chunk) => Ok(Frame::data(chunk)),
            Err(status) => {
                let mut trailers = HeaderMap::new();
                status.add_header(&mut trailers).map(|()| Frame::trailers(trailers))
            }
        });
        let mut response = Response::new(Body::new(StreamBody::new(frames)));
        response.headers_mut().insert(CONTENT_TYPE, GRPC_CONTENT_TYPE);
        response
    }

    async fn time_to_live(
        self: Arc<Self>,
        caller: Caller,
        request: LeaseTimeToLiveRequest,
    ) -> Result<LeaseTimeToLiveResponse, Status> {
        let mut response = caller.client(&self.client).call(request).await?;
        response.keys.retain(|key| self.namespace.contains(key));
        response.keys.iter_mut().for_each(|key| self.namespace.strip(key));
        Ok(response)
    }

    /// Forwards a request and its response as they are.
    async fn forward(&self, request: Request<Incoming>) -> Response<Body> {
        let forwarded = async {
            let mut channel = self.client.channel();
            channel.ready().await?.call(request.map(Body::new)).await
        };
        match forwarded.await {
            Ok(response) => response,
            Err(error) => {
                let status = Status::from_error(Box::new(error));
                Status::unavailable(status.message()).into_http()
            }
        }
    }
}
