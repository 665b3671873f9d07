//! Empty without the feature `tls`.

use std::io;

/// Has no values without the feature `tls`, so [`ClientOptions::tls`](crate::ClientOptions::tls) is `None`.
#[derive(Debug)]
pub enum Connector {}

impl Connector {
    pub(crate) async fn handshake<S>(&self, _host: &str, _protocol: &str, _: S) -> io::Result<S> {
        match *self {}
    }
}
