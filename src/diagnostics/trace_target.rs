//! Parses the address of the trace collector. The address uses gRPC's target syntax, such as
//! `dns:///host:port` or `unix:path`.

use std::io;
use std::time::Duration;

use http::uri::Authority;
use hyper_util::rt::TokioIo;
use tokio::net::UnixStream;
use tokio_util::either::Either;
use tonic::transport::{Channel, Endpoint};

const EXPORT_TIMEOUT: Duration = Duration::from_secs(10);
const DEFAULT_PORT: u16 = 443;

/// Why a collector's address is rejected.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum TargetError {
    #[error(
        "it is neither HOST:PORT, nor a target of the kind dns, passthrough, unix or unix-abstract"
    )]
    Invalid,
    #[error(
        "the system's name servers are used: leave out the one in the target, as in dns:///HOST:PORT"
    )]
    NameServer,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Target {
    /// A host and a port.
    Tcp(Authority),
    /// The path of a Unix socket. An abstract socket is written as a zero byte followed by its
    /// name.
    Unix(String),
}

impl Target {
    /// Parses `scheme://server/path`, `scheme:path`, or a plain `host:port`.
    pub(super) fn parse(address: &str) -> Result<Self, TargetError> {
        let (scheme, rest) = address.split_once(':').unwrap_or_default();
        let (server, path) = match rest.strip_prefix("//") {
            Some(rest) => {
                let path_start = rest.find('/').unwrap_or(rest.len());
                rest.split_at(path_start)
            }
            None => ("", rest),
        };
        match (scheme, server) {
            ("unix", "") if !path.is_empty() => Ok(Self::Unix(path.to_owned())),
            ("unix-abstract", "") if !path.is_empty() => Ok(Self::Unix(format!("\0{path}"))),
            ("dns", "") | ("passthrough", _) => Self::tcp(path.trim_start_matches('/')),
            ("dns", _) if !path.is_empty() => Err(TargetError::NameServer),
            ("http", server) if !server.is_empty() => Self::tcp(server),
            _ => Self::tcp(address),
        }
    }

    /// Parses `host:port`. The host defaults to `localhost`, and the port to [`DEFAULT_PORT`].
    fn tcp(address: &str) -> Result<Self, TargetError> {
        let parse = |text: String| text.parse::<Authority>().map_err(|_| TargetError::Invalid);
        let default_host = if address.starts_with(':') { "localhost" } else { "" };
        let authority = parse(format!("{default_host}{address}"))?;
        match authority.port() {
            Some(_) => Ok(Self::Tcp(authority)),
            // The host is followed by something that is not a valid port, as in `host:abc`.
            None if authority.host() != authority => Err(TargetError::Invalid),
            None => parse(format!("{authority}:{DEFAULT_PORT}")).map(Self::Tcp),
        }
    }

    /// A channel that connects when it is first used, and again after each failure.
    pub(super) fn channel(self) -> Result<Channel, TargetError> {
        let authority = match &self {
            Self::Tcp(authority) => authority.as_str(),
            Self::Unix(_) => "localhost",
        };
        let endpoint = Endpoint::from_shared(format!("http://{authority}"));
        let endpoint = endpoint.map_err(|_| TargetError::Invalid)?;
        let connect = tower::service_fn(move |_| {
            let target = self.clone();
            async move {
                let stream = match target {
                    Self::Tcp(to) => Either::Left(castd_tls::connect_tcp(to.as_str()).await?),
                    Self::Unix(path) => Either::Right(UnixStream::connect(path).await?),
                };
                io::Result::Ok(TokioIo::new(stream))
            }
        });
        let endpoint = endpoint.timeout(EXPORT_TIMEOUT).connect_timeout(EXPORT_TIMEOUT);
        Ok(endpoint.connect_with_connector_lazy(connect))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn targets_are_parsed_or_refused() {
        let tcp = |text: &str| Ok(Target::Tcp(text.parse().unwrap()));
        for address in ["c:1", "dns:c:1", "dns:///c:1", "passthrough:///c:1", "http://c:1/"] {
            assert_eq!(Target::parse(address), tcp("c:1"), "{address}");
        }
        assert_eq!(Target::parse(":1"), tcp("localhost:1"));
        assert_eq!(Target::parse("dns:///[::1]"), tcp("[::1]:443"));
        assert_eq!(Target::parse("unix:a/b"), Ok(Target::Unix("a/b".into())));
        assert_eq!(Target::parse("dns://10.0.0.1/c:1"), Err(TargetError::NameServer));
        for address in ["", "c:port", "c:", "https://c:1", "xds:///c", "unix://c", "dns:///"] {
            assert_eq!(Target::parse(address), Err(TargetError::Invalid), "{address}");
        }
    }
}
