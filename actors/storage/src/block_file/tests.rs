use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use super::*;
use crate::disk::Disk;
use crate::sim::SimDisk;

const DIR: &str = "/snap";
const WAIT: MayWait = MayWait::writer();

fn files(disk: &SimDisk, budget_bytes: u64) -> Arc<BlockFiles> {
    disk.create_dir(Path::new(DIR)).unwrap();
    let cache = Arc::new(ValueCache::without_metrics(budget_bytes));
    Arc::new(BlockFiles::new(Arc::new(disk.clone()), Path::new(DIR), cache, 1000).unwrap())
}

fn write(files: &Arc<BlockFiles>, blocks: &[(&'static str, &str)]) -> Vec<Place> {
    let mut writer = BlockFileWriter::create(files, false).unwrap();
    for (keys, values) in blocks {
        writer.add(keys.len(), values.as_bytes()).unwrap();
    }
    writer.finish(blocks.iter().map(|(keys, _)| Bytes::from_static(keys.as_bytes()))).unwrap()
}

fn is_valid(_: &[u8]) -> bool {
    true
}

#[test]
fn written_blocks_are_read_back() {
    let files = files(&SimDisk::new(), 10_000);
    let places = write(&files, &[("keys 1", "values 1"), ("keys 2", "other")]);
    assert_eq!(places[1].read_keys().unwrap(), "keys 2");
    assert_eq!(places[1].read_values(5, WAIT, is_valid).unwrap(), "other");
    assert_eq!(places[0].read_value(7..8, WAIT, is_valid).unwrap(), "1");
    assert_eq!(files.numbers().unwrap(), [places[0].file.number]);
}

#[test]
fn value_is_cached_after_it_was_read() {
    let files = files(&SimDisk::new(), 10_000);
    let place = write(&files, &[("keys", "values")]).remove(0);
    assert_eq!(place.read_value(0..3, NoWait, is_valid), Err(NotInMemory));
    assert_eq!(place.read_value(0..3, WAIT, is_valid).unwrap(), "val");
    assert_eq!(place.read_value(0..3, NoWait, is_valid).unwrap(), "val");
    assert_eq!(place.read_values(6, NoWait, is_valid), Err(NotInMemory), "a scan caches nothing");
    place.cache_values(Bytes::from_static(b"values"));
    assert_eq!(place.read_value(3..6, NoWait, is_valid).unwrap(), "ues");
}

#[test]
fn cache_stays_within_its_budget() {
    let files = files(&SimDisk::new(), 2000);
    let place = write(&files, &[("keys", &"v".repeat(5000))]).remove(0);
    for start in 0..50 {
        place.read_value(start * 100..start * 100 + 100, WAIT, is_valid).unwrap();
    }
    assert!((1000..=2000).contains(&files.cache.bytes()), "{} bytes", files.cache.bytes());
}

#[test]
fn removed_file_can_be_read_while_it_is_in_use() {
    let files = files(&SimDisk::new(), 0);
    let place = write(&files, &[("keys", "values")]).remove(0);
    files.remove(place.file.number).unwrap();
    assert_eq!(place.read_values(6, WAIT, is_valid).unwrap(), "values");
}

#[test]
fn damage_is_returned_with_file_and_offset() {
    let files = files(&SimDisk::new(), 0);
    let place = write(&files, &[("keys 1", "values 1"), ("keys 2", "values 2")]).remove(1);
    let damage = place.read_values(8, WAIT, |_| false).unwrap_err();
    assert_eq!(
        damage.range().to_string(),
        "cannot read 8 bytes at byte 8 of /snap/blocks-0000000000000001: CRC mismatch"
    );
}
