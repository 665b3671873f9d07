//! Connections through the HTTP proxy that `HTTPS_PROXY` names. As in etcdctl, that variable also
//! applies to endpoints without TLS, and `HTTP_PROXY` does not.

mod exceptions;
mod unbuffered;

use std::error::Error;
use std::{fmt, io};

use castd_tls::{Dial, connect_tcp};
use futures_util::future::BoxFuture;
use http::Uri;
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::proxy::matcher::Matcher;
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tower::{ServiceExt, service_fn};

use exceptions::Exceptions;
use unbuffered::Unbuffered;

/// etcdctl's port for a proxy whose URL has none, whatever its scheme.
const DEFAULT_PORT: u16 = 443;

/// Why there is no tunnel. No variant has the proxy's URL, which may contain a password.
#[derive(Debug, thiserror::Error)]
enum TunnelError {
    #[error("HTTPS_PROXY is not a URL such as http://proxy:3128")]
    InvalidUrl,
    #[error("through {proxy} (HTTPS_PROXY, NO_PROXY): {reason}")]
    Failed { proxy: String, reason: String },
}

/// The settings of `HTTPS_PROXY` and `NO_PROXY`.
pub(super) struct HttpsProxy {
    /// Knows only the proxy's URL, because its rules for `NO_PROXY` are curl's.
    url: Matcher,
    exceptions: Exceptions,
}

impl HttpsProxy {
    /// Returns `None` if no proxy is set.
    pub(super) fn from_variables() -> Option<Self> {
        let url = variable("HTTPS_PROXY")?;
        // The last `@` ends the login, but the matcher would split at the first.
        let url = url.replacen('@', "%40", url.matches('@').count().saturating_sub(1));
        let scheme = if url.contains("://") { "" } else { "http://" };
        let url = Matcher::builder().all(format!("{scheme}{url}")).build_lossy();
        let exceptions = Exceptions::parse(&variable("NO_PROXY").unwrap_or_default());
        Some(Self { url, exceptions })
    }

    async fn connect(&self, address: &str) -> io::Result<TcpStream> {
        if self.exceptions.contains(address) {
            return connect_tcp(address).await;
        }
        let target = Uri::try_from(format!("https://{address}")).map_err(io::Error::other)?;
        self.open_tunnel(target).await.map_err(io::Error::other)
    }

    async fn open_tunnel(&self, target: Uri) -> Result<TcpStream, TunnelError> {
        let settings = self.url.intercept(&target).ok_or(TunnelError::InvalidUrl)?;
        let url = settings.uri();
        let host = url.host().ok_or(TunnelError::InvalidUrl)?;
        let proxy = format!("{host}:{}", url.port_u16().unwrap_or(DEFAULT_PORT));
        let connector = service_fn(|_: Uri| {
            let proxy = proxy.clone();
            async move { connect_tcp(&proxy).await.map(|socket| TokioIo::new(Unbuffered(socket))) }
        });
        let mut tunnel = Tunnel::new(url.clone(), connector);
        if let Some(login) = settings.basic_auth() {
            tunnel = tunnel.with_auth(login.clone());
        }
        match tunnel.oneshot(target).await {
            Ok(socket) => Ok(socket.into_inner().0),
            Err(error) => {
                let reason = error.source().map_or_else(|| error.to_string(), ToString::to_string);
                Err(TunnelError::Failed { proxy, reason })
            }
        }
    }
}

impl Dial for HttpsProxy {
    fn dial<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<TcpStream>> {
        Box::pin(self.connect(address))
    }
}

/// Leaves out the URL.
impl fmt::Debug for HttpsProxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HttpsProxy").field("exceptions", &self.exceptions).finish_non_exhaustive()
    }
}

/// The value of the variable `name`, or else of its spelling in lower case. Empty counts as not set.
fn variable(name: &str) -> Option<String> {
    let spellings = [name.to_owned(), name.to_ascii_lowercase()];
    let value = spellings.iter().filter_map(std::env::var_os).find(|value| !value.is_empty())?;
    Some(value.to_string_lossy().into_owned())
}
