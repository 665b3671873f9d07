//! A stream of watchers that resume after their last event when the stream breaks.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use castd_proto::etcdserverpb::watch_request::RequestUnion;
use castd_proto::etcdserverpb::{WatchCreateRequest, WatchProgressRequest, WatchRequest};
use tonic::Status;

use super::error::says_token_rejected;
use super::framing::MessageReader;
use super::streams::ResponseChunks;
use super::{CallError, Connection, RequestStream, WatchResponse};

const WATCH: &str = "/etcdserverpb.Watch/Watch";
const REOPEN_PAUSE: Duration = Duration::from_millis(100);

/// Servers and proxies number a stream's watchers from 0, in the order of their creation.
#[derive(Debug)]
pub(crate) struct WatchStream {
    connection: Rc<Connection>,
    watchers: Vec<WatchCreateRequest>,
    /// Where each watcher resumes; 0 for the current revision.
    next_revisions: Vec<i64>,
    /// Whether a watcher that a compaction has cancelled continues at the compacted revision.
    pub(crate) renews_compacted: bool,
    /// The watchers that were requested again on the open stream. Their ids follow all other ids.
    renewed: Vec<usize>,
    /// The number of watchers that the server has created on the open stream.
    confirmed: usize,
    requests: WatchRequests,
    /// `None` while the stream is closed.
    responses: Option<(ResponseChunks, MessageReader)>,
    /// Whether the watchers were requested on the open stream.
    has_watchers: bool,
    /// Whether an error was returned, and nothing has arrived since.
    is_broken: bool,
}

/// The sending half of a [`WatchStream`], for use while another task reads the stream.
#[derive(Debug, Clone, Default)]
pub(crate) struct WatchRequests(Rc<RefCell<Option<RequestStream>>>);

impl WatchRequests {
    /// Does nothing while the stream is closed.
    pub(crate) fn request_progress(&self) {
        self.send(RequestUnion::ProgressRequest(WatchProgressRequest {}));
    }

    fn send(&self, request: RequestUnion) {
        if let Some(requests) = &mut *self.0.borrow_mut() {
            // The receiving half has the cause of a failure.
            let _ = requests.send(&WatchRequest { request_union: Some(request) });
        }
    }
}

impl WatchStream {
    /// The watchers are created by the first [`WatchStream::read`].
    pub(crate) async fn open(
        connection: &Rc<Connection>,
        watchers: Vec<WatchCreateRequest>,
    ) -> Result<Self, CallError> {
        let mut stream = Self {
            connection: Rc::clone(connection),
            next_revisions: watchers.iter().map(|it| it.start_revision).collect(),
            watchers,
            requests: WatchRequests::default(),
            renews_compacted: false,
            renewed: Vec::new(),
            confirmed: 0,
            responses: None,
            has_watchers: false,
            is_broken: false,
        };
        stream.reopen().await?;
        Ok(stream)
    }

    pub(crate) fn connection(&self) -> &Rc<Connection> {
        &self.connection
    }

    pub(crate) fn requests(&self) -> WatchRequests {
        self.requests.clone()
    }

    /// The next [`WatchStream::read`] resumes the watchers on a new stream.
    pub(crate) fn close(&mut self) {
        self.requests.0.take();
        self.responses = None;
    }

    /// Waits for data, and passes each complete response to `visit`. The future may be dropped at any time.
    ///
    /// An error says that the stream has broken. The next call resumes the watchers, however many attempts
    /// that takes.
    pub(crate) async fn read(
        &mut self,
        mut visit: impl FnMut(&mut WatchResponse<'_>) -> Result<(), CallError>,
    ) -> Result<(), CallError> {
        let mut is_first_failure = true;
        loop {
            let token = self.connection.token();
            let Err(error) = self.read_chunk(&mut visit).await else { return Ok(()) };
            self.close();
            // As with etcd's client, a stream that a proxy has ended is no error.
            if std::mem::take(&mut is_first_failure) && error.is_stream_ended() {
                continue;
            }
            let has_new_token =
                error.is_token_rejected() && Box::pin(self.connection.log_in(token)).await.is_ok();
            if !has_new_token && !std::mem::replace(&mut self.is_broken, true) {
                return Err(error);
            }
            tokio::time::sleep(REOPEN_PAUSE).await;
        }
    }

    async fn reopen(&mut self) -> Result<(), CallError> {
        let (requests, responses) = self.connection.open_stream(WATCH).await?;
        self.requests.0.replace(Some(requests));
        self.responses = Some((responses, MessageReader::default()));
        self.has_watchers = false;
        self.renewed.clear();
        self.confirmed = 0;
        Ok(())
    }

    async fn read_chunk(
        &mut self,
        visit: &mut impl FnMut(&mut WatchResponse<'_>) -> Result<(), CallError>,
    ) -> Result<(), CallError> {
        if self.responses.is_none() {
            self.connection.wait_connected().await;
            self.reopen().await?;
        }
        if !std::mem::replace(&mut self.has_watchers, true) {
            for (watcher, &start_revision) in self.watchers.iter().zip(&self.next_revisions) {
                let create = WatchCreateRequest { start_revision, ..watcher.clone() };
                self.requests.send(RequestUnion::CreateRequest(create));
            }
        }
        let (responses, reader) = self.responses.as_mut().expect("the stream is open");
        let Some(chunk) = responses.next().await? else {
            reader.finish()?;
            return Err(CallError::InvalidResponse("the server ended a watch".into()));
        };
        reader.read(&chunk, |message| {
            let mut response = WatchResponse::decode(message)?;
            let renewal = response.watcher().and_then(|id| id.checked_sub(self.watchers.len()));
            if let Some(&index) = renewal.and_then(|position| self.renewed.get(position)) {
                response.watch_id = index as i64;
            }
            check_watcher(&response, self.next_revisions.len())?;
            self.confirmed += usize::from(response.created);
            // The progress of the stream does not hold for a watcher that the server has yet to create.
            if response.watcher().is_none()
                && self.confirmed < self.watchers.len() + self.renewed.len()
            {
                return Ok(());
            }
            // A server may cancel only a watcher that needs a revision before the compaction.
            if self.renews_compacted
                && let Some(index) = response.watcher()
                && self.next_revisions[index] < response.compact_revision
            {
                let start_revision = response.compact_revision;
                let create = WatchCreateRequest { start_revision, ..self.watchers[index].clone() };
                self.requests.send(RequestUnion::CreateRequest(create));
                self.next_revisions[index] = start_revision;
                self.renewed.push(index);
                response.is_renewed = true;
            }
            visit(&mut response)?;
            advance(&mut self.next_revisions, &mut response)
        })?;
        self.is_broken = false;
        Ok(())
    }
}

/// Fails if the server has refused to create a watcher, or names one that the stream does not have.
fn check_watcher(response: &WatchResponse<'_>, watchers: usize) -> Result<(), CallError> {
    let is_known = response.watcher().map_or(response.is_progress(), |index| index < watchers);
    if is_known && !(response.canceled && says_token_rejected(&response.cancel_reason())) {
        return Ok(());
    }
    Err(if response.canceled {
        Status::cancelled(response.cancel_reason()).into()
    } else {
        CallError::InvalidResponse("unknown watch id".into())
    })
}

/// Moves the revisions at which the watchers resume past a response.
fn advance(next_revisions: &mut [i64], response: &mut WatchResponse<'_>) -> Result<(), CallError> {
    let reached = match response.watcher() {
        Some(index) if response.created && next_revisions[index] == 0 => response.revision()?,
        _ if response.is_progress() => response.revision()?,
        _ if response.has_events() && !response.fragment => response.last_event_revision()?,
        _ => return Ok(()),
    };
    match response.watcher() {
        Some(index) => next_revisions[index] = next_revisions[index].max(reached + 1),
        None => next_revisions.iter_mut().for_each(|next| *next = (*next).max(reached + 1)),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use castd_proto::etcdserverpb::{ResponseHeader, WatchResponse as Encoded};
    use castd_proto::mvccpb::{Event, KeyValue};
    use prost::Message;

    use super::*;

    fn response(watch_id: i64, revision: i64, events: &[i64]) -> Encoded {
        let event = |&mod_revision: &i64| Event {
            kv: Some(KeyValue { mod_revision, ..KeyValue::default() }),
            ..Event::default()
        };
        let header = Some(ResponseHeader { revision, ..ResponseHeader::default() });
        Encoded {
            header,
            watch_id,
            events: events.iter().map(event).collect(),
            ..Encoded::default()
        }
    }

    #[test]
    fn watcher_resumes_after_its_creation_its_last_event_or_a_progress_notification() {
        let mut next = [0, 3];
        for (response, expected) in [
            (Encoded { created: true, ..response(0, 7, &[]) }, [8, 3]),
            (Encoded { created: true, ..response(1, 7, &[]) }, [8, 3]),
            (response(1, 20, &[4, 5]), [8, 6]),
            (Encoded { fragment: true, ..response(0, 20, &[9]) }, [8, 6]),
            (Encoded { created: true, ..response(0, 20, &[]) }, [8, 6]),
            (response(0, 21, &[]), [22, 6]),
            (response(-1, 30, &[]), [31, 31]),
        ] {
            advance(&mut next, &mut WatchResponse::decode(&response.encode_to_vec()).unwrap())
                .unwrap();
            assert_eq!(next, expected, "{response:?}");
        }
    }

    #[test]
    fn refused_and_unknown_watchers_are_errors() {
        let check =
            |it: Encoded| check_watcher(&WatchResponse::decode(&it.encode_to_vec()).unwrap(), 2);
        let cancel_reason = "etcdserver: invalid auth token".to_owned();
        let refused = Encoded { canceled: true, cancel_reason, ..response(-1, 1, &[]) };
        assert!(check(refused).unwrap_err().is_token_rejected());
        assert!(check(response(2, 1, &[1])).is_err() && check(response(-1, 1, &[1])).is_err());
        assert!(check(Encoded { canceled: true, ..response(1, 1, &[]) }).is_ok());
    }
}
