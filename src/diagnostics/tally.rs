//! Finds the largest of any number of clients or prefixes in fixed memory.
//!
//! When a table is full, each small row is added to its parent: a connection to its host, a prefix
//! to the next shorter prefix. Sums stay exact, and many small rows with the same parent still show
//! as one large row.

use std::collections::HashMap;
use std::hash::Hash;

use castd_actors::prefix::KeyPrefix;

/// The highest [`Group::depth`].
const DEPTH_MAX: usize = 3;

/// A row is reported if one of its measures is at least the total divided by this number.
const REPORTED_ONE_IN: u64 = 25;

/// The key of a row.
pub(super) trait Group: Clone + Eq + Hash {
    /// The next larger group, which has a lower depth; `None` for the group of everything.
    fn parent(&self) -> Option<Self>;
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

/// The value of a row.
pub(super) trait Counts: Default {
    fn add(&mut self, other: &Self);
    /// The counters that decide whether a row is large. A report is sorted by the first counter.
    fn measures(&self) -> [u64; 3];
}

/// A table with a limited number of rows.
#[derive(Debug)]
pub(super) struct Tally<G, C> {
    rows: HashMap<G, C, foldhash::fast::RandomState>,
    rows_max: usize,
}

impl<G: Group, C: Counts> Tally<G, C> {
    pub(super) fn new(rows_max: usize) -> Self {
        Self { rows: HashMap::default(), rows_max }
    }

    /// The counts of a group. Inserts the row if it is missing.
    pub(super) fn row(&mut self, group: G) -> &mut C {
        if self.rows.len() >= self.rows_max {
            // At most a quarter of the rows can be large in each of the three measures.
            self.merge_small_rows(self.rows_max as u64 / 4);
        }
        self.rows.entry(group).or_default()
    }

    pub(super) fn add_all(&mut self, other: &Self) {
        for (group, counts) in &other.rows {
            self.row(group.clone()).add(counts);
        }
    }

    /// The large rows, the largest first.
    pub(super) fn into_report(mut self) -> Vec<(G, C)> {
        self.merge_small_rows(REPORTED_ONE_IN);
        let mut rows: Vec<(G, C)> = self.rows.into_iter().collect();
        rows.sort_by_key(|(_, counts)| std::cmp::Reverse(counts.measures()));
        rows
    }

    /// Merges a row into its parent if each of its measures is below 1/`one_in` of the total.
    fn merge_small_rows(&mut self, one_in: u64) {
        let mut all = C::default();
        for counts in self.rows.values() {
            all.add(counts);
        }
        let least = all.measures().map(|total| total.div_ceil(one_in).max(1));
        let is_small = |counts: &C| counts.measures().iter().zip(least).all(|(it, min)| *it < min);
        for depth in (1..=DEPTH_MAX).rev() {
            let small = self.rows.extract_if(|group, it| is_small(it) && group.depth() == depth);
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
    use rand::{Rng, SeedableRng};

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
