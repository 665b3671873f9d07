//! Namespaces: a prefix for all keys that the user does not see.

use bytes::Bytes;
use castd_proto::etcdserverpb::request_op::Request;
use castd_proto::etcdserverpb::response_op::Response;
use castd_proto::etcdserverpb::{
    RangeRequest, RangeResponse, TxnRequest, TxnResponse, WatchCreateRequest, WatchResponse,
};
use castd_proto::mvccpb::KeyValue;

/// The end of all keys in a request.
const ALL: &[u8] = b"\0";

/// The end of the range of all keys with this prefix, for `range_end`.
pub fn prefix_end(prefix: &[u8]) -> Bytes {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if last < u8::MAX {
            end.push(last + 1);
            return end.into();
        }
    }
    // There is no key after all those with this prefix.
    Bytes::from_static(ALL)
}

/// Widens the range of a request from `key` to all keys with that prefix.
pub(crate) fn widen_to_prefix(key: &mut Bytes, range_end: &mut Bytes) {
    *range_end = prefix_end(key);
    // Servers refuse an empty key.
    if key.is_empty() {
        *key = Bytes::from_static(b"\0");
    }
}

/// A namespace. Its methods translate requests before they are sent, and responses after they were
/// received. [`ClientBuilder::namespace`](crate::ClientBuilder::namespace) does that for all calls.
///
/// ```
/// # use castd_client::{Bytes, Namespace};
/// let mut key = Bytes::from("colour");
/// Namespace::new("/app/").add(&mut key);
/// assert_eq!(key, "/app/colour");
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Namespace(Bytes);

impl From<&str> for Namespace {
    fn from(prefix: &str) -> Self {
        Self::new(prefix.to_owned())
    }
}

impl From<String> for Namespace {
    fn from(prefix: String) -> Self {
        Self::new(prefix)
    }
}

impl Namespace {
    /// The keys that begin with `prefix`.
    pub fn new(prefix: impl Into<Bytes>) -> Self {
        Self(prefix.into())
    }

    /// Whether all keys belong to it.
    pub fn is_everything(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether a key of the server belongs to it.
    pub fn contains(&self, key: &[u8]) -> bool {
        key.starts_with(&self.0)
    }

    /// Translates the key of a request.
    pub fn add(&self, key: &mut Bytes) {
        if !self.is_everything() {
            *key = [&self.0[..], key].concat().into();
        }
    }

    /// Translates the range of a request.
    pub fn add_to_range(&self, key: &mut Bytes, range_end: &mut Bytes) {
        self.add(key);
        match &range_end[..] {
            b"" => {}
            ALL if !self.is_everything() => *range_end = prefix_end(&self.0),
            _ => self.add(range_end),
        }
    }

    /// Translates the key of a response.
    pub fn strip(&self, key: &mut Bytes) {
        if self.contains(key) {
            *key = key.slice(self.0.len()..);
        }
    }

    pub(crate) fn strip_pairs<'a>(&self, pairs: impl IntoIterator<Item = &'a mut KeyValue>) {
        pairs.into_iter().for_each(|kv| self.strip(&mut kv.key));
    }

    /// Translates a range request.
    pub fn add_to_get(&self, request: &mut RangeRequest) {
        self.add_to_range(&mut request.key, &mut request.range_end);
    }

    /// Translates the response to a range request.
    pub fn strip_range(&self, response: &mut RangeResponse) {
        self.strip_pairs(&mut response.kvs);
    }

    /// Translates a transaction.
    pub fn add_to_txn(&self, txn: &mut TxnRequest) {
        for compare in &mut txn.compare {
            self.add_to_range(&mut compare.key, &mut compare.range_end);
        }
        for op in txn.success.iter_mut().chain(&mut txn.failure) {
            match &mut op.request {
                Some(Request::RequestRange(request)) => self.add_to_get(request),
                Some(Request::RequestPut(request)) => self.add(&mut request.key),
                Some(Request::RequestDeleteRange(request)) => {
                    self.add_to_range(&mut request.key, &mut request.range_end);
                }
                Some(Request::RequestTxn(txn)) => self.add_to_txn(txn),
                None => {}
            }
        }
    }

    /// Translates the response to a transaction.
    pub fn strip_txn(&self, txn: &mut TxnResponse) {
        for op in &mut txn.responses {
            match &mut op.response {
                Some(Response::ResponseRange(response)) => self.strip_range(response),
                Some(Response::ResponsePut(response)) => self.strip_pairs(&mut response.prev_kv),
                Some(Response::ResponseDeleteRange(response)) => {
                    self.strip_pairs(&mut response.prev_kvs);
                }
                Some(Response::ResponseTxn(txn)) => self.strip_txn(txn),
                None => {}
            }
        }
    }

    /// Translates the request for a watch.
    pub fn add_to_watch(&self, request: &mut WatchCreateRequest) {
        self.add_to_range(&mut request.key, &mut request.range_end);
    }

    /// Translates the response of a watch.
    pub fn strip_watch(&self, response: &mut WatchResponse) {
        for event in &mut response.events {
            self.strip_pairs(event.kv.iter_mut().chain(&mut event.prev_kv));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_ends_before_the_next_one() {
        for (prefix, end) in [("a/", "a0"), ("", "\0")] {
            assert_eq!(prefix_end(prefix.as_bytes()), end);
        }
        assert_eq!(prefix_end(b"a\xff\xff"), "b");
        assert_eq!(prefix_end(b"\xff"), "\0");
    }

    #[test]
    fn ranges_stay_in_their_namespace() {
        let translated = |key: &'static str, end: &'static str| {
            let mut key = Bytes::from(key);
            let mut end = Bytes::from(end);
            Namespace::new("a/").add_to_range(&mut key, &mut end);
            (key, end)
        };
        assert_eq!(translated("k", ""), ("a/k".into(), "".into()));
        assert_eq!(translated("k", "l"), ("a/k".into(), "a/l".into()));
        assert_eq!(translated("k", "\0"), ("a/k".into(), "a0".into()));
        let mut key = Bytes::from("a/k");
        Namespace::new("a/").strip(&mut key);
        assert_eq!(key, "k");
        let mut key = Bytes::from("k");
        let mut end = Bytes::from("\0");
        Namespace::default().add_to_range(&mut key, &mut end);
        assert_eq!((&key[..], &end[..]), (&b"k"[..], &b"\0"[..]));
    }
}
