//! The responses of the v2 API.

use serde::Deserialize;

/// The result of a request, or a change that a watch has seen.
///
/// ```
/// # fn example(response: castd_client::v2::Response) {
/// println!("{} of {}", response.action, response.node.key);
/// # }
/// ```
#[derive(Clone, Debug, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct Response {
    /// `get`, `set`, `create`, `update`, `delete`, `expire`, `compareAndSwap` or `compareAndDelete`.
    pub action: String,
    /// The key or the directory after the action.
    pub node: Node,
    /// The key or the directory before the action.
    pub prev_node: Option<Node>,
    /// The index of the store at the request, or that of a watched change.
    #[serde(skip)]
    pub index: u64,
}

/// A key or a directory.
///
/// ```
/// # fn example(directory: castd_client::v2::Node) {
/// for node in directory.nodes {
///     println!("{}: {:?}", node.key, node.value);
/// }
/// # }
/// ```
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Eq)]
#[serde(default, rename_all = "camelCase")]
#[non_exhaustive]
pub struct Node {
    /// The path, such as `/config/colour`.
    pub key: String,
    /// `None` for a directory, and for a deleted key.
    pub value: Option<String>,
    /// Whether it is a directory.
    pub dir: bool,
    /// The contents of a directory.
    pub nodes: Vec<Node>,
    /// The seconds until it expires.
    pub ttl: Option<i64>,
    /// The index of its creation.
    pub created_index: u64,
    /// The index of its last change.
    pub modified_index: u64,
}

impl Node {
    pub(super) fn strip_directory(&mut self, directory: &str) {
        if let Some(key) = self.key.strip_prefix(directory) {
            self.key = key.to_owned();
        }
        self.nodes.iter_mut().for_each(|node| node.strip_directory(directory));
    }
}

/// A request that the server has refused.
///
/// ```
/// # use castd_client::{Error, v2::ApiError};
/// # fn example(error: Error) {
/// if let Error::V2(ApiError { code: ApiError::KEY_NOT_FOUND, .. }) = error {
///     println!("no such key");
/// }
/// # }
/// ```
#[derive(Clone, Debug, Deserialize, PartialEq, Eq, thiserror::Error)]
#[error("{message} ({cause})")]
#[non_exhaustive]
pub struct ApiError {
    /// etcd's number of the error.
    #[serde(rename = "errorCode")]
    pub code: u32,
    /// etcd's text for that number.
    pub message: String,
    /// The key, or the condition that did not hold.
    #[serde(default)]
    pub cause: String,
    /// The index of the store.
    #[serde(default)]
    pub index: u64,
}

impl ApiError {
    /// The key does not exist.
    pub const KEY_NOT_FOUND: u32 = 100;
    /// The key has another value or index.
    pub const COMPARE_FAILED: u32 = 101;
    /// The key exists already.
    pub const KEY_EXISTS: u32 = 105;
    /// The directory is not empty.
    pub const DIRECTORY_NOT_EMPTY: u32 = 108;
    /// The server keeps only the last 1,000 changes, and a watch needs an older one. Read the keys again.
    pub const HISTORY_CLEARED: u32 = 401;
}
