//! An interval tree: an AVL tree of key ranges, ordered by start key. The nodes are stored in one
//! vector. Each node tracks the greatest range end in its subtree, so a search for a key can skip
//! subtrees whose ranges all end before that key.

use std::cmp::Ordering;

/// An index into `IntervalTree::nodes`, or [`NIL`] for no node.
type Link = u32;

const NIL: Link = u32::MAX;

/// The end of a range. An open end is greater than all other ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum End<'a> {
    /// The range ends before this key.
    Before(&'a [u8]),
    /// The range has no end.
    Open,
}

impl End<'_> {
    fn is_after(self, key: &[u8]) -> bool {
        match self {
            Self::Before(end) => key < end,
            Self::Open => true,
        }
    }
}

/// The bounds of a range, ordered by start, then by end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Bounds<'a> {
    start: &'a [u8],
    end: End<'a>,
}

impl<'a> Bounds<'a> {
    /// The keys from `start` up to but excluding `end`. If `end` is `None`, the range has no upper
    /// bound.
    pub(super) fn new(start: &'a [u8], end: Option<&'a [u8]>) -> Self {
        Self { start, end: end.map_or(End::Open, End::Before) }
    }
}

#[derive(Debug)]
struct Node {
    /// The range's start key and end key, concatenated. The first `start_len` bytes are the start
    /// key.
    bounds: Box<[u8]>,
    start_len: u32,
    /// Subtree with smaller bounds. While the node is on the free list, this field links to the
    /// next free node instead.
    left: Link,
    /// Subtree with greater bounds.
    right: Link,
    /// The node with the greatest end in this subtree.
    max_end: Link,
    id: u32,
    /// Height of this subtree.
    height: u8,
    /// Whether the range has no upper bound. `bounds` then holds only the start key.
    is_open: bool,
}

impl Node {
    fn new(bounds: Bounds<'_>, id: u32) -> Self {
        let (end, is_open): (&[u8], bool) = match bounds.end {
            End::Before(end) => (end, false),
            End::Open => (&[], true),
        };
        Self {
            bounds: [bounds.start, end].concat().into_boxed_slice(),
            start_len: u32::try_from(bounds.start.len()).expect("a key is far below 4 GiB"),
            left: NIL,
            right: NIL,
            max_end: NIL,
            id,
            height: 1,
            is_open,
        }
    }

    fn start(&self) -> &[u8] {
        &self.bounds[..self.start_len as usize]
    }

    fn end(&self) -> End<'_> {
        if self.is_open { End::Open } else { End::Before(&self.bounds[self.start_len as usize..]) }
    }

    fn bounds(&self) -> Bounds<'_> {
        Bounds { start: self.start(), end: self.end() }
    }
}

/// The result of detaching the leftmost node from a subtree.
struct Split {
    /// The detached node.
    first: Link,
    /// The root of the remaining subtree.
    rest: Link,
}

/// Maps key ranges to ids.
#[derive(Debug)]
pub(super) struct IntervalTree {
    nodes: Vec<Node>,
    root: Link,
    /// Head of the list of unused nodes, which are linked through their `left` fields.
    free: Link,
    len: usize,
}

impl Default for IntervalTree {
    fn default() -> Self {
        Self { nodes: Vec::new(), root: NIL, free: NIL, len: 0 }
    }
}

impl IntervalTree {
    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Returns the id of the range that has exactly these bounds.
    pub(super) fn get(&self, bounds: Bounds<'_>) -> Option<u32> {
        let mut at = self.root;
        while at != NIL {
            let node = self.node(at);
            at = match bounds.cmp(&node.bounds()) {
                Ordering::Less => node.left,
                Ordering::Equal => return Some(node.id),
                Ordering::Greater => node.right,
            };
        }
        None
    }

    /// Adds a range and returns `None`. If the range already exists, returns its existing id and
    /// changes nothing.
    pub(super) fn insert(&mut self, bounds: Bounds<'_>, id: u32) -> Option<u32> {
        let existing_id = self.get(bounds);
        if existing_id.is_none() {
            let new = self.allocate(Node::new(bounds, id));
            self.root = self.insert_below(self.root, new);
            self.len += 1;
        }
        existing_id
    }

    /// Removes a range; returns its id.
    pub(super) fn remove(&mut self, bounds: Bounds<'_>) -> Option<u32> {
        let id = self.get(bounds)?;
        self.root = self.remove_below(self.root, bounds);
        self.len -= 1;
        if self.len == 0 {
            // Free the memory of the unused nodes.
            *self = Self::default();
        }
        Some(id)
    }

    /// Calls `found` with the id of each range that contains `key`, in order.
    pub(super) fn for_each_containing(&self, key: &[u8], found: &mut impl FnMut(u32)) {
        let mut at = self.root;
        while at != NIL {
            let node = self.node(at);
            if key < node.start() {
                at = node.left;
                continue;
            }
            // This node starts at or before `key`, and so does its whole left subtree.
            self.for_each_ending_after(node.left, key, found);
            if node.end().is_after(key) {
                found(node.id);
            }
            at = node.right;
        }
    }

    /// Calls `found` for each range in the subtree at `at` that contains `key`. All ranges of the
    /// subtree must start at or before `key`, so only their ends are checked.
    fn for_each_ending_after(&self, at: Link, key: &[u8], found: &mut impl FnMut(u32)) {
        if at == NIL {
            return;
        }
        let node = self.node(at);
        let greatest_end = self.node(node.max_end).end();
        if !greatest_end.is_after(key) {
            return;
        }
        self.for_each_ending_after(node.left, key, found);
        if node.end().is_after(key) {
            found(node.id);
        }
        self.for_each_ending_after(node.right, key, found);
    }

    /// Inserts `new` into the subtree at `at`; returns the subtree's new root.
    fn insert_below(&mut self, at: Link, new: Link) -> Link {
        if at == NIL {
            self.update(new);
            return new;
        }
        if self.node(new).bounds() < self.node(at).bounds() {
            let left = self.insert_below(self.node(at).left, new);
            self.node_mut(at).left = left;
        } else {
            let right = self.insert_below(self.node(at).right, new);
            self.node_mut(at).right = right;
        }
        self.rebalance(at)
    }

    /// Removes the node with these bounds, which must exist, from the subtree at `at`; returns
    /// the subtree's new root.
    fn remove_below(&mut self, at: Link, bounds: Bounds<'_>) -> Link {
        let node = self.node(at);
        let left = node.left;
        let right = node.right;
        match bounds.cmp(&node.bounds()) {
            Ordering::Less => {
                let left = self.remove_below(left, bounds);
                self.node_mut(at).left = left;
                self.rebalance(at)
            }
            Ordering::Greater => {
                let right = self.remove_below(right, bounds);
                self.node_mut(at).right = right;
                self.rebalance(at)
            }
            Ordering::Equal => {
                self.release(at);
                self.join(left, right)
            }
        }
    }

    /// Joins the two subtrees of a removed node; returns the new root.
    fn join(&mut self, left: Link, right: Link) -> Link {
        if left == NIL {
            return right;
        }
        if right == NIL {
            return left;
        }
        // The leftmost node of the right subtree becomes the new root.
        let Split { first, rest } = self.split_first(right);
        let new_root = self.node_mut(first);
        new_root.left = left;
        new_root.right = rest;
        self.rebalance(first)
    }

    /// Detaches the leftmost node, which has the smallest bounds, from the subtree at `at`.
    fn split_first(&mut self, at: Link) -> Split {
        let node = self.node(at);
        if node.left == NIL {
            return Split { first: at, rest: node.right };
        }
        let Split { first, rest } = self.split_first(node.left);
        self.node_mut(at).left = rest;
        Split { first, rest: self.rebalance(at) }
    }

    /// Restores the AVL balance of the subtree at `at`. The heights of its two children may differ
    /// by up to two. Returns the new root of the subtree.
    fn rebalance(&mut self, at: Link) -> Link {
        let left = self.node(at).left;
        let right = self.node(at).right;
        if self.height(left) > self.height(right) + 1 {
            let child = self.node(left);
            let needs_double_rotation = self.height(child.left) < self.height(child.right);
            if needs_double_rotation {
                let new_left = self.rotate_left(left);
                self.node_mut(at).left = new_left;
            }
            return self.rotate_right(at);
        }
        if self.height(right) > self.height(left) + 1 {
            let child = self.node(right);
            let needs_double_rotation = self.height(child.right) < self.height(child.left);
            if needs_double_rotation {
                let new_right = self.rotate_right(right);
                self.node_mut(at).right = new_right;
            }
            return self.rotate_left(at);
        }
        self.update(at);
        at
    }

    /// Makes the right child of `at` the root of the subtree, and returns the new root.
    fn rotate_left(&mut self, at: Link) -> Link {
        let new_root = self.node(at).right;
        self.node_mut(at).right = self.node(new_root).left;
        self.node_mut(new_root).left = at;
        self.update(at);
        self.update(new_root);
        new_root
    }

    /// Makes the left child of `at` the root of the subtree, and returns the new root.
    fn rotate_right(&mut self, at: Link) -> Link {
        let new_root = self.node(at).left;
        self.node_mut(at).left = self.node(new_root).right;
        self.node_mut(new_root).right = at;
        self.update(at);
        self.update(new_root);
        new_root
    }

    /// Updates the height and greatest end of a node from its children.
    fn update(&mut self, at: Link) {
        let left = self.node(at).left;
        let right = self.node(at).right;
        let mut max_end = at;
        for child in [left, right] {
            if child != NIL {
                let candidate = self.node(child).max_end;
                if self.node(candidate).end() > self.node(max_end).end() {
                    max_end = candidate;
                }
            }
        }
        let height = 1 + self.height(left).max(self.height(right));
        let node = self.node_mut(at);
        node.height = height;
        node.max_end = max_end;
    }

    fn height(&self, at: Link) -> u8 {
        if at == NIL { 0 } else { self.node(at).height }
    }

    /// Stores `node` in place of an unused node, or else at the end of the vector. Returns its
    /// index.
    fn allocate(&mut self, node: Node) -> Link {
        // Unused nodes form a list that is linked through their `left` fields.
        if self.free != NIL {
            let at = self.free;
            self.free = self.node(at).left;
            *self.node_mut(at) = node;
            return at;
        }
        let at = Link::try_from(self.nodes.len()).ok().filter(|at| *at != NIL);
        self.nodes.push(node);
        at.expect("there are fewer than 2^32 - 1 ranges")
    }

    /// Puts a node that was removed from the tree on the free list, and frees the memory of its
    /// keys.
    fn release(&mut self, at: Link) {
        let free = self.free;
        let node = self.node_mut(at);
        node.bounds = Box::default();
        // The free list is linked through the `left` fields.
        node.left = free;
        self.free = at;
    }

    fn node(&self, at: Link) -> &Node {
        &self.nodes[at as usize]
    }

    fn node_mut(&mut self, at: Link) -> &mut Node {
        &mut self.nodes[at as usize]
    }
}

#[cfg(test)]
impl IntervalTree {
    /// Asserts the tree's invariants; returns the ranges in order.
    pub(super) fn check(&self) -> Vec<Bounds<'_>> {
        let mut ranges = Vec::new();
        self.check_subtree(self.root, &mut ranges);
        assert!(ranges.is_sorted_by(|one, next| one < next));
        assert_eq!(ranges.len(), self.len);
        let mut free_count = 0;
        let mut at = self.free;
        while at != NIL {
            assert!(self.node(at).bounds.is_empty());
            free_count += 1;
            at = self.node(at).left;
        }
        assert_eq!(self.len + free_count, self.nodes.len());
        ranges
    }

    /// Asserts the invariants of a subtree, and appends its ranges to `ranges` in order. Returns
    /// the subtree's height and its greatest range end.
    fn check_subtree<'a>(
        &'a self,
        at: Link,
        ranges: &mut Vec<Bounds<'a>>,
    ) -> (u8, Option<End<'a>>) {
        if at == NIL {
            return (0, None);
        }
        let node = self.node(at);
        let (left_height, left_end) = self.check_subtree(node.left, ranges);
        ranges.push(node.bounds());
        let (right_height, right_end) = self.check_subtree(node.right, ranges);
        assert!(left_height.abs_diff(right_height) <= 1);
        assert_eq!(node.height, 1 + left_height.max(right_height));
        let greatest_end = Some(node.end()).max(left_end).max(right_end);
        assert_eq!(Some(self.node(node.max_end).end()), greatest_end);
        (node.height, greatest_end)
    }
}
