//! Files are read as they were written, and damage is found.

use std::collections::BTreeMap;
use std::path::Path;

use castd_bbolt::{Buckets, Database, Error, Writer};
use proptest::prelude::*;

type Pairs = BTreeMap<Vec<u8>, Vec<u8>>;

/// Two buckets.
#[derive(Clone, Debug, Default)]
struct Content([Pairs; 2]);

const NAMES: [&str; 2] = ["empty or not", "key"];

impl Buckets for Content {
    type Error = std::convert::Infallible;

    fn names(&self) -> impl Iterator<Item = &str> {
        NAMES.into_iter()
    }

    fn visit<E: From<Self::Error>>(
        &self,
        bucket: &str,
        mut visit: impl FnMut(&[u8], &[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        let pairs = &self.0[usize::from(bucket == "key")];
        pairs.iter().try_for_each(|(key, value)| visit(key, value))
    }
}

fn write(content: Content) -> Vec<u8> {
    let Ok(writer) = Writer::new(content);
    let mut file = Vec::new();
    let Ok::<_, std::convert::Infallible>(()) = writer.write(|bytes| {
        file.extend_from_slice(bytes);
        Ok(())
    });
    assert_eq!(file.len() as u64, writer.bytes());
    file
}

fn read(path: &Path) -> Result<Content, Error> {
    let database = Database::open(path)?;
    let mut content = Content::default();
    for (name, pairs) in NAMES.into_iter().zip(&mut content.0) {
        let is_there = database.visit(name.as_bytes(), |key, value| {
            pairs.insert(key.to_vec(), value.to_vec());
            Ok::<_, Error>(())
        })?;
        assert!(is_there);
    }
    assert_eq!(database.buckets()?, NAMES.map(str::as_bytes));
    assert!(!database.visit(b"other", |_, _| Ok::<_, Error>(()))?);
    Ok(content)
}

fn save(file: &[u8]) -> tempfile::TempPath {
    let path = tempfile::NamedTempFile::new().expect("a temporary file").into_temp_path();
    std::fs::write(&path, file).expect("the file is written");
    path
}

fn keys(count: u32, value_bytes: usize) -> Content {
    let pair = |i: u32| (i.to_be_bytes().to_vec(), vec![i as u8; value_bytes]);
    Content([Pairs::new(), (0..count).map(pair).collect()])
}

#[test]
fn large_tree_is_read_as_it_was_written() {
    // Three levels.
    let content = keys(60_000, 50);
    assert_eq!(read(&save(&write(content.clone()))).unwrap().0, content.0);
}

#[test]
fn values_longer_than_a_page_are_kept() {
    for value_bytes in [4000, 4096, 5000, 2_000_000] {
        let content = keys(5, value_bytes);
        assert_eq!(read(&save(&write(content.clone()))).unwrap().0, content.0);
    }
}

#[test]
fn first_meta_page_is_used_when_the_second_is_damaged_and_vice_versa() {
    let content = keys(10, 10);
    for damaged_page in 0..2 {
        let mut file = write(content.clone());
        file[damaged_page * 4096 + 40] ^= 1;
        assert_eq!(read(&save(&file)).unwrap().0, content.0);
    }
}

#[test]
fn damage_is_an_error_with_its_offset() {
    let file = write(keys(1000, 10));
    let error = |file: &[u8]| read(&save(file)).unwrap_err().to_string();
    assert!(error(&[]).contains("is not a bbolt database"));
    assert!(error(&[7; 10_000]).contains("is not a bbolt database"));
    assert!(error(&file[..file.len() - 1]).contains("is damaged at offset"));
    // The number of the first page of the tree, its kind, and the place of its first key.
    for at in [4 * 4096, 4 * 4096 + 8, 4 * 4096 + 23] {
        let mut file = file.clone();
        file[at] ^= 0x40;
        let error = error(&file);
        assert!(error.contains("is damaged at offset 16384"), "{at}: {error}");
    }
}

proptest! {
    #[test]
    fn any_content_is_read_as_it_was_written(
        pairs in prop::collection::btree_map(
            prop::collection::vec(any::<u8>(), 1..300),
            prop::collection::vec(any::<u8>(), 0..3000),
            0..80,
        ),
    ) {
        let content = Content([pairs.clone(), pairs]);
        prop_assert_eq!(read(&save(&write(content.clone()))).unwrap().0, content.0);
    }

    /// Must return, with any result.
    #[test]
    fn damaged_files_never_cause_a_panic(
        changes in prop::collection::vec((8192_usize..60_000, any::<u8>()), 1..20),
    ) {
        let mut file = write(keys(2000, 10));
        for (at, byte) in changes {
            let at = at % file.len();
            file[at] = byte;
        }
        let database = Database::open(&save(&file));
        let count = |database: &Database| database.visit(b"key", |_, _| Ok::<_, Error>(()));
        let _ = database.as_ref().map(count);
    }
}
