//! Summaries of requests, for logs and traces. A summary never contains a value, a password or a
//! token.

use std::fmt;

use bytes::Bytes;
use castd_proto::etcdserverpb::request_op::Request;
use castd_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest};

/// A summary shows at most this many bytes of a key.
const KEY_BYTES_MAX: usize = 256;

/// A short description of a request, such as its keys and the size of its value. The `Display`
/// output uses the same field names as etcd's log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// The key, or the first key of a transaction. Empty if the request has none.
    pub key: Bytes,
    /// The end of the range that begins at `key`.
    pub range_end: Bytes,
    /// The fields that depend on the type of the request.
    pub detail: Detail,
}

/// The fields of a request other than its keys. Logs omit the fields that are 0 or false.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names are those of the requests")]
pub enum Detail {
    #[default]
    None,
    Range {
        limit: i64,
        revision: i64,
        count_only: bool,
        keys_only: bool,
    },
    Put {
        value_size: usize,
        lease: i64,
    },
    Delete,
    /// A transaction: the number of its comparisons, and the number of operations in each branch.
    Txn {
        compare: usize,
        success: usize,
        failure: usize,
    },
    Compaction {
        revision: i64,
    },
    Lease {
        id: i64,
    },
}

impl Summary {
    /// The summary of a request for one key.
    pub fn of_key(key: &Bytes) -> Self {
        Self { key: key.clone(), ..Self::default() }
    }

    /// Returns a summary with its own copy of the keys, so that it does not keep the request's
    /// buffer in memory.
    #[must_use]
    pub fn detached(&self) -> Self {
        // Keep one byte more than is shown, so that `Display` can tell that the key was longer, and
        // append "...".
        let copy = |key: &Bytes| {
            let kept_bytes = key.len().min(KEY_BYTES_MAX + 1);
            Bytes::copy_from_slice(&key[..kept_bytes])
        };
        Self { key: copy(&self.key), range_end: copy(&self.range_end), detail: self.detail }
    }

    fn new(key: &Bytes, range_end: &Bytes, detail: Detail) -> Self {
        Self { key: key.clone(), range_end: range_end.clone(), detail }
    }
}

impl From<Detail> for Summary {
    fn from(detail: Detail) -> Self {
        Self { detail, ..Self::default() }
    }
}

impl From<&RangeRequest> for Summary {
    fn from(request: &RangeRequest) -> Self {
        let RangeRequest { limit, revision, count_only, keys_only, .. } = *request;
        let detail = Detail::Range { limit, revision, count_only, keys_only };
        Self::new(&request.key, &request.range_end, detail)
    }
}

impl From<&PutRequest> for Summary {
    fn from(request: &PutRequest) -> Self {
        let detail = Detail::Put { value_size: request.value.len(), lease: request.lease };
        Self { detail, ..Self::of_key(&request.key) }
    }
}

impl From<&DeleteRangeRequest> for Summary {
    fn from(request: &DeleteRangeRequest) -> Self {
        Self::new(&request.key, &request.range_end, Detail::Delete)
    }
}

impl From<&TxnRequest> for Summary {
    fn from(request: &TxnRequest) -> Self {
        let TxnRequest { compare, success, failure } = request;
        let detail =
            Detail::Txn { compare: compare.len(), success: success.len(), failure: failure.len() };
        // Use the keys of the first operation that is not a nested transaction. Without such an
        // operation, use the keys of the first comparison.
        let mut ops = success.iter().chain(failure);
        let first = ops.find_map(|op| match op.request.as_ref()? {
            Request::RequestRange(range) => Some(Self::from(range)),
            Request::RequestPut(put) => Some(Self::from(put)),
            Request::RequestDeleteRange(delete) => Some(Self::from(delete)),
            Request::RequestTxn(_) => None,
        });
        if let Some(first) = first {
            return Self { detail, ..first };
        }
        match compare.first() {
            Some(comparison) => Self::new(&comparison.key, &comparison.range_end, detail),
            None => Self::from(detail),
        }
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut fields: Vec<String> = Vec::new();
        for (name, key) in [("key", &self.key), ("range_end", &self.range_end)] {
            if key.is_empty() {
                continue;
            }
            let ellipsis = if key.len() > KEY_BYTES_MAX { "..." } else { "" };
            let shown_bytes = key.len().min(KEY_BYTES_MAX);
            let text = key[..shown_bytes].escape_ascii();
            fields.push(format!("{name}:\"{text}\"{ellipsis}"));
        }
        let mut add_if_set = |name: &str, value: &dyn fmt::Display| {
            let value = value.to_string();
            if value != "0" && value != "false" {
                fields.push(format!("{name}:{value}"));
            }
        };
        match self.detail {
            Detail::None | Detail::Delete => {}
            Detail::Range { limit, revision, count_only, keys_only } => {
                add_if_set("limit", &limit);
                add_if_set("revision", &revision);
                add_if_set("keys_only", &keys_only);
                add_if_set("count_only", &count_only);
            }
            Detail::Put { value_size, lease } => {
                add_if_set("value_size", &value_size);
                add_if_set("lease", &lease);
            }
            Detail::Txn { compare, success, failure } => {
                add_if_set("compare", &compare);
                add_if_set("success", &success);
                add_if_set("failure", &failure);
            }
            Detail::Compaction { revision } => add_if_set("revision", &revision),
            Detail::Lease { id } => add_if_set("id", &format_args!("{id:x}")),
        }
        f.write_str(&fields.join(" "))
    }
}

#[cfg(test)]
mod tests {
    use castd_proto::etcdserverpb::RequestOp;

    use super::*;

    #[test]
    fn summary_has_escaped_keys_and_no_value() {
        let put =
            PutRequest { key: "a\x1b\"".into(), value: "secret".into(), ..Default::default() };
        assert_eq!(Summary::from(&put).to_string(), r#"key:"a\x1b\"" value_size:6"#);
        let success = vec![RequestOp { request: Some(Request::RequestPut(put)) }];
        let txn = TxnRequest { success, ..Default::default() };
        assert_eq!(Summary::from(&txn).to_string(), r#"key:"a\x1b\"" success:1"#);
    }

    #[test]
    fn long_key_is_cut() {
        let summary = Summary::of_key(&vec![b'k'; 100_000].into());
        assert_eq!(summary.to_string(), format!("key:\"{}\"...", "k".repeat(KEY_BYTES_MAX)));
        assert_eq!(summary.detached().to_string(), summary.to_string());
    }
}
