//! Limits the pairs that are read into one response.
//!
//! A small request can ask for the whole store many times. Results beyond the response's
//! [`Allowance`] stay empty and are noted as [`DeferredRanges`]. A
//! [`MessagePlan`](super::MessagePlan) reads their pairs while the response is sent.

use std::collections::VecDeque;

use castd_proto::etcdserverpb::{RangeRequest, RangeResponse};

use super::reader::{ReadError, Reader};
use crate::Revision;
use crate::block_file::WaitPolicy;

/// A range request at a point of the history, which may be inside a transaction. It selects the
/// same pairs in every view that contains this point.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Selection {
    pub(super) request: RangeRequest,
    /// The last change that the request sees.
    pub(super) upto: Revision,
}

/// The memory that one response may still take, and the ranges that did not fit.
#[derive(Debug)]
pub struct Allowance {
    left_bytes: usize,
    /// Number of results so far: one for each range, put and deletion.
    results: usize,
    deferred: DeferredRanges,
}

impl Allowance {
    /// An allowance for pairs of this total size.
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

    /// Counts a result without pairs.
    pub(super) fn skip(&mut self) {
        self.results += 1;
    }

    /// Reads the pairs of the next result, or defers them and returns an empty response.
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
        self.skip();
        Ok(response.unwrap_or_default())
    }
}

/// The ranges whose pairs are missing in a response.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct DeferredRanges {
    /// Each range with the position of its result in the response, in order.
    ranges: VecDeque<(usize, Selection)>,
    /// Number of calls of [`Self::next_result`].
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

    /// The missing pairs of the response's next result; `None` if that result is complete.
    pub(super) fn next_result(&mut self) -> Option<Selection> {
        let deferred = self.ranges.pop_front_if(|(result, _)| *result == self.taken);
        self.taken += 1;
        deferred.map(|(_, selection)| selection)
    }
}
