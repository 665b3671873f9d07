//! Reads of many keys, in pages.

use std::collections::VecDeque;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use castd_proto::etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader};
use futures_util::{Stream, StreamExt};
use prost::Message;
use tokio::time::Instant;

use crate::kv::{copy, get_request};
use crate::namespace::widen_to_prefix;
use crate::task::Task;
use crate::{Client, Error, KeyValue, Result};

/// A page of keys doubles from the first size, until it reaches one of the other two.
const PAGE_KEYS_FIRST: usize = 16;
const PAGE_KEYS_MAX: usize = 2000;
const PAGE_BYTES: usize = 8 << 20;
/// On a slow link, a page may take the client's timeout divided by this number.
const PAGE_TIME_DIVISOR: u32 = 4;
/// The time for a page up to this size is mostly latency, so a smaller page would not be faster.
const SMALL_PAGE_BYTES: usize = 64 << 10;

impl Client {
    /// Reads all keys that begin with `prefix`, in ascending order.
    pub fn list(&self, prefix: impl AsRef<[u8]>) -> List {
        let mut request = get_request(prefix);
        widen_to_prefix(&mut request.key, &mut request.range_end);
        request.limit = PAGE_KEYS_FIRST as i64;
        List {
            client: self.clone(),
            request,
            page_keys_max: PAGE_KEYS_MAX,
            reading: None,
            header: None,
            pairs: VecDeque::new(),
            is_ended: false,
        }
    }
}

/// A [`Stream`] of keys and values at one revision. It reads them in pages, and the client's timeout applies
/// to each page. It ends after an error, which is [`Compacted`](crate::Error::Compacted) if a compaction
/// overtakes it.
///
/// ```no_run
/// # async fn example(client: castd_client::Client) -> castd_client::Result<()> {
/// let mut users = client.list("users/");
/// while let Some(user) = users.next().await {
///     println!("{:?}", user?.key);
/// }
/// # Ok(()) }
/// ```
#[derive(Debug)]
#[must_use = "it reads when it is polled"]
pub struct List {
    client: Client,
    /// For the next page.
    request: RangeRequest,
    page_keys_max: usize,
    reading: Option<Task<Result<Page>>>,
    /// That of the first page, with the revision of the list.
    header: Option<ResponseHeader>,
    /// The rest of the current page.
    pairs: VecDeque<KeyValue>,
    is_ended: bool,
}

#[derive(Debug)]
struct Page {
    response: RangeResponse,
    read_time: Duration,
}

/// After a timeout it tries again with few keys, and then with one key: the values may be too large for the link.
async fn read_page(client: Client, mut request: RangeRequest) -> Result<Page> {
    loop {
        let started = Instant::now();
        match client.send(request.clone()).await {
            Err(Error::ClientTimeout) if request.limit > PAGE_KEYS_FIRST as i64 => {
                request.limit = PAGE_KEYS_FIRST as i64;
            }
            Err(Error::ClientTimeout) if request.limit > 1 => request.limit = 1,
            result => return Ok(Page { response: result?, read_time: started.elapsed() }),
        }
    }
}

impl List {
    /// Reads the store as it was at this revision.
    pub fn revision(mut self, revision: i64) -> Self {
        self.request.revision = revision;
        self
    }

    /// Reads a range that begins at the prefix. See [`Get::range_end`](crate::Get::range_end).
    pub fn range_end(mut self, end: impl AsRef<[u8]>) -> Self {
        self.request.range_end = copy(end);
        self
    }

    /// Leaves out the values.
    pub fn keys_only(mut self) -> Self {
        self.request.keys_only = true;
        self
    }

    /// Reads at most this many keys in a page, and at least one. By default, pages grow to 2,000 keys.
    ///
    /// Servers limit a page only by its keys. The client aims at 8 MiB, judging by the previous page. So a page
    /// is larger where large values follow small values, and only this method bounds its size.
    pub fn page_size(mut self, keys: u32) -> Self {
        self.page_keys_max = keys.max(1) as usize;
        self.request.limit = self.page_keys_max as i64;
        self
    }

    /// The header of the first page, with the revision of the list. `None` before that page.
    pub fn header(&self) -> Option<ResponseHeader> {
        self.header
    }

    /// The next key and its value, or `None` at the end.
    ///
    /// # Cancel safety
    /// Safe to cancel in `select!`. No key is lost, and a read that has begun goes on.
    pub async fn next(&mut self) -> Option<Result<KeyValue>> {
        StreamExt::next(self).await
    }

    /// The next page, or `None` at the end. Its `count` includes the keys of later pages. Do not mix it
    /// with [`next`](Self::next), which keeps the rest of its page.
    ///
    /// # Cancel safety
    /// As [`next`](Self::next).
    pub async fn next_page(&mut self) -> Option<Result<RangeResponse>> {
        std::future::poll_fn(|context| self.poll_page(context)).await
    }

    fn poll_page(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<RangeResponse>>> {
        if self.is_ended {
            return Poll::Ready(None);
        }
        let begin = || Task::spawn(read_page(self.client.clone(), self.request.clone()));
        let result = ready!(self.reading.get_or_insert_with(begin).poll_join(context));
        self.reading = None;
        match &result {
            Ok(page) => self.advance(page),
            Err(_) => self.is_ended = true,
        }
        Poll::Ready(Some(result.map(|page| page.response)))
    }

    fn advance(&mut self, page: &Page) {
        let header = page.response.header.unwrap_or_default();
        if self.request.revision <= 0 {
            self.request.revision = header.revision;
        }
        self.header.get_or_insert(ResponseHeader { revision: self.request.revision, ..header });
        match page.response.kvs.last() {
            Some(last) if page.response.more => {
                self.request.key = [&last.key[..], b"\0"].concat().into();
                self.request.limit = self.next_page_keys(page) as i64;
            }
            _ => self.is_ended = true,
        }
    }

    fn next_page_keys(&self, page: &Page) -> usize {
        let size_bytes = page.response.encoded_len();
        let mut growth = (PAGE_BYTES as f64 / size_bytes as f64).min(2.0);
        if size_bytes > SMALL_PAGE_BYTES {
            let time_max = self.client.timeout / PAGE_TIME_DIVISOR;
            growth = growth.min(time_max.div_duration_f64(page.read_time));
        }
        let keys = (page.response.kvs.len() as f64 * growth).round();
        (keys as usize).clamp(1, self.page_keys_max)
    }
}

impl Stream for List {
    type Item = Result<KeyValue>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            if let Some(pair) = self.pairs.pop_front() {
                return Poll::Ready(Some(Ok(pair)));
            }
            match ready!(self.poll_page(context)?) {
                Some(page) => self.pairs = page.kvs.into(),
                None => return Poll::Ready(None),
            }
        }
    }
}
