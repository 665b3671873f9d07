//! Iteration in key order.

use super::Entry;
use super::node::{Inner, Leaf, Node};

/// Iterates over all keys from a start key on.
#[derive(Debug)]
pub struct Iter<'a> {
    /// The inner nodes from the root to the current leaf, each with the index of its next child to
    /// visit.
    path: Vec<(&'a Inner, usize)>,
    /// The current leaf and the index of its next key; `None` after the last key.
    leaf: Option<(&'a Leaf, usize)>,
    /// Whether to skip nodes that have only deleted keys. The iterator still yields the deleted
    /// keys of the leaves that it visits.
    live_only: bool,
}

impl<'a> Iter<'a> {
    /// Creates an iterator that begins at the first key at or after `start`.
    pub(super) fn new(root: &'a Node, start: &[u8], live_only: bool) -> Self {
        let mut iter = Self { path: Vec::new(), leaf: None, live_only };
        let mut node = root;
        loop {
            match node {
                Node::Leaf(leaf) => {
                    iter.leaf = Some((leaf, leaf.keys.lower_bound(start)));
                    return iter;
                }
                Node::Inner(inner) => {
                    let at = inner.child_of(start);
                    iter.path.push((inner, at + 1));
                    node = &inner.children[at];
                }
            }
        }
    }

    /// Moves to the first key of the next leaf. Returns `None` if there is no further leaf.
    fn next_leaf(&mut self) -> Option<()> {
        loop {
            let (inner, next) = self.path.last_mut()?;
            let at = *next;
            let Some(child) = inner.children.get(at) else {
                self.path.pop();
                continue;
            };
            *next += 1;
            if self.live_only && inner.live[at] == 0 {
                continue;
            }
            match &**child {
                Node::Leaf(leaf) => {
                    self.leaf = Some((leaf, 0));
                    return Some(());
                }
                Node::Inner(inner) => self.path.push((inner, 0)),
            }
        }
    }
}

impl<'a> Iterator for Iter<'a> {
    type Item = (&'a [u8], Entry);

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let (leaf, at) = self.leaf?;
            if at < leaf.entries.len() {
                self.leaf = Some((leaf, at + 1));
                return Some((leaf.keys.get(at), leaf.entries[at]));
            }
            if self.next_leaf().is_none() {
                self.leaf = None;
            }
        }
    }
}
