//! Decides which block files a checkpoint rewrites.
//!
//! Blocks that are no longer in use leave gaps in their file. Rewriting a file copies its used
//! blocks to a new file, so that the old file can be removed. A file is rewritten when it is mostly
//! gaps, and small files are merged when there are many. A file without used blocks needs no
//! rewrite: it is simply removed.

use std::collections::BTreeSet;

use super::Reclaim;

/// How much of a block file is in use.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) struct FileUse {
    pub(super) number: u64,
    pub(super) bytes: u64,
    /// Total size of the file's blocks that are still in use.
    pub(super) used_bytes: u64,
}

/// Limits for choosing the block files that a checkpoint rewrites.
#[derive(Copy, Clone, Debug)]
pub(crate) struct Limits {
    /// The size at which a block file is considered full.
    pub(crate) file_bytes: u64,
    /// Maximum number of bytes that one checkpoint copies to free the unused space in files. A
    /// checkpoint may always rewrite one file, even if that exceeds the limit. [`Reclaim::All`]
    /// ignores the limit.
    pub(crate) rewrite_bytes: u64,
    /// The number of file descriptors that block files may use. If there are more files than this,
    /// even large files are merged.
    pub(crate) files_max: usize,
}

/// Small files of similar size are merged as soon as there are this many; see
/// [`SMALL_FILE_DIVISORS`].
const MERGE_FAN_IN: usize = 8;
/// Defines four size classes of small files: files of at most 1/2048, 1/256, 1/32 and 1/4 of the
/// full file size. Files are merged when a class has many of them. As with the levels of an LSM
/// tree, each byte is rewritten about once per class.
const SMALL_FILE_DIVISORS: [u64; 4] = [2048, 256, 32, 4];

/// Returns the numbers of the files to rewrite. `room_bytes` is the disk space that is available
/// for the copies. If the space is not enough for all candidates, the files with the fewest used
/// bytes are chosen.
pub(super) fn files_to_rewrite(
    files: &[FileUse],
    reclaim: Reclaim,
    limits: Limits,
    mut room_bytes: u64,
) -> BTreeSet<u64> {
    let mut rewrite = files_with_gaps(files, reclaim, limits);
    // Merge small files if a size class has many of them.
    for divisor in SMALL_FILE_DIVISORS {
        let class_bytes_max = limits.file_bytes / divisor;
        let small = files.iter().filter(|file| file.bytes <= class_bytes_max);
        if small.clone().count() >= MERGE_FAN_IN {
            rewrite.extend(small.map(|file| file.number));
        }
    }
    if files.len() > limits.files_max {
        rewrite.extend(least_used_files(files, limits));
    }
    // Keep only as many of the candidates as fit into `room_bytes`.
    let mut candidates: Vec<&FileUse> =
        files.iter().filter(|file| rewrite.contains(&file.number)).collect();
    candidates.sort_by_key(|file| file.used_bytes);
    let mut fitting = BTreeSet::new();
    for file in candidates {
        if file.used_bytes > room_bytes {
            break;
        }
        room_bytes -= file.used_bytes;
        fitting.insert(file.number);
    }
    fitting
}

/// Returns the numbers of the four files with the fewest used bytes, so that they can be merged.
/// Returns an empty list if one of them is more than three quarters full, because the four might
/// then not fit into three files.
fn least_used_files(files: &[FileUse], limits: Limits) -> Vec<u64> {
    let mut files = files.to_vec();
    files.sort_by_key(|file| file.used_bytes);
    let Some(four) = files.first_chunk::<4>() else { return Vec::new() };
    let [.., fullest] = four;
    let is_over_three_quarters_full = fullest.used_bytes * 4 > limits.file_bytes * 3;
    if is_over_three_quarters_full {
        return Vec::new();
    }
    four.iter().map(|file| file.number).collect()
}

/// Returns the numbers of the files that have enough unused space (gaps) to be worth a rewrite.
/// Files with the fewest used bytes are chosen first, until the rewrite budget is spent.
fn files_with_gaps(files: &[FileUse], reclaim: Reclaim, limits: Limits) -> BTreeSet<u64> {
    // A file is a candidate if gaps make up more than this many tenths of its size.
    let gap_tenths_max = match reclaim {
        Reclaim::Paced | Reclaim::Brief => 5,
        Reclaim::Stepwise | Reclaim::All => 1,
    };
    let mut budget = match reclaim {
        Reclaim::Paced | Reclaim::Brief | Reclaim::Stepwise => limits.rewrite_bytes,
        Reclaim::All => u64::MAX,
    };
    let has_large_gaps = |file: &&FileUse| {
        let gap_bytes = file.bytes.saturating_sub(file.used_bytes);
        gap_bytes * 10 > file.bytes * gap_tenths_max
    };
    let mut candidates: Vec<&FileUse> = files.iter().filter(has_large_gaps).collect();
    candidates.sort_by_key(|file| (file.used_bytes, file.number));
    let mut rewrite = BTreeSet::new();
    for file in candidates {
        // The first file is rewritten even if it exceeds the budget.
        if !rewrite.is_empty() && file.used_bytes > budget {
            break;
        }
        budget = budget.saturating_sub(file.used_bytes);
        rewrite.insert(file.number);
    }
    rewrite
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: Limits = Limits { file_bytes: 1000, rewrite_bytes: 1000, files_max: 20 };

    /// Returns the indexes of the files to rewrite. Each file is given as (total bytes, used
    /// bytes).
    fn plan(sizes: &[(u64, u64)], reclaim: Reclaim) -> Vec<u64> {
        let file = |(number, &(bytes, used_bytes)): (usize, &(u64, u64))| FileUse {
            number: number as u64,
            bytes,
            used_bytes,
        };
        let files: Vec<FileUse> = sizes.iter().enumerate().map(file).collect();
        files_to_rewrite(&files, reclaim, LIMITS, u64::MAX).into_iter().collect()
    }

    #[test]
    fn only_files_that_fit_on_the_disk_are_rewritten() {
        let files = [(0, 300), (1, 100), (2, 200)].map(|(number, used_bytes)| FileUse {
            number,
            bytes: 1000,
            used_bytes,
        });
        let plan = |room| Vec::from_iter(files_to_rewrite(&files, Reclaim::Paced, LIMITS, room));
        assert_eq!([99, 599, 600].map(plan), [vec![], vec![1, 2], vec![0, 1, 2]]);
    }

    #[test]
    fn files_that_are_mostly_gaps_are_rewritten() {
        assert_eq!(plan(&[(1000, 1000), (1000, 600), (1000, 400)], Reclaim::Paced), [2]);
        assert_eq!(plan(&[(1000, 1000), (1000, 600), (1000, 400)], Reclaim::All), [1, 2]);
    }

    #[test]
    fn paced_plan_rewrites_within_budget_fewest_bytes_first() {
        let sizes = [(4000, 900), (4000, 800), (9000, 4000), (4000, 100)];
        assert_eq!(plan(&sizes, Reclaim::Paced), [1, 3]);
        assert_eq!(plan(&sizes[2..3], Reclaim::Paced), [0], "one file is always allowed");
        assert_eq!(plan(&sizes, Reclaim::All), [0, 1, 2, 3]);
    }

    #[test]
    fn stepwise_plan_rewrites_small_gaps_within_budget() {
        assert_eq!(plan(&[(1000, 1000), (1000, 800), (1000, 700)], Reclaim::Stepwise), [2]);
    }

    #[test]
    fn files_above_the_descriptor_limit_are_merged_unless_nearly_full() {
        assert_eq!(plan(&[(300, 300); 21], Reclaim::Paced), [0, 1, 2, 3]);
        assert_eq!(plan(&[(1000, 750); 21], Reclaim::Paced), [0, 1, 2, 3]);
        assert!(plan(&[(1000, 751); 21], Reclaim::Paced).is_empty());
    }

    #[test]
    fn many_small_files_are_merged() {
        assert!(plan(&[(60, 60); 7], Reclaim::Paced).is_empty());
        assert_eq!(plan(&[(60, 60); 8], Reclaim::Paced).len(), 8);
        assert!(plan(&[(600, 600); 20], Reclaim::Paced).is_empty());
    }
}
