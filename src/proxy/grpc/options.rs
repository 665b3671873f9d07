//! The command-line flags of the gRPC proxy.

use std::path::PathBuf;
use std::time::Duration;

use castd_common::cli::{Failure, parse_go_duration};
use clap::Args;

use super::failure;
use crate::proxy::Servers;

/// Timeout for connecting to a member.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// As in etcd, a keepalive timeout of zero stands for gRPC's default.
pub(super) fn or_default_timeout(timeout: Duration) -> Duration {
    if timeout.is_zero() { Duration::from_secs(20) } else { timeout }
}

#[derive(Args, Debug)]
pub(in crate::proxy) struct Options {
    /// The address to listen on.
    #[arg(long, default_value = "127.0.0.1:23790")]
    pub(crate) listen_addr: String,
    #[command(flatten)]
    pub(super) servers: Servers,
    /// An additional URL at which to serve metrics and health checks.
    #[arg(long)]
    pub(super) metrics_addr: Option<String>,
    /// The address that this proxy advertises to clients. The member list shows it instead of the
    /// real members, unless it is empty.
    #[arg(long, default_value = "127.0.0.1:23790")]
    pub(super) advertise_client_url: String,
    /// The key prefix under which all proxies of this cluster register their addresses.
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(super) resolver_prefix: String,
    /// TTL of this proxy's registration under --resolver-prefix, in seconds.
    #[arg(long, default_value_t = 0, hide_default_value = true, allow_negative_numbers = true)]
    pub(super) resolver_ttl: i64,
    /// A prefix that the proxy adds to all keys. Clients do not see the prefix.
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(super) namespace: String,
    /// The directory in which --auto-tls stores the generated certificate.
    #[arg(long, default_value = "default.proxy")]
    pub(super) data_dir: PathBuf,
    /// Has no effect: etcd's proxy does not apply it to gRPC either.
    #[arg(long, default_value_t = u32::MAX, hide_default_value = true)]
    max_concurrent_streams: u32,
    /// Maximum size of a client's request, in bytes; 0 stands for 2 MiB.
    #[arg(long, default_value_t = 1_572_864, allow_negative_numbers = true)]
    max_send_bytes: i64,
    /// Maximum size of a member's response that contains keys or events, in bytes; 0 for no limit.
    #[arg(long, default_value_t = i32::MAX.into(), allow_negative_numbers = true)]
    max_recv_bytes: i64,
    /// How often to replace the endpoints with the members' client URLs; 0 disables this.
    #[arg(long, default_value = "0", value_parser = parse_go_duration)]
    pub(super) endpoints_auto_sync_interval: Duration,
    /// Send keepalive pings to the member even while no request is in flight.
    #[arg(long)]
    pub(super) permit_without_stream: bool,
    /// Log connections and requests.
    #[arg(long)]
    pub(in crate::proxy) debug: bool,
    /// Minimum time that a client must wait between keepalive pings.
    #[arg(long, default_value = "5s", value_parser = parse_go_duration)]
    pub(super) grpc_keepalive_min_time: Duration,
    /// How often to send keepalive pings to idle clients.
    #[arg(long, default_value = "2h", value_parser = parse_go_duration)]
    pub(super) grpc_keepalive_interval: Duration,
    /// Timeout for a client's response to a ping.
    #[arg(long, default_value = "20s", value_parser = parse_go_duration)]
    pub(super) grpc_keepalive_timeout: Duration,
    /// How often to send keepalive pings to the member.
    #[arg(long, default_value = "10s", value_parser = parse_go_duration)]
    pub(super) dial_keepalive_time: Duration,
    /// Timeout for the member's response to a ping.
    #[arg(long, default_value = "20s", value_parser = parse_go_duration)]
    pub(super) dial_keepalive_timeout: Duration,
    /// The TLS certificate that this proxy presents to members.
    #[arg(long)]
    pub(super) cert: Option<PathBuf>,
    /// The private key for --cert.
    #[arg(long)]
    pub(super) key: Option<PathBuf>,
    /// The CA certificates used to verify the members' certificates.
    #[arg(long)]
    pub(super) cacert: Option<PathBuf>,
    /// Do not verify the members' certificates: for tests only.
    #[arg(long)]
    pub(super) insecure_skip_tls_verify: bool,
    /// The TLS certificate that this proxy presents to clients.
    #[arg(long)]
    pub(super) cert_file: Option<PathBuf>,
    /// The private key for --cert-file.
    #[arg(long)]
    pub(super) key_file: Option<PathBuf>,
    /// The CA certificates used to verify clients. If set, each client must present a certificate.
    #[arg(long)]
    pub(super) trusted_ca_file: Option<PathBuf>,
    /// The cipher suites that clients may use with TLS 1.2.
    #[arg(long, value_delimiter = ',')]
    pub(super) listen_cipher_suites: Vec<String>,
    /// Minimum TLS version for client connections: TLS1.2 or TLS1.3.
    #[arg(long, default_value = "TLS1.2")]
    pub(super) tls_min_version: String,
    /// Maximum TLS version for client connections. If empty, the newest version is allowed.
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(super) tls_max_version: String,
    /// A certificate revocation list: the serial numbers of the client certificates to reject.
    #[arg(long)]
    pub(super) client_crl_file: Option<PathBuf>,
    /// Generate a self-signed certificate to present to clients.
    #[arg(long)]
    pub(super) auto_tls: bool,
    /// How long the certificate generated by --auto-tls is valid, in years.
    #[arg(long, default_value_t = 1)]
    pub(super) self_signed_cert_validity: u64,
    /// Never answer a serializable read at a lower revision than an earlier read.
    #[arg(long)]
    pub(super) experimental_serializable_ordering: bool,
    /// Log the method of each call, without keys and values.
    #[arg(long)]
    pub(super) experimental_enable_grpc_logging: bool,
    /// Send progress notifications to all watchers, not only to those that ask for them. Their programs
    /// must accept a response without events.
    #[arg(long)]
    pub(super) watch_progress_for_all: bool,
    /// Is refused: the proxy would not revoke the keys that etcd's proxies cache under this prefix.
    #[arg(long, default_value = "", hide_default_value = true)]
    experimental_leasing_prefix: String,
    /// Serve a CPU profile at /debug/pprof/profile.
    #[arg(long)]
    pub(super) enable_pprof: bool,
}

impl Options {
    /// Replaces empty paths and an empty `--metrics-addr` by `None`. As in etcd, a flag with an
    /// empty value counts as not set.
    pub(super) fn drop_empty_values(&mut self) {
        self.metrics_addr.take_if(|url| url.is_empty());
        let Self {
            cert, key, cacert, cert_file, key_file, trusted_ca_file, client_crl_file, ..
        } = self;
        for path in [cert, key, cacert, cert_file, key_file, trusted_ca_file, client_crl_file] {
            path.take_if(|path| path.as_os_str().is_empty());
        }
    }

    pub(super) fn request_bytes_max(&self) -> usize {
        if self.max_send_bytes > 0 { self.max_send_bytes as usize } else { 2 << 20 }
    }

    pub(super) fn response_bytes_max(&self) -> usize {
        if self.max_recv_bytes > 0 { self.max_recv_bytes as usize } else { i32::MAX as usize }
    }

    pub(super) fn check(&self) -> Result<(), Failure> {
        let has_resolver_prefix = !self.resolver_prefix.is_empty();
        if has_resolver_prefix != (self.resolver_ttl > 0) {
            return Err(failure("--resolver-prefix and --resolver-ttl need each other"));
        }
        if has_resolver_prefix && self.advertise_client_url.is_empty() {
            return Err(failure("invalid advertise-client-url \"\""));
        }
        if !self.experimental_leasing_prefix.is_empty() {
            return Err(failure(
                "--experimental-leasing-prefix is not supported: etcd's proxies with that prefix would serve old values after a write through this proxy. Remove the flag from all proxies first",
            ));
        }
        Ok(())
    }
}
