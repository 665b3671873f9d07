//! The store of etcd's v2 API: a tree of directories and files, and a history of the newest events.
//! Each change increments one store-wide counter, which etcd calls the *index*.
//!
//! A request in the raft log contains all timestamps that it needs, so that it has the same effect
//! on each member. Copies of a store share their unchanged nodes.

mod event;
mod node;
mod shared_map;
#[cfg(test)]
mod tests;
mod time;

use std::collections::VecDeque;
use std::sync::Arc;

use castd_proto::etcdserverpb::V2Request;

pub use event::{Action, Event};
use node::{Children, Content};
pub use node::{Node, NodeInfo};
use shared_map::SharedMap;
pub use time::{format_time, parse_time};

/// The top-level directory that holds the keys of clients.
pub const KEYS: &str = "/1";

/// The parent of the directories for users and for roles.
const AUTH: &str = "/2";

/// The directory in which etcd keeps the members. Changes of the members also advance the store's
/// index.
const CLUSTER: &str = "/0";

/// Maximum number of events in the history, which serves watches that start at a past index.
pub(crate) const HISTORY_EVENTS: usize = 1000;
/// Maximum total size of the values and paths in the event history.
const HISTORY_BYTES: usize = 64 << 20;

/// The start of the year 2000, in Unix nanoseconds. As in etcd, an earlier expiration means that
/// the node does not expire.
const EXPIRATION_MIN: i64 = 946_684_800_000_000_000;
/// The expiration time of a node that never expires.
const NO_EXPIRATION: i64 = 0;

/// The depth for [`Node::info`] that describes a node without its children.
const WITHOUT_CHILDREN: usize = 0;

/// Why a request was refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct V2Error {
    /// The kind of error.
    pub code: ErrorCode,
    /// The cause of the error, often a path.
    pub cause: Vec<u8>,
    /// The index of the store when the request was refused.
    pub index: u64,
}

/// The kinds of errors, with etcd's numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names are etcd's")]
pub enum ErrorCode {
    KeyNotFound = 100,
    CompareFailed = 101,
    NotFile = 102,
    NotDirectory = 104,
    KeyExists = 105,
    RootReadOnly = 107,
    DirectoryNotEmpty = 108,
    RaftInternal = 300,
    EventCleared = 401,
}

/// How many changes have succeeded and failed.
#[derive(Clone, Debug, Default, PartialEq, Eq, bincode::Encode, bincode::Decode)]
#[allow(missing_docs, reason = "the names are etcd's")]
pub struct Counters {
    pub set: Counter,
    pub delete: Counter,
    pub update: Counter,
    pub create: Counter,
    pub compare_and_swap: Counter,
    pub compare_and_delete: Counter,
    /// Number of expired keys.
    pub expired: u64,
}

/// Numbers of successes and failures for one kind of change, such as `set` or `delete`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, bincode::Encode, bincode::Decode)]
pub struct Counter {
    /// Number of changes that succeeded.
    pub succeeded: u64,
    /// Number of changes that failed.
    pub failed: u64,
}

impl Counter {
    fn count(&mut self, is_failure: bool) {
        if is_failure {
            self.failed += 1;
        } else {
            self.succeeded += 1;
        }
    }
}

/// The store of the v2 API.
#[derive(Clone, Debug, Default, PartialEq, Eq, bincode::Encode, bincode::Decode)]
pub struct V2Store {
    /// The number of changes so far; 0 before the first request.
    index: u64,
    root: Arc<Node>,
    /// The expiration time and the path of each node that expires, earliest first.
    expirations: SharedMap<(i64, Arc<[u8]>), ()>,
    history: VecDeque<Arc<Event>>,
    history_bytes: usize,
    /// The highest index whose event is no longer in the history.
    forgotten: u64,
    /// Size of all paths and values.
    bytes: usize,
    counters: Counters,
}

impl V2Store {
    /// Creates a store without keys. Its index is the number of cluster changes so far, because
    /// etcd records those changes in its v2 store. The changes are:
    /// - `members`: one for each added member.
    /// - `starts`: one for each time that a member started and published its attributes.
    /// - `has_version`: one if the cluster version is set.
    pub(crate) fn new(members: u64, starts: u64, has_version: bool) -> Self {
        let index = members + starts + u64::from(has_version);
        let mut store = Self { index, ..Self::default() };
        store.counters.create.succeeded = members;
        store.counters.set.succeeded = starts + u64::from(has_version);
        // As in etcd, the directory of the keys exists from the start, so it has index 0. Its name
        // is `KEYS` without the leading slash.
        let root = Arc::make_mut(&mut store.root);
        root.insert(&KEYS[1..], Node::default());
        store.bytes = KEYS.len();
        store
    }

    /// Increases the index of an imported store, as if there had been more changes.
    pub(crate) fn skip(&mut self, changes: u64) {
        self.index = self.index.saturating_add(changes);
        self.forgotten = self.index;
    }

    /// A store with imported keys, and an empty event history.
    pub(crate) fn imported(index: u64, root: Node) -> Self {
        let mut expirations = SharedMap::default();
        let mut bytes = 0;
        root.visit(b"", &mut |path, node| {
            bytes += size(path, node);
            if node.expiration > 0 {
                expirations.insert_mut((node.expiration, path.into()), ());
            }
        });
        let root = Arc::new(root);
        Self { index, root, expirations, bytes, forgotten: index, ..Self::default() }
    }

    /// Whether there are keys, users or roles. The empty directories that remain after all users or
    /// roles were deleted do not count.
    pub fn has_keys(&self) -> bool {
        self.top_level_names().next().is_some()
    }

    /// Whether there are keys, users or roles that are not hidden. A hidden name starts with `_`.
    /// etcd 3.6 refuses a store for which this is true.
    pub fn has_visible_keys(&self) -> bool {
        self.top_level_names().any(|name| !name.starts_with(b"_"))
    }

    /// The names of users, of roles, and of the clients' top-level keys.
    fn top_level_names(&self) -> impl Iterator<Item = &[u8]> {
        let keys_directory = self.get(KEYS.as_bytes()).ok();
        // The children of `AUTH` are the directory of users and the directory of roles.
        let auth_children = self.get(AUTH.as_bytes()).into_iter().flat_map(Node::children);
        let auth_directories = auth_children.map(|(_name, directory)| directory);
        let directories = keys_directory.into_iter().chain(auth_directories);
        directories.flat_map(Node::children).map(|(name, _)| name)
    }

    /// Whether the store is in use: it has served a v2 request, or its index was imported from
    /// etcd.
    pub fn is_used(&self) -> bool {
        self.index > 0
    }

    /// The index of the last change.
    pub fn index(&self) -> u64 {
        self.index
    }

    /// Size of all paths and values.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// The highest index whose event is no longer in the history.
    pub fn forgotten(&self) -> u64 {
        self.forgotten
    }

    /// The counters of changes.
    pub fn counters(&self) -> &Counters {
        &self.counters
    }

    /// Whether any key expires at or before `time`, in Unix nanoseconds.
    pub fn has_expired(&self, time: i64) -> bool {
        let Some(((earliest_expiration, _path), ())) = self.expirations.first() else {
            return false;
        };
        *earliest_expiration <= time
    }

    /// The root directory of the tree.
    pub(crate) fn root(&self) -> &Node {
        &self.root
    }

    /// The node at a path.
    ///
    /// # Errors
    /// `KeyNotFound` if a component of the path is missing. `NotDirectory` if a parent in the path
    /// is a file.
    pub fn get(&self, path: &[u8]) -> Result<&Node, V2Error> {
        let mut node = &*self.root;
        // `path[..end]` is the part of the path that was walked so far.
        let mut end = 0;
        for name in names(path) {
            let Content::Directory(children) = &node.content else {
                return Err(self.error(ErrorCode::NotDirectory, &path[..end]));
            };
            end = path.len().min(end + "/".len() + name.len());
            node = match children.get(name) {
                Some(child) => child,
                None => return Err(self.error(ErrorCode::KeyNotFound, &path[..end])),
            };
        }
        Ok(node)
    }

    /// The first event at or after `index` that matches a watch of `path`. `None` if there is no
    /// such event yet.
    ///
    /// # Errors
    /// `EventCleared` when the history no longer reaches back to `index`.
    pub fn event_since(
        &self,
        index: u64,
        path: &[u8],
        is_recursive: bool,
    ) -> Result<Option<&Arc<Event>>, V2Error> {
        // etcd keeps the events of the last `HISTORY_EVENTS` indexes. Compute etcd's limit from the
        // store's index, because this history has no events for the initial cluster changes.
        let oldest_in_etcd = (self.index + 1).saturating_sub(HISTORY_EVENTS as u64);
        let oldest_kept = self.forgotten + 1;
        let oldest = oldest_kept.max(oldest_in_etcd);
        if index < oldest {
            let cause = format!("the requested history has been cleared [{oldest}/{index}]");
            return Err(self.error(ErrorCode::EventCleared, cause.as_bytes()));
        }
        Ok(self.events(index).find(|event| event.matches_past_watch(path, is_recursive)))
    }

    /// The events in the history from `index` on.
    pub fn events(&self, index: u64) -> impl Iterator<Item = &Arc<Event>> {
        let first = self.history.partition_point(|event| event.index() < index);
        self.history.range(first..)
    }

    /// Applies a request and returns its event. Returns `None` for a `SYNC` request, which only
    /// removes expired keys.
    ///
    /// # Errors
    /// When the request was refused.
    pub fn apply(&mut self, request: &V2Request) -> Result<Option<Arc<Event>>, V2Error> {
        // Remove trailing slashes from the path. etcd adds them when it requests the directory of
        // users or of roles.
        let end = request.path.iter().rposition(|byte| *byte != b'/').map_or(0, |last| last + 1);
        let mut path = request.path.slice(..end);
        // As in etcd, a relative path begins at the root.
        if path.first().is_some_and(|byte| *byte != b'/') {
            path = [b"/", &path[..]].concat().into();
        }
        let request = &V2Request { path, ..request.clone() };
        let is_conditional = request.prev_index > 0 || !request.prev_value.is_empty();
        let event = match request.method.as_str() {
            "SYNC" => {
                self.expire(request.time);
                return Ok(None);
            }
            "DELETE" if is_conditional => {
                let result = self.compare_and_delete(request);
                // As in etcd, only a missing key counts as a failure. A failed comparison counts as
                // a success.
                let is_failure =
                    matches!(&result, Err(error) if error.code == ErrorCode::KeyNotFound);
                self.counters.compare_and_delete.count(is_failure);
                result?
            }
            "DELETE" => {
                let result = self.delete(request);
                self.counters.delete.count(result.is_err());
                result?
            }
            "POST" => {
                let is_in_order = true;
                self.create(request, is_in_order)?
            }
            _ => self.apply_put_method(request, is_conditional)?,
        };
        Ok(Some(self.record(event)))
    }

    /// Applies a `PUT` request. Its conditions decide whether it is a create, a compare-and-swap,
    /// an update or a set. `is_conditional` says whether it has a `prev_index` or a `prev_value`.
    fn apply_put_method(
        &mut self,
        request: &V2Request,
        is_conditional: bool,
    ) -> Result<Event, V2Error> {
        if request.prev_exist == Some(false) {
            let is_in_order = false;
            return self.create(request, is_in_order);
        }
        if is_conditional {
            let result = self.compare_and_swap(request);
            self.counters.compare_and_swap.count(result.is_err());
            return result;
        }
        if request.prev_exist == Some(true) {
            let result = self.update(request);
            // As in etcd, the error `NotFile` counts as a success.
            let is_failure = matches!(&result, Err(error) if error.code != ErrorCode::NotFile);
            self.counters.update.count(is_failure);
            return result;
        }
        let result = self.set(request);
        self.counters.set.count(result.is_err());
        result
    }

    /// Refuses an update of a directory, with the error that etcd 3.5 returns. Other etcd versions
    /// allow such an update, so this check applies only in a cluster with etcd 3.5 members.
    pub(crate) fn check_as_3_5(&self, request: &V2Request) -> Result<(), V2Error> {
        let is_plain_update = request.method == "PUT"
            && request.prev_exist == Some(true)
            && request.prev_index == 0
            && request.prev_value.is_empty()
            && request.value.is_empty()
            && request.path != KEYS;
        if !is_plain_update || !self.get(&request.path).is_ok_and(Node::is_directory) {
            return Ok(());
        }
        let cause = [b"nodePath ", &request.path[..], b" : Not a file ()"].concat();
        Err(V2Error { code: ErrorCode::RaftInternal, cause, index: 0 })
    }

    /// Advances the index for a change of the members or of the cluster version.
    pub(crate) fn record_cluster_change(&mut self) {
        let node = NodeInfo { modified: self.index + 1, ..NodeInfo::new(CLUSTER.as_bytes()) };
        self.record(Event::new(Action::Set, node, None));
    }

    /// Advances the store's index to the event's index, and adds the event to the history. Drops
    /// the oldest events if the history exceeds its limits.
    fn record(&mut self, event: Event) -> Arc<Event> {
        self.index = event.index();
        let event = Arc::new(event);
        self.history_bytes += event.bytes();
        self.history.push_back(Arc::clone(&event));
        while (self.history.len() > HISTORY_EVENTS || self.history_bytes > HISTORY_BYTES)
            && let Some(oldest) = self.history.pop_front()
        {
            self.history_bytes -= oldest.bytes();
            self.forgotten = oldest.index();
        }
        event
    }

    fn error(&self, code: ErrorCode, cause: &[u8]) -> V2Error {
        V2Error { code, cause: cause.to_owned(), index: self.index }
    }

    /// Refuses a change of the directory `KEYS`, which clients see as the root `/`.
    fn check_not_root(&self, path: &[u8]) -> Result<(), V2Error> {
        if path == KEYS.as_bytes() {
            Err(self.error(ErrorCode::RootReadOnly, b"/"))
        } else {
            Ok(())
        }
    }

    /// Creates a node that must not exist yet. If `is_in_order` is true, creates one of etcd's
    /// in-order keys: the request's path is the parent directory, and the node's name is the
    /// store's next index.
    fn create(&mut self, request: &V2Request, is_in_order: bool) -> Result<Event, V2Error> {
        let mut path = request.path.to_vec();
        if is_in_order {
            path.extend_from_slice(format!("/{:020}", self.index + 1).as_bytes());
        }
        let result = self.put(&path, request, request.value[..].into(), Action::Create);
        self.counters.create.count(result.is_err());
        result
    }

    /// Creates or replaces a node. A refresh keeps the file's value, and requires that the node
    /// exists.
    fn set(&mut self, request: &V2Request) -> Result<Event, V2Error> {
        let is_refresh = request.refresh == Some(true);
        let previous = match self.get(&request.path) {
            Ok(node) => Some(node.clone()),
            Err(error) if is_refresh => return Err(error),
            // Ignore the error here. If the key is missing, `put` creates it. Otherwise `put`
            // returns the same error, and counts the failure.
            Err(_) => None,
        };
        let value = match &previous {
            Some(Node { content: Content::File(value), .. }) if is_refresh => Arc::clone(value),
            _ => Arc::from(&request.value[..]),
        };
        let previous = previous.map(|node| node.info(&request.path, WITHOUT_CHILDREN));
        let event = self.put(&request.path, request, value, Action::Set)?;
        Ok(Event { previous, is_refresh, ..event })
    }

    /// Creates or replaces a node. Creates missing parent directories.
    fn put(
        &mut self,
        path: &[u8],
        request: &V2Request,
        value: Arc<[u8]>,
        action: Action,
    ) -> Result<Event, V2Error> {
        self.check_not_root(path)?;
        match self.get(path) {
            Ok(_) if action == Action::Create => return Err(self.error(ErrorCode::KeyExists, path)),
            Ok(node) if node.is_directory() => return Err(self.error(ErrorCode::NotFile, path)),
            Ok(old_file) => {
                // The file will be replaced, so remove its size and its expiration.
                let old_expiration = old_file.expiration;
                let old_bytes = size(path, old_file);
                self.bytes -= old_bytes;
                self.set_expiration(path, old_expiration, NO_EXPIRATION);
            }
            Err(error) if error.code == ErrorCode::NotDirectory => {
                // As in etcd, this failure is counted twice: here as a failed set, and again by the
                // caller.
                self.counters.set.failed += 1;
                return Err(error);
            }
            // The node does not exist yet.
            Err(_) => {}
        }
        let index = self.index + 1;
        let expiration = expiration(request);
        let content = if request.dir {
            Content::Directory(Children::default())
        } else {
            Content::File(value)
        };
        let node = Node { created: index, modified: index, expiration, content };
        let info = node.info(path, WITHOUT_CHILDREN);
        self.bytes += size(path, &node);
        let (parent, name) = split(path);
        self.children_mut(parent).insert_mut(name.into(), Arc::new(node));
        self.set_expiration(path, NO_EXPIRATION, expiration);
        Ok(Event::new(action, info, None))
    }

    fn update(&mut self, request: &V2Request) -> Result<Event, V2Error> {
        self.check_not_root(&request.path)?;
        let node = self.get(&request.path)?;
        if node.is_directory() && !request.value.is_empty() {
            return Err(self.error(ErrorCode::NotFile, &request.path));
        }
        Ok(self.write(request, Action::Update))
    }

    fn compare_and_swap(&mut self, request: &V2Request) -> Result<Event, V2Error> {
        self.check_not_root(&request.path)?;
        self.compare(request)?;
        Ok(self.write(request, Action::CompareAndSwap))
    }

    /// Checks that the file matches the request's `prev_value` and `prev_index`, if they are set.
    fn compare(&self, request: &V2Request) -> Result<(), V2Error> {
        let node = self.get(&request.path)?;
        let Content::File(value) = &node.content else {
            return Err(self.error(ErrorCode::NotFile, &request.path));
        };
        let mut causes = Vec::new();
        if !request.prev_value.is_empty() && request.prev_value[..] != value[..] {
            // The text is `[expected != actual]`. Values need not be UTF-8, so concatenate bytes.
            causes.push([b"[", &request.prev_value[..], b" != ", value, b"]"].concat());
        }
        if request.prev_index > 0 && request.prev_index != node.modified {
            causes.push(format!("[{} != {}]", request.prev_index, node.modified).into_bytes());
        }
        if causes.is_empty() {
            Ok(())
        } else {
            Err(self.error(ErrorCode::CompareFailed, &causes.join(&b' ')))
        }
    }

    /// Replaces the value and the expiration of an existing node. A refresh request keeps the
    /// value.
    fn write(&mut self, request: &V2Request, action: Action) -> Event {
        let index = self.index + 1;
        let is_refresh = request.refresh == Some(true);
        let (parent, name) = split(&request.path);
        let expiration = expiration(request);
        let node = self.children_mut(parent).get_mut(name).expect("it was found before");
        let node = Arc::make_mut(node);
        let previous = node.info(&request.path, WITHOUT_CHILDREN);
        node.expiration = expiration;
        if let Content::File(value) = &mut node.content {
            if !is_refresh {
                *value = Arc::from(&request.value[..]);
            }
            node.modified = index;
        }
        // The event always has the new index. As in etcd, a directory's own `modified` index does
        // not change.
        let info = NodeInfo { modified: index, ..node.info(&request.path, WITHOUT_CHILDREN) };
        let new_bytes = size(&request.path, node);
        let old_value_bytes = previous.value.as_ref().map_or(0, |value| value.len());
        let old_bytes = request.path.len() + old_value_bytes;
        self.bytes = self.bytes + new_bytes - old_bytes;
        self.set_expiration(&request.path, previous.expiration, expiration);
        Event { is_refresh, ..Event::new(action, info, Some(previous)) }
    }

    fn delete(&mut self, request: &V2Request) -> Result<Event, V2Error> {
        self.check_not_root(&request.path)?;
        let node = self.get(&request.path)?;
        if let Content::Directory(children) = &node.content
            && !request.recursive
        {
            if !request.dir {
                return Err(self.error(ErrorCode::NotFile, &request.path));
            }
            if !children.is_empty() {
                return Err(self.error(ErrorCode::DirectoryNotEmpty, &request.path));
            }
        }
        Ok(self.remove(&request.path, Action::Delete))
    }

    fn compare_and_delete(&mut self, request: &V2Request) -> Result<Event, V2Error> {
        self.compare(request)?;
        Ok(self.remove(&request.path, Action::CompareAndDelete))
    }

    /// Removes all keys that expire at or before `time`.
    fn expire(&mut self, time: i64) {
        while self.has_expired(time) {
            let Some(((_expiration, path), ())) = self.expirations.first() else { break };
            let path = Arc::clone(path);
            let event = self.remove(&path, Action::Expire);
            self.record(event);
            self.counters.expired += 1;
        }
    }

    /// Removes an existing node and all its descendants.
    fn remove(&mut self, path: &[u8], action: Action) -> Event {
        let (parent, name) = split(path);
        let children = self.children_mut(parent);
        let node = Arc::clone(children.get(name).expect("it was found before"));
        children.remove_mut(name);
        let mut removed = Vec::new();
        node.visit(path, &mut |path, node| {
            self.set_expiration(path, node.expiration, NO_EXPIRATION);
            self.bytes -= size(path, node);
            removed.push(path.into());
        });
        removed.sort_unstable();
        let info = NodeInfo {
            is_directory: node.is_directory(),
            created: node.created,
            modified: self.index + 1,
            ..NodeInfo::new(path)
        };
        Event { removed, ..Event::new(action, info, Some(node.info(path, WITHOUT_CHILDREN))) }
    }

    /// The children of the directory at `path`. Creates that directory and its parents if they are
    /// missing. No component of the path may be a file.
    fn children_mut(&mut self, path: &[u8]) -> &mut Children {
        let index = self.index + 1;
        let mut children = Arc::make_mut(&mut self.root).children_mut();
        let mut path_bytes = 0;
        for name in names(path) {
            path_bytes += "/".len() + name.len();
            if !children.contains_key(name) {
                // A directory has no value, so only its path counts towards the store's size.
                self.bytes += path_bytes;
                children.insert_mut(name.into(), Arc::new(Node::directory(index)));
            }
            let child = children.get_mut(name).expect("it exists now");
            children = Arc::make_mut(child).children_mut();
        }
        children
    }

    /// Updates `expirations` when the expiration time of `path` changes from `previous` to `next`.
    /// Either time may be `NO_EXPIRATION`.
    fn set_expiration(&mut self, path: &[u8], previous: i64, next: i64) {
        if previous == next {
            return;
        }
        if previous > 0 {
            self.expirations.remove_mut(&(previous, path.into()));
        }
        if next > 0 {
            self.expirations.insert_mut((next, path.into()), ());
        }
    }
}

/// The expiration time that a request sets, in Unix nanoseconds, or `NO_EXPIRATION`.
fn expiration(request: &V2Request) -> i64 {
    if request.expiration < EXPIRATION_MIN { NO_EXPIRATION } else { request.expiration }
}

/// The bytes that a node adds to the store's size: its path and its value.
fn size(path: &[u8], node: &Node) -> usize {
    path.len() + node.value().map_or(0, <[u8]>::len)
}

/// The components of a path.
fn names(path: &[u8]) -> impl Iterator<Item = &[u8]> {
    path.split(|byte| *byte == b'/').filter(|name| !name.is_empty())
}

/// Splits a path into its parent directory and its last component.
fn split(path: &[u8]) -> (&[u8], &[u8]) {
    let slash = path.iter().rposition(|byte| *byte == b'/').unwrap_or_default();
    let parent = &path[..slash];
    let name = path.get(slash + 1..).unwrap_or_default();
    (parent, name)
}
