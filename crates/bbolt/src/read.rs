//! Reads a file.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use super::error::Error;
use super::page::{
    BRANCH, BUCKET, BUCKET_BYTES, ELEMENT_BYTES, HEADER_BYTES, Header, LEAF, Meta, u32_at, u64_at,
};
use super::window::Window;

/// The smallest and the largest page size: bbolt uses that of the operating system.
const PAGE_BYTES_MIN: u64 = 1 << 10;
const PAGE_BYTES_MAX: u64 = 1 << 16;

/// Levels of a tree. With at least two keys in a page, no file has more.
const DEPTH_MAX: usize = 48;

/// The pages of a tree node. Most nodes have one.
type Page = Vec<u8>;

/// A database file, open for reading.
#[derive(Debug)]
pub struct Database {
    file: File,
    path: PathBuf,
    page_bytes: u64,
    pages: u64,
    root: u64,
}

impl Database {
    /// Opens a file and reads its meta pages. bbolt must not write to it meanwhile.
    ///
    /// # Errors
    /// When it cannot be read or is not a database.
    pub fn open(path: &Path) -> Result<Self, Error> {
        let file =
            File::open(path).map_err(|source| Error::Io { path: path.to_path_buf(), source })?;
        Self::from_file(file, path)
    }

    /// As [`Self::open`], for a file that is open. `path` names it in errors.
    ///
    /// # Errors
    /// As [`Self::open`].
    pub fn from_file(file: File, path: &Path) -> Result<Self, Error> {
        let failed = |source| Error::Io { path: path.to_path_buf(), source };
        let length = file.metadata().map_err(failed)?.len();
        let read = |offset: u64| {
            let mut bytes = [0; HEADER_BYTES + 64];
            match file.read_exact_at(&mut bytes, offset) {
                Ok(()) => Ok(Meta::decode(&bytes[HEADER_BYTES..])),
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
                Err(error) => Err(failed(error)),
            }
        };
        let meta = match read(0)? {
            Some(first) => {
                let second = read(first.page_bytes.into())?;
                second.filter(|second| second.transaction > first.transaction).or(Some(first))
            }
            // The size of pages is only known from the second one then.
            None => {
                let mut sizes = (PAGE_BYTES_MIN.ilog2()..=PAGE_BYTES_MAX.ilog2()).map(|n| 1 << n);
                sizes.find_map(|size| match read(size) {
                    Ok(found) => found.filter(|meta| u64::from(meta.page_bytes) == size),
                    Err(_) => None,
                })
            }
        };
        let meta = meta.ok_or_else(|| Error::NotADatabase(path.to_path_buf()))?;
        let page_bytes = u64::from(meta.page_bytes);
        if !(PAGE_BYTES_MIN..=PAGE_BYTES_MAX).contains(&page_bytes) {
            return Err(Error::NotADatabase(path.to_path_buf()));
        }
        let path = path.to_path_buf();
        let pages = meta.pages;
        if pages.checked_mul(page_bytes).is_none_or(|needed| needed > length) {
            let reason = format!("the file ends here, but has {pages} pages of {page_bytes} bytes");
            return Err(Error::Damaged { path, offset: length, reason });
        }
        Ok(Self { file, path, page_bytes, pages, root: meta.root })
    }

    /// The size of the database in bytes. The file may be longer.
    pub fn bytes(&self) -> u64 {
        self.pages * self.page_bytes
    }

    /// The names of all buckets, in order.
    ///
    /// # Errors
    /// When a page is damaged.
    pub fn buckets(&self) -> Result<Vec<Vec<u8>>, Error> {
        let mut names = Vec::new();
        self.walk(self.root, &mut Walk::default(), &mut |_, name, _, _| {
            names.push(name.to_vec());
            Ok::<_, Error>(())
        })?;
        Ok(names)
    }

    /// Calls `visit` with each key and value of a bucket, in order. Returns false when there is no
    /// such bucket.
    ///
    /// # Errors
    /// When a page is damaged, or the first error of `visit`.
    pub fn visit<E: From<Error>>(
        &self,
        bucket: &[u8],
        mut visit: impl FnMut(&[u8], &[u8]) -> Result<(), E>,
    ) -> Result<bool, E> {
        let Some(found) = self.find(bucket)? else { return Ok(false) };
        let mut walk = Walk::default();
        let mut each = |flags, key: &[u8], value: &[u8], offset| match flags {
            0 => visit(key, value),
            _ => Err(self.damaged(offset, "unexpected bucket in a bucket").into()),
        };
        match found {
            Bucket::Tree(root) => self.walk(root, &mut walk, &mut each)?,
            Bucket::Inline { page, offset } => {
                self.visit_leaf(&page, offset, &mut walk, &mut each)?;
            }
        }
        Ok(true)
    }

    fn find(&self, name: &[u8]) -> Result<Option<Bucket>, Error> {
        let mut found = None;
        self.walk(self.root, &mut Walk::default(), &mut |flags, key, value, offset| {
            if key != name {
                return Ok(());
            }
            let invalid = || self.damaged(offset, "invalid bucket");
            let root = u64_at(value, 0).filter(|_| flags == BUCKET).ok_or_else(invalid)?;
            found = Some(match root {
                // A small bucket is a page in its value.
                0 => Bucket::Inline {
                    page: value.get(BUCKET_BYTES..).ok_or_else(invalid)?.to_vec(),
                    offset,
                },
                root => Bucket::Tree(root),
            });
            Ok(())
        })?;
        Ok(found)
    }

    fn walk<E: From<Error>>(
        &self,
        page: u64,
        walk: &mut Walk,
        visit: &mut impl FnMut(u32, &[u8], &[u8], u64) -> Result<(), E>,
    ) -> Result<(), E> {
        let offset = page.saturating_mul(self.page_bytes);
        walk.pages += 1;
        if walk.depth == DEPTH_MAX || walk.pages > self.pages {
            return Err(self.damaged(offset, "its pages form a loop").into());
        }
        let (header, bytes) = self.read(page, &mut walk.window)?;
        walk.pages += u64::from(header.further_pages);
        match header.kind {
            LEAF => self.visit_leaf(&bytes, offset, walk, visit),
            BRANCH => {
                walk.depth += 1;
                for element in 0..usize::from(header.elements) {
                    let child = u64_at(&bytes, HEADER_BYTES + element * ELEMENT_BYTES + 8);
                    let child = child.ok_or_else(|| self.damaged(offset, "too many children"))?;
                    self.walk(child, walk, visit)?;
                }
                walk.depth -= 1;
                Ok(())
            }
            kind => Err(self.damaged(offset, format!("unexpected page of kind {kind:#x}")).into()),
        }
    }

    fn visit_leaf<E: From<Error>>(
        &self,
        page: &[u8],
        offset: u64,
        walk: &mut Walk,
        visit: &mut impl FnMut(u32, &[u8], &[u8], u64) -> Result<(), E>,
    ) -> Result<(), E> {
        let elements = Header::decode(page).map_or(0, |header| usize::from(header.elements));
        for element in 0..elements {
            let (flags, key, value) = leaf_element(page, element)
                .ok_or_else(|| self.damaged(offset, format!("element {element} ends outside")))?;
            if key <= &walk.last_key[..] && !(key.is_empty() && walk.last_key.is_empty()) {
                let reason = format!("the key of element {element} is not in order");
                return Err(self.damaged(offset, reason).into());
            }
            walk.last_key.clear();
            walk.last_key.extend_from_slice(key);
            visit(flags, key, value, offset)?;
        }
        Ok(())
    }

    /// Reads a page with those that belong to it.
    fn read(&self, number: u64, window: &mut Window) -> Result<(Header, Page), Error> {
        let offset = number.saturating_mul(self.page_bytes);
        let outside = || self.damaged(offset, format!("there is no page {number}"));
        if number >= self.pages {
            return Err(outside());
        }
        let mut page = vec![0; self.page_bytes as usize];
        let failed = |source| Error::Io { path: self.path.clone(), source };
        window.read(&self.file, self.bytes(), &mut page, offset).map_err(failed)?;
        let header = Header::decode(&page).ok_or_else(outside)?;
        if header.number != number {
            let reason = format!("page {number} says that it is page {}", header.number);
            return Err(self.damaged(offset, reason));
        }
        let further = u64::from(header.further_pages);
        if number + further >= self.pages {
            return Err(self.damaged(offset, format!("{further} further pages do not exist")));
        }
        if further > 0 {
            let first = page.len();
            page.resize(first + (further * self.page_bytes) as usize, 0);
            let rest = offset + self.page_bytes;
            window.read(&self.file, self.bytes(), &mut page[first..], rest).map_err(failed)?;
        }
        Ok((header, page))
    }

    fn damaged(&self, offset: u64, reason: impl Into<String>) -> Error {
        Error::Damaged { path: self.path.clone(), offset, reason: reason.into() }
    }
}

/// Where the keys of a bucket are.
enum Bucket {
    /// In the tree with this root.
    Tree(u64),
    /// In this leaf page, which is part of the page at `offset`.
    Inline { page: Page, offset: u64 },
}

/// What must hold for a whole tree.
#[derive(Default)]
struct Walk {
    depth: usize,
    pages: u64,
    last_key: Vec<u8>,
    window: Window,
}

/// Flags, key and value of an element; `None` when it ends outside of the page.
fn leaf_element(page: &[u8], element: usize) -> Option<(u32, &[u8], &[u8])> {
    let at = HEADER_BYTES + element * ELEMENT_BYTES;
    let key = at + u32_at(page, at + 4)? as usize;
    let value = key + u32_at(page, at + 8)? as usize;
    let end = value + u32_at(page, at + 12)? as usize;
    Some((u32_at(page, at)?, page.get(key..value)?, page.get(value..end)?))
}
