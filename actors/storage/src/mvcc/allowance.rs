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

/// A range request, pinned to a point in the history so that it can be run later. The point may lie
/// between two operations of a transaction. The request selects the same pairs in every view that
/// contains this point.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Selection {
    pub(super) request: RangeRequest,
    /// The last change that the request sees.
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
    /// Creates an allowance for key-value pairs with a total size of `bytes`.
    pub fn new(bytes: usize) -> Self {
        Self { left_bytes: bytes, results: 0, deferred: DeferredRanges::default() }
    }

    /// The unused part of the allowance.
    pub fn left_bytes(&self) -> usize {
        self.left_bytes
    }

    /// The ranges whose pairs are missing in the response.
    pub fn into_deferred(self) -> DeferredRanges {
        self.deferred
    }

    /// Counts a result without reading pairs for it, so that later results get the right position.
    pub(super) fn skip(&mut self) {
        self.results += 1;
    }

    /// Runs `request` as the response's next result. If the pairs do not fit into the allowance,
    /// records the request as deferred and returns an empty response.
    pub(super) fn read<W: WaitPolicy>(
        &mut self,
        reader: &Reader<'_>,
        request: &RangeRequest,
        wait: W,
    ) -> Result<RangeResponse, ReadError<W::Miss>> {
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
    /// Each range with the position of its result in the response, in order.
    ranges: VecDeque<(usize, Selection)>,
    /// The position of the result that [`Self::next_result`] handles next.
    taken: usize,
}

impl DeferredRanges {
    /// Whether the response is complete.
    pub fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    /// The requests of the ranges.
    pub fn requests(&self) -> impl Iterator<Item = &RangeRequest> {
        self.ranges.iter().map(|(_, selection)| &selection.request)
    }

    /// Advances to the response's next result. Returns the request that selects the missing pairs
    /// of that result, or `None` if the result is complete.
    pub(super) fn next_result(&mut self) -> Option<Selection> {
        let deferred = self.ranges.pop_front_if(|(result, _)| *result == self.taken);
        self.taken += 1;
        deferred.map(|(_, selection)| selection)
    }
}
