//! The URLs a member listens on and advertises: `http://host:port`, `unix://path` and their TLS
//! variants.
//!
//! Owns: parsing with etcd's rules and error texts. Never: resolves names.

use castd_common::go::quote;
use std::fmt;
use std::net::IpAddr;
use std::path::PathBuf;

/// The scheme of a URL, which selects TCP or a Unix socket, with or without TLS.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Scheme {
    /// Plain TCP.
    Http,
    /// TLS over TCP.
    Https,
    /// A Unix domain socket.
    Unix,
    /// TLS over a Unix domain socket.
    Unixs,
}

impl Scheme {
    /// The scheme as text.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Http => "http",
            Self::Https => "https",
            Self::Unix => "unix",
            Self::Unixs => "unixs",
        }
    }

    /// Whether the transport is a Unix domain socket.
    pub fn is_unix(self) -> bool {
        matches!(self, Self::Unix | Self::Unixs)
    }

    /// Whether the transport uses TLS.
    pub fn is_tls(self) -> bool {
        matches!(self, Self::Https | Self::Unixs)
    }
}

/// A URL of a member. URLs are compared as text.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Url {
    text: String,
    scheme: Scheme,
    authority: String,
    path: String,
}

impl Url {
    /// Parses one URL.
    ///
    /// # Errors
    /// When the URL is malformed, or is not in a form that etcd accepts. The messages match etcd's.
    pub fn parse(input: &str) -> Result<Self, String> {
        let input = input.trim();
        let parts = split(input)?;
        let scheme = match parts.scheme.to_ascii_lowercase().as_str() {
            "http" => Scheme::Http,
            "https" => Scheme::Https,
            "unix" => Scheme::Unix,
            "unixs" => Scheme::Unixs,
            _ => return Err(format!("URL scheme must be http, https, unix, or unixs: {input}")),
        };
        if !scheme.is_unix() {
            if split_host_port(parts.authority).is_err() {
                return Err(format!("URL address does not have the form \"host:port\": {input}"));
            }
            if !parts.path.is_empty() {
                return Err(format!("URL must not contain a path: {input}"));
            }
        }
        let slashes = if parts.has_authority { "//" } else { "" };
        Ok(Self {
            text: format!("{}:{slashes}{}{}", scheme.as_str(), parts.authority, parts.path),
            scheme,
            authority: parts.authority.to_owned(),
            path: parts.path.to_owned(),
        })
    }

    /// Parses a comma-separated list and sorts it.
    pub fn parse_list(list: &str) -> Result<Vec<Self>, String> {
        let mut urls = list.split(',').map(Self::parse).collect::<Result<Vec<_>, _>>()?;
        urls.sort();
        Ok(urls)
    }

    /// The URL as text.
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// The URL's scheme.
    pub fn scheme(&self) -> Scheme {
        self.scheme
    }

    /// The `host:port` part of the URL, as the user wrote it. It is usually empty for a Unix
    /// socket.
    pub fn authority(&self) -> &str {
        &self.authority
    }

    /// The host. An IPv6 address is returned without its brackets.
    pub fn host(&self) -> &str {
        split_host_port(&self.authority).map_or("", |(host, _)| host)
    }

    /// Returns the host as an IP address, or `None` if it is a name. The zone of a link-local IPv6
    /// address is dropped.
    pub fn ip(&self) -> Option<IpAddr> {
        // In a URL, the `%` before the zone is escaped as `%25`, as in `fe80::1%25eth0`.
        match self.host().split_once("%25") {
            Some((address, zone)) if !zone.is_empty() => address.parse().ok().map(IpAddr::V6),
            _ => self.host().parse().ok(),
        }
    }

    /// The port; `None` for a Unix socket. An empty port is returned as 0, which selects any free
    /// port.
    pub fn port(&self) -> Option<u16> {
        if self.scheme.is_unix() {
            return None;
        }
        let (_, port) = split_host_port(&self.authority).ok()?;
        if port.is_empty() { Some(0) } else { port.parse().ok() }
    }

    /// The path of the Unix socket; `None` for TCP.
    pub fn socket_path(&self) -> Option<PathBuf> {
        self.scheme.is_unix().then(|| PathBuf::from(format!("{}{}", self.authority, self.path)))
    }

    /// Returns a copy of this URL with its host replaced by `host`.
    pub(crate) fn with_host(&self, host: &str) -> Result<Self, String> {
        let port = split_host_port(&self.authority).map_or("", |(_, port)| port);
        // An IPv6 address needs brackets in a URL.
        let host = if host.contains(':') { format!("[{host}]") } else { host.to_owned() };
        Self::parse(&format!("{}://{host}:{port}", self.scheme.as_str()))
    }
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl fmt::Debug for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.text, f)
    }
}

impl serde::Serialize for Url {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.text)
    }
}

/// Checks that the host of each listen URL is an IP address or `localhost`. Skips Unix sockets.
pub(crate) fn check_bind(urls: &[Url]) -> Result<(), String> {
    for url in urls.iter().filter(|url| !url.scheme.is_unix()) {
        let (host, _) = split_host_port(&url.authority)?;
        if host != "localhost" && url.ip().is_none() {
            return Err(format!("expected IP in URL for binding ({url})"));
        }
    }
    Ok(())
}

/// Checks that each advertised URL has a host. Skips Unix sockets.
pub(crate) fn check_host(urls: &[Url]) -> Result<(), String> {
    for url in urls.iter().filter(|url| !url.scheme.is_unix()) {
        let (host, _) = split_host_port(&url.authority)?;
        if host.is_empty() {
            return Err(format!("unexpected empty host ({url})"));
        }
    }
    Ok(())
}

pub(crate) fn join(urls: &[Url]) -> String {
    urls.iter().map(Url::as_str).collect::<Vec<_>>().join(",")
}

struct Parts<'a> {
    scheme: &'a str,
    authority: &'a str,
    path: &'a str,
    has_authority: bool,
}

/// Splits a URL like Go's `net/url`, limited to the forms that etcd accepts.
fn split(input: &str) -> Result<Parts<'_>, String> {
    let message = |reason: &str| format!("parse {}: {reason}", quote(input));
    let fail = |reason: &str| Err(message(reason));
    if input.bytes().any(|b| b.is_ascii_control()) {
        return fail("net/url: invalid control character in URL");
    }
    // A scheme consists of letters, digits and `+-.`, and must be followed by a colon.
    let scheme_end = input.find(|c: char| !c.is_ascii_alphanumeric() && !"+-.".contains(c));
    let starts_with_letter = input.starts_with(|c: char| c.is_ascii_alphabetic());
    let Some(end) = scheme_end.filter(|&end| input[end..].starts_with(':')) else {
        // There is no scheme, so the whole input is a path.
        return Ok(Parts { scheme: "", authority: "", path: input, has_authority: false });
    };
    if end == 0 {
        return fail("missing protocol scheme");
    }
    if !starts_with_letter {
        return fail("first path segment in URL cannot contain colon");
    }
    let scheme = &input[..end];
    let rest = &input[end + 1..];
    let Some(after_slashes) = rest.strip_prefix("//") else {
        // Without `//` there is no host. A URL such as `unix:name`, with no slash after the colon,
        // has no path either, because Go treats it as opaque.
        let path = if rest.starts_with('/') { rest } else { "" };
        return Ok(Parts { scheme, authority: "", path, has_authority: false });
    };
    let authority_end = after_slashes.find(['/', '?', '#']).unwrap_or(after_slashes.len());
    let (authority, path) = after_slashes.split_at(authority_end);
    let is_invalid = |c: char| " <>\"\\^`{|}".contains(c);
    if let Some(c) = authority.chars().find(|c| is_invalid(*c)) {
        return fail(&format!("invalid character {} in host name", quote(&c.to_string())));
    }
    if authority.starts_with('[') && !authority.contains(']') {
        return fail("missing ']' in host");
    }
    if authority.contains('@') {
        return fail("user information is not supported in a member's URL");
    }
    check_port(scheme, authority).map_err(|reason| message(&reason))?;
    Ok(Parts { scheme, authority, path, has_authority: true })
}

/// Checks that the port in `authority`, if there is one, consists of digits. A TCP port must also
/// fit in 16 bits.
fn check_port(scheme: &str, authority: &str) -> Result<(), String> {
    // An IPv6 host ends at its closing bracket. Any other host ends at the last colon.
    let after_host = match authority.rfind(']') {
        Some(end) => &authority[end + 1..],
        None => authority.rfind(':').map_or("", |colon| &authority[colon..]),
    };
    let Some(port) = after_host.strip_prefix(':') else {
        return Ok(());
    };
    let is_numeric = port.bytes().all(|b| b.is_ascii_digit());
    // The "port" of a Unix socket is only a part of its file name, so it may be any number.
    let is_tcp = !scheme.starts_with("unix");
    let is_invalid_tcp_port = is_tcp && !port.is_empty() && port.parse::<u16>().is_err();
    if !is_numeric || is_invalid_tcp_port {
        return Err(format!("invalid port {} after host", quote(after_host)));
    }
    Ok(())
}

/// Splits `host:port` like Go's `net.SplitHostPort`.
fn split_host_port(authority: &str) -> Result<(&str, &str), String> {
    let fail = |reason: &str| Err(format!("address {authority}: {reason}"));
    let Some(colon) = authority.rfind(':') else {
        return fail("missing port in address");
    };
    if let Some(inner) = authority.strip_prefix('[') {
        let Some(end) = inner.find(']') else {
            return fail("missing ']' in address");
        };
        let host = &inner[..end];
        // The colon must directly follow the bracketed host.
        let bracketed_len = host.len() + "[]".len();
        if colon != bracketed_len {
            return fail("missing port in address");
        }
        return Ok((host, &authority[colon + 1..]));
    }
    let host = &authority[..colon];
    if host.contains(':') {
        return fail("too many colons in address");
    }
    if host.contains(['[', ']']) {
        return fail("unexpected bracket in address");
    }
    Ok((host, &authority[colon + 1..]))
}
