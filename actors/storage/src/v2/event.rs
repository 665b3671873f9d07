//! Events of the v2 store, and the watches that they notify.

use std::sync::Arc;

use super::node::NodeInfo;

/// The kind of a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, bincode::Encode, bincode::Decode)]
#[allow(missing_docs, reason = "the names are etcd's")]
pub enum Action {
    Set,
    Create,
    Update,
    CompareAndSwap,
    Delete,
    CompareAndDelete,
    Expire,
}

/// A change of the store.
#[derive(Clone, Debug, PartialEq, Eq, bincode::Encode, bincode::Decode)]
pub struct Event {
    /// The kind of the change.
    pub action: Action,
    /// The node after the change.
    pub node: NodeInfo,
    /// The node before the change.
    pub previous: Option<NodeInfo>,
    /// Whether only the TTL was renewed. Such an event notifies no watch.
    pub(super) is_refresh: bool,
    /// The paths of all nodes that a deletion has removed, sorted.
    pub(super) removed: Vec<Arc<[u8]>>,
}

impl Event {
    pub(super) fn new(action: Action, node: NodeInfo, previous: Option<NodeInfo>) -> Self {
        Self { action, node, previous, is_refresh: false, removed: Vec::new() }
    }

    /// The v2 store's index at which the change happened.
    pub fn index(&self) -> u64 {
        self.node.modified
    }

    /// Size of the event's values and removed paths, in bytes.
    pub fn bytes(&self) -> usize {
        let value_bytes = |node: &NodeInfo| node.value.as_ref().map_or(0, |value| value.len());
        let previous_bytes = self.previous.as_ref().map_or(0, value_bytes);
        let removed_bytes: usize = self.removed.iter().map(|path| path.len()).sum();
        value_bytes(&self.node) + previous_bytes + removed_bytes
    }

    /// Number of notifications (0, 1 or 2) that this event sends to an already waiting watch on
    /// `path`. As in etcd, a deletion notifies a watch on the deleted path twice.
    pub fn notifications(&self, path: &[u8], is_recursive: bool) -> usize {
        if self.is_refresh {
            return 0;
        }
        let key = &*self.node.path;
        // A path is hidden if one of its components starts with `_`.
        let is_hidden = |rest: &[u8]| rest.windows(2).any(|pair| pair == b"/_");
        let is_notified = match key.strip_prefix(path) {
            Some(b"") => true,
            Some(rest) => is_recursive && rest.starts_with(b"/") && !is_hidden(rest),
            None => false,
        };
        // A deletion also notifies the watch on each node that it has removed.
        let is_removed = self.removed.binary_search_by(|removed| (**removed).cmp(path)).is_ok();
        usize::from(is_notified) + usize::from(is_removed)
    }

    /// Whether this past event matches a watch on `path` that starts at a past index. As in etcd,
    /// such a watch matches more events than a watch that waits for new events. It also matches
    /// events of hidden keys, and the deletion of any directory whose path is a string prefix of
    /// the watched path.
    pub(super) fn matches_past_watch(&self, path: &[u8], is_recursive: bool) -> bool {
        if self.is_refresh {
            return false;
        }
        let directory = [path, b"/"].concat();
        let watched = if is_recursive { &directory[..] } else { path };
        let is_deleted_directory = matches!(self.action, Action::Delete | Action::Expire)
            && self.previous.as_ref().is_some_and(|previous| previous.is_directory);
        if *self.node.path == *path {
            return true;
        }
        let is_watched_descendant = is_recursive && self.node.path.starts_with(&directory);
        if is_watched_descendant {
            return true;
        }
        is_deleted_directory && watched.starts_with(&self.node.path)
    }
}
