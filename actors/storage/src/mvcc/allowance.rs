//! Limits the memory of the key-value pairs that are read into one response.
//!
//! A small transaction can ask for the whole store many times. So each response has a memory
//! budget, its [`Allowance`]. A result that does not fit stays empty, and its request is recorded
//! in [`DeferredRanges`]. A [`MessagePlan`](super::MessagePlan) reads the missing pairs later,
//! while the response is being sent.

use std::collections::VecDeque;

use castd_proto::etcdserverpb::{RangeRequest, RangeResponse};

use super::reader::{ReadError, Reader};
use crate::Revision;
use crate::block_file::WaitPolicy;

/// A range request together with the point in the history at which it reads. The point may lie
/// between two operations of a transaction. The request can therefore run later, and still return
/// the same key-value pairs, as long as the store's history includes that point.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Selection {
    pub(super) request: RangeRequest,
    /// The revision of the newest change that is visible to the request.
    pub(super) upto: Revision,
}

/// The memory budget of one response, and the range requests whose results did not fit into it.
#[derive(Debug)]
pub struct Allowance {
    left_bytes: usize,
    /// Number of results so far: one for each range, put and deletion.
    results: usize,
    deferred: DeferredRanges,
}

impl Allowance {
    /// Creates a budget that lets a response hold up to `bytes` bytes of key-value pairs.
    pub fn new(bytes: usize) -> Self {
        Self { left_bytes: bytes, results: 0, deferred: DeferredRanges::default() }
    }

    /// Number of bytes that are left in the response's memory budget.
    pub fn left_bytes(&self) -> usize {
        self.left_bytes
    }

    /// Returns the range requests whose key-value pairs did not fit into the response.
    pub fn into_deferred(self) -> DeferredRanges {
        self.deferred
    }

    /// Counts a result that needs no key-value pairs, such as a put without `prev_kv`. Every result
    /// must be counted, because deferred ranges are identified by their position in the response.
    pub(super) fn skip(&mut self) {
        self.results += 1;
    }

    /// Runs `request`, which produces the next result in the response. If its key-value pairs
    /// exceed the remaining budget, returns an empty result, and records the request to be run
    /// later.
    pub(super) fn read<W: WaitPolicy>(
        &mut self,
        reader: &Reader<'_>,
        request: &RangeRequest,
        wait: W,
    ) -> Result<RangeResponse, ReadError<W::Error>> {
        let response = reader.range_within(request, &mut self.left_bytes, wait)?;
        if response.is_none() {
            let selection =
                Selection { request: request.clone(), upto: reader.last_visible(request) };
            self.deferred.ranges.push_back((self.results, selection));
        }
        self.results += 1;
        Ok(response.unwrap_or_default())
    }
}

/// The range requests whose key-value pairs were left out of a response, because they exceeded its
/// [`Allowance`].
#[derive(Clone, Debug, Default, PartialEq)]
pub struct DeferredRanges {
    /// The deferred requests, in order. Each comes with the position of its result in the response.
    ranges: VecDeque<(usize, Selection)>,
    /// The position of the result that [`Self::next_result`] handles next.
    taken: usize,
}

impl DeferredRanges {
    /// Whether no range is deferred, which means that the response lacks no key-value pairs.
    pub fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    /// Iterates over the deferred range requests.
    pub fn requests(&self) -> impl Iterator<Item = &RangeRequest> {
        self.ranges.iter().map(|(_, selection)| &selection.request)
    }

    /// Advances to the response's next result. If that result's key-value pairs were left out,
    /// returns the request that reads them. Returns `None` if the result is complete.
    pub(super) fn next_result(&mut self) -> Option<Selection> {
        let deferred = self.ranges.pop_front_if(|(position, _)| *position == self.taken);
        self.taken += 1;
        deferred.map(|(_, selection)| selection)
    }
}
