//! `KV/RangeStream`: sends a range as several responses, so that neither the member nor the client
//! has to keep the whole range in memory.

use std::sync::Arc;

use castd_actors::messages::watch_hub::Chunk;
use castd_proto::etcdserverpb::range_request::SortTarget;
use castd_proto::etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader};
use castd_storage::auth::Caller;
use castd_storage::block_file::MayWait;
use castd_storage::mvcc::{MessagePlan, RangeSummary, ReadError, View};
use futures_util::stream::{self, StreamExt, TryStreamExt};

use super::read_threads::Cost;
use super::{Call, Responses, ServiceError, pieces, validate};
use crate::limits::Demand;

/// Number of keys in the first response. For later responses, the number depends on the size of the
/// previous response.
const FIRST_KEYS: i64 = 10;

/// The maximum size of a page with more than one key. A page's key limit is derived from the
/// previous page, so a page could otherwise become huge when large values follow small values.
const PAGE_BYTES_MAX: u64 = 16 << 20;

/// The protobuf field number of `range_response`, the only field of `RangeStreamResponse`.
const RANGE_RESPONSE: u32 = 1;

/// Streams the key-value pairs of a range. The returned chunks contain encoded
/// `RangeStreamResponse` messages, and a message may span several chunks.
pub(crate) async fn range_stream(
    call: Call,
    request: RangeRequest,
) -> Result<Responses<Chunk>, ServiceError> {
    call.record.describe((&request).into());
    validate::range_stream(&request)?;
    call.check_limits(Demand::of_range(&request)).await?;
    if !request.serializable {
        call.read_index().await?;
    }
    let caller = call.caller().await?;
    let first_state = Some(RangeReader::new(call, caller, request));
    // The state becomes `None` after the last page or an error, which ends the stream.
    let pages = stream::unfold(first_state, |reader| async {
        match reader?.next().await {
            Ok((page, next_state)) => Some((Ok(page), next_state)),
            Err(error) => Some((Err(error), None)),
        }
    });
    // Each page is itself a stream of chunks.
    Ok(pages.try_flatten().boxed())
}

/// Reads a range page by page, with one response for each page. Each page is read from the newest
/// view, at the stream's fixed revision, so that a slow client keeps no old view in memory. If that
/// revision is compacted in the meantime, the client gets an error.
struct RangeReader {
    call: Call,
    caller: Caller,
    /// The request for the next page.
    request: RangeRequest,
    /// Number of keys that may still be sent before the client's `limit` is reached.
    remaining_keys: i64,
    sent_keys: i64,
    /// The response header, as of the start of the stream.
    header: ResponseHeader,
}

impl RangeReader {
    fn new(call: Call, caller: Caller, mut request: RangeRequest) -> Self {
        let remaining_keys = if request.limit > 0 { request.limit } else { i64::MAX };
        let header = call.services.actors.header(&call.services.actors.view());
        // If the client asks for the newest revision, fix it now, so that all pages are read at the
        // same revision.
        if request.revision <= 0 {
            request.revision = header.revision;
        }
        if is_paged(&request) {
            request.limit = FIRST_KEYS.min(remaining_keys);
        }
        Self { call, caller, request, remaining_keys, sent_keys: 0, header }
    }

    /// Returns the chunks of the next response. Also returns the reader, unless that response is
    /// the last.
    async fn next(mut self) -> Result<(Responses<Chunk>, Option<Self>), ServiceError> {
        let services = Arc::clone(&self.call.services);
        let cost = if is_paged(&self.request) { Cost::Page } else { Cost::Scan };
        let work = move |wait| {
            let view = self.call.services.actors.view();
            let (plan, is_last) = self.plan(&view, wait)?;
            let reader = if is_last { None } else { Some(self) };
            Ok((view, plan, reader))
        };
        let planned = services.read_threads.run(cost, work).await?;
        let (view, plan, reader) = planned.map_err(|error| services.read_failed(error))?;
        // Wrap the `RangeResponse` in a `RangeStreamResponse`.
        let message = plan.into_field(RANGE_RESPONSE);
        let chunks = pieces::send(&services, view, message)?;
        Ok((chunks, reader))
    }

    /// Selects the pairs of the next page. Returns the plan for encoding the page's
    /// `RangeResponse`, and whether the page is the last.
    fn plan(&mut self, view: &View, wait: MayWait) -> Result<(MessagePlan, bool), ReadError> {
        self.call.services.actors.store_counters().ranges.inc();
        let access = view.cluster().auth.access(&self.caller);
        // Halve the key limit until the page is small enough.
        let (pairs, summary) = loop {
            let (pairs, summary) = view.plan_page(&self.request, &access, wait)?;
            let can_shrink = is_paged(&self.request) && self.request.limit > 1;
            if !can_shrink || pairs.size_bytes() <= PAGE_BYTES_MAX {
                break (pairs, summary);
            }
            self.request.limit /= 2;
        };
        let has_next_page = summary.more && (summary.pairs as i64) < self.remaining_keys;
        if has_next_page {
            self.advance(summary, pairs.size_bytes() as usize);
            return Ok((pairs, false));
        }
        // Only the last response has the count, because counting can take as long as reading.
        let counted = view.range(&self.count_request(), &access, wait)?;
        let count = self.sent_keys + counted.count;
        let header = RangeResponse { header: Some(self.header), ..Default::default() };
        let totals = RangeResponse { more: summary.more, count, ..Default::default() };
        let plan =
            MessagePlan::from_fields(&header).chain(pairs).chain(MessagePlan::from_fields(&totals));
        Ok((plan, true))
    }

    /// Builds a request that counts the keys from the start of the current page to the end of the
    /// range.
    fn count_request(&self) -> RangeRequest {
        RangeRequest { count_only: true, ..self.request.clone() }
    }

    /// Updates the counters and the request for the next page. `page` and `page_bytes` describe the
    /// page that was just read.
    fn advance(&mut self, page: RangeSummary, page_bytes: usize) {
        let keys = page.pairs as i64;
        self.sent_keys += keys;
        self.remaining_keys -= keys;
        self.request.key = page.next_key;
        let target_bytes = self.call.services.options.max_request_bytes;
        let limit = next_limit(self.request.limit, page_bytes, target_bytes);
        self.request.limit = limit.min(self.remaining_keys);
    }
}

/// Whether the range can be split into pages. A page starts after the last key of the previous
/// page, which works only if the pairs are sorted by key. Pairs in any other order are sent as one
/// response.
fn is_paged(request: &RangeRequest) -> bool {
    request.sort_target() == SortTarget::Key
}

/// Returns the key limit for the next page. `limit` and `bytes` are the key limit and the size of
/// the previous page. The limit is doubled if `bytes` is below half of the `target` size, and
/// halved if `bytes` is above twice that size.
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
