//! etcd's permission check for an *inverted range*: one whose `range_end` sorts before its `key`.
//!
//! Such a range selects nothing, but a denial also stops the writes of its transaction. So castd must
//! decide as the etcd members do when one of them has proposed the entry.
//!
//! etcd keeps a user's permissions in a red-black tree, ordered by their starts. It permits the range
//! if its search meets a permission that contains `key`. That search passes a permission that ends
//! before `key` only if the permission starts before `range_end`. So the outcome depends on the shape
//! of the tree, and this module builds a tree of the same shape.

use super::key_set::Range;

/// Where a permission goes in the tree when an earlier one has the same start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ties {
    /// After the earlier permission, as up to etcd 3.6.
    ByGrant,
    /// The permission that ends first comes first, as from etcd 3.7 on.
    ByEnd,
}

/// Whether etcd permits the inverted range. `granted` has the user's permissions, in the order of
/// the roles' names and then in each role's order.
pub(super) fn is_permitted(granted: &[Range], ties: Ties, key: &[u8], range_end: &[u8]) -> bool {
    let mut root = None;
    for range in granted {
        let mut node = insert(root, range, ties);
        node.is_red = false;
        root = Some(node);
    }
    finds(&root, key, range_end)
}

type Tree<'a> = Option<Box<Node<'a>>>;

const LEFT: usize = 0;
const RIGHT: usize = 1;

struct Node<'a> {
    range: &'a Range,
    is_red: bool,
    children: [Tree<'a>; 2],
}

fn finds(tree: &Tree<'_>, key: &[u8], range_end: &[u8]) -> bool {
    let Some(node) = tree else { return false };
    let [left, right] = &node.children;
    let Range { start, end } = node.range;
    if key < start.as_slice() {
        return finds(left, key, range_end);
    }
    if end.as_deref().is_none_or(|end| key < end) {
        return true;
    }
    start.as_slice() < range_end && (finds(left, key, range_end) || finds(right, key, range_end))
}

/// The textbook's insertion, which repairs the colours on the way back up.
fn insert<'a>(tree: Tree<'a>, range: &'a Range, ties: Ties) -> Box<Node<'a>> {
    let Some(mut node) = tree else {
        return Box::new(Node { range, is_red: true, children: [None, None] });
    };
    let side = if comes_before(range, node.range, ties) { LEFT } else { RIGHT };
    let mut child = insert(node.children[side].take(), range, ties);
    let has_two_reds = child.is_red && child.children.iter().any(is_red);
    if !has_two_reds {
        node.children[side] = Some(child);
        return node;
    }
    node.is_red = true;
    let other_side = 1 - side;
    if let Some(sibling) = node.children[other_side].as_mut().filter(|it| it.is_red) {
        sibling.is_red = false;
        child.is_red = false;
        node.children[side] = Some(child);
        return node;
    }
    if let Some(inner) = child.children[other_side].take_if(|it| it.is_red) {
        child = rotate(child, inner, other_side);
    }
    child.is_red = false;
    rotate(node, child, side)
}

/// Lifts `child`, which was taken from the `side` of `parent`, above that parent.
fn rotate<'a>(mut parent: Box<Node<'a>>, mut child: Box<Node<'a>>, side: usize) -> Box<Node<'a>> {
    parent.children[side] = child.children[1 - side].take();
    child.children[1 - side] = Some(parent);
    child
}

fn is_red(tree: &Tree<'_>) -> bool {
    tree.as_ref().is_some_and(|node| node.is_red)
}

fn comes_before(new: &Range, old: &Range, ties: Ties) -> bool {
    if new.start != old.start || ties == Ties::ByGrant {
        return new.start < old.start;
    }
    new.end.is_some() && (old.end.is_none() || new.end < old.end)
}
