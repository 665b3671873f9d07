//! `KV/RangeStream`: a range in several responses, so that neither side keeps all of it in memory.

use std::sync::Arc;

use castd_actors::auth::Caller;
use castd_actors::block_file::MayWait;
use castd_actors::mvcc::ReadError;
use castd_actors::{Chunk, Error};
use castd_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use castd_proto::etcdserverpb::{RangeRequest, RangeResponse, RangeStreamResponse};
use futures::stream::{self, StreamExt};
use prost::Message;

use super::read_threads::Cost;
use super::reply::encode;
use super::{Call, Responses, ServiceError, validate};

/// Keys of the first response. The number for later ones depends on the size of the previous one.
const FIRST_KEYS: i64 = 10;

/// Limits a page of large values that follows pages of small ones.
const PAGE_BYTES_MAX: u64 = 16 << 20;

/// Each chunk is one [`RangeStreamResponse`].
pub(crate) async fn range_stream(
    call: Call,
    request: RangeRequest,
) -> Result<Responses<Chunk>, ServiceError> {
    validate::range_stream(&request)?;
    if !request.serializable {
        call.read_index().await?;
    }
    let caller = call.caller().await?;
    let responses = stream::unfold(Some(RangeReader::new(call, caller, request)), |reader| async {
        match reader?.next().await {
            Ok((chunk, reader)) => Some((Ok(chunk), reader)),
            Err(error) => Some((Err(error), None)),
        }
    });
    Ok(responses.boxed())
}

/// Reads the range page by page. Each page is read from the newest view, so that a slow client
/// keeps no old one in memory. It gets an error when its revision is compacted.
struct RangeReader {
    call: Call,
    caller: Caller,
    /// Reads the next page.
    request: RangeRequest,
    /// Number of keys until the client's limit.
    remaining_keys: i64,
    sent_keys: i64,
    /// The store's revision at the start of the stream.
    revision: i64,
}

impl RangeReader {
    fn new(call: Call, caller: Caller, mut request: RangeRequest) -> Self {
        let remaining_keys = if request.limit > 0 { request.limit } else { i64::MAX };
        let revision = call.services.actors.view().revision();
        if request.revision <= 0 {
            request.revision = revision;
        }
        // A page starts after the last key of the previous one, which requires the order of keys.
        request.set_sort_order(SortOrder::None);
        request.set_sort_target(SortTarget::Key);
        request.limit = FIRST_KEYS.min(remaining_keys);
        Self { call, caller, request, remaining_keys, sent_keys: 0, revision }
    }

    /// The next response, and the reader unless it was the last one.
    async fn next(mut self) -> Result<(Chunk, Option<Self>), ServiceError> {
        let services = Arc::clone(&self.call.services);
        let quota = services.send_quota.reserve().await;
        let work = move |wait| {
            let (response, is_last) = self.read(wait)?;
            Ok::<_, ServiceError>((encode(&response, quota)?, (!is_last).then_some(self)))
        };
        services.read_threads.run(Cost::Page, work).await?
    }

    /// Reads the next page. Returns the response, and whether it is the last one.
    fn read(&mut self, wait: MayWait) -> Result<(RangeStreamResponse, bool), Error> {
        let view = self.call.services.actors.view();
        self.call.services.metrics.services.ranges.inc();
        let access = view.cluster().auth.access(&self.caller);
        while self.request.limit > 1 && view.bytes_to_read(&self.request, &access) > PAGE_BYTES_MAX
        {
            self.request.limit /= 2;
        }
        let found = view.page(&self.request, &access, wait)?;
        let keys = found.kvs.len() as i64;
        let is_last = self.request.count_only || !found.more || keys >= self.remaining_keys;
        let mut response = RangeResponse::default();
        if is_last {
            response.header = self.call.header(self.revision);
            response.more = found.more;
            // Only in the last response, because counting can take as long as reading.
            let counted = view.range(&self.count_request(), &access, Some(wait));
            let counted = counted.map_err(ReadError::after_waiting)?;
            response.count = self.sent_keys + counted.count;
        } else {
            self.advance(&found);
        }
        response.kvs = found.kvs;
        Ok((RangeStreamResponse { range_response: Some(response) }, is_last))
    }

    /// Counts the keys from the start of the current page.
    fn count_request(&self) -> RangeRequest {
        RangeRequest { count_only: true, ..self.request.clone() }
    }

    /// Prepares the request for the page after `found`.
    fn advance(&mut self, found: &RangeResponse) {
        let Some(last) = found.kvs.last() else { return };
        let keys = found.kvs.len() as i64;
        self.sent_keys += keys;
        self.remaining_keys -= keys;
        self.request.key = [&last.key[..], b"\0"].concat().into();
        let target = self.call.services.options.max_request_bytes;
        let limit = next_limit(self.request.limit, found.encoded_len(), target);
        self.request.limit = limit.min(self.remaining_keys);
    }
}

/// The limit of the next page, after one with `limit` keys had `bytes`: doubled or halved if that
/// was far from `target`.
fn next_limit(limit: i64, bytes: usize, target: usize) -> i64 {
    if bytes < target / 2 {
        limit.saturating_mul(2)
    } else if bytes > target.saturating_mul(2) {
        (limit / 2).max(1)
    } else {
        limit
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_limit_approaches_target_size() {
        assert_eq!(next_limit(10, 100, 1000), 20);
        assert_eq!(next_limit(10, 500, 1000), 10);
        assert_eq!(next_limit(10, 2000, 1000), 10);
        assert_eq!(next_limit(10, 2001, 1000), 5);
        assert_eq!(next_limit(1, 5000, 1000), 1);
        assert_eq!(next_limit(i64::MAX, 0, 1000), i64::MAX);
    }
}
