//! Listening sockets.
//!
//! The sockets are bound before anything else starts, so that a port in use is reported
//! immediately. They are registered with an event loop later, when the member is able to serve.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr, TcpListener};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::future::join_all;
use socket2::{Domain, Protocol, SockRef, Socket, TcpKeepalive, Type};

use super::options::{Endpoint, ServerOptions};
use super::{ACCEPT_BACKOFF, Listener, Tls};

/// Maximum number of connections that may wait in the kernel's queue to be accepted.
const BACKLOG: i32 = 4096;

/// Idle time before the first TCP keepalive probe, and the interval between probes, as in etcd.
const KEEPALIVE: Duration = Duration::from_secs(30);

/// What a listener serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Client requests, over both gRPC and HTTP.
    Client,
    /// Client requests, over gRPC only.
    GrpcOnly,
    /// Client requests, over HTTP only.
    HttpOnly,
    /// `/metrics` and the health checks.
    Metrics,
    /// Requests from other members.
    Peer,
}

impl Role {
    /// Whether etcd's gRPC API is served.
    pub(super) fn serves_grpc(self) -> bool {
        matches!(self, Self::Client | Self::GrpcOnly)
    }

    /// Whether the listener is for clients. A member can serve clients only once it has joined its
    /// cluster.
    pub(super) fn is_for_clients(self) -> bool {
        matches!(self, Self::Client | Self::GrpcOnly | Self::HttpOnly)
    }
}

pub(super) enum ListenerSocket {
    Tcp(Port),
    Unix(UnixListener, SocketFile),
}

/// A listening TCP socket, whose port is free once it is dropped.
pub(crate) struct Port(pub(super) TcpListener);

impl Port {
    /// Listens on any free port of the loopback address. Also returns the socket's address.
    pub(crate) fn on_loopback() -> io::Result<(Self, SocketAddr)> {
        let reuse_port = false;
        let port = Self(bind_exactly((Ipv4Addr::LOCALHOST, 0).into(), reuse_port)?);
        let address = port.0.local_addr()?;
        Ok((port, address))
    }

    fn serves(&self, endpoint: &Endpoint) -> bool {
        self.0.local_addr().is_ok_and(|own| endpoint.has_same_address(&Endpoint::Tcp(own)))
    }
}

impl Drop for Port {
    fn drop(&mut self) {
        // Closing the socket is not enough while a child process that is being started has a copy of it.
        let _ = SockRef::from(&self.0).shutdown(Shutdown::Read);
    }
}

/// The file of a Unix socket, removed when dropped.
pub(super) struct SocketFile(PathBuf);

impl Drop for SocketFile {
    fn drop(&mut self) {
        // The error is ignored, because the file may have been removed already.
        let _ = std::fs::remove_file(&self.0);
    }
}

/// A listening socket, with its role and its TLS settings.
pub(super) struct BoundListener {
    pub(super) role: Role,
    pub(super) socket: ListenerSocket,
    pub(super) security: Security,
}

impl BoundListener {
    fn local_url(&self) -> io::Result<String> {
        let suffix = if matches!(self.security, Security::Tls(_)) { "s" } else { "" };
        match &self.socket {
            ListenerSocket::Unix(_, file) => Ok(format!("unix{suffix}://{}", file.0.display())),
            ListenerSocket::Tcp(Port(socket)) => {
                let mut address = socket.local_addr()?;
                if address.ip().is_unspecified() {
                    address.set_ip(Ipv4Addr::LOCALHOST.into());
                }
                Ok(format!("http{suffix}://{address}"))
            }
        }
    }
}

/// Whether the connections of a listener use TLS.
#[derive(Clone)]
pub(super) enum Security {
    Plain,
    Tls(Tls),
    /// The address is configured both with and without TLS (`https://` and `http://`), so each
    /// client chooses whether to use TLS.
    Either(Tls),
}

impl Security {
    /// Decides whether a listener uses TLS. `endpoints` are the configured endpoints that share the
    /// listener's socket.
    fn of(role: Role, endpoints: &[&Endpoint], tls: Option<&Tls>) -> Self {
        let Some(tls) = tls else { return Self::Plain };
        if !endpoints.iter().any(|endpoint| endpoint.is_tls()) {
            return Self::Plain;
        }
        match endpoints.iter().find(|endpoint| !endpoint.is_tls()) {
            None => Self::Tls(tls.clone()),
            // A gRPC-only address is configured both with and without TLS. etcd then refuses
            // clients without TLS. castd does the same, because the security of an installation may
            // rely on that.
            Some(address) if role == Role::GrpcOnly => {
                tracing::warn!(%address, "with --listen-client-http-urls, a gRPC address with both schemes serves TLS only");
                Self::Tls(tls.clone())
            }
            Some(_) => Self::Either(tls.clone()),
        }
    }
}

/// The listeners of a member.
#[derive(Default)]
pub struct Listeners(pub(super) Vec<BoundListener>);

impl Listeners {
    /// Adds a socket that is already bound.
    pub(crate) fn add(&mut self, role: Role, socket: TcpListener, tls: Option<Tls>) {
        let security = tls.map_or(Security::Plain, Security::Tls);
        self.0.push(BoundListener { role, socket: ListenerSocket::Tcp(Port(socket)), security });
    }

    /// Binds every endpoint of `options`.
    ///
    /// # Errors
    /// When an endpoint cannot be bound. The message includes the endpoint's address.
    pub fn bind(options: &ServerOptions) -> io::Result<Self> {
        Self::bind_with(options, Vec::new())
    }

    /// As [`Self::bind`], but an endpoint takes the socket of `reserved` that has its address.
    pub(crate) fn bind_with(options: &ServerOptions, mut reserved: Vec<Port>) -> io::Result<Self> {
        let client_role =
            if options.client_http.is_empty() { Role::Client } else { Role::GrpcOnly };
        let groups = [
            (client_role, &options.client, &options.client_tls),
            (Role::HttpOnly, &options.client_http, &options.client_tls),
            (Role::Metrics, &options.metrics, &options.metrics_tls),
            (Role::Peer, &options.peer, &options.peer_tls),
        ];
        let all_endpoints: Vec<_> =
            groups.iter().flat_map(|(_, endpoints, _)| *endpoints).collect();
        let mut listeners = Vec::new();
        for (role, endpoints, tls) in groups {
            for socket_endpoints in group_by_socket(role, endpoints) {
                let endpoint = socket_endpoints[0];
                let socket = match reserved.iter().position(|port| port.serves(endpoint)) {
                    Some(index) => ListenerSocket::Tcp(reserved.remove(index)),
                    None => {
                        bind(endpoint, &all_endpoints, options.reuse_port).map_err(|error| {
                            let reason = etcd_text(&error);
                            io::Error::new(
                                error.kind(),
                                format!("listen {endpoint}: bind: {reason}"),
                            )
                        })?
                    }
                };
                let security = Security::of(role, &socket_endpoints, tls.as_ref());
                listeners.push(BoundListener { role, socket, security });
            }
        }
        Ok(Self(listeners))
    }

    /// Accepts and immediately closes connections on each listener whose role satisfies
    /// `is_rejected`, for as long as the future is polled. Otherwise the connecting clients or
    /// peers would wait for a response that this member cannot give yet.
    pub async fn reject_connections(&self, is_rejected: impl Fn(Role) -> bool) -> ! {
        let listeners = self.0.iter().filter(|listener| is_rejected(listener.role));
        let rejecting = listeners.map(|listener| reject_connections(&listener.socket));
        for result in join_all(rejecting).await {
            // Rejecting ends only with an error. New connections to that listener then wait in the
            // kernel's queue instead of being closed.
            let Err(error) = result;
            tracing::warn!(%error, "failed to reject connections");
        }
        std::future::pending().await
    }

    /// The URLs at which a client on this host reaches the gRPC API.
    pub(crate) fn local_client_urls(&self) -> io::Result<Vec<String>> {
        let listeners = self.0.iter().filter(|listener| listener.role.serves_grpc());
        listeners.map(BoundListener::local_url).collect()
    }

    /// The TCP addresses of the listeners.
    pub fn addresses(&self) -> Vec<(Role, SocketAddr)> {
        let mut addresses = Vec::new();
        for listener in &self.0 {
            if let ListenerSocket::Tcp(Port(socket)) = &listener.socket
                && let Ok(address) = socket.local_addr()
            {
                addresses.push((listener.role, address));
            }
        }
        addresses
    }
}

/// The text that etcd logs for the error.
fn etcd_text(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::AddrInUse => "address already in use".to_owned(),
        io::ErrorKind::AddrNotAvailable => "cannot assign requested address".to_owned(),
        io::ErrorKind::PermissionDenied => "permission denied".to_owned(),
        _ => error.to_string(),
    }
}

/// Accepts each new connection on `socket` and closes it at once. Returns only on an error.
async fn reject_connections(socket: &ListenerSocket) -> io::Result<!> {
    match socket {
        ListenerSocket::Tcp(Port(listener)) => {
            reject_all(tokio::net::TcpListener::from_std(listener.try_clone()?)?).await
        }
        ListenerSocket::Unix(listener, _) => {
            reject_all(tokio::net::UnixListener::from_std(listener.try_clone()?)?).await
        }
    }
}

/// Accepts connections forever. Each connection is dropped at once, which closes it.
async fn reject_all<L: Listener>(listener: L) -> io::Result<!> {
    loop {
        if listener.accept_stream().await.is_err() {
            tokio::time::sleep(ACCEPT_BACKOFF).await;
        }
    }
}

/// Groups the endpoints that share a socket. As in etcd, only client endpoints can share a socket.
fn group_by_socket(role: Role, endpoints: &[Endpoint]) -> Vec<Vec<&Endpoint>> {
    let mut groups: Vec<Vec<&Endpoint>> = Vec::new();
    for endpoint in endpoints {
        let same_address = groups.iter_mut().find(|group| group[0].has_same_address(endpoint));
        match same_address {
            Some(group) if role.is_for_clients() => group.push(endpoint),
            _ => groups.push(vec![endpoint]),
        }
    }
    groups
}

/// Binds `endpoint`, which is one of the configured `all_endpoints`.
///
/// Normally `0.0.0.0` listens on both IPv4 and IPv6. If `all_endpoints` has an IPv6 endpoint with
/// the same port, `0.0.0.0` listens on IPv4 only, so that the two sockets do not conflict.
fn bind(
    endpoint: &Endpoint,
    all_endpoints: &[&Endpoint],
    reuse_port: bool,
) -> io::Result<ListenerSocket> {
    let has_ipv6_on_port = |port| {
        all_endpoints.iter().any(|other| match other.address() {
            Endpoint::Tcp(SocketAddr::V6(address)) => address.port() == port,
            _ => false,
        })
    };
    match endpoint {
        Endpoint::Tcp(address) if address.is_ipv4() && has_ipv6_on_port(address.port()) => {
            bind_exactly(*address, reuse_port).map(Port).map(ListenerSocket::Tcp)
        }
        Endpoint::Tcp(address) => bind_tcp(*address, reuse_port).map(Port).map(ListenerSocket::Tcp),
        Endpoint::Unix(path) => bind_unix(path),
        Endpoint::Tls(endpoint) => bind(endpoint, all_endpoints, reuse_port),
    }
}

/// Listens on a TCP address. As in Go, `0.0.0.0` and `[::]` mean the same: all IPv4 addresses, and
/// also all IPv6 addresses if the host supports IPv6.
pub(crate) fn bind_tcp(address: SocketAddr, reuse_port: bool) -> io::Result<TcpListener> {
    if !address.ip().is_unspecified() {
        return bind_exactly(address, reuse_port);
    }
    match bind_exactly((Ipv6Addr::UNSPECIFIED, address.port()).into(), reuse_port) {
        // The host probably has no IPv6, so fall back to IPv4.
        Err(error) if error.kind() != io::ErrorKind::AddrInUse => {
            bind_exactly((Ipv4Addr::UNSPECIFIED, address.port()).into(), reuse_port)
        }
        result => result,
    }
}

/// Listens on `address` as given. Unlike [`bind_tcp`], it never replaces `0.0.0.0` with `[::]`.
fn bind_exactly(address: SocketAddr, reuse_port: bool) -> io::Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    // Without `SO_REUSEADDR`, a restarted member could not bind its port until the old connections
    // have timed out.
    socket.set_reuse_address(true)?;
    socket.set_reuse_port(reuse_port)?;
    if address.is_ipv6() && address.ip().is_unspecified() {
        socket.set_only_v6(false)?;
    }
    // Accepted connections inherit the keepalive settings.
    let keepalive = TcpKeepalive::new().with_time(KEEPALIVE).with_interval(KEEPALIVE);
    socket.set_tcp_keepalive(&keepalive)?;
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}

/// Listens on a Unix socket. Replaces an existing file at `path`, unless a process still listens
/// there.
fn bind_unix(path: &Path) -> io::Result<ListenerSocket> {
    if UnixStream::connect(path).is_ok() {
        return Err(io::ErrorKind::AddrInUse.into());
    }
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let listener = UnixListener::bind(path)?;
    listener.set_nonblocking(true)?;
    Ok(ListenerSocket::Unix(listener, SocketFile(path.to_owned())))
}

#[cfg(test)]
mod tests {
    use std::net::TcpStream;
    use std::pin::pin;

    use socket2::SockRef;
    use tokio::io::AsyncReadExt;

    use super::*;

    fn loopback(port: u16) -> Endpoint {
        Endpoint::Tcp((Ipv4Addr::LOCALHOST, port).into())
    }

    #[test]
    fn bind_reports_port_in_use() {
        let options = ServerOptions { client: vec![loopback(0)], ..ServerOptions::default() };
        let first = Listeners::bind(&options).unwrap();
        let [(Role::Client, address)] = first.addresses()[..] else { panic!("one listener") };
        let again = ServerOptions { client: vec![loopback(address.port())], ..options };
        let error = Listeners::bind(&again).map(|_| ()).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::AddrInUse);
        assert_eq!(
            error.to_string(),
            format!("listen tcp {address}: bind: address already in use")
        );
    }

    #[test]
    fn port_is_free_while_a_child_process_has_a_copy_of_its_socket() {
        let (port, address) = Port::on_loopback().unwrap();
        let _copy = port.0.try_clone().unwrap();
        drop(port);
        bind_tcp(address, false).unwrap();
    }

    #[tokio::test(flavor = "current_thread")]
    async fn peer_connections_are_closed_only_while_rejected() {
        let options = ServerOptions { peer: vec![loopback(0)], ..ServerOptions::default() };
        let listeners = Listeners::bind(&options).unwrap();
        let [(Role::Peer, address)] = listeners.addresses()[..] else { panic!("one listener") };
        let connect = || tokio::net::TcpStream::connect(address);
        let mut early = connect().await.unwrap();
        let closed = early.read_u8();
        tokio::select! {
            end = closed => assert!(end.is_err()),
            never = listeners.reject_connections(|role| role == Role::Peer) => never,
        }
        let mut late = connect().await.unwrap();
        assert!(futures_util::poll!(pin!(late.read_u8())).is_pending(), "not closed");
    }

    #[test]
    fn bind_keeps_unix_socket_in_use() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("client.sock");
        let endpoint = Endpoint::Unix(path.clone());
        let options = ServerOptions { client: vec![endpoint], ..ServerOptions::default() };
        let _first = Listeners::bind(&options).unwrap();
        let error = Listeners::bind(&options).map(|_| ()).unwrap_err();
        assert_eq!(
            error.to_string(),
            format!("listen unix {}: bind: address already in use", path.display())
        );
        UnixStream::connect(&path).unwrap();
    }

    #[test]
    fn accepted_connections_have_tcp_keepalive() {
        let listener = bind_tcp((Ipv4Addr::LOCALHOST, 0).into(), false).unwrap();
        listener.set_nonblocking(false).unwrap();
        let _client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (accepted, _) = listener.accept().unwrap();
        let accepted = SockRef::from(&accepted);
        assert!(accepted.keepalive().unwrap());
        assert_eq!(accepted.tcp_keepalive_time().unwrap(), Duration::from_secs(30));
        assert_eq!(accepted.tcp_keepalive_interval().unwrap(), Duration::from_secs(30));
    }

    #[test]
    fn separate_http_listeners_make_client_listeners_grpc_only() {
        let options = ServerOptions {
            client: vec![loopback(0)],
            client_http: vec![loopback(0)],
            metrics: vec![loopback(0)],
            ..ServerOptions::default()
        };
        let roles: Vec<Role> =
            Listeners::bind(&options).unwrap().addresses().iter().map(|(role, _)| *role).collect();
        assert_eq!(roles, [Role::GrpcOnly, Role::HttpOnly, Role::Metrics]);
    }

    #[test]
    fn unix_socket_replaces_old_file_and_is_removed() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("client.sock");
        std::fs::write(&path, "").unwrap();
        let options = ServerOptions {
            client: vec![Endpoint::Unix(path.clone())],
            ..ServerOptions::default()
        };
        let listeners = Listeners::bind(&options).unwrap();
        UnixStream::connect(&path).unwrap();
        drop(listeners);
        assert!(!path.try_exists().unwrap());
    }
}
