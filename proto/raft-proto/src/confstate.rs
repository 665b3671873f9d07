//! Helpers of `ConfState` and `Snapshot` that the raft crate needs.

use std::collections::BTreeSet;

use crate::eraftpb::{ConfState, Snapshot};

impl Snapshot {
    /// Whether this snapshot covers no entry. raft uses it as "no snapshot".
    pub fn is_empty(&self) -> bool {
        self.get_metadata().index == 0
    }
}

/// Creates a configuration that is not joint from voters and learners.
impl<V, L> From<(V, L)> for ConfState
where
    V: IntoIterator<Item = u64>,
    L: IntoIterator<Item = u64>,
{
    fn from((voters, learners): (V, L)) -> Self {
        Self {
            voters: voters.into_iter().collect(),
            learners: learners.into_iter().collect(),
            ..Self::default()
        }
    }
}

/// Whether two configurations are equal, regardless of the order of members.
#[must_use]
pub fn conf_state_eq(left: &ConfState, right: &ConfState) -> bool {
    normalized(left) == normalized(right)
}

/// The set of members in each role, and `auto_leave`.
fn normalized(state: &ConfState) -> ([BTreeSet<u64>; 4], bool) {
    let ConfState { voters, learners, voters_outgoing, learners_next, auto_leave } = state;
    let roles = [voters, learners, voters_outgoing, learners_next];
    (roles.map(|ids| ids.iter().copied().collect()), *auto_leave)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::eraftpb::SnapshotMetadata;

    #[test]
    fn configurations_are_compared_by_role_but_not_by_order() {
        let state = ConfState::from((vec![1, 2, 3], vec![4]));
        assert!(conf_state_eq(&state, &ConfState::from((vec![3, 1, 2], vec![4]))));
        assert!(!conf_state_eq(&state, &ConfState::from((vec![1, 2], vec![3, 4]))));
        assert!(!conf_state_eq(&state, &ConfState { auto_leave: true, ..state.clone() }));
        assert!(!conf_state_eq(&state, &ConfState { voters_outgoing: vec![1], ..state.clone() }));
        assert!(!conf_state_eq(&state, &ConfState { learners_next: vec![1], ..state.clone() }));
    }

    #[test]
    fn snapshot_is_empty_until_it_covers_an_entry() {
        assert!(Snapshot::default().is_empty());
        let metadata = SnapshotMetadata { index: 1, ..Default::default() };
        assert!(!Snapshot { metadata: Some(metadata), ..Default::default() }.is_empty());
    }
}
