//! TCP connections to a host with several addresses, some of which may be dead (RFC 8305).
//!
//! hyper-util's connector races only IPv4 against IPv6. Within a family it needs the caller's timeout,
//! and divides it among the addresses.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::net::{TcpSocket, TcpStream};

use crate::lookup::look_up;

/// Time after which the next address is tried beside those that have not answered, as in Go.
const ATTEMPT_DELAY: Duration = Duration::from_millis(300);

/// Connects to `host:port`.
///
/// # Errors
/// As [`look_up`] and [`connect_to_any`].
pub async fn connect_tcp(address: &str) -> io::Result<TcpStream> {
    connect_to_any(&look_up(address).await?, None).await
}

/// Returns the first connection to any of the addresses, with `local` as its source address.
///
/// # Errors
/// The first error, when all addresses have failed.
pub async fn connect_to_any(
    addresses: &[SocketAddr],
    local: Option<IpAddr>,
) -> io::Result<TcpStream> {
    let mut waiting = alternate_families(addresses);
    waiting.retain(|remote| local.is_none_or(|local| local.is_ipv4() == remote.is_ipv4()));
    let mut waiting = waiting.into_iter();
    let mut attempts = FuturesUnordered::new();
    let mut first_error = None;
    loop {
        attempts.extend(waiting.next().map(|remote| attempt(remote, local)));
        tokio::select! {
            result = attempts.next() => match result {
                Some(Ok(socket)) => return Ok(socket),
                Some(Err(error)) => drop(first_error.get_or_insert(error)),
                None => return Err(first_error.unwrap_or_else(|| no_address(local))),
            },
            () = tokio::time::sleep(ATTEMPT_DELAY), if waiting.len() > 0 => {}
        }
    }
}

async fn attempt(remote: SocketAddr, local: Option<IpAddr>) -> io::Result<TcpStream> {
    let socket = if remote.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    if let Some(local) = local {
        socket.bind(SocketAddr::new(local, 0))?;
    }
    let socket = socket.connect(remote).await?;
    socket.set_nodelay(true)?;
    Ok(socket)
}

fn no_address(local: Option<IpAddr>) -> io::Error {
    let family = local.map(|local| format!(" of the family of {local}")).unwrap_or_default();
    io::Error::other(format!("the host has no address{family}"))
}

/// Orders the addresses so that IPv4 and IPv6 take turns, beginning with the first address.
fn alternate_families(addresses: &[SocketAddr]) -> Vec<SocketAddr> {
    let mut counts = [0_usize; 2];
    let mut ordered = addresses.to_vec();
    ordered.sort_by_cached_key(|address| {
        let count = &mut counts[usize::from(address.is_ipv4())];
        *count += 1;
        *count
    });
    ordered
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[test]
    fn families_take_turns() {
        let parse = |list: &str| list.split(' ').map(|it| it.parse().unwrap()).collect::<Vec<_>>();
        let addresses = parse("[::1]:1 [::2]:1 [::3]:1 10.0.0.1:1 10.0.0.2:1");
        let expected = parse("[::1]:1 10.0.0.1:1 [::2]:1 10.0.0.2:1 [::3]:1");
        assert_eq!(alternate_families(&addresses), expected);
    }

    #[tokio::test]
    async fn connection_passes_refusing_and_silent_addresses() {
        let bound = || {
            let socket = TcpSocket::new_v4().unwrap();
            socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
            (socket.local_addr().unwrap(), socket)
        };
        let (refusing, _not_listening) = bound();
        let (silent, full) = bound();
        // The kernel ignores attempts while the queue of a listener is full.
        let _full = full.listen(0).unwrap();
        let _queued = TcpStream::connect(silent).await.unwrap();
        let live = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let live = live.local_addr().unwrap();
        let socket = connect_to_any(&[refusing, silent, live], None).await.unwrap();
        assert_eq!(socket.peer_addr().unwrap(), live);
        let refused = connect_to_any(&[refusing], None).await.unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::ConnectionRefused);
    }
}
