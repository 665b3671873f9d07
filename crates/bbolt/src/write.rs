//! Writes a file from its first to its last byte.
//!
//! The first pages contain the number of pages and the root of the directory. So the keys are
//! visited twice: once to lay out the pages, and once to write them.

use super::page::{
    BRANCH, BUCKET, BUCKET_BYTES, ELEMENT_BYTES, FREE_LIST, HEADER_BYTES, Header, LEAF, META, Meta,
};

const PAGE_BYTES: usize = 4096;

const FREE_LIST_PAGE: u64 = 2;

/// The first page after the two meta pages and the free list.
const FIRST_PAGE: u64 = 3;

/// bbolt ends its process when it changes a branch with fewer children.
const CHILDREN_MIN: usize = 2;

/// A leaf grows by further pages until its unused bytes are at most its size divided by this number.
/// etcd's defragmentation leaves a tenth unused.
const UNUSED_DIVISOR: usize = 16;

/// The content of a file.
pub trait Buckets {
    /// Why the content cannot be read.
    type Error;

    /// The names of the buckets, in order.
    fn names(&self) -> impl Iterator<Item = &str>;

    /// Calls `visit` with each key and value of a bucket, in order: the same ones at each call.
    ///
    /// # Errors
    /// When the content cannot be read, or `visit` fails.
    fn visit<E: From<Self::Error>>(
        &self,
        bucket: &str,
        visit: impl FnMut(&[u8], &[u8]) -> Result<(), E>,
    ) -> Result<(), E>;

    /// As [`Self::visit`], with the size of each value instead of the value.
    ///
    /// # Errors
    /// When the content cannot be read, or `visit` fails.
    fn visit_sizes(
        &self,
        bucket: &str,
        mut visit: impl FnMut(&[u8], usize) -> Result<(), Self::Error>,
    ) -> Result<(), Self::Error> {
        self.visit(bucket, |key, value| visit(key, value.len()))
    }
}

/// Writes a file.
#[derive(Debug)]
pub struct Writer<B> {
    buckets: B,
    meta: Meta,
}

impl<B: Buckets> Writer<B> {
    /// Lays out the pages.
    ///
    /// # Errors
    /// When the content cannot be read.
    pub fn new(buckets: B) -> Result<Self, B::Error> {
        let mut pages = Pages { next: FIRST_PAGE, buffer: Vec::new(), write: |_: &[u8]| Ok(()) };
        let mut zeros = Vec::new();
        let root = write_buckets(&buckets, &mut pages, |name, tree, pages| {
            buckets.visit_sizes(name, |key, value_bytes| {
                zeros.resize(value_bytes, 0);
                tree.push(0, key, &zeros, pages)
            })
        })?;
        let meta = Meta {
            page_bytes: PAGE_BYTES as u32,
            root,
            free_list: FREE_LIST_PAGE,
            pages: pages.next,
            transaction: 0,
        };
        Ok(Self { buckets, meta })
    }

    /// The size of the file in bytes.
    pub fn bytes(&self) -> u64 {
        self.meta.pages * PAGE_BYTES as u64
    }

    /// Passes the whole file to `write`, in order.
    ///
    /// # Errors
    /// When the content cannot be read, or `write` fails.
    pub fn write<E: From<B::Error>>(
        &self,
        write: impl FnMut(&[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut pages = Pages { next: 0, buffer: Vec::new(), write };
        for transaction in 0..2 {
            pages.write(META, 0, &[&Meta { transaction, ..self.meta }.encode()])?;
        }
        pages.write(FREE_LIST, 0, &[])?;
        write_buckets(&self.buckets, &mut pages, |name, tree, pages| {
            self.buckets.visit(name, |key, value| tree.push(0, key, value, pages))
        })?;
        Ok(())
    }
}

/// Writes all buckets and then the directory, whose root it returns. `fill` pushes the keys of a bucket.
fn write_buckets<E, W: FnMut(&[u8]) -> Result<(), E>>(
    buckets: &impl Buckets,
    pages: &mut Pages<W>,
    mut fill: impl FnMut(&str, &mut Tree, &mut Pages<W>) -> Result<(), E>,
) -> Result<u64, E> {
    let mut directory = Tree::default();
    for name in buckets.names() {
        let mut tree = Tree::default();
        fill(name, &mut tree, pages)?;
        let mut bucket = [0; BUCKET_BYTES];
        bucket[..8].copy_from_slice(&tree.finish(pages)?.to_le_bytes());
        directory.push(BUCKET, name.as_bytes(), &bucket, pages)?;
    }
    directory.finish(pages)
}

/// The pages written so far.
struct Pages<W> {
    next: u64,
    buffer: Vec<u8>,
    write: W,
}

impl<E, W: FnMut(&[u8]) -> Result<(), E>> Pages<W> {
    /// Writes a page, or several if the content is longer, and returns its number.
    fn write(&mut self, kind: u16, elements: u16, content: &[&[u8]]) -> Result<u64, E> {
        let bytes = HEADER_BYTES + content.iter().map(|part| part.len()).sum::<usize>();
        let pages = bytes.div_ceil(PAGE_BYTES);
        let number = self.next;
        let further_pages = (pages - 1) as u32;
        self.buffer.clear();
        self.buffer.extend(Header { number, kind, elements, further_pages }.encode());
        for part in content.iter() {
            self.buffer.extend_from_slice(part);
        }
        self.buffer.resize(pages * PAGE_BYTES, 0);
        (self.write)(&self.buffer)?;
        self.next += pages as u64;
        Ok(number)
    }
}

/// A leaf or branch that is being filled.
#[derive(Default)]
struct Node {
    /// For each element its four numbers. In leaves: flags, place, length of the key, length of the
    /// value. In branches: place, length of the key, page. Places are counted from the end of the
    /// elements until the page is written.
    elements: Vec<[u32; 4]>,
    /// Keys, and in leaves values.
    data: Vec<u8>,
    first_key: Vec<u8>,
}

impl Node {
    /// Whether a leaf should end before an element with this many bytes of key and value.
    fn is_full(&self, bytes: usize) -> bool {
        let used = HEADER_BYTES + self.elements.len() * ELEMENT_BYTES + self.data.len();
        let size = used.next_multiple_of(PAGE_BYTES);
        // As in bbolt, two large values share their pages.
        self.elements.len() >= 2
            && used + ELEMENT_BYTES + bytes > size
            && size - used <= size / UNUSED_DIVISOR
    }

    fn push(&mut self, element: [u32; 4], key: &[u8], value: &[u8]) {
        if self.elements.is_empty() {
            self.first_key = key.to_vec();
        }
        self.elements.push(element);
        self.data.extend_from_slice(key);
        self.data.extend_from_slice(value);
    }

    /// Writes the page and empties the node.
    fn write<E>(
        &mut self,
        kind: u16,
        pages: &mut Pages<impl FnMut(&[u8]) -> Result<(), E>>,
    ) -> Result<Child, E> {
        let place = usize::from(kind == LEAF);
        let count = self.elements.len();
        let mut elements = Vec::with_capacity(count * ELEMENT_BYTES);
        for (index, element) in self.elements.iter_mut().enumerate() {
            // In the file, places are counted from the element itself.
            element[place] += ((count - index) * ELEMENT_BYTES) as u32;
            elements.extend(element.iter().flat_map(|number| number.to_le_bytes()));
        }
        let page = pages.write(kind, count as u16, &[&elements, &self.data])?;
        self.elements.clear();
        self.data.clear();
        Ok(Child { first_key: std::mem::take(&mut self.first_key), page })
    }
}

/// A written page.
struct Child {
    first_key: Vec<u8>,
    page: u64,
}

/// The pages of one level whose parent is not written yet.
#[derive(Default)]
struct Level {
    children: Vec<Child>,
    /// The bytes that they need in a branch.
    bytes: usize,
}

impl Level {
    /// Writes a branch with the first `count` children.
    fn write_parent<E>(
        &mut self,
        count: usize,
        pages: &mut Pages<impl FnMut(&[u8]) -> Result<(), E>>,
    ) -> Result<Child, E> {
        assert!(count >= CHILDREN_MIN, "bbolt cannot change a branch with one child");
        let mut branch = Node::default();
        for Child { first_key, page } in self.children.drain(..count) {
            self.bytes -= ELEMENT_BYTES + first_key.len();
            let place = branch.data.len() as u32;
            let length = first_key.len() as u32;
            branch.push([place, length, page as u32, (page >> 32) as u32], &first_key, &[]);
        }
        branch.write(BRANCH, pages)
    }
}

/// A tree that is written while its keys arrive in order. Has one page of each level in memory.
#[derive(Default)]
struct Tree {
    leaf: Node,
    /// From the leaves up.
    levels: Vec<Level>,
}

impl Tree {
    fn push<E>(
        &mut self,
        flags: u32,
        key: &[u8],
        value: &[u8],
        pages: &mut Pages<impl FnMut(&[u8]) -> Result<(), E>>,
    ) -> Result<(), E> {
        if self.leaf.is_full(key.len() + value.len()) {
            let leaf = self.leaf.write(LEAF, pages)?;
            self.add_child(0, leaf, pages)?;
        }
        let place = self.leaf.data.len() as u32;
        self.leaf.push([flags, place, key.len() as u32, value.len() as u32], key, value);
        Ok(())
    }

    fn add_child<E>(
        &mut self,
        height: usize,
        child: Child,
        pages: &mut Pages<impl FnMut(&[u8]) -> Result<(), E>>,
    ) -> Result<(), E> {
        if height == self.levels.len() {
            self.levels.push(Level::default());
        }
        let level = &mut self.levels[height];
        let has_overflowed = HEADER_BYTES + level.bytes > PAGE_BYTES;
        level.bytes += ELEMENT_BYTES + child.first_key.len();
        level.children.push(child);
        // Some children stay, because the next branch may be the last one of its level.
        let count = level.children.len().saturating_sub(CHILDREN_MIN);
        if !has_overflowed || count < CHILDREN_MIN {
            return Ok(());
        }
        let parent = level.write_parent(count, pages)?;
        self.add_child(height + 1, parent, pages)
    }

    /// Writes what is left and returns the root.
    fn finish<E>(
        mut self,
        pages: &mut Pages<impl FnMut(&[u8]) -> Result<(), E>>,
    ) -> Result<u64, E> {
        let mut last = self.leaf.write(LEAF, pages)?;
        let mut height = 0;
        while height < self.levels.len() {
            self.add_child(height, last, pages)?;
            let level = &mut self.levels[height];
            last = level.write_parent(level.children.len(), pages)?;
            height += 1;
        }
        Ok(last.page)
    }
}
