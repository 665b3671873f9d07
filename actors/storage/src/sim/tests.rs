//! Tests the disk against a model that copies the whole content at every step.

use std::collections::BTreeMap;
use std::path::Path;

use proptest::prelude::*;

use crate::disk::{Disk, DiskFile};
use crate::sim::SimDisk;

const SECTOR: usize = 512;
const FILES: usize = 3;

#[derive(Clone, Debug)]
enum Step {
    Write { file: usize, offset: usize, length: usize, byte: u8 },
    Sync { file: usize },
    Kill,
    Crash { seed: u64 },
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        6 => (0..FILES, 0usize..4000, 0usize..1500, 1u8..)
            .prop_map(|(file, offset, length, byte)| Step::Write { file, offset, length, byte }),
        2 => (0..FILES).prop_map(|file| Step::Sync { file }),
        1 => Just(Step::Kill),
        1 => any::<u64>().prop_map(|seed| Step::Crash { seed }),
    ]
}

/// The versions of one file: first its content at the last sync, then its content after each later
/// write.
struct Model(Vec<Vec<u8>>);

impl Model {
    fn current(&self) -> &Vec<u8> {
        &self.0[self.0.len() - 1]
    }

    fn write(&mut self, bytes: &[u8], offset: usize) {
        let mut next = self.current().clone();
        let end = offset + bytes.len();
        next.resize(next.len().max(end), 0);
        next[offset..end].copy_from_slice(bytes);
        self.0.push(next);
    }

    fn sync(&mut self) {
        self.0.drain(..self.0.len() - 1);
    }

    /// Whether the file may contain `survived` after a power failure. Each sector must equal one of
    /// the versions that it has had since the last sync. Bytes beyond the end of the file count as
    /// zeros.
    fn allows(&self, survived: &[u8]) -> bool {
        let padded = |content: &[u8], start: usize| {
            let end = (start + SECTOR).min(content.len()).max(start);
            let mut sector = content.get(start..end).unwrap_or_default().to_vec();
            sector.resize(SECTOR, 0);
            sector
        };
        let lengths = self.0[0].len()..=self.current().len();
        lengths.contains(&survived.len())
            && (0..survived.len()).step_by(SECTOR).all(|start| {
                let found = padded(survived, start);
                self.0.iter().any(|content| padded(content, start) == found)
            })
    }
}

fn name(file: usize) -> String {
    format!("/disk/{file}")
}

/// Creates the files and makes their names durable.
fn files_on(disk: &SimDisk) -> Vec<Box<dyn DiskFile>> {
    let dir = Path::new("/disk");
    disk.create_dir(dir).unwrap();
    let files = (0..FILES).map(|file| disk.create(name(file).as_ref()).unwrap()).collect();
    disk.sync_dir(dir).unwrap();
    files
}

fn content(disk: &SimDisk, file: usize) -> Vec<u8> {
    disk.content(name(file).as_ref()).unwrap()
}

fn run(disk: &SimDisk, steps: &[Step]) {
    let mut files = files_on(disk);
    let mut models: Vec<Model> = (0..FILES).map(|_| Model(vec![Vec::new()])).collect();
    for step in steps {
        match *step {
            Step::Write { file, offset, length, byte } => {
                let bytes: Vec<u8> = (0..length).map(|i| byte.wrapping_add(i as u8)).collect();
                files[file].write_at(&bytes, offset as u64).unwrap();
                models[file].write(&bytes, offset);
            }
            Step::Sync { file } => {
                files[file].sync_data().unwrap();
                models[file].sync();
            }
            Step::Kill => disk.kill(),
            Step::Crash { seed } => {
                let fork = disk.fork();
                disk.crash(seed);
                fork.crash(seed);
                for (file, model) in models.iter_mut().enumerate() {
                    let left = content(disk, file);
                    assert!(model.allows(&left), "{file}");
                    assert!(content(&fork, file) == left, "the seed determines the result");
                    *model = Model(vec![left]);
                }
            }
        }
        let mut bytes = 0;
        for (file, model) in models.iter().enumerate() {
            assert!(content(disk, file) == *model.current(), "{file} after {step:?}");
            bytes += model.current().len() as u64;
        }
        assert_eq!(disk.bytes(), bytes);
    }
    // Synced content must survive a power failure, regardless of the random seed.
    for file in &mut files {
        file.sync_data().unwrap();
    }
    for seed in 0..3 {
        disk.crash(seed);
        for (file, model) in models.iter().enumerate() {
            assert!(content(disk, file) == *model.current());
        }
    }
}

proptest! {
    #[test]
    fn disk_behaves_like_the_model(steps in proptest::collection::vec(step(), 1..60)) {
        run(&SimDisk::new(), &steps);
    }
}

#[test]
fn power_failure_keeps_the_first_changes_of_each_directory() {
    let mut seen = BTreeMap::<usize, u32>::new();
    for seed in 0..200 {
        let disk = SimDisk::new();
        for dir in ["/a", "/b"] {
            disk.create_dir(dir.as_ref()).unwrap();
            for file in ["x", "y", "z"] {
                drop(disk.create(&Path::new(dir).join(file)).unwrap());
            }
        }
        disk.rename("/b/x".as_ref(), "/b/w".as_ref()).unwrap();
        disk.sync_dir("/b".as_ref()).unwrap();
        disk.crash(seed);
        assert_eq!(disk.list("/b".as_ref()).unwrap(), ["w", "y", "z"]);
        let left = disk.list("/a".as_ref()).unwrap();
        assert_eq!(left, ["x", "y", "z"][..left.len()]);
        *seen.entry(left.len()).or_default() += 1;
    }
    assert_eq!(seen.len(), 4, "{seen:?}");
}

#[test]
fn removed_file_is_freed_when_closed_and_synced() {
    let disk = SimDisk::new();
    let mut files = files_on(&disk);
    files[0].write_at(&[1; 5000], 0).unwrap();
    disk.remove(name(0).as_ref()).unwrap();
    assert_eq!(disk.bytes(), 5000, "it may reappear after a power failure");
    disk.sync_dir("/disk".as_ref()).unwrap();
    assert_eq!(disk.bytes(), 5000, "it is open");
    files.clear();
    disk.sync_dir("/disk".as_ref()).unwrap();
    assert_eq!(disk.bytes(), 0);
}

#[test]
fn full_disk_rejects_writes_until_there_is_space() {
    let disk = SimDisk::new();
    let mut files = files_on(&disk);
    files[0].write_at(&[1; 1000], 0).unwrap();
    disk.limit_bytes(600);
    files[1].write_at(&[1; 600], 0).unwrap();
    files[0].write_at(&[2; 1000], 0).unwrap();
    let assert_full = |result: std::io::Result<()>| {
        assert_eq!(result.unwrap_err().kind(), std::io::ErrorKind::StorageFull);
    };
    assert_full(files[1].write_at(&[1; 1], 600));
    assert_full(files[2].reserve(1));
    disk.kill();
    assert_full(files[2].write_at(&[1; 1], 0));
    files.remove(0);
    disk.remove(name(0).as_ref()).unwrap();
    disk.sync_dir("/disk".as_ref()).unwrap();
    files[1].write_at(&[1; 1000], 0).unwrap();
    disk.lift_limit();
    files[1].write_at(&[1; 9000], 0).unwrap();
}

#[test]
fn flip_bit_changes_the_reported_bit_durably() {
    let disk = SimDisk::new();
    let mut files = files_on(&disk);
    assert_eq!(disk.flip_bit(1), None, "all files are empty");
    files[1].write_at(&[0; 4000], 0).unwrap();
    files[1].write_at(&[7; 10], 2000).unwrap();
    files[1].sync_data().unwrap();
    let good = content(&disk, 1);
    let mut in_data = 0;
    for seed in 0..100 {
        let fork = disk.fork();
        let position = fork.flip_bit(seed).unwrap();
        assert_eq!(disk.fork().flip_bit(seed).as_ref(), Some(&position));
        fork.crash(seed);
        let flipped = content(&fork, 1);
        let differs: Vec<usize> = (0..good.len()).filter(|&i| flipped[i] != good[i]).collect();
        assert_eq!(differs.len(), 1);
        assert_eq!((flipped[differs[0]] ^ good[differs[0]]).count_ones(), 1);
        assert!(position.starts_with("/disk/1: bit "), "{position}");
        assert!(position.ends_with(&format!(" byte {}", differs[0])), "{position}");
        in_data += u32::from((2000..2010).contains(&differs[0]));
    }
    assert!(in_data > 50, "{in_data}");
}
