//! `castd health`: one request to `/health`, for container images without another client.

use std::ffi::{OsStr, OsString};
use std::net::{IpAddr, SocketAddr};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use bytes::Bytes;
use castd_tls::{Connector, TlsOptions};
use http::{Response, StatusCode};

use crate::config::{self, Config, Outcome, Scheme, Url};
use crate::fetch::fetch;

const TIMEOUT: Duration = Duration::from_secs(2);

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
    let response = get_health(url.authority(), None).map_err(|error| match error.kind() {
        io::ErrorKind::Other => {
            format!("{error}. If this port needs TLS, use the URL of --listen-metrics-urls")
        }
        _ => error.to_string(),
    })?;
    healthy_body(&response)
}

/// As [`probe`], for the member that runs in this container: its own settings say where it listens.
/// If no listener answers HTTP requests of this process, it is enough that one accepts a connection.
/// Returns `None` if no member runs.
pub fn probe_container() -> Option<Result<String, String>> {
    let mut processes = fs::read_dir("/proc").ok()?.flatten();
    processes.find_map(|process| member_config(&process.path())).map(|config| probe_member(&config))
}

/// The settings of a process in `/proc`, if it runs this program as a member.
fn member_config(process: &Path) -> Option<Box<Config>> {
    if fs::read_link(process.join("exe")).ok()? != std::env::current_exe().ok()? {
        return None;
    }
    let read_list = |name| -> Option<Vec<OsString>> {
        let bytes = fs::read(process.join(name)).ok()?;
        let items = bytes.strip_suffix(b"\0").unwrap_or(&bytes).split(|byte| *byte == 0);
        Some(items.map(|item| OsStr::from_bytes(item).to_owned()).collect())
    };
    let variables = read_list("environ")?;
    let variables = variables.iter().filter_map(|variable| variable.to_str()?.split_once('='));
    let variables = variables.map(|(name, value)| (name.into(), value.into()));
    match config::load(read_list("cmdline")?, variables) {
        Outcome::Run(config) => Some(config),
        Outcome::Exit(_) => None,
    }
}

fn probe_member(config: &Config) -> Result<String, String> {
    const LISTENS: &str = "the member accepts connections; for a check of its health, add an http \
                           URL to --listen-metrics-urls";
    let listen = &config.listen;
    let has_http_urls = !listen.client_http_urls.is_empty();
    let client_urls = if has_http_urls { &listen.client_http_urls } else { &listen.client_urls };
    let url = (listen.metrics_urls.iter().chain(client_urls))
        .min_by_key(|url| (url.scheme().is_unix(), url.scheme().is_tls()))
        .ok_or("the member has no listener for clients")?;
    let failed = |error: io::Error| format!("{}: {error}", url.as_str());
    if let Some(path) = url.socket_path() {
        return UnixStream::connect(path).map(|_| LISTENS.to_owned()).map_err(failed);
    }
    let port = url.port().unwrap_or_default();
    let address = match url.host().parse::<IpAddr>() {
        Ok(ip) if !ip.is_unspecified() => SocketAddr::new(ip, port).to_string(),
        Err(_) if !url.host().is_empty() => url.authority().to_owned(),
        _ => format!("127.0.0.1:{port}"),
    };
    // The request has no secret, and the member's certificate need not be valid for this address.
    let options = TlsOptions { skip_server_verification: true, ..config.tls.client.clone() };
    let tls = url.scheme().is_tls().then(|| Connector::new(&options)).transpose()?;
    let needs_certificate =
        tls.is_some() && (options.client_cert_auth || options.trusted_ca.is_some());
    match get_health(&address, tls.as_ref()) {
        Ok(response) => healthy_body(&response),
        Err(error) => match error.kind() {
            io::ErrorKind::ConnectionRefused | io::ErrorKind::TimedOut => Err(failed(error)),
            // The member's own certificate may be for servers only.
            _ if needs_certificate => Ok(LISTENS.to_owned()),
            _ => Err(failed(error)),
        },
    }
}

fn get_health(address: &str, tls: Option<&Connector>) -> io::Result<Response<Bytes>> {
    let request = || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(async {
            tokio::time::timeout(TIMEOUT, fetch(address, "/health", tls)).await?
        })
    };
    // The caller's thread may have a runtime already.
    std::thread::scope(|scope| scope.spawn(request).join())
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

fn healthy_body(response: &Response<Bytes>) -> Result<String, String> {
    let body = String::from_utf8_lossy(response.body());
    match response.status() {
        StatusCode::OK => Ok(body.into_owned()),
        status => Err(format!("HTTP {}: {}", status.as_u16(), body.trim_end())),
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
