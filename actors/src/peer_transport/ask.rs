//! Sends a question to another member, and waits for its answer.

use castd_proto::castdpb::{Answer, Question, question};
use tokio::sync::oneshot;

use super::PeerMessage;
use crate::auth::Secret;
use crate::framework::{Error, Mailbox};

/// Asks the member `to` through PeerTransport's mailbox. `token` is the client's token, if the question is
/// asked for a client.
pub(crate) async fn ask_peer(
    transport: &Mailbox<PeerMessage>,
    to: u64,
    question: question::Question,
    token: Option<Secret>,
) -> Result<Answer, Error> {
    let question = Question { question: Some(question) };
    let (reply, answer) = oneshot::channel();
    transport.try_send(PeerMessage::Ask { to, question, token, reply })?;
    answer.await.unwrap_or(Err(Error::Stopped))
}
