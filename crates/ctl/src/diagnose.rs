//! Finds out why a server does not serve a request. gRPC hides the reason, and HTTP/1.1 shows it.

use std::time::Duration;

use castd_common::cli::Failure;
use castd_common::fetch::fetch;
use castd_tls::{Connector, HandshakeFailure};
use futures::future::join_all;
use tokio::time::timeout;

use super::args::{Cli, Command, Global, Snapshot};
use super::connect::{NO_TLS_HINT, Servers};

const TIMEOUT: Duration = Duration::from_secs(1);

/// Parts of the errors that a wrong port or a refused certificate causes.
const SYMPTOMS: [&str; 6] = [
    "the connection was lost",
    "Unimplemented",
    "fatal alert",
    "h2 protocol error",
    "transport error",
    "operation was canceled",
];

/// The end of the error of a request that has reached a member, and got no answer.
const UNANSWERED: &str = "context deadline exceeded\n";

/// Whether the final error of this command may have none of the symptoms.
pub(super) fn hides_symptoms(cli: &Cli) -> bool {
    matches!(
        cli.command,
        Some(
            Command::Endpoint { .. }
                | Command::Defrag { data_dir: None, .. }
                | Command::Snapshot { command: Snapshot::Save { .. } }
        )
    )
}

/// Replaces the hint of a failed command if an endpoint shows the cause.
pub(super) async fn with_cause(mut failure: Failure, global: Global, is_silent: bool) -> Failure {
    if !is_silent
        && !failure.text.contains(UNANSWERED)
        && !SYMPTOMS.iter().any(|symptom| failure.text.contains(symptom))
    {
        return failure;
    }
    let Ok(Servers { options, .. }) = Servers::new(&Global { user: None, ..global }).await else {
        return failure;
    };
    let probes =
        options.endpoints.iter().map(|it| timeout(TIMEOUT, probe(it, options.tls.as_deref())));
    if let Some(cause) = join_all(probes).await.into_iter().flatten().flatten().next() {
        let error = failure.text.split("\nHint: ").next().unwrap_or_default();
        match error {
            "" => eprintln!("Hint: {cause}"),
            _ => failure.text = format!("{error}\nHint: {cause}"),
        }
    }
    failure
}

async fn probe(endpoint: &str, tls: Option<&Connector>) -> Option<String> {
    match fetch(endpoint, "/members", tls).await {
        Ok(response) if response.headers().contains_key("x-etcd-cluster-id") => Some(format!(
            "{endpoint} is a peer URL; --endpoints needs a client URL, usually with port 2379"
        )),
        Ok(_) => {
            // Unlike `endpoint status`, this needs no login, which is impossible without a quorum.
            let health = fetch(endpoint, "/health?exclude=NOSPACE", tls).await.ok()?;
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
