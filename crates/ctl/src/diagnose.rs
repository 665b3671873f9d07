//! Adds the cause to the error of a command whose server has served no request.

use castd_common::cli::Failure;
use castd_common::diagnose::hint;
use castd_common::errln;
use futures_util::future::join_all;

use super::args::{Cli, Command, Global, Snapshot};
use super::connect::Servers;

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
    let Ok(Servers { options, dial, .. }) = Servers::new(&Global { user: None, ..global }).await
    else {
        return failure;
    };
    let probes = options.endpoints.iter().map(|it| hint(it, options.tls.as_deref(), &*dial));
    if let Some(cause) = join_all(probes).await.into_iter().flatten().next() {
        let error = failure.text.split("\nHint: ").next().unwrap_or_default();
        match error {
            "" => errln!("Hint: {cause}"),
            _ => failure.text = format!("{error}\nHint: {cause}"),
        }
    }
    failure
}
