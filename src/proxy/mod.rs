//! The two proxies: `castd gateway start` forwards TCP connections, and `castd grpc-proxy start`
//! forwards gRPC requests.

mod grpc;
mod tcp;

use std::ffi::OsString;
use std::io;
use std::net::TcpListener;
use std::process::ExitCode;

use castd_client::srv;
use castd_common::cli::{self, Failure};
use castd_common::errln;
use castd_common::logging::{self, Level, LogConfig};
use clap::{Args, Parser, Subcommand};

use crate::node::Signals;
use crate::server::bind_tcp;

/// Whether the command line's first argument names a proxy.
pub fn is_command(argument: &str) -> bool {
    matches!(argument, "gateway" | "grpc-proxy")
}

/// Parses the command line of a process. If the process is a gRPC proxy, returns the address on
/// which it listens.
pub(crate) fn grpc_address(args: Vec<OsString>) -> Option<String> {
    match Cli::try_parse_from(args).ok()?.command {
        Command::GrpcProxy { command: GrpcProxy::Start(options) } => {
            Some(with_host(&options.listen_addr))
        }
        Command::Gateway { .. } => None,
    }
}

#[derive(Debug, Parser)]
#[command(name = "castd")]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Forwards TCP connections to the members of a cluster.
    Gateway {
        #[command(subcommand)]
        command: Gateway,
    },
    /// Forwards gRPC requests to a cluster, and serves many clients with few requests.
    GrpcProxy {
        #[command(subcommand)]
        command: GrpcProxy,
    },
}

#[derive(Debug, Subcommand)]
enum Gateway {
    /// Start the gateway.
    Start(tcp::Options),
}

#[derive(Debug, Subcommand)]
enum GrpcProxy {
    /// Start the proxy.
    Start(Box<grpc::Options>),
}

/// Options for finding the cluster's members.
#[derive(Args, Clone, Debug)]
struct Servers {
    /// Comma-separated addresses of the members, each as host:port.
    #[arg(long, value_delimiter = ',', default_value = "127.0.0.1:2379")]
    endpoints: Vec<String>,
    /// The domain whose SRV records list the members.
    #[arg(long)]
    discovery_srv: Option<String>,
    /// Suffix to add to the service name when looking up SRV records.
    #[arg(long, default_value = "", hide_default_value = true)]
    discovery_srv_name: String,
    /// Also use discovered members that do not use TLS.
    #[arg(long)]
    insecure_discovery: bool,
}

impl Servers {
    fn domain(&self) -> Option<&str> {
        self.discovery_srv.as_deref().filter(|domain| !domain.is_empty())
    }

    /// Returns the members' endpoints. They come from DNS SRV records if `--discovery-srv` is set,
    /// and otherwise from `--endpoints`.
    async fn discover(&self) -> Result<Vec<String>, Failure> {
        let Some(domain) = self.domain() else {
            // etcd's proxies serve with the usable entries of a list such as `"a:1", b:1,`.
            let given =
                self.endpoints.iter().map(|endpoint| endpoint.trim_matches([' ', '"']).to_owned());
            return Ok(given.filter(|endpoint| !endpoint.is_empty()).collect());
        };
        let found = srv::client_endpoints(domain, &self.discovery_srv_name).await;
        let mut found = found.map_err(|error| Failure::new(1, error))?;
        found.retain(|endpoint| self.insecure_discovery || endpoint.starts_with("https"));
        if found.is_empty() { Err(Failure::new(1, "no endpoints found")) } else { Ok(found) }
    }
}

/// Runs a proxy until a signal ends it.
pub fn run(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    let cli: Cli = match cli::parse("castd", args) {
        Ok(cli) => cli,
        Err(exit) => return exit,
    };
    let level = match &cli.command {
        Command::GrpcProxy { command: GrpcProxy::Start(options) } if options.debug => Level::Debug,
        _ => Level::Info,
    };
    let log = LogConfig { level, ..LogConfig::early() };
    let logger = match logging::init_for_server(&log) {
        Ok(logger) => logger,
        Err(error) => {
            errln!("{error}");
            return ExitCode::FAILURE;
        }
    };
    let open_files = castd_common::os::raise_open_files_limit();
    crate::memory::release_memory_across_threads();
    let runtime = match tokio::runtime::Builder::new_multi_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return cli::finish(Err(Failure::from(error))),
    };
    let result = runtime.block_on(async {
        match cli.command {
            Command::Gateway { command: Gateway::Start(options) } => tcp::run(options).await,
            Command::GrpcProxy { command: GrpcProxy::Start(options) } => {
                grpc::run(*options, open_files).await
            }
        }
    });
    // A shutdown could drop a stream before its connection. That cancels the stream, and Go's client
    // does not resume a cancelled watch.
    std::mem::forget(runtime);
    logger.flush();
    cli::finish(result)
}

/// Turns an address without a host, such as `:2379`, into `0.0.0.0:2379`.
fn with_host(address: &str) -> String {
    let default_host = if address.starts_with(':') { "0.0.0.0" } else { "" };
    format!("{default_host}{address}")
}

/// Listens on `host:port`.
async fn listen(address: &str) -> Result<TcpListener, Failure> {
    let found = castd_tls::look_up(&with_host(address)).await;
    let listening = found.and_then(castd_tls::listen_address).and_then(|it| bind_tcp(it, false));
    listening.map_err(|error| Failure::new(1, format!("cannot listen on {address}: {error}")))
}

/// Waits for SIGINT or SIGTERM.
async fn termination() -> io::Result<()> {
    Signals::listen()?.next().await;
    Ok(())
}
