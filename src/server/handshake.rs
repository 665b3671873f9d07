//! TLS handshakes.
//!
//! They run on a thread of their own: signing takes up to a millisecond, which would delay the
//! requests of others and, on small machines, raft.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use castd_actors::framework::lower_priority;
use castd_tls::{Acceptor, Certificate};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use hickory_resolver::TokioResolver;
use tokio::runtime::{Builder, Handle};

use super::listeners::Role;
use super::socket::Socket;

/// Added to the nice value of the thread, so that raft and requests go first.
const NICE: i32 = 5;

/// Starts a thread with a runtime for TLS handshakes. It runs until the process exits.
fn start_handshake_thread() -> io::Result<Handle> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let handle = runtime.handle().clone();
    std::thread::Builder::new().name("tls-handshake".to_owned()).spawn(move || {
        lower_priority(NICE);
        runtime.block_on(std::future::pending::<()>());
    })?;
    Ok(handle)
}

/// The TLS settings of listeners. Clones share the thread that makes their handshakes.
#[derive(Clone, Debug)]
pub struct Tls {
    acceptor: Arc<Acceptor>,
    checks_address: bool,
    thread: Handle,
}

impl Tls {
    /// With `checks_address`, a client's certificate must be valid for the client's address if it
    /// names any host. As in etcd, this applies to members and scrapers.
    ///
    /// # Errors
    /// When the thread for handshakes cannot be started.
    pub fn new(acceptor: Acceptor, checks_address: bool) -> io::Result<Self> {
        Ok(Self { acceptor: Arc::new(acceptor), checks_address, thread: start_handshake_thread()? })
    }

    /// Performs the TLS handshake, which fails when `timeout` completes first. Returns the
    /// connection and the client's certificate, if it has one. Logs rejected connections with
    /// etcd's messages.
    pub(super) async fn accept(
        &self,
        role: Role,
        socket: Socket,
        remote: Option<SocketAddr>,
        timeout: impl Future<Output = ()> + Send + 'static,
    ) -> Option<(Socket, Option<Certificate>)> {
        let tls = self.clone();
        let accepting = async move {
            let (stream, certificate) = tls.acceptor.accept(socket).await?;
            if let (true, Some(remote), Some(certificate)) =
                (tls.checks_address, remote, &certificate)
            {
                check_address(certificate, remote.ip()).await?;
            }
            Ok((Socket::Tls(Box::new(stream)), certificate))
        };
        let limited = async {
            tokio::select! {
                result = accepting => result,
                () = timeout => {
                    Err(io::Error::new(io::ErrorKind::TimedOut, "TLS handshake timeout"))
                }
            }
        };
        let result = self.thread.spawn(limited).await;
        result
            .unwrap_or_else(|error| Err(io::Error::other(error)))
            .map_err(|error: io::Error| {
                let remote = remote.map(|address| address.to_string()).unwrap_or_default();
                match role {
                    _ if is_abandoned(&error) => tracing::debug!(
                        { "remote-addr" = remote, %error }, "connection closed during its TLS handshake"
                    ),
                    Role::Peer => tracing::warn!(
                        { "remote-addr" = remote, %error }, "rejected connection on peer endpoint"
                    ),
                    _ => tracing::warn!(
                        { "remote-addr" = remote, %error }, "rejected connection on client endpoint"
                    ),
                }
            })
            .ok()
    }
}

/// Whether a handshake has failed only because the client has closed the connection, as a TCP health check does.
pub(crate) fn is_abandoned(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
    matches!(error.kind(), UnexpectedEof | ConnectionReset | BrokenPipe)
}

/// Checks that a certificate which names hosts or addresses is valid for `remote`.
async fn check_address(certificate: &Certificate, remote: IpAddr) -> io::Result<()> {
    let Certificate { dns_names, addresses, .. } = certificate;
    if (dns_names.is_empty() && addresses.is_empty()) || addresses.contains(&remote.to_canonical())
    {
        return Ok(());
    }
    if resolves_to(dns_names, remote).await {
        return Ok(());
    }
    let remote = remote.to_string();
    let listed: Vec<String> = addresses.iter().map(IpAddr::to_string).collect();
    Err(io::Error::other(match (&dns_names[..], &addresses[..]) {
        ([], _) => format!("x509: certificate is valid for {}, not {remote}", listed.join(", ")),
        (_, []) => format!("tls: {remote:?} does not match any of DNSNames {dns_names:?}"),
        _ => format!(
            "tls: {remote:?} does not match any of DNSNames {dns_names:?} or IP addresses {listed:?}"
        ),
    }))
}

/// Whether one of the names belongs to the address: by its reverse record, or by their own. All
/// lookups run at the same time, because each may take seconds.
async fn resolves_to(names: &[String], address: IpAddr) -> bool {
    if names.is_empty() {
        return false;
    }
    let address = address.to_canonical();
    let hosts = names.iter().filter(|name| !name.starts_with("*."));
    let lookups: FuturesUnordered<_> =
        hosts.map(|name| has_address(name, address).boxed()).collect();
    lookups.push(has_reverse_record(names, address).boxed());
    lookups.any(std::future::ready).await
}

async fn has_address(name: &str, address: IpAddr) -> bool {
    let found = castd_tls::look_up(&format!("{name}:0")).await;
    found.is_ok_and(|found| found.iter().any(|found| found.ip().to_canonical() == address))
}

async fn has_reverse_record(names: &[String], address: IpAddr) -> bool {
    let Ok(resolver) = TokioResolver::builder_tokio().and_then(|it| it.build()) else {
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
    async fn refusal_names_the_addresses_of_a_certificate_without_names() {
        let addresses = vec![[10, 0, 0, 1].into(), [10, 0, 0, 2].into()];
        let certificate = Certificate { addresses, ..Certificate::default() };
        let error = check_address(&certificate, [10, 0, 0, 3].into()).await.unwrap_err();
        assert_eq!(
            error.to_string(),
            "x509: certificate is valid for 10.0.0.1, 10.0.0.2, not 10.0.0.3"
        );
    }
}
