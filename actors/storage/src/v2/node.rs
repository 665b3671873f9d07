//! The nodes of the v2 store's tree: files (keys with a value) and directories.

use std::sync::Arc;

use super::shared_map::SharedMap;

pub(super) type Children = SharedMap<Arc<[u8]>, Arc<Node>>;

/// A file or a directory.
#[derive(Clone, Debug, PartialEq, Eq, bincode::Encode, bincode::Decode)]
pub struct Node {
    /// The v2 store's index at which the node was created.
    pub(crate) created: u64,
    /// The v2 store's index at the node's last change.
    pub(crate) modified: u64,
    /// When the node expires, as Unix time in nanoseconds; 0 if the node does not expire.
    pub(crate) expiration: i64,
    pub(super) content: Content,
}

#[derive(Clone, Debug, PartialEq, Eq, bincode::Encode, bincode::Decode)]
pub(super) enum Content {
    File(Arc<[u8]>),
    Directory(Children),
}

impl Default for Node {
    fn default() -> Self {
        Self::directory(0)
    }
}

impl Node {
    /// An empty directory that was created at the v2 store's `index`.
    pub(super) fn directory(index: u64) -> Self {
        let content = Content::Directory(Children::default());
        Self { created: index, modified: index, expiration: 0, content }
    }

    pub(crate) fn file(value: &[u8]) -> Self {
        Self { content: Content::File(value.into()), ..Self::default() }
    }

    /// Adds a child to a directory.
    pub(crate) fn insert(&mut self, name: &str, child: Self) {
        self.children_mut().insert_mut(name.as_bytes().into(), Arc::new(child));
    }

    /// Adds `node` at `path`, which begins with `/` and is relative to this directory. Returns
    /// false if a parent directory is missing, or if the path already had a node. In the second
    /// case, the old node is replaced.
    pub(crate) fn insert_at(&mut self, path: &[u8], node: Self) -> bool {
        let Content::Directory(children) = &mut self.content else { return false };
        let Some(path) = path.strip_prefix(b"/") else { return false };
        match path.iter().position(|byte| *byte == b'/') {
            Some(slash) => {
                let Some(child) = children.get_mut(&path[..slash]) else { return false };
                Arc::make_mut(child).insert_at(&path[slash..], node)
            }
            None => {
                let is_new = !children.contains_key(path);
                children.insert_mut(path.into(), Arc::new(node));
                is_new
            }
        }
    }

    /// Whether the node is a directory.
    pub fn is_directory(&self) -> bool {
        matches!(self.content, Content::Directory(_))
    }

    /// The v2 store's index at the node's last change.
    pub fn modified(&self) -> u64 {
        self.modified
    }

    /// The value of a file; `None` for a directory.
    pub fn value(&self) -> Option<&[u8]> {
        match &self.content {
            Content::File(value) => Some(value),
            Content::Directory(_) => None,
        }
    }

    /// The children of a directory with their names. A file has no children.
    ///
    /// Skips a child whose name is empty, because etcd panics on such a node. Stored data can
    /// contain one: an empty, nameless directory next to the directories of users and roles.
    pub fn children(&self) -> impl Iterator<Item = (&[u8], &Self)> {
        let children = match &self.content {
            Content::File(_) => None,
            Content::Directory(children) => Some(children),
        };
        let entries = children.into_iter().flat_map(|map| map.iter());
        let named = entries.filter(|(name, _)| !name.is_empty());
        named.map(|(name, child)| (&name[..], &**child))
    }

    /// The children of this directory. Panics if the node is a file.
    pub(super) fn children_mut(&mut self) -> &mut Children {
        match &mut self.content {
            Content::Directory(children) => children,
            Content::File(_) => unreachable!("callers check that the path has no file"),
        }
    }

    /// Returns a description of this node, whose path is `path`. It includes the descendants down
    /// to a depth of `levels`, except hidden nodes, whose names begin with `_`.
    pub fn info(&self, path: &[u8], levels: usize) -> NodeInfo {
        let mut info = NodeInfo {
            value: match &self.content {
                Content::File(value) => Some(Arc::clone(value)),
                Content::Directory(_) => None,
            },
            is_directory: self.is_directory(),
            expiration: self.expiration,
            created: self.created,
            modified: self.modified,
            ..NodeInfo::new(path)
        };
        if levels > 0 {
            let visible = self.children().filter(|(name, _)| !name.starts_with(b"_"));
            let describe =
                |(name, child): (&[u8], &Self)| child.info(&join(path, name), levels - 1);
            info.children = visible.map(describe).collect();
        }
        info
    }

    /// What is left of `room_bytes` after an estimate of [`Self::info`]; `None` if that does not fit.
    /// Visits only as many nodes as fit.
    pub fn room_after(&self, path_bytes: usize, levels: usize, room_bytes: usize) -> Option<usize> {
        let value_bytes = self.value().map_or(0, <[u8]>::len);
        let mut room_bytes =
            room_bytes.checked_sub(size_of::<NodeInfo>() + path_bytes + value_bytes)?;
        if levels > 0 {
            for (name, child) in self.children() {
                room_bytes = child.room_after(path_bytes + name.len(), levels - 1, room_bytes)?;
            }
        }
        Some(room_bytes)
    }

    /// Calls `visitor(path, node)` for this node and for each of its descendants. `path` is the
    /// path of this node.
    pub(crate) fn visit(&self, path: &[u8], visitor: &mut impl FnMut(&[u8], &Self)) {
        visitor(path, self);
        for (name, child) in self.children() {
            child.visit(&join(path, name), visitor);
        }
    }
}

fn join(path: &[u8], name: &[u8]) -> Vec<u8> {
    [path, b"/", name].concat()
}

/// A copy of a node's state, as clients see it in responses and events.
#[derive(Clone, Debug, Default, PartialEq, Eq, bincode::Encode, bincode::Decode)]
pub struct NodeInfo {
    /// The node's whole path.
    pub path: Arc<[u8]>,
    /// The value of a file. `None` for a directory, and in the event of a deletion.
    pub value: Option<Arc<[u8]>>,
    /// Whether the node is a directory.
    pub is_directory: bool,
    /// When the node expires, as Unix time in nanoseconds; 0 if the node does not expire.
    pub expiration: i64,
    /// The children of a directory, if the request asked for them.
    pub children: Vec<Self>,
    /// The v2 store's index at the node's last change.
    pub modified: u64,
    /// The v2 store's index at which the node was created.
    pub created: u64,
}

impl NodeInfo {
    pub(super) fn new(path: &[u8]) -> Self {
        Self { path: path.into(), ..Self::default() }
    }
}
