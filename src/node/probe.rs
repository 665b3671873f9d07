//! `castd health`: one request to `/health`, for container images without another client.

use std::cell::Cell;
use std::ffi::{OsStr, OsString};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use bytes::Bytes;
use castd_common::fetch::send;
use castd_tls::{Connector, TlsOptions};
use http::header::HOST;
use http::{Request, Response, StatusCode};
use http_body_util::Full;

use super::startup;
use crate::config::{self, Config, Outcome, Scheme, System, Url};
use crate::proxy;

const TIMEOUT: Duration = Duration::from_secs(2);

const HEALTH_PATH: &str = "/health";

/// A health check that ignores a missing quorum and alarms, which a restart would not repair.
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
        Err(error) if error.kind() == io::ErrorKind::Other => {
            return Err(format!(
                "{error}. If this port needs TLS, use the URL of --listen-metrics-urls"
            ));
        }
        Err(error) => return Err(error.to_string()),
    };
    healthy_body(&response).map_err(|error| error.to_string())
}

/// As [`probe`], for the member that runs in this container: its own settings say where it listens.
/// Fails only if a member that has started refuses connections, does not answer in time, or cannot
/// read its own data. Returns `None` if no member runs.
///
/// Changes the working directory to the member's, against which its paths are resolved.
pub fn probe_container() -> Option<Result<String, String>> {
    for process in own_processes() {
        if is_starting(&process) {
            let text = "the member is starting: it reads its data, or waits for its peers";
            return Some(Ok(text.into()));
        }
        // If changing the directory is not permitted, absolute paths still work.
        let _ = std::env::set_current_dir(process.join("cwd"));
        if let Some((config, has_file)) = member_config(&process) {
            return Some(probe_member(&config, has_file));
        }
    }
    None
}

/// The health of a container without a member. Only a gRPC proxy without TLS can show that it is
/// unhealthy.
///
/// # Errors
/// When a gRPC proxy in this container reports that it is unhealthy.
pub fn probe_without_member() -> Result<String, Unhealthy> {
    let address = own_processes().find_map(|it| proxy::grpc_address(read_list(&it, "cmdline")?));
    if let Some(address) = address
        && let Ok(response) = get_health(&address, &address, HEALTH_PATH, None)
        && let Some(verdict) = verdict(&response)
    {
        return verdict;
    }
    Ok("no member is seen to run here".into())
}

/// The directories in `/proc` of the processes that run this program in the same network namespace.
fn own_processes() -> impl Iterator<Item = PathBuf> {
    let identity =
        |process: &Path| ["exe", "ns/net"].map(|it| fs::read_link(process.join(it)).ok());
    let own = identity(Path::new("/proc/self"));
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten().map(|entry| entry.path());
    processes.filter(move |process| own[0].is_some() && identity(process) == own)
}

/// Whether the process has the thread of [`startup`], and is not stopped by a signal.
fn is_starting(process: &Path) -> bool {
    let name = format!("({}) ", startup::THREAD_NAME);
    let threads = fs::read_dir(process.join("task")).into_iter().flatten().flatten();
    let mut states = threads.flat_map(|thread| fs::read_to_string(thread.path().join("stat")));
    states.any(|text| text.split_once(&name).is_some_and(|(_, state)| !state.starts_with('T')))
}

fn read_list(process: &Path, name: &str) -> Option<Vec<OsString>> {
    let bytes = fs::read(process.join(name)).ok()?;
    let items = bytes.strip_suffix(b"\0").unwrap_or(&bytes).split(|byte| *byte == 0);
    Some(items.map(|item| OsStr::from_bytes(item).to_owned()).collect())
}

/// The settings of a process in `/proc`, if it runs as a member, and whether they come from a file.
fn member_config(process: &Path) -> Option<(Box<Config>, bool)> {
    let has_file = Cell::new(false);
    let read_file = |path: &Path| {
        has_file.set(true);
        // Reading a pipe or `/dev/fd/N` here would not return what the member has read.
        let is_plain =
            path.metadata()?.is_file() && !path.starts_with("/dev") && !path.starts_with("/proc");
        if is_plain { fs::read(path) } else { Err(io::ErrorKind::Unsupported.into()) }
    };
    // The advertised host is not needed.
    let system = System { read_file: &read_file, default_host: &|| Ok(Ipv4Addr::LOCALHOST.into()) };
    let variables = read_list(process, "environ")?;
    let variables = variables.iter().filter_map(|variable| variable.to_str()?.split_once('='));
    let variables = variables.map(|(name, value)| (name.into(), value.into()));
    match config::load_with(read_list(process, "cmdline")?, variables, &system) {
        Outcome::Run(config) => Some((config, has_file.get())),
        Outcome::Exit(_) => None,
    }
}

fn probe_member(config: &Config, has_file: bool) -> Result<String, String> {
    const ADVICE: &str = "for a check of its health, add an http URL to --listen-metrics-urls";
    let listens = || Ok(format!("the member accepts connections; {ADVICE}"));
    let listen = &config.listen;
    let has_http_urls = !listen.client_http_urls.is_empty();
    let client_urls = if has_http_urls { &listen.client_http_urls } else { &listen.client_urls };
    // Port 0 stands for a port that the system has chosen, which is unknown here.
    let urls = listen.metrics_urls.iter().chain(client_urls).filter(|url| url.port() != Some(0));
    let Some(url) = urls.min_by_key(|url| (url.scheme().is_unix(), url.scheme().is_tls())) else {
        return Ok(format!("the member has no known port; {ADVICE}"));
    };
    let failed = |error: io::Error| match error.kind() {
        io::ErrorKind::ConnectionRefused if has_file => Ok(format!(
            "nothing listens at {}; the configuration file may have changed",
            url.as_str()
        )),
        io::ErrorKind::ConnectionRefused | io::ErrorKind::TimedOut => {
            Err(format!("{}: {error}", url.as_str()))
        }
        // For example, the member's own certificate may be for servers only.
        _ => Ok(format!("the member accepts connections, or cannot be asked ({error}); {ADVICE}")),
    };
    if let Some(path) = url.socket_path() {
        return match UnixStream::connect(path) {
            Ok(_) => listens(),
            Err(error) => failed(error),
        };
    }
    let port = url.port().unwrap_or_default();
    let address = match url.host().parse::<IpAddr>() {
        Ok(ip) if !ip.is_unspecified() => SocketAddr::new(ip, port).to_string(),
        Err(_) if !url.host().is_empty() => url.authority().to_owned(),
        _ => format!("127.0.0.1:{port}"),
    };
    // The request has no secret, and the member's certificate need not be valid for this address.
    let options = TlsOptions { skip_server_verification: true, ..config.tls.client.clone() };
    let mut tls = None;
    if url.scheme().is_tls() {
        let Ok(connector) = Connector::load(&options) else {
            return Ok(format!("the member's certificates cannot be read; {ADVICE}"));
        };
        tls = Some(connector);
    }
    let host = config.host_whitelist.iter().find(|host| *host != "*").unwrap_or(&address);
    let response = match get_health(&address, host, LIVENESS_PATH, tls.as_ref()) {
        Ok(response) => response,
        Err(error) => return failed(error),
    };
    match verdict(&response) {
        Some(verdict) => verdict.map_err(|error| error.to_string()),
        None => listens(),
    }
}

/// `None` if the response says nothing about health, for example because it rejects the request.
fn verdict(response: &Response<Bytes>) -> Option<Result<String, Unhealthy>> {
    let tells = matches!(response.status(), StatusCode::OK | StatusCode::SERVICE_UNAVAILABLE);
    tells.then(|| healthy_body(response))
}

fn get_health(
    address: &str,
    host: &str,
    path: &str,
    tls: Option<&Connector>,
) -> io::Result<Response<Bytes>> {
    let request = || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let request = Request::get(path).header(HOST, host).body(Full::default());
        let request = request.map_err(io::Error::other)?;
        runtime
            .block_on(async { tokio::time::timeout(TIMEOUT, send(address, request, tls)).await? })
    };
    // The caller's thread may have a runtime already.
    std::thread::scope(|scope| scope.spawn(request).join())
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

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
