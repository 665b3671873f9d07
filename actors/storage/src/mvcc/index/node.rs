//! Leaves and inner nodes of the tree.

use std::sync::Arc;

use super::Entry;
use super::packed::{PackedKeys, SPARE_KEYS, make_room};
use crate::mvcc::shared_key::SharedKey;
use crate::{KeyRange, Revision};

/// Maximum number of entries in a leaf.
pub(super) const LEAF_MAX: usize = 64;
/// Maximum number of children of an inner node.
pub(super) const INNER_MAX: usize = 64;

#[derive(Clone, Debug)]
pub(super) enum Node {
    Leaf(Leaf),
    Inner(Inner),
}

#[derive(Clone, Debug, Default)]
pub(super) struct Leaf {
    pub(super) keys: PackedKeys,
    pub(super) entries: Vec<Entry>,
    /// An upper bound of the mod revisions of all keys in or below this node.
    newest: i64,
}

#[derive(Clone, Debug)]
pub(super) struct Inner {
    /// The boundaries between the children. The keys of `children[i]` are less than
    /// `separators[i]`. The keys of `children[i + 1]` are greater than or equal to it.
    pub(super) separators: PackedKeys,
    pub(super) children: Vec<Arc<Node>>,
    /// Number of live keys below each child.
    pub(super) live: Vec<u64>,
    /// An upper bound of the mod revisions of all keys in or below this node.
    newest: i64,
}

/// If a node was split: the key that separates its two halves, and the new right half.
type Split = Option<(SharedKey, Arc<Node>)>;

/// The result of updating a key: its old entry, its new entry, and the split of the node, if any.
pub(super) struct Updated {
    pub(super) before: Option<Entry>,
    pub(super) after: Entry,
    pub(super) split: Split,
}

impl Default for Node {
    fn default() -> Self {
        Self::Leaf(Leaf::default())
    }
}

impl Node {
    /// Creates a parent node for the two halves of a node that was split.
    pub(super) fn parent_of(left: Arc<Node>, separator: &SharedKey, right: Arc<Node>) -> Self {
        let mut separators = PackedKeys::default();
        separators.push(separator);
        let live = vec![left.live(), right.live()];
        let newest = left.newest().max(right.newest());
        Self::Inner(Inner { separators, children: vec![left, right], live, newest })
    }

    /// An upper bound of the mod revisions of all keys below this node.
    fn newest(&self) -> i64 {
        match self {
            Self::Leaf(leaf) => leaf.newest,
            Self::Inner(inner) => inner.newest,
        }
    }

    /// Finds the keys of `range` that changed at or after revision `from`, and appends the newest
    /// revision of each to `found`. Subtracts 1 from `budget` for each such key, and at least 1 for
    /// each visited leaf. Returns `None` if the budget runs out.
    pub(super) fn find_changed(
        &self,
        range: &KeyRange,
        from: i64,
        budget: &mut usize,
        found: &mut Vec<Revision>,
    ) -> Option<()> {
        if self.newest() < from {
            return Some(());
        }
        match self {
            Self::Leaf(leaf) => {
                let len_before = found.len();
                for (at, entry) in leaf.entries.iter().enumerate() {
                    if entry.revision.main >= from && range.contains(leaf.keys.get(at)) {
                        found.push(entry.revision);
                    }
                }
                let cost = (found.len() - len_before).max(1);
                *budget = budget.checked_sub(cost)?;
            }
            Self::Inner(inner) => {
                let last_child = match range {
                    KeyRange::Single(end) | KeyRange::Between(_, end) => inner.child_of(end),
                    KeyRange::From(_) => inner.children.len() - 1,
                };
                let first_child = inner.child_of(range.start());
                for child in inner.children[..=last_child].iter().skip(first_child) {
                    child.find_changed(range, from, budget, found)?;
                }
            }
        }
        Some(())
    }

    /// Number of live keys in or below this node.
    pub(super) fn live(&self) -> u64 {
        match self {
            Self::Leaf(leaf) => leaf.live_before(leaf.entries.len()),
            Self::Inner(inner) => inner.live.iter().sum(),
        }
    }

    /// The leaf that has `key`, and the key's index in that leaf.
    pub(super) fn find(&self, key: &[u8]) -> Option<(&Leaf, usize)> {
        let mut node = self;
        loop {
            match node {
                Self::Leaf(leaf) => return leaf.find(key).ok().map(|at| (leaf, at)),
                Self::Inner(inner) => node = &inner.children[inner.child_of(key)],
            }
        }
    }

    /// Number of live keys in or below this node that sort before `key`.
    pub(super) fn rank(&self, key: &[u8]) -> u64 {
        match self {
            Self::Leaf(leaf) => leaf.live_before(leaf.keys.lower_bound(key)),
            Self::Inner(inner) => {
                let at = inner.child_of(key);
                inner.live[..at].iter().sum::<u64>() + inner.children[at].rank(key)
            }
        }
    }

    /// Sets the entry of `key` to the result of `make`, which gets the previous entry.
    pub(super) fn update(
        &mut self,
        key: &[u8],
        make: impl FnOnce(Option<Entry>) -> Entry,
    ) -> Updated {
        match self {
            Self::Leaf(leaf) => leaf.update(key, make),
            Self::Inner(inner) => inner.update(key, make),
        }
    }

    pub(super) fn remove(&mut self, key: &[u8]) -> Option<Entry> {
        match self {
            Self::Leaf(leaf) => leaf.remove(key),
            Self::Inner(inner) => inner.remove(key),
        }
    }

    /// Returns the only child of this node; `None` if this node is a leaf or has several children.
    pub(super) fn only_child(&self) -> Option<Arc<Node>> {
        match self {
            Self::Inner(inner) if inner.children.len() == 1 => Some(Arc::clone(&inner.children[0])),
            _ => None,
        }
    }

    /// Number of entries of a leaf, or of children of an inner node.
    fn size(&self) -> usize {
        match self {
            Self::Leaf(leaf) => leaf.entries.len(),
            Self::Inner(inner) => inner.children.len(),
        }
    }
}

impl Leaf {
    /// Returns `Ok` with the index of `key`. If the key is missing, returns `Err` with the index at
    /// which it would be inserted.
    pub(super) fn find(&self, key: &[u8]) -> Result<usize, usize> {
        let at = self.keys.lower_bound(key);
        if at < self.keys.len() && self.keys.get(at) == key { Ok(at) } else { Err(at) }
    }

    /// Number of live keys among the first `at` entries.
    fn live_before(&self, at: usize) -> u64 {
        self.entries[..at].iter().filter(|entry| entry.is_live()).count() as u64
    }

    fn update(&mut self, key: &[u8], make: impl FnOnce(Option<Entry>) -> Entry) -> Updated {
        let at = match self.find(key) {
            Ok(at) => {
                let before = self.entries[at];
                let after = make(Some(before));
                self.entries[at] = after;
                self.newest = self.newest.max(after.revision.main);
                return Updated { before: Some(before), after, split: None };
            }
            Err(at) => at,
        };
        let after = make(None);
        self.newest = self.newest.max(after.revision.main);
        self.keys.insert(at, key);
        make_room(&mut self.entries, 1, SPARE_KEYS);
        self.entries.insert(at, after);
        Updated { before: None, after, split: self.split(at) }
    }

    /// Splits the leaf if it has too many entries. `inserted` is the index of the entry just added.
    fn split(&mut self, inserted: usize) -> Split {
        if self.entries.len() <= LEAF_MAX {
            return None;
        }
        let middle = split_point(inserted, self.entries.len());
        let right = Leaf {
            keys: self.keys.split_off(middle),
            entries: self.entries.split_off(middle),
            newest: self.newest,
        };
        self.entries.shrink_to_fit();
        let separator = right.keys.to_shared(0);
        Some((separator, Arc::new(Node::Leaf(right))))
    }

    fn remove(&mut self, key: &[u8]) -> Option<Entry> {
        let at = self.find(key).ok()?;
        self.keys.remove(at);
        Some(self.entries.remove(at))
    }
}

impl Inner {
    /// Index of the child that contains `key` or would contain it.
    pub(super) fn child_of(&self, key: &[u8]) -> usize {
        self.separators.upper_bound(key)
    }

    fn update(&mut self, key: &[u8], make: impl FnOnce(Option<Entry>) -> Entry) -> Updated {
        let at = self.child_of(key);
        let child = Arc::make_mut(&mut self.children[at]);
        let mut updated = child.update(key, make);
        self.newest = self.newest.max(updated.after.revision.main);
        if let Some((separator, right)) = updated.split.take() {
            // The child was split. With one more child, this node may have to split too.
            self.add_split(at, &separator, right);
            updated.split = self.split(at + 1);
        } else {
            let was_live = updated.before.is_some_and(|before| before.is_live());
            self.live[at] += u64::from(updated.after.is_live());
            self.live[at] -= u64::from(was_live);
        }
        updated
    }

    /// Splits the node if it has too many children. `inserted` is the index of the new child.
    fn split(&mut self, inserted: usize) -> Split {
        if self.children.len() <= INNER_MAX {
            return None;
        }
        // The right half gets at least two children. An only child would have no neighbour to merge
        // with when it becomes small.
        let middle = split_point(inserted, self.children.len()).min(self.children.len() - 2);
        let right_separators = self.separators.split_off(middle);
        // The separator between the two halves moves up to the parent.
        let separator = self.separators.to_shared(middle - 1);
        self.separators.remove(middle - 1);
        let right = Inner {
            separators: right_separators,
            children: self.children.split_off(middle),
            live: self.live.split_off(middle),
            newest: self.newest,
        };
        Some((separator, Arc::new(Node::Inner(right))))
    }

    fn remove(&mut self, key: &[u8]) -> Option<Entry> {
        let at = self.child_of(key);
        let child = Arc::make_mut(&mut self.children[at]);
        let before = child.remove(key)?;
        self.live[at] -= u64::from(before.is_live());
        self.merge_if_small(at);
        Some(before)
    }

    /// Merges the child at `at` with a neighbour if the child is less than a quarter full. If the
    /// merged node is too large, it is split again in the middle. Without this rebalancing,
    /// deletions in key order would leave many almost empty leaves next to full leaves.
    fn merge_if_small(&mut self, at: usize) {
        let max = match *self.children[at] {
            Node::Leaf(_) => LEAF_MAX,
            Node::Inner(_) => INNER_MAX,
        };
        if self.children[at].size() >= max / 4 || self.children.len() == 1 {
            return;
        }
        // Merge the children at `left_at` and `left_at + 1`. The last child merges with its left
        // neighbour.
        let left_at = at.min(self.children.len() - 2);
        let right = self.children.remove(left_at + 1);
        let right_live = self.live.remove(left_at + 1);
        self.live[left_at] += right_live;
        let separator = self.separators.to_shared(left_at);
        self.separators.remove(left_at);
        // `split(0)` splits the merged node in the middle, and only if it is too large.
        let split = match (Arc::make_mut(&mut self.children[left_at]), &*right) {
            (Node::Leaf(left), Node::Leaf(right)) => {
                left.newest = left.newest.max(right.newest);
                left.keys.append(&right.keys);
                make_room(&mut left.entries, right.entries.len(), 0);
                left.entries.extend_from_slice(&right.entries);
                left.split(0)
            }
            (Node::Inner(left), Node::Inner(right)) => {
                left.newest = left.newest.max(right.newest);
                left.separators.push(&separator);
                left.separators.append(&right.separators);
                left.children.extend(right.children.iter().cloned());
                left.live.extend_from_slice(&right.live);
                left.split(0)
            }
            _ => unreachable!("all children of a node have the same height"),
        };
        if let Some((separator, right)) = split {
            self.add_split(left_at, &separator, right);
        }
    }

    /// After the child at `at` was split, inserts its right half as the next child.
    fn add_split(&mut self, at: usize, separator: &SharedKey, right: Arc<Node>) {
        self.live[at] = self.children[at].live();
        self.separators.insert_shared(at, separator);
        self.live.insert(at + 1, right.live());
        self.children.insert(at + 1, right);
    }
}

/// The index at which to split a node of `len` items after an insertion at index `inserted`.
/// Normally this is the middle. After an append, only the last item is split off, so that keys
/// inserted in ascending order produce full leaves.
fn split_point(inserted: usize, len: usize) -> usize {
    if inserted + 1 == len { len - 1 } else { len / 2 }
}
