//! Lookups of host names that survive the timeouts of their callers.
//!
//! With one silent name server a lookup takes 5 seconds, which is longer than most callers wait. So a
//! lookup goes on when its caller gives up, and the next caller joins it. Its addresses are then kept
//! for as long as the lookup took, which makes no difference with a name server that works.

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::time::Instant;

use parking_lot::Mutex;
use tokio::sync::watch;

/// The result of a lookup, once it has ended.
type Lookup = watch::Receiver<Option<Answer>>;

#[derive(Debug)]
struct Answer {
    addresses: io::Result<Vec<SocketAddr>>,
    valid_until: Instant,
}

/// Running and valid lookups, by `host:port`.
struct Lookups(Mutex<BTreeMap<String, Lookup>>);

static LOOKUPS: Lookups = Lookups(Mutex::new(BTreeMap::new()));

/// The addresses of `host:port`, in the order that the system prefers.
///
/// # Errors
/// When the name is invalid or unknown, or no name server answers.
pub async fn look_up(address: &str) -> io::Result<Vec<SocketAddr>> {
    if let Some((host, port)) = address.strip_prefix('[').and_then(|rest| rest.split_once("]:"))
        && host.contains('%')
        && let Ok(port) = port.parse::<u16>()
    {
        // It asks no name server.
        return Ok((decode_zone(host), port).to_socket_addrs()?.collect());
    }
    match address.parse() {
        Ok(literal) => Ok(vec![literal]),
        Err(_) => LOOKUPS.get(address, |name| Ok(name.to_socket_addrs()?.collect())).await,
    }
}

/// Chooses the address to listen on among those of a host name. Like Go's `net.Listen`, it takes the
/// first IPv4 address, and the first IPv6 address only if there is no IPv4 address.
///
/// # Errors
/// When `found` is empty.
pub fn listen_address(found: impl IntoIterator<Item = SocketAddr>) -> io::Result<SocketAddr> {
    let canonical = found.into_iter().map(|mut address| {
        address.set_ip(address.ip().to_canonical());
        address
    });
    let chosen = canonical.min_by_key(SocketAddr::is_ipv6);
    chosen.ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "the host has no address"))
}

/// The host of a URL as the system takes it: a URL writes `fe80::1%eth0` as `fe80::1%25eth0`.
pub fn decode_zone(host: &str) -> String {
    match host.split_once("%25") {
        Some((address, zone)) if !zone.is_empty() => format!("{address}%{zone}"),
        _ => host.to_owned(),
    }
}

impl Lookups {
    async fn get(
        &self,
        address: &str,
        resolve: impl FnOnce(&str) -> io::Result<Vec<SocketAddr>> + Send + 'static,
    ) -> io::Result<Vec<SocketAddr>> {
        let mut lookup = self.join_or_start(address, resolve)?;
        let answer = lookup.wait_for(Option::is_some).await.map_err(io::Error::other)?;
        match &answer.as_ref().expect("the lookup has ended").addresses {
            Ok(addresses) => Ok(addresses.clone()),
            Err(error) => Err(io::Error::new(error.kind(), error.to_string())),
        }
    }

    fn join_or_start(
        &self,
        address: &str,
        resolve: impl FnOnce(&str) -> io::Result<Vec<SocketAddr>> + Send + 'static,
    ) -> io::Result<Lookup> {
        let started = Instant::now();
        let is_valid = |answer: &Answer| answer.addresses.is_ok() && started < answer.valid_until;
        let mut lookups = self.0.lock();
        lookups.retain(|_, lookup| lookup.borrow().as_ref().is_none_or(is_valid));
        if let Some(lookup) = lookups.get(address) {
            return Ok(lookup.clone());
        }
        let (answer, lookup) = watch::channel(None);
        let name = address.to_owned();
        // Not a blocking thread of tokio, which would delay the end of the process.
        std::thread::Builder::new().name("lookup".to_owned()).spawn(move || {
            let addresses = resolve(&name);
            let valid_until = Instant::now() + started.elapsed();
            answer.send_replace(Some(Answer { addresses, valid_until }));
        })?;
        lookups.insert(address.to_owned(), lookup.clone());
        Ok(lookup)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    const ADDRESS: SocketAddr =
        SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 1);

    #[tokio::test]
    async fn lookup_goes_on_when_its_caller_gives_up() {
        let lookups = Lookups(Mutex::default());
        let (answer, answered) = tokio::sync::oneshot::channel();
        let slow = move |_: &str| Ok(answered.blocking_recv().unwrap());
        assert!(lookups.get("a:1", slow).now_or_never().is_none());
        let mut second = Box::pin(lookups.get("a:1", |_| panic!("a second lookup")));
        assert!((&mut second).now_or_never().is_none());
        answer.send(vec![ADDRESS]).unwrap();
        assert_eq!(second.await.unwrap(), [ADDRESS]);
    }

    #[tokio::test]
    async fn zone_is_a_name_or_an_index_and_may_be_encoded() {
        let expected = ["[fe80::1%1]:7".parse().unwrap()];
        for zone in ["%25lo", "%lo", "%251", "%1"] {
            assert_eq!(look_up(&format!("[fe80::1{zone}]:7")).await.unwrap(), expected, "{zone}");
        }
        assert!(look_up("[fe80::1%25missing]:7").await.is_err());
    }

    #[test]
    fn listen_address_is_the_first_of_ipv4_or_else_the_first() {
        for (found, expected) in [
            ("[::1]:1 127.0.0.1:1 10.0.0.5:1", "127.0.0.1:1"),
            ("[fd00::5]:1 [::ffff:10.0.0.5]:1", "10.0.0.5:1"),
            ("[fe80::1%2]:1 [::1]:1", "[fe80::1%2]:1"),
        ] {
            let found = found.split(' ').map(|address| address.parse().unwrap());
            assert_eq!(listen_address(found).unwrap().to_string(), expected);
        }
        assert!(listen_address([]).is_err());
    }

    #[tokio::test]
    async fn failed_lookup_is_repeated_at_once() {
        let lookups = Lookups(Mutex::default());
        let failed = lookups.get("a:1", |_| Err(io::Error::other("unknown"))).await;
        assert_eq!(failed.unwrap_err().to_string(), "unknown");
        assert_eq!(lookups.get("a:1", |_| Ok(vec![ADDRESS])).await.unwrap(), [ADDRESS]);
    }
}
