//! The command `castd health`, which sends one request to a member's `/health`. It is meant for
//! container images that contain no other HTTP client.

use std::cell::Cell;
use std::ffi::{OsStr, OsString};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use bytes::Bytes;
use castd_common::fetch::send;
use castd_tls::{Connector, TlsOptions};
use http::header::HOST;
use http::{Request, Response, StatusCode};
use http_body_util::Full;
use procfs::process::{Process, all_processes};

use crate::config::{self, Config, Outcome, Scheme, System, Url};
use crate::node::startup;
use crate::proxy;

const TIMEOUT: Duration = Duration::from_secs(2);

const HEALTH_PATH: &str = "/health";

/// The URL path for a liveness check. The check passes even without a quorum or with an active
/// alarm, because restarting the container would repair neither problem.
const LIVENESS_PATH: &str = "/health?serializable=true&exclude=NOSPACE&exclude=CORRUPT";

/// A response to `/health` with a status other than 200.
#[derive(Debug, thiserror::Error)]
#[error("HTTP {}: {}", .status.as_u16(), .body.trim_end())]
pub struct Unhealthy {
    status: StatusCode,
    body: String,
}

/// Requests the health of the member at `url` and returns the response body.
///
/// # Errors
/// When the request fails or the member is unhealthy.
pub fn probe(url: &str) -> Result<String, String> {
    let url = Url::parse(url)?;
    if url.scheme() != Scheme::Http {
        return Err(format!(
            "{}: only http URLs can be checked. With TLS, use the URL of --listen-metrics-urls",
            url.as_str()
        ));
    }
    let response = match get_health(url.authority(), url.authority(), HEALTH_PATH, None) {
        Ok(response) => response,
        // A port that needs TLS causes this kind of error.
        Err(error) if error.kind() == io::ErrorKind::Other => {
            return Err(format!(
                "{error}. If this port needs TLS, use the URL of --listen-metrics-urls"
            ));
        }
        Err(error) => return Err(error.to_string()),
    };
    healthy_body(&response).map_err(|error| error.to_string())
}

/// Checks the health of the member that runs in this container. The member's address is taken from
/// the settings of its process.
///
/// Returns `None` if no member runs. Returns an error only if the member has finished starting, and
/// then refuses connections, does not answer in time, or cannot read its own data.
///
/// Changes this process's working directory to that of the member's process, so that relative paths
/// in the member's settings refer to the same files.
pub fn probe_container() -> Option<Result<String, String>> {
    for process in castd_processes() {
        if is_starting(&process) {
            let text = "the member is starting: it reads its data, or waits for its peers";
            return Some(Ok(text.into()));
        }
        // A failure is ignored: absolute paths in the member's settings still work.
        let _ = std::env::set_current_dir(format!("/proc/{}/cwd", process.pid));
        if let Some((config, has_config_file)) = member_config(&process) {
            return Some(probe_member(&config, has_config_file));
        }
    }
    None
}

/// Checks the health of a container in which no member runs. If a gRPC proxy without TLS runs
/// there, the proxy is asked for its health. In all other cases the container counts as healthy.
///
/// # Errors
/// When a gRPC proxy in this container reports that it is unhealthy.
pub fn probe_without_member() -> Result<String, Unhealthy> {
    let proxy_address =
        castd_processes().find_map(|process| proxy::grpc_address(arguments(&process)?));
    if let Some(address) = proxy_address
        && let Ok(response) = get_health(&address, &address, HEALTH_PATH, None)
        && let Some(health) = parse_health(&response)
    {
        return health;
    }
    Ok("no member is seen to run here".into())
}

/// Returns each process that has the same executable and the same network namespace as this process.
fn castd_processes() -> impl Iterator<Item = Process> {
    let identity = |process: &Process| {
        let network = process.namespaces().ok().and_then(|mut all| all.0.remove(OsStr::new("net")));
        Some((process.exe().ok()?, network))
    };
    let own_identity = Process::myself().ok().as_ref().and_then(identity);
    let processes = all_processes().into_iter().flatten().flatten();
    processes.filter(move |process| own_identity.is_some() && identity(process) == own_identity)
}

/// Whether the process is a member that is still starting. Such a member has a thread named
/// [`startup::THREAD_NAME`]. A process that is suspended by a signal does not count as starting.
fn is_starting(process: &Process) -> bool {
    let threads = process.tasks().into_iter().flatten().flatten();
    let mut states = threads.filter_map(|thread| thread.stat().ok());
    states.any(|stat| stat.comm == startup::THREAD_NAME && stat.state != 'T')
}

/// [`Process::cmdline`] would drop empty arguments, and so shift the values of flags.
fn arguments(process: &Process) -> Option<Vec<OsString>> {
    let bytes = fs::read(format!("/proc/{}/cmdline", process.pid)).ok()?;
    let without_last_nul = bytes.strip_suffix(b"\0").unwrap_or(&bytes);
    let items = without_last_nul.split(|byte| *byte == 0);
    Some(items.map(|item| OsStr::from_bytes(item).to_owned()).collect())
}

/// Reconstructs the settings of a process from its command line and environment in `/proc`. Also
/// returns whether the process uses a configuration file. Returns `None` if the process is not a
/// member, or its settings cannot be read.
fn member_config(process: &Process) -> Option<(Box<Config>, bool)> {
    let has_config_file = Cell::new(false);
    let read_file = |path: &Path| {
        has_config_file.set(true);
        // Only regular files are read. A pipe or `/dev/fd/N` would not give this process the
        // content that it gave the member.
        let is_regular_file =
            path.metadata()?.is_file() && !path.starts_with("/dev") && !path.starts_with("/proc");
        if is_regular_file { fs::read(path) } else { Err(io::ErrorKind::Unsupported.into()) }
    };
    // The default host only affects the advertised URLs, which the health check does not use. So
    // any address will do.
    let system = System {
        read_file: &read_file,
        default_host: &|| Ok(Ipv4Addr::LOCALHOST.into()),
        has_wal: &config::has_wal,
    };
    match config::load_with(arguments(process)?, process.environ().ok()?, &system) {
        Outcome::Run(config) => Some((config, has_config_file.get())),
        Outcome::Exit(_) => None,
    }
}

/// Checks the health of the member whose settings are `config`. If the health cannot be determined,
/// returns `Ok` with a text that says why.
fn probe_member(config: &Config, has_config_file: bool) -> Result<String, String> {
    const ADVICE: &str = "for a check of its health, add an http URL to --listen-metrics-urls";
    let accepts_connections = || Ok(format!("the member accepts connections; {ADVICE}"));
    let listen = &config.listen;
    let has_http_urls = !listen.client_http_urls.is_empty();
    let client_urls = if has_http_urls { &listen.client_http_urls } else { &listen.client_urls };
    // Skip URLs with port 0: the operating system has chosen their port, and the settings do not
    // show it.
    let urls = listen.metrics_urls.iter().chain(client_urls).filter(|url| url.port() != Some(0));
    // Prefer TCP to Unix sockets, and then plain HTTP to TLS.
    let Some(url) = urls.min_by_key(|url| (url.scheme().is_unix(), url.scheme().is_tls())) else {
        return Ok(format!("the member has no known port; {ADVICE}"));
    };
    // Decides whether a failed connection or request means that the member is unhealthy.
    let error_to_health = |error: io::Error| match error.kind() {
        io::ErrorKind::ConnectionRefused if has_config_file => Ok(format!(
            "nothing listens at {}; the configuration file may have changed",
            url.as_str()
        )),
        io::ErrorKind::ConnectionRefused | io::ErrorKind::TimedOut => {
            Err(format!("{}: {error}", url.as_str()))
        }
        // Other errors do not prove that the member is unhealthy. For example, this check presents
        // the member's certificate, which may not be valid as a client certificate.
        _ => Ok(format!("the member accepts connections, or cannot be asked ({error}); {ADVICE}")),
    };
    if let Some(path) = url.socket_path() {
        return match UnixStream::connect(path) {
            Ok(_) => accepts_connections(),
            Err(error) => error_to_health(error),
        };
    }
    let port = url.port().unwrap_or_default();
    let address = match url.host().parse::<IpAddr>() {
        Ok(ip) if !ip.is_unspecified() => SocketAddr::new(ip, port).to_string(),
        // The host is a name, not an IP address.
        Err(_) if !url.host().is_empty() => url.authority().to_owned(),
        // The member listens on all interfaces.
        _ => format!("127.0.0.1:{port}"),
    };
    // The member's certificate is not verified, because it may not be valid for this address. That
    // is safe, because the request contains no secret.
    let options = TlsOptions { skip_server_verification: true, ..config.tls.client.clone() };
    let mut tls = None;
    if url.scheme().is_tls() {
        let Ok(connector) = Connector::load(&options) else {
            return Ok(format!("the member's certificates cannot be read; {ADVICE}"));
        };
        tls = Some(connector);
    }
    // With `--host-whitelist`, the `Host` header has to name one of the listed hosts.
    let host = config.host_whitelist.iter().find(|host| *host != "*").unwrap_or(&address);
    let response = match get_health(&address, host, LIVENESS_PATH, tls.as_ref()) {
        Ok(response) => response,
        Err(error) => return error_to_health(error),
    };
    match parse_health(&response) {
        Some(health) => health.map_err(|error| error.to_string()),
        None => accepts_connections(),
    }
}

/// Interprets a response to `/health`. Returns `None` if the response says nothing about health,
/// for example because the server has rejected the request.
fn parse_health(response: &Response<Bytes>) -> Option<Result<String, Unhealthy>> {
    let reports_health =
        matches!(response.status(), StatusCode::OK | StatusCode::SERVICE_UNAVAILABLE);
    reports_health.then(|| healthy_body(response))
}

/// Sends a GET request for `path` to `address`, with `host` as its `Host` header. Blocks until the
/// response arrives or [`TIMEOUT`] has passed.
fn get_health(
    address: &str,
    host: &str,
    path: &str,
    tls: Option<&Connector>,
) -> io::Result<Response<Bytes>> {
    let send_request = || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let request = Request::get(path).header(HOST, host).body(Full::default());
        let request = request.map_err(io::Error::other)?;
        runtime.block_on(async {
            tokio::time::timeout(TIMEOUT, send(address, request, tls, &castd_tls::Direct)).await?
        })
    };
    // Use a new thread, because `block_on` panics if the caller's thread already runs a tokio
    // runtime.
    let joined = std::thread::scope(|scope| scope.spawn(send_request).join());
    joined.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Returns the body of the response if its status is 200.
fn healthy_body(response: &Response<Bytes>) -> Result<String, Unhealthy> {
    let body = String::from_utf8_lossy(response.body()).into_owned();
    match response.status() {
        StatusCode::OK => Ok(body),
        status => Err(Unhealthy { status, body }),
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::TcpListener;

    use super::*;

    fn server(response: &'static str) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let _ = stream.read(&mut [0; 1024]);
            stream.write_all(response.as_bytes()).unwrap();
        });
        url
    }

    #[test]
    fn probe_of_https_url_names_the_alternative() {
        let error = probe("https://127.0.0.1:2379").unwrap_err();
        assert!(error.contains("--listen-metrics-urls"), "{error}");
    }

    #[test]
    fn probe_fails_unless_status_is_200() {
        let url = server("HTTP/1.1 200 OK\r\n\r\n{\"health\":\"true\"}");
        assert_eq!(probe(&url), Ok("{\"health\":\"true\"}".to_owned()));
        let url = server("HTTP/1.1 503 Service Unavailable\r\n\r\nno leader\n");
        assert_eq!(probe(&url), Err("HTTP 503: no leader".to_owned()));
    }
}
