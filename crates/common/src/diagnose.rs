//! Finds out why a server does not serve a request. gRPC hides the reason, and HTTP/1.1 shows it.

use std::time::Duration;

use castd_tls::{Connector, Dial, HandshakeFailure};

use crate::fetch::fetch;

const TIMEOUT: Duration = Duration::from_secs(1);

/// The hint for a client with TLS at a server without TLS.
pub const NO_TLS_HINT: &str =
    "the server does not answer with TLS: try http://, without --cacert and --cert";

/// Names a wrong port, a missing or refused certificate, or a missing leader.
pub async fn hint(endpoint: &str, tls: Option<&Connector>, dial: &dyn Dial) -> Option<String> {
    tokio::time::timeout(TIMEOUT, probe(endpoint, tls, dial)).await.ok()?
}

async fn probe(endpoint: &str, tls: Option<&Connector>, dial: &dyn Dial) -> Option<String> {
    match fetch(endpoint, "/members", tls, dial).await {
        Ok(response) if response.headers().contains_key("x-etcd-cluster-id") => Some(format!(
            "{endpoint} is a peer URL; --endpoints needs a client URL, usually with port 2379"
        )),
        Ok(_) => {
            // Unlike `endpoint status`, this needs no login, which is impossible without a quorum.
            let health = fetch(endpoint, "/health?exclude=NOSPACE", tls, dial).await.ok()?;
            String::from_utf8_lossy(health.body()).contains("RAFT NO LEADER").then(|| {
                format!("{endpoint} has no leader; a majority of the members must run and reach each other")
            })
        }
        Err(error) => match HandshakeFailure::of(&error)? {
            HandshakeFailure::NotTls => Some(NO_TLS_HINT.to_owned()),
            HandshakeFailure::CertificateRequired => Some(format!(
                "{endpoint} needs a client certificate of its CA: see --cert and --key"
            )),
            HandshakeFailure::Refused => Some(format!(
                "{endpoint} refuses the client certificate: is --cert signed by the server's \
                 --trusted-ca-file, valid today, and meant for clients? The server's log has the reason"
            )),
            _ => None,
        },
    }
}
