//! Tests of questions: requests to other members, such as lease renewals.

use castd_proto::castdpb::{answer, question};

use super::relay::Mode;
use super::*;
use crate::messages::peer_transport::PeerMessage;

fn keep_alive() -> Question {
    let keep_alive = question::KeepAlive { ids: vec![5, 6], accepts_partial: false };
    Question { question: Some(question::Question::KeepAlive(keep_alive)) }
}

fn kept() -> Answer {
    let kept = answer::KeepAlive { ttl_s: vec![30, 0] };
    Answer { answer: Some(answer::Answer::KeepAlive(kept)) }
}

#[actix::test]
async fn question_is_answered_by_the_other_member() {
    tokio::time::pause();
    let (mut a, b, _relay) = pair().await;
    a.wait_connected().await;
    b.answer.set(Arc::new(Ok(kept())));
    assert_eq!(a.ask(B, keep_alive()).await, Ok(kept()));
}

#[actix::test]
async fn errors_keep_their_type_between_members() {
    tokio::time::pause();
    let (mut a, b, _relay) = pair().await;
    a.wait_connected().await;
    for error in Error::ALL {
        b.answer.set(Arc::new(Err(*error)));
        assert_eq!(a.ask(B, keep_alive()).await, Err(*error));
    }
    // An unknown error, or an answer of the wrong type, is reported as a timeout.
    let text = answer::Answer::Error("an error of a later version".to_owned());
    for odd in [Answer { answer: Some(text) }, Answer::default()] {
        b.answer.set(Arc::new(Ok(odd)));
        assert_eq!(a.ask(B, keep_alive()).await, Err(Error::Timeout));
    }
}

#[actix::test]
async fn info_question_returns_version_and_applied_index() {
    tokio::time::pause();
    let (mut a, _b, _relay) = pair().await;
    a.wait_connected().await;
    let question = Question { question: Some(question::Question::Info(question::Info {})) };
    let Ok(Answer { answer: Some(answer::Answer::Info(info)) }) = a.ask(B, question).await else {
        panic!("not an answer to the question");
    };
    assert_eq!((info.version.as_str(), info.applied_index), ("3.7.0", 1));
}

#[actix::test]
async fn question_to_an_unreachable_member_fails_at_once() {
    tokio::time::pause();
    let (mut a, b, relay) = pair().await;
    a.wait_connected().await;
    assert_eq!(
        a.ask(MemberId::new(77), keep_alive()).await,
        Err(Error::NoLeader),
        "no such member"
    );
    relay.set(Mode::Cut);
    a.wait_disconnected().await;
    b.answer.set(Arc::new(Ok(kept())));
    assert_eq!(a.ask(B, keep_alive()).await, Err(Error::NoLeader));
}

#[actix::test]
async fn question_without_an_answer_times_out() {
    tokio::time::pause();
    let ask_timeout = Duration::from_millis(200);
    let (mut a, _b, relay) =
        pair_with(PeerSettings { ask_timeout, ..settings(CLUSTER_ID, A) }).await;
    a.wait_connected().await;
    relay.set(Mode::StallAfter(0));
    assert_eq!(a.ask(B, keep_alive()).await, Err(Error::Timeout));
}

#[actix::test]
async fn question_in_flight_when_the_link_breaks_is_answered() {
    tokio::time::pause();
    let (mut a, _b, relay) = pair().await;
    a.wait_connected().await;
    relay.set(Mode::StallAfter(0));
    let (reply, answer) = oneshot::channel();
    a.post(PeerMessage::Ask { to: B, question: keep_alive(), token: None, reply });
    a.flush().await;
    relay.set(Mode::Cut);
    let outcome = with_timeout(answer).await.expect("every question is answered");
    assert!(matches!(outcome, Err(Error::Timeout | Error::NoLeader)), "{outcome:?}");
}
