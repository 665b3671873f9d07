//! The addresses that are reached without the proxy, as Go's programs read `NO_PROXY`.
//!
//! | entry | stands for |
//! |---|---|
//! | `*` | all addresses |
//! | `10.0.0.0/8`, `10.0.0.1` | these IP addresses, but no name that leads to them |
//! | `example.com` | this name, and its subdomains |
//! | `.example.com`, `*.example.com` | only its subdomains |
//!
//! An IP address or a name may have a port. `localhost` and loopback addresses need no entry.
//!
//! hyper-util's matcher knows no ports, takes `.example.com` for `example.com`, and sends loopback
//! addresses to the proxy.

use std::net::IpAddr;

use ipnet::IpNet;

/// The entries of `NO_PROXY`.
#[derive(Debug)]
pub(super) struct Exceptions(Vec<Entry>);

#[derive(Debug)]
struct Entry {
    hosts: Hosts,
    /// Empty for all ports.
    port: String,
}

#[derive(Debug)]
enum Hosts {
    All,
    Network(IpNet),
    Domain(String),
    SubdomainsOf(String),
}

impl Exceptions {
    /// Reads a list with commas. An entry without a meaning matches nothing.
    pub(super) fn parse(list: &str) -> Self {
        let list = list.to_lowercase();
        Self(list.split(',').map(|entry| Entry::parse(entry.trim())).collect())
    }

    /// Whether `address`, which is `host:port`, is reached directly.
    pub(super) fn contains(&self, address: &str) -> bool {
        let (host, port) = split_port(address);
        let without_zone = host.split('%').next().unwrap_or(host);
        let ip = parse_ip(without_zone);
        if host == "localhost" || ip.is_some_and(|ip| ip.is_loopback()) {
            return true;
        }
        let name = host.to_lowercase();
        let mut for_port = self.0.iter().filter(|it| it.port.is_empty() || it.port == port);
        for_port.any(|entry| entry.hosts.contains(&name, ip))
    }
}

impl Entry {
    fn parse(text: &str) -> Self {
        let (host, port) = split_port(text);
        let hosts = if text == "*" {
            Hosts::All
        } else if let Ok(network) = text.parse() {
            Hosts::Network(network)
        } else if let Some(ip) = parse_ip(host) {
            Hosts::Network(ip.into())
        } else if let Some(parent) = host.strip_prefix("*.").or(host.strip_prefix('.')) {
            Hosts::SubdomainsOf(parent.to_owned())
        } else {
            Hosts::Domain(host.to_owned())
        };
        Self { hosts, port: port.to_owned() }
    }
}

impl Hosts {
    /// `ip` is set if `name` is an IP address.
    fn contains(&self, name: &str, ip: Option<IpAddr>) -> bool {
        let is_below = |parent: &str| name.strip_suffix(parent).is_some_and(|it| it.ends_with('.'));
        match (self, ip) {
            (Self::All, _) => true,
            (Self::Network(network), Some(ip)) => network.contains(&ip),
            (Self::Domain(domain), None) => {
                !domain.is_empty() && (name == domain || is_below(domain))
            }
            (Self::SubdomainsOf(parent), None) => is_below(parent),
            _ => false,
        }
    }
}

fn parse_ip(text: &str) -> Option<IpAddr> {
    text.parse().ok().map(|ip: IpAddr| ip.to_canonical())
}

/// Splits `host:port` or `[host]:port`. Any other text is a host, and its port is empty.
fn split_port(text: &str) -> (&str, &str) {
    if let Some(parts) = text.strip_prefix('[').and_then(|rest| rest.split_once("]:")) {
        return parts;
    }
    text.split_once(':').filter(|(_, port)| !port.contains(':')).unwrap_or((text, ""))
}
