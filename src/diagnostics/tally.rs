//! Finds the clients or key prefixes with the highest counts. Uses a fixed amount of memory,
//! however many clients or prefixes there are.
//!
//! When a table is full, each small row is merged into its parent row: a connection into its host,
//! and a prefix into the next shorter prefix. Totals stay exact, and many small rows with the same
//! parent show up as one large row.

use std::collections::HashMap;
use std::hash::Hash;

use castd_storage::prefix::KeyPrefix;

/// The maximum depth of a group in the tree of groups; see [`Group::depth`].
const DEPTH_MAX: usize = 3;

/// A row gets its own line in a report if one of its [`Counts::measures`] reaches
/// 1/`REPORTED_ONE_IN` of that counter's total over all rows. Smaller rows are merged into their
/// parents.
const REPORTED_ONE_IN: u64 = 25;

/// The key of a row: a group of clients or of keys. Groups form a tree.
pub(super) trait Group: Clone + Eq + Hash {
    /// The group that directly contains this group, and so has a lower depth. `None` for the root
    /// group, which contains everything.
    fn parent(&self) -> Option<Self>;
    /// The level of this group in the tree; 0 for the root group.
    fn depth(&self) -> usize;
}

impl Group for KeyPrefix {
    fn parent(&self) -> Option<Self> {
        Self::parent(self)
    }

    fn depth(&self) -> usize {
        Self::depth(self)
    }
}

/// The counters in one row of a [`Tally`].
pub(super) trait Counts: Default {
    fn add(&mut self, other: &Self);
    /// The counters that decide whether a row is large. A report is sorted by the first counter.
    fn measures(&self) -> [u64; 3];
}

/// A table of counters `C` by group `G`. To limit its size, small rows are merged into the rows of
/// their parent groups.
#[derive(Debug)]
pub(super) struct Tally<G, C> {
    rows: HashMap<G, C, foldhash::fast::RandomState>,
    rows_max: usize,
}

impl<G: Group, C: Counts> Tally<G, C> {
    pub(super) fn new(rows_max: usize) -> Self {
        Self { rows: HashMap::default(), rows_max }
    }

    /// Returns the counts of `group`, and inserts its row if it is missing. If the table is full,
    /// merges small rows first.
    pub(super) fn row(&mut self, group: G) -> &mut C {
        if self.rows.len() >= self.rows_max {
            // A row survives the merge only if it is large in one of its three counters. For each
            // counter, at most a quarter of the rows can be large. So merging frees about a quarter
            // of the table or more.
            self.merge_small_rows(self.rows_max as u64 / 4);
        }
        self.rows.entry(group).or_default()
    }

    /// Adds the counts of every row of `other` to this table.
    pub(super) fn add_all(&mut self, other: &Self) {
        for (group, counts) in &other.rows {
            self.row(group.clone()).add(counts);
        }
    }

    /// Merges small rows into their parents, and returns the remaining rows, the largest first.
    pub(super) fn into_report(mut self) -> Vec<(G, C)> {
        self.merge_small_rows(REPORTED_ONE_IN);
        let mut rows: Vec<(G, C)> = self.rows.into_iter().collect();
        rows.sort_by_key(|(_, counts)| std::cmp::Reverse(counts.measures()));
        rows
    }

    /// Merges each small row into its parent. A row is small if each of its counters is below
    /// 1/`one_in` of that counter's total over all rows.
    fn merge_small_rows(&mut self, one_in: u64) {
        let mut all = C::default();
        for counts in self.rows.values() {
            all.add(counts);
        }
        let thresholds = all.measures().map(|total| total.div_ceil(one_in).max(1));
        let is_small = |counts: &C| {
            let mut with_thresholds = counts.measures().into_iter().zip(thresholds);
            with_thresholds.all(|(measure, threshold)| measure < threshold)
        };
        // Start with the deepest rows, so that a parent's size is tested only after its small
        // children were added to it.
        for depth in (1..=DEPTH_MAX).rev() {
            let small =
                self.rows.extract_if(|group, counts| is_small(counts) && group.depth() == depth);
            for (group, counts) in small.collect::<Vec<_>>() {
                let parent = group.parent().expect("its depth is above 0");
                self.rows.entry(parent).or_default().add(&counts);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    impl Counts for [u64; 3] {
        fn add(&mut self, other: &Self) {
            for (sum, more) in self.iter_mut().zip(other) {
                *sum += more;
            }
        }

        fn measures(&self) -> [u64; 3] {
            *self
        }
    }

    #[test]
    fn large_groups_are_found_among_many_small_ones() {
        let mut tally = Tally::new(128);
        let mut random = SmallRng::seed_from_u64(1);
        for number in 0..50_000 {
            let id: u64 = random.random();
            let (key, counts) = match number % 10 {
                0 => ("/hot/a/key".to_owned(), [1, 0, 0]),
                1 => ("/watched/key".to_owned(), [0, 0, 1]),
                2..5 => (format!("/sessions/{id}/state"), [1, 1, 0]),
                _ => (format!("/{id}/key"), [1, 1, 0]),
            };
            let row: &mut [u64; 3] = tally.row(KeyPrefix::of(key.as_bytes()));
            row.add(&counts);
            assert!(tally.rows.len() <= 128);
        }
        let report = tally.into_report();
        let names: Vec<String> = report.iter().map(|(prefix, _)| prefix.to_string()).collect();
        assert_eq!(names, ["", "/sessions/", "/hot/a/", "/watched/"]);
        let counts: Vec<u64> = report.iter().map(|(_, counts)| counts[0]).collect();
        assert_eq!(counts, [25_000, 15_000, 5000, 0]);
    }
}
