//! What the raft crate asks about a membership change. Its calls dictate the public names and
//! signatures.

use std::borrow::Cow;

use crate::eraftpb::{
    ConfChange, ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2,
};

/// What a change does to the set of quorums.
enum Effect {
    /// Replaces the configuration at once.
    Direct,
    /// Requires a quorum of both the old and the new voters from now on.
    BeginJoint { ends_by_itself: bool },
    /// Drops the quorum of the old voters.
    EndJoint,
}

impl ConfChangeV2 {
    fn effect(&self) -> Effect {
        match (self.transition(), self.changes.as_slice()) {
            (ConfChangeTransition::Auto, []) => Effect::EndJoint,
            (ConfChangeTransition::Auto, [_]) => Effect::Direct,
            (transition, _) => {
                Effect::BeginJoint { ends_by_itself: transition != ConfChangeTransition::Explicit }
            }
        }
    }

    /// If this change begins a joint configuration: whether raft ends it without a proposal.
    pub fn enter_joint(&self) -> Option<bool> {
        match self.effect() {
            Effect::BeginJoint { ends_by_itself } => Some(ends_by_itself),
            Effect::Direct | Effect::EndJoint => None,
        }
    }

    /// Whether this change ends a joint configuration.
    pub fn leave_joint(&self) -> bool {
        matches!(self.effect(), Effect::EndJoint)
    }
}

/// A message that raft accepts as a membership change.
pub trait ConfChangeI {
    /// The steps that raft applies.
    fn as_v2(&self) -> Cow<'_, ConfChangeV2>;

    /// The data of an `EntryConfChange`. Without it raft logs an `EntryConfChangeV2`.
    fn as_v1(&self) -> Option<&ConfChange> {
        None
    }

    /// [`ConfChangeI::as_v2`] as an owned message.
    fn into_v2(self) -> ConfChangeV2
    where
        Self: Sized,
    {
        self.as_v2().into_owned()
    }
}

impl ConfChangeI for ConfChangeV2 {
    fn as_v2(&self) -> Cow<'_, ConfChangeV2> {
        Cow::Borrowed(self)
    }
}

impl ConfChangeI for ConfChange {
    fn as_v2(&self) -> Cow<'_, ConfChangeV2> {
        Cow::Owned(ConfChangeV2 {
            transition: ConfChangeTransition::Auto.into(),
            changes: vec![new_conf_change_single(self.node_id, self.change_type())],
            context: self.context.clone(),
        })
    }

    fn as_v1(&self) -> Option<&ConfChange> {
        Some(self)
    }
}

/// Creates one step of a membership change.
pub fn new_conf_change_single(node_id: u64, change_type: ConfChangeType) -> ConfChangeSingle {
    ConfChangeSingle { change_type: change_type.into(), node_id }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(transition: ConfChangeTransition, steps: u64) -> ConfChangeV2 {
        let step = |id| new_conf_change_single(id, ConfChangeType::AddNode);
        ConfChangeV2 {
            transition: transition.into(),
            changes: (1..=steps).map(step).collect(),
            ..Default::default()
        }
    }

    #[test]
    fn change_is_joint_when_it_has_several_steps() {
        assert_eq!(change(ConfChangeTransition::Auto, 1).enter_joint(), None);
        assert_eq!(change(ConfChangeTransition::Auto, 2).enter_joint(), Some(true));
        assert_eq!(change(ConfChangeTransition::Implicit, 1).enter_joint(), Some(true));
        assert_eq!(change(ConfChangeTransition::Explicit, 2).enter_joint(), Some(false));
    }

    #[test]
    fn only_empty_automatic_change_leaves_joint_configuration() {
        assert!(change(ConfChangeTransition::Auto, 0).leave_joint());
        assert!(!change(ConfChangeTransition::Auto, 1).leave_joint());
        assert!(!change(ConfChangeTransition::Explicit, 0).leave_joint());
    }

    #[test]
    fn version_1_converts_to_one_step_and_keeps_context() {
        let mut old = ConfChange { id: 9, node_id: 4, context: "ctx".into(), ..Default::default() };
        old.set_change_type(ConfChangeType::AddLearnerNode);
        assert_eq!(old.as_v1(), Some(&old));
        let new = old.as_v2().into_owned();
        let step = new_conf_change_single(4, ConfChangeType::AddLearnerNode);
        assert_eq!(new.changes, vec![step]);
        assert_eq!(new.context, "ctx");
        assert_eq!(new.as_v1(), None);
        assert_eq!(old.into_v2(), new);
    }
}
