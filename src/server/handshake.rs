//! TLS handshakes.
//!
//! Handshakes run on dedicated threads, because computing the signature takes up to a millisecond.
//! On a network thread, that work would delay the requests of other clients. On small machines it
//! would delay raft too.
//!
//! When thousands of clients connect at once, their handshakes wait in a queue and start one at a
//! time. Handshakes that have already started have priority. Otherwise all handshakes would finish
//! late, after their clients have given up. A client joins the queue only once it has sent its
//! first bytes.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use castd_tls::{Acceptor, Certificate};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use hickory_resolver::TokioResolver;
use tokio::runtime::{Builder, Handle};
use tokio::sync::Mutex;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::listeners::Role;
use super::socket::Socket;

/// A thread for handshakes. It runs until this value is dropped.
#[derive(Debug)]
struct HandshakeThread {
    runtime: Handle,
    /// Handshakes that have not started yet wait for this mutex, which serves as a FIFO queue.
    turn: Mutex<()>,
    _stop: DropGuard,
}

impl HandshakeThread {
    /// Starts the thread. Its runtime gets an I/O driver only if `makes_dns_lookups` is true. The
    /// clients' sockets do not need that driver, because they stay registered with the network
    /// threads.
    fn start(makes_dns_lookups: bool) -> io::Result<Self> {
        let mut builder = Builder::new_current_thread();
        if makes_dns_lookups {
            builder.enable_all();
        } else {
            builder.enable_time();
        }
        let runtime = builder.build()?;
        let handle = runtime.handle().clone();
        let stop = CancellationToken::new();
        let stopped = stop.clone().cancelled_owned();
        std::thread::Builder::new().name("tls-handshake".to_owned()).spawn(move || {
            runtime.block_on(stopped);
        })?;
        Ok(Self { runtime: handle, turn: Mutex::new(()), _stop: stop.drop_guard() })
    }

    /// Waits until a new handshake may start. First waits for the handshakes that were queued
    /// earlier, and then yields so that the running handshakes can do their pending work.
    async fn wait_for_turn(&self) {
        let _turn = self.turn.lock().await;
        tokio::task::yield_now().await;
    }
}

/// Runs `work`, and fails with a handshake timeout error if `timeout` resolves first.
async fn with_timeout<T>(
    timeout: impl Future<Output = ()>,
    work: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    tokio::select! {
        biased;
        result = work => result,
        () = timeout => Err(io::Error::new(io::ErrorKind::TimedOut, "TLS handshake timeout")),
    }
}

/// The TLS settings of listeners, and the threads that run their handshakes. Clones share the
/// threads.
#[derive(Clone, Debug)]
pub struct Tls {
    acceptor: Arc<Acceptor>,
    checks_address: bool,
    threads: Arc<[HandshakeThread]>,
}

impl Tls {
    /// Creates the settings, and starts one thread for handshakes.
    ///
    /// If `checks_address` is true and a client's certificate lists DNS names or IP addresses, one
    /// of them must match the address that the client connects from. As in etcd, this check is used
    /// on peer listeners and metrics listeners.
    ///
    /// # Errors
    /// When the thread for handshakes cannot be started.
    pub fn new(acceptor: Acceptor, checks_address: bool) -> io::Result<Self> {
        Self::with_threads(acceptor, checks_address, 1)
    }

    /// Creates the settings, and starts `count` threads for handshakes. For `checks_address`, see
    /// [`Self::new`].
    pub(crate) fn with_threads(
        acceptor: Acceptor,
        checks_address: bool,
        count: usize,
    ) -> io::Result<Self> {
        let threads =
            (0..count).map(|_| HandshakeThread::start(checks_address)).collect::<Result<_, _>>()?;
        Ok(Self { acceptor: Arc::new(acceptor), checks_address, threads })
    }

    /// Performs the TLS handshake. Returns the connection and the client's certificate, if it has
    /// one. If the handshake fails, logs etcd's message and returns `None`.
    ///
    /// `timeout` creates a timeout future, and is called twice. One timeout limits the wait for the
    /// client's first bytes, and the other limits the handshake itself. Time spent in the handshake
    /// queue counts toward neither timeout.
    pub(super) async fn accept<T: Future<Output = ()> + Send + 'static>(
        &self,
        role: Role,
        socket: Socket,
        remote: Option<SocketAddr>,
        timeout: impl Fn() -> T,
    ) -> Option<(Socket, Option<Certificate>)> {
        let tls = self.clone();
        let thread_index = rand::random_range(0..self.threads.len());
        let first_bytes_timeout = timeout();
        let handshake_timeout = timeout();
        let accepting = async move {
            // A client that does not speak TLS skips the queue. Its handshake then fails at once,
            // and the failure is logged even if the client has already disconnected.
            if with_timeout(first_bytes_timeout, socket.is_starting_tls()).await? {
                tls.threads[thread_index].wait_for_turn().await;
                socket.check_open().await?;
            }
            // Boxed, so that a client in the queue needs little memory.
            with_timeout(handshake_timeout, Box::pin(tls.shake_hands(socket, remote))).await
        };
        let error = match self.threads[thread_index].runtime.spawn(accepting).await {
            Ok(Ok(accepted)) => return Some(accepted),
            Ok(Err(error)) => error,
            // The task has panicked or was cancelled.
            Err(error) => io::Error::other(error),
        };
        log_rejection(role, remote, &error);
        None
    }

    /// Performs the handshake itself. If `checks_address` is set, also checks that the client's
    /// certificate matches the client's address.
    async fn shake_hands(
        &self,
        socket: Socket,
        remote: Option<SocketAddr>,
    ) -> io::Result<(Socket, Option<Certificate>)> {
        let (stream, certificate) = self.acceptor.accept(socket).await?;
        if self.checks_address
            && let Some(remote) = remote
            && let Some(certificate) = &certificate
        {
            check_address(certificate, remote.ip()).await?;
        }
        Ok((Socket::Tls(Box::new(stream)), certificate))
    }
}

/// Logs a failed handshake with etcd's messages.
fn log_rejection(role: Role, remote: Option<SocketAddr>, error: &io::Error) {
    let remote = remote.map(|address| address.to_string()).unwrap_or_default();
    if is_abandoned(error) {
        tracing::debug!(
            { "remote-addr" = remote, %error }, "connection closed during its TLS handshake"
        );
    } else if role == Role::Peer {
        tracing::warn!({ "remote-addr" = remote, %error }, "rejected connection on peer endpoint");
    } else {
        tracing::warn!(
            { "remote-addr" = remote, %error }, "rejected connection on client endpoint"
        );
    }
}

/// Whether a handshake has failed only because the client has closed the connection, as a TCP
/// health check does.
fn is_abandoned(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
    matches!(error.kind(), UnexpectedEof | ConnectionReset | BrokenPipe)
}

/// Checks that `remote` matches one of the DNS names or IP addresses in the certificate. A
/// certificate that lists neither is accepted.
async fn check_address(certificate: &Certificate, remote: IpAddr) -> io::Result<()> {
    let Certificate { dns_names, addresses, .. } = certificate;
    let lists_no_hosts = dns_names.is_empty() && addresses.is_empty();
    if lists_no_hosts || addresses.contains(&remote.to_canonical()) {
        return Ok(());
    }
    if resolves_to(dns_names, remote).await {
        return Ok(());
    }
    let remote = remote.to_string();
    let listed: Vec<String> = addresses.iter().map(IpAddr::to_string).collect();
    let message = match (&dns_names[..], &addresses[..]) {
        ([], _) => format!("x509: certificate is valid for {}, not {remote}", listed.join(", ")),
        (_, []) => format!("tls: {remote:?} does not match any of DNSNames {dns_names:?}"),
        _ => format!(
            "tls: {remote:?} does not match any of DNSNames {dns_names:?} or IP addresses {listed:?}"
        ),
    };
    Err(io::Error::other(message))
}

/// Whether one of `names` resolves to `address`, or a reverse lookup (PTR record) of `address`
/// returns one of `names`. All lookups run at the same time, because each may take seconds.
async fn resolves_to(names: &[String], address: IpAddr) -> bool {
    if names.is_empty() {
        return false;
    }
    let address = address.to_canonical();
    // A wildcard name cannot be resolved, so only the reverse lookup can match it.
    let hosts = names.iter().filter(|name| !name.starts_with("*."));
    let lookups: FuturesUnordered<_> =
        hosts.map(|name| has_address(name, address).boxed()).collect();
    lookups.push(has_reverse_record(names, address).boxed());
    // Return true as soon as one lookup returns true.
    lookups.any(std::future::ready).await
}

/// Whether a DNS lookup of `name` returns `address`.
async fn has_address(name: &str, address: IpAddr) -> bool {
    // `look_up` takes `host:port`. The port does not matter here.
    let found = castd_tls::look_up(&format!("{name}:0")).await;
    found.is_ok_and(|found| found.iter().any(|resolved| resolved.ip().to_canonical() == address))
}

/// Whether a reverse DNS lookup of `address` returns a host that matches one of `names`. A name may
/// be a wildcard, such as `*.example.com`.
async fn has_reverse_record(names: &[String], address: IpAddr) -> bool {
    let Ok(resolver) = TokioResolver::builder_tokio().and_then(|builder| builder.build()) else {
        return false;
    };
    let Ok(found) = resolver.reverse_lookup(address).await else { return false };
    found.answers().iter().any(|record| {
        let host = record.data.to_string();
        let host = host.trim_end_matches('.');
        names.iter().any(|name| match name.strip_prefix('*') {
            Some(suffix) => host.ends_with(suffix),
            None => host == name,
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn address_error_lists_ip_addresses_if_certificate_has_no_dns_names() {
        let addresses = vec![[10, 0, 0, 1].into(), [10, 0, 0, 2].into()];
        let certificate = Certificate { addresses, ..Certificate::default() };
        let error = check_address(&certificate, [10, 0, 0, 3].into()).await.unwrap_err();
        assert_eq!(
            error.to_string(),
            "x509: certificate is valid for 10.0.0.1, 10.0.0.2, not 10.0.0.3"
        );
    }

    #[tokio::test]
    async fn started_handshake_runs_before_queued_handshakes() {
        let thread = Arc::new(HandshakeThread {
            runtime: Handle::current(),
            turn: Mutex::new(()),
            _stop: CancellationToken::new().drop_guard(),
        });
        let steps = Arc::new(parking_lot::Mutex::new(Vec::new()));
        let handshakes = (0..20).map(|client| {
            let thread = Arc::clone(&thread);
            let steps = Arc::clone(&steps);
            tokio::spawn(async move {
                thread.wait_for_turn().await;
                steps.lock().push(client);
                // Simulates the wait for the client's answer.
                tokio::spawn(async {}).await.unwrap();
                steps.lock().push(client);
            })
        });
        futures_util::future::try_join_all(handshakes).await.unwrap();
        assert!(steps.lock().is_sorted(), "{steps:?}");
    }

    #[tokio::test]
    async fn closed_socket_is_noticed_before_its_input_is_read() {
        let (mut client, server) = std::os::unix::net::UnixStream::pair().unwrap();
        io::Write::write_all(&mut client, b"hello").unwrap();
        client.shutdown(std::net::Shutdown::Both).unwrap();
        server.set_nonblocking(true).unwrap();
        assert!(is_abandoned(
            &Socket::Unix(server.try_into().unwrap()).check_open().await.unwrap_err()
        ));
    }
}
