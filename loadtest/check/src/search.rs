//! Searches for a linearization with the algorithm of Wing and Gong, and Lowe's cache of visited
//! states.

use std::collections::HashSet;
use std::hash::Hash;

/// The sequential specification of an object.
pub(super) trait Model {
    type State: Clone + Eq + Hash;
    /// An operation with its response.
    type Operation;

    fn initial(&self) -> Self::State;

    /// The state after an operation, or `None` if its response is impossible in this state.
    fn step(&self, state: &Self::State, operation: &Self::Operation) -> Option<Self::State>;
}

/// An operation and when it was pending. Without a response it may take effect at any time after
/// its start, or never.
#[derive(Debug, Clone, Copy)]
pub(super) struct Interval<O> {
    pub(super) called: u64,
    pub(super) returned: Option<u64>,
    pub(super) operation: O,
}

/// The result of a search.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Verdict {
    /// There is an order that explains all responses.
    Linearizable,
    /// There is no such order.
    Violation {
        /// The longest linearization of a part of the history: indices, in order.
        explained: Vec<usize>,
        /// The first operation that cannot follow it, but has returned.
        stuck: usize,
    },
    /// The search took too many steps.
    Undecided,
}

/// Marks the end of the linked list.
const END: usize = usize::MAX;

/// Calls and returns in the order of time, as a linked list from which an operation can be
/// removed and restored in constant time.
struct Timeline {
    /// The operation of each entry, and whether the entry is its call.
    entries: Vec<(usize, bool)>,
    next: Vec<usize>,
    previous: Vec<usize>,
    /// The entries of the call and the return of each operation.
    calls: Vec<usize>,
    returns: Vec<usize>,
    first: usize,
}

impl Timeline {
    fn new<O>(history: &[Interval<O>]) -> Self {
        let mut order: Vec<(u64, bool, usize)> = Vec::with_capacity(history.len() * 2);
        for (index, interval) in history.iter().enumerate() {
            // Of a call and a return at the same time, the call is first, as the two overlap.
            order.push((interval.called, false, index));
            order.extend(interval.returned.map(|returned| (returned, true, index)));
        }
        order.sort_unstable();
        let count = order.len();
        let mut timeline = Self {
            entries: order.iter().map(|(_, is_return, index)| (*index, !is_return)).collect(),
            next: (1..=count).map(|next| if next == count { END } else { next }).collect(),
            previous: (0..count).map(|entry| entry.checked_sub(1).unwrap_or(END)).collect(),
            calls: vec![END; history.len()],
            returns: vec![END; history.len()],
            first: if count == 0 { END } else { 0 },
        };
        for (entry, (operation, is_call)) in timeline.entries.iter().enumerate() {
            let entries = if *is_call { &mut timeline.calls } else { &mut timeline.returns };
            entries[*operation] = entry;
        }
        timeline
    }

    fn remove(&mut self, operation: usize) {
        self.unlink(self.calls[operation]);
        self.unlink(self.returns[operation]);
    }

    /// Undoes the latest [`Timeline::remove`].
    fn restore(&mut self, operation: usize) {
        self.relink(self.returns[operation]);
        self.relink(self.calls[operation]);
    }

    fn unlink(&mut self, entry: usize) {
        if entry == END {
            return;
        }
        let before = self.previous[entry];
        let after = self.next[entry];
        self.join(before, after);
    }

    fn relink(&mut self, entry: usize) {
        if entry == END {
            return;
        }
        let before = self.previous[entry];
        let after = self.next[entry];
        match before {
            END => self.first = entry,
            before => self.next[before] = entry,
        }
        if after != END {
            self.previous[after] = entry;
        }
    }

    fn join(&mut self, before: usize, after: usize) {
        match before {
            END => self.first = after,
            before => self.next[before] = after,
        }
        if after != END {
            self.previous[after] = before;
        }
    }
}

/// A set of operations as a bitmap. In a search, early operations are all in the set and late
/// ones are not, so the words in between identify it.
struct OperationSet {
    bits: Vec<u64>,
    /// Number of full words at the start.
    full: usize,
    /// The index after the last word that is not empty.
    empty: usize,
}

impl OperationSet {
    fn new(count: usize) -> Self {
        Self { bits: vec![0; count.div_ceil(64)], full: 0, empty: 0 }
    }

    fn flip(&mut self, operation: usize) {
        let word = operation / 64;
        self.bits[word] ^= 1 << (operation % 64);
        self.full = self.full.min(word);
        self.empty = self.empty.max(word + 1);
        while self.bits.get(self.full) == Some(&u64::MAX) {
            self.full += 1;
        }
        while self.empty > self.full && self.bits[self.empty - 1] == 0 {
            self.empty -= 1;
        }
    }

    /// Identifies the set among all sets of a search.
    fn key(&self) -> SetKey {
        (self.full, self.bits[self.full..self.empty.max(self.full)].into())
    }
}

/// The number of full words at the start, and the words after them up to the last that is not
/// empty.
type SetKey = (usize, Box<[u64]>);

/// Searches for a linearization in at most `steps_max` steps of the model. It needs little memory
/// if the operations take effect about in the order of their calls.
pub(super) fn search<M: Model>(
    model: &M,
    history: &[Interval<M::Operation>],
    steps_max: usize,
) -> Verdict {
    Search {
        model,
        history,
        timeline: Timeline::new(history),
        state: model.initial(),
        linearized: OperationSet::new(history.len()),
        tried: HashSet::new(),
        stack: Vec::new(),
        longest: (Vec::new(), END),
        shared_len: 0,
        steps_left: steps_max,
    }
    .run()
}

struct Search<'a, M: Model> {
    model: &'a M,
    history: &'a [Interval<M::Operation>],
    timeline: Timeline,
    state: M::State,
    linearized: OperationSet,
    /// Visited sets of linearized operations, with the resulting states.
    tried: HashSet<(SetKey, M::State)>,
    /// The linearized operations in order, each with the state before it.
    stack: Vec<(usize, M::State)>,
    /// The longest linearization so far, and the operation that could not follow it.
    longest: (Vec<usize>, usize),
    /// Number of its first operations that are still on the stack.
    shared_len: usize,
    steps_left: usize,
}

impl<M: Model> Search<'_, M> {
    fn run(mut self) -> Verdict {
        let mut entry = self.timeline.first;
        // At the end of the list, only operations without a return are left.
        while entry != END {
            let (operation, is_call) = self.timeline.entries[entry];
            if is_call {
                if self.steps_left == 0 {
                    return Verdict::Undecided;
                }
                self.steps_left -= 1;
                entry = if self.linearize(operation) {
                    self.timeline.first
                } else {
                    self.timeline.next[entry]
                };
                continue;
            }
            self.record_longest(operation);
            match self.backtrack() {
                Some(call) => entry = self.timeline.next[call],
                None => {
                    let (explained, stuck) = self.longest;
                    return Verdict::Violation { explained, stuck };
                }
            }
        }
        Verdict::Linearizable
    }

    /// Appends an operation to the linearization, if its response is possible and the result new.
    fn linearize(&mut self, operation: usize) -> bool {
        let step = self.model.step(&self.state, &self.history[operation].operation);
        let Some(state) = step else { return false };
        self.linearized.flip(operation);
        if !self.tried.insert((self.linearized.key(), state.clone())) {
            self.linearized.flip(operation);
            return false;
        }
        self.stack.push((operation, std::mem::replace(&mut self.state, state)));
        self.timeline.remove(operation);
        true
    }

    /// Undoes the last operation of the linearization. Returns the entry of its call.
    fn backtrack(&mut self) -> Option<usize> {
        let (operation, state) = self.stack.pop()?;
        self.shared_len = self.shared_len.min(self.stack.len());
        self.state = state;
        self.linearized.flip(operation);
        self.timeline.restore(operation);
        Some(self.timeline.calls[operation])
    }

    fn record_longest(&mut self, operation: usize) {
        if self.longest.1 == END || self.stack.len() > self.longest.0.len() {
            let further = self.stack[self.shared_len..].iter().map(|(index, _)| *index);
            self.longest.0.truncate(self.shared_len);
            self.longest.0.extend(further);
            self.longest.1 = operation;
            self.shared_len = self.stack.len();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A plain register: `Ok(v)` writes v, `Err(v)` reads v.
    struct Register;

    impl Model for Register {
        type State = u32;
        type Operation = Result<u32, u32>;

        fn initial(&self) -> u32 {
            0
        }

        fn step(&self, state: &u32, operation: &Result<u32, u32>) -> Option<u32> {
            match operation {
                Ok(written) => Some(*written),
                Err(read) => (read == state).then_some(*state),
            }
        }
    }

    fn at(called: u64, returned: u64, operation: Result<u32, u32>) -> Interval<Result<u32, u32>> {
        Interval { called, returned: Some(returned), operation }
    }

    fn lost(called: u64, operation: Result<u32, u32>) -> Interval<Result<u32, u32>> {
        Interval { called, returned: None, operation }
    }

    fn verdict(history: &[Interval<Result<u32, u32>>]) -> Verdict {
        search(&Register, history, 100_000)
    }

    #[test]
    fn empty_history_is_linearizable() {
        assert_eq!(verdict(&[]), Verdict::Linearizable);
    }

    #[test]
    fn read_during_write_sees_either_value() {
        let history = [at(0, 10, Ok(1)), at(1, 3, Err(0)), at(4, 6, Err(1))];
        assert_eq!(verdict(&history), Verdict::Linearizable);
        let backwards = [at(0, 10, Ok(1)), at(1, 3, Err(1)), at(4, 6, Err(0))];
        assert_eq!(verdict(&backwards), Verdict::Violation { explained: vec![0, 1], stuck: 2 });
    }

    #[test]
    fn stale_read_after_write_is_violation() {
        let history = [at(0, 1, Ok(1)), at(2, 3, Err(0))];
        assert_eq!(verdict(&history), Verdict::Violation { explained: vec![0], stuck: 1 });
    }

    #[test]
    fn call_without_response_takes_effect_late_or_never() {
        assert_eq!(verdict(&[lost(0, Ok(1)), at(5, 6, Err(0))]), Verdict::Linearizable);
        assert_eq!(
            verdict(&[lost(0, Ok(1)), at(5, 6, Err(0)), at(7, 8, Err(1))]),
            Verdict::Linearizable
        );
        assert!(matches!(
            verdict(&[lost(4, Ok(1)), at(0, 3, Err(1))]),
            Verdict::Violation { stuck: 1, .. }
        ));
    }

    #[test]
    fn search_backtracks_from_wrong_order() {
        // The order of the calls is no linearization.
        let history = [
            at(0, 9, Ok(1)),
            at(1, 9, Ok(2)),
            at(2, 9, Ok(3)),
            at(10, 11, Err(1)),
            at(3, 8, Err(2)),
        ];
        assert_eq!(verdict(&history), Verdict::Linearizable);
    }

    #[test]
    fn search_with_too_many_steps_is_undecided() {
        let mut history: Vec<_> = (0..40).map(|value| at(0, 100, Ok(value))).collect();
        history.push(at(101, 102, Err(77)));
        assert_eq!(search(&Register, &history, 10_000), Verdict::Undecided);
    }

    #[test]
    fn operation_sets_have_distinct_keys() {
        let mut linearized = OperationSet::new(200);
        let none = linearized.key();
        assert_eq!(none, (0, [].into()));
        (0..64).for_each(|operation| linearized.flip(operation));
        linearized.flip(130);
        assert_eq!(linearized.key(), (1, [0, 4].into()));
        (64..192)
            .filter(|operation| *operation != 130)
            .for_each(|operation| linearized.flip(operation));
        assert_eq!(linearized.key(), (3, [].into()));
        linearized.flip(3);
        assert_eq!(linearized.key(), (0, [u64::MAX ^ 8, u64::MAX, u64::MAX].into()));
        (0..192)
            .filter(|operation| *operation != 3)
            .for_each(|operation| linearized.flip(operation));
        assert_eq!(linearized.key(), none);
    }

    #[test]
    fn sequential_operations_take_one_step_each() {
        let history: Vec<_> =
            (0..5000).map(|n| at(u64::from(n) * 2, u64::from(n) * 2 + 1, Ok(n))).collect();
        assert_eq!(search(&Register, &history, 5000), Verdict::Linearizable);
    }
}
