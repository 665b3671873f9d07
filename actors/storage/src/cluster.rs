//! The part of the state machine outside the key-value store: members, alarms, cluster version,
//! users, and the keys of the v2 API. This state changes only in log order, by the same rules on
//! every member.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use aws_lc_rs::digest::{Context, SHA1_FOR_LEGACY_USE_ONLY};
use castd_proto::etcdserverpb::{AlarmType, V2Request};
use raft::eraftpb::ConfState;

use crate::auth::AuthState;
use crate::mixed::PeerRules;
use crate::v2::{Event, V2Error, V2Store};
use crate::{ClusterId, Error, EtcdVersion, LogIndex, MemberId};

/// A member of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, bincode::Encode, bincode::Decode)]
pub struct MemberInfo {
    /// The member's id.
    pub id: MemberId,
    /// The member's name. For a member that was added later, empty until the member has started
    /// once.
    pub name: String,
    /// The member's peer URLs.
    pub peer_urls: Vec<String>,
    /// The member's client URLs; empty until the member has started once.
    pub client_urls: Vec<String>,
    /// Whether the member is listed as a learner, which has no vote. See also
    /// [`ClusterState::unlisted_learners`].
    pub is_learner: bool,
}

impl MemberInfo {
    /// Whether the member has started at least once.
    pub fn is_started(&self) -> bool {
        !self.name.is_empty()
    }
}

/// A change of the cluster's members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MemberChange {
    /// Adds a voter or a learner.
    Add {
        /// The new member.
        member: MemberInfo,
        /// The maximum number of learners, including the new member; 0 is unlimited. The limit
        /// comes from the proposer's configuration. It is part of the change, so that all members
        /// decide alike even if their configurations differ.
        max_learners: u32,
    },
    /// Makes a learner a voter.
    Promote {
        /// The id of the learner to promote.
        id: MemberId,
    },
    /// Removes a member.
    Remove {
        /// The id of the member to remove.
        id: MemberId,
    },
    /// Changes a member's peer URLs.
    Update {
        /// The id of the member to update.
        id: MemberId,
        /// The member's new peer URLs.
        peer_urls: Vec<String>,
    },
}

impl MemberChange {
    /// The amount by which this change advances the index of the v2 API. The amounts match etcd,
    /// which records membership changes in its v2 store.
    pub fn v2_changes(&self) -> u32 {
        if matches!(self, Self::Remove { .. }) { 2 } else { 1 }
    }

    /// The id of the member that is added or changed.
    pub fn member_id(&self) -> MemberId {
        match self {
            Self::Add { member, .. } => member.id,
            Self::Promote { id } | Self::Remove { id } | Self::Update { id, .. } => *id,
        }
    }
}

/// An alarm that a member has raised. Alarms sort by type, and then by member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, bincode::Encode, bincode::Decode)]
pub struct Alarm {
    /// The [`AlarmType`], as its protobuf number.
    pub kind: i32,
    /// The member that raised the alarm.
    pub member_id: MemberId,
}

/// Members, alarms, cluster version and users.
#[derive(Clone, Debug, Default, PartialEq, Eq, bincode::Encode, bincode::Decode)]
pub struct ClusterState {
    /// The members by id.
    pub members: BTreeMap<MemberId, MemberInfo>,
    /// Ids of removed members, which are never used again.
    pub removed: BTreeSet<MemberId>,
    /// The active alarms.
    pub alarms: BTreeSet<Alarm>,
    /// The cluster version, such as `3.7.0`; `None` until the leader has set it.
    pub version: Option<String>,
    /// Users and roles.
    pub auth: AuthState,
    /// The keys of the v2 API.
    pub v2: SeparatelyEncoded<Arc<V2Store>>,
    /// The target version of the downgrade in progress, if there is one.
    pub downgrade: SeparatelyEncoded<Option<EtcdVersion>>,
    /// Members that are learners in raft, but that the member list does not show as learners. This
    /// happens when `member update` in an older etcd release clears their `is_learner` flag. As in
    /// etcd, they have no vote, cannot be promoted, and do not count against the limit of learners.
    pub unlisted_learners: SeparatelyEncoded<BTreeSet<MemberId>>,
    /// Rules for applying log entries. The rules depend on which etcd releases the peers run.
    pub peer_rules: SeparatelyEncoded<PeerRules>,
    /// Alarm types that `alarm list` still shows, but that no longer block writes. This imitates a
    /// quirk of etcd 3.5; see [`PeerRules::is_beside_3_5`].
    pub lifted_alarms: SeparatelyEncoded<BTreeSet<i32>>,
}

/// Wraps a field of [`ClusterState`] so that bincode skips it. `StoreMeta::to_bytes` saves such a
/// field separately. It either appends the field after all other fields, or encodes it as reserved
/// ids in the set of removed members (see `marks.rs`).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SeparatelyEncoded<T>(pub T);

impl<T> bincode::Encode for SeparatelyEncoded<T> {
    /// Writes nothing, because the wrapped field is saved separately.
    fn encode<E: bincode::enc::Encoder>(
        &self,
        _: &mut E,
    ) -> Result<(), bincode::error::EncodeError> {
        Ok(())
    }
}

impl<C, T: Default> bincode::Decode<C> for SeparatelyEncoded<T> {
    /// Reads nothing and returns the default, because the wrapped field is saved separately.
    fn decode<D: bincode::de::Decoder<Context = C>>(
        _: &mut D,
    ) -> Result<Self, bincode::error::DecodeError> {
        Ok(Self::default())
    }
}

impl<'de, C, T: Default> bincode::BorrowDecode<'de, C> for SeparatelyEncoded<T> {
    /// Reads nothing and returns the default, because the wrapped field is saved separately.
    fn borrow_decode<D: bincode::de::BorrowDecoder<'de, Context = C>>(
        _: &mut D,
    ) -> Result<Self, bincode::error::DecodeError> {
        Ok(Self::default())
    }
}

impl ClusterState {
    /// Whether both states have the same members, alarms, users and v2 keys. What members announce
    /// by themselves at each start does not count: names, client URLs and versions.
    pub fn has_same_data(&self, other: &Self) -> bool {
        let is_same_member = |(own, other): (&MemberInfo, &MemberInfo)| {
            own.id == other.id
                && own.peer_urls == other.peer_urls
                && own.is_learner == other.is_learner
        };
        self.members.len() == other.members.len()
            && self.members.values().zip(other.members.values()).all(is_same_member)
            && self.alarms == other.alarms
            && self.auth == other.auth
            && self.v2 == other.v2
    }

    /// The members as a raft configuration.
    pub fn conf_state(&self) -> ConfState {
        let mut conf_state = ConfState::default();
        for member in self.members.values() {
            if self.has_vote(member) {
                conf_state.voters.push(member.id.get());
            } else {
                conf_state.learners.push(member.id.get());
            }
        }
        conf_state
    }

    fn has_vote(&self, member: &MemberInfo) -> bool {
        !member.is_learner && !self.unlisted_learners.0.contains(&member.id)
    }

    /// Whether the voters and learners in `raft` are exactly the members of this state.
    pub(crate) fn has_members_of(&self, raft: &ConfState) -> bool {
        let raft_ids = raft.voters.iter().chain(&raft.learners).copied();
        let in_raft: BTreeSet<MemberId> = raft_ids.map(MemberId::new).collect();
        in_raft.iter().eq(self.members.keys())
    }

    /// Recomputes [`Self::unlisted_learners`] from raft's configuration: they are the members that
    /// are learners in `raft`, but whose `is_learner` flag is not set.
    pub(crate) fn follow_raft(&mut self, raft: &ConfState) {
        let is_unlisted =
            |id: &MemberId| self.members.get(id).is_some_and(|member| !member.is_learner);
        let learners = raft.learners.iter().copied().map(MemberId::new);
        self.unlisted_learners.0 = learners.filter(is_unlisted).collect();
    }

    /// Clears a learner's `is_learner` flag without giving it a vote; see
    /// [`Self::unlisted_learners`]. Does nothing if `id` is not a listed learner.
    pub(crate) fn unlist_learner(&mut self, id: MemberId) {
        if let Some(member) = self.members.get_mut(&id)
            && member.is_learner
        {
            member.is_learner = false;
            self.unlisted_learners.0.insert(id);
        }
    }

    /// Whether the cluster version is `version` or newer. False while the cluster version is
    /// unknown.
    pub fn is_at_least(&self, version: EtcdVersion) -> bool {
        self.minor_version() >= Some(version)
    }

    /// The cluster version; `None` until all initial members have reported their versions.
    pub fn minor_version(&self) -> Option<EtcdVersion> {
        self.version.as_deref()?.parse().ok()
    }

    /// Whether the alarm is active for any member.
    pub fn has_alarm(&self, alarm: AlarmType) -> bool {
        self.alarms.iter().any(|active| active.kind == alarm as i32)
    }

    /// Whether the alarm is active and currently blocks writes.
    pub fn enforces_alarm(&self, alarm: AlarmType) -> bool {
        self.has_alarm(alarm) && !self.lifted_alarms.0.contains(&(alarm as i32))
    }

    /// Raises or disarms an alarm. Returns whether the set of active alarms has changed.
    pub fn set_alarm(&mut self, alarm: Alarm, is_active: bool) -> bool {
        let is_changed =
            if is_active { self.alarms.insert(alarm) } else { self.alarms.remove(&alarm) };
        let alarms_of_type = self.alarms.iter().filter(|active| active.kind == alarm.kind).count();
        let is_first_raised = is_changed && is_active && alarms_of_type == 1;
        let is_last_disarmed = is_changed && !is_active && alarms_of_type == 0;
        // Imitate etcd 3.5: when the first alarm of a type is raised, or the last one is disarmed,
        // the alarms of all other types stop blocking writes.
        if (is_first_raised || is_last_disarmed) && self.peer_rules.0.is_beside_3_5 {
            let kinds = self.alarms.iter().map(|active| active.kind);
            self.lifted_alarms.0 = kinds.filter(|kind| *kind != alarm.kind).collect();
        }
        is_changed
    }

    /// Sets the rules for applying later log entries. The rules depend on which etcd releases the
    /// peers run.
    pub fn set_peer_rules(&mut self, rules: PeerRules) {
        self.peer_rules.0 = rules;
        if !rules.is_beside_3_5 {
            self.lifted_alarms.0.clear();
        }
    }

    /// The members with a vote.
    pub fn voters(&self) -> impl Iterator<Item = &MemberInfo> {
        self.members.values().filter(|member| self.has_vote(member))
    }

    /// Returns the store of the v2 API. Until the v2 store is first used, none is kept, and this
    /// function builds an empty one. As in etcd, the v2 index of that empty store does not start at
    /// 0: it counts the changes of the membership and of the cluster version so far.
    pub fn v2_store(&self) -> Arc<V2Store> {
        if self.v2.0.is_used() {
            return Arc::clone(&self.v2.0);
        }
        let starts = self.members.values().filter(|member| member.is_started()).count();
        // Each removed member may have advanced the index by up to four: one for its addition, one
        // for its start, and two for its removal. Count all four, so that a removal never lowers
        // the index.
        let member_changes = self.members.len() + 4 * self.removed.len();
        Arc::new(V2Store::new(member_changes as u64, starts as u64, self.version.is_some()))
    }

    /// Carries out a request of the v2 API.
    ///
    /// # Errors
    /// When the v2 store refuses the request. The error is the response for the client.
    pub fn apply_v2(&mut self, request: &V2Request) -> Result<Option<Arc<Event>>, V2Error> {
        if !self.v2.0.is_used() {
            self.v2.0 = self.v2_store();
        }
        if self.peer_rules.0.is_beside_3_5 {
            self.v2.0.check_as_3_5(request)?;
        }
        Arc::make_mut(&mut self.v2.0).apply(request)
    }

    /// Advances the index of the v2 API by `changes`, after the members or the cluster version have
    /// changed. Does nothing while the v2 store is unused: [`Self::v2_store`] then computes the
    /// index.
    pub fn record_in_v2(&mut self, changes: u32) {
        if self.v2.0.is_used() {
            let store = Arc::make_mut(&mut self.v2.0);
            for _ in 0..changes {
                store.record_cluster_change();
            }
        }
    }

    /// Applies a membership change. A refused change has no effect.
    ///
    /// # Errors
    /// [`Error::MemberNotFound`] if the member is unknown or was removed. For an addition or an
    /// update, [`Error::PeerUrlExists`] if another member has one of the URLs. For an addition,
    /// also [`Error::MemberExists`] or [`Error::TooManyLearners`]. For a promotion,
    /// [`Error::MemberNotLearner`]. For the removal of the last voter,
    /// [`Error::MemberNotEnoughStarted`].
    pub fn change(&mut self, change: &MemberChange) -> Result<(), Error> {
        if self.removed.contains(&change.member_id()) {
            return Err(Error::MemberNotFound);
        }
        match change {
            MemberChange::Add { member, max_learners } => self.add(member, *max_learners),
            MemberChange::Promote { id } => {
                let member = self.members.get_mut(id).ok_or(Error::MemberNotFound)?;
                if !member.is_learner {
                    return Err(Error::MemberNotLearner);
                }
                member.is_learner = false;
                Ok(())
            }
            MemberChange::Remove { id } => self.remove(*id),
            MemberChange::Update { id, peer_urls } => {
                if !self.members.contains_key(id) {
                    return Err(Error::MemberNotFound);
                }
                self.check_urls(*id, peer_urls)?;
                if let Some(member) = self.members.get_mut(id) {
                    member.peer_urls.clone_from(peer_urls);
                }
                Ok(())
            }
        }
    }

    /// Applies the membership change in the log entry at `index`.
    ///
    /// # Errors
    /// When the change is refused. [`Self::change`] lists the errors.
    pub fn apply_change(&mut self, index: LogIndex, change: &MemberChange) -> Result<(), Error> {
        if index == LogIndex::new(1) {
            // A log that etcd created begins with one entry for each initial member. A member that
            // joins the cluster has already fetched the member list from its peers. Discard that
            // list, so that replaying the entries can rebuild it.
            self.members.clear();
            // Restart the v2 index, counting only the member that this entry adds.
            let members = 1;
            let starts = 0;
            let has_version = false;
            self.v2.0 = Arc::new(V2Store::new(members, starts, has_version));
            return self.change(change);
        }
        self.change(change)?;
        self.record_in_v2(change.v2_changes());
        Ok(())
    }

    /// Adds a member. A `max_learners` of 0 means that the number of learners is unlimited.
    fn add(&mut self, member: &MemberInfo, max_learners: u32) -> Result<(), Error> {
        if self.members.contains_key(&member.id) {
            return Err(Error::MemberExists);
        }
        self.check_urls(member.id, &member.peer_urls)?;
        let learners = self.members.values().filter(|member| member.is_learner).count();
        let limit = usize::try_from(max_learners).unwrap_or(usize::MAX);
        let is_limit_reached = limit > 0 && learners >= limit;
        if member.is_learner && is_limit_reached {
            return Err(Error::TooManyLearners);
        }
        self.members.insert(member.id, member.clone());
        Ok(())
    }

    fn remove(&mut self, id: MemberId) -> Result<(), Error> {
        if !self.members.contains_key(&id) {
            return Err(Error::MemberNotFound);
        }
        // Refuse to remove the last voter, because raft needs at least one.
        let has_other_voter = self.voters().any(|member| member.id != id);
        if !has_other_voter {
            return Err(Error::MemberNotEnoughStarted);
        }
        self.members.remove(&id);
        self.unlisted_learners.0.remove(&id);
        self.removed.insert(id);
        Ok(())
    }

    /// Checks that no other member has one of the URLs.
    fn check_urls(&self, id: MemberId, urls: &[String]) -> Result<(), Error> {
        let mut others = self.members.values().filter(|member| member.id != id);
        let taken = others.any(|other| other.peer_urls.iter().any(|url| urls.contains(url)));
        if taken { Err(Error::PeerUrlExists) } else { Ok(()) }
    }

    /// Whether a voter may be added: the started voters must be a quorum of all voters, including
    /// the new voter.
    pub fn may_add_voter(&self) -> bool {
        let VoterCounts { voters, started } = self.voter_counts();
        // Exception: a cluster with one voter, as after a restore from a backup, may add a second
        // voter. It could not grow otherwise.
        (voters == 1 && started == 1) || started >= quorum(voters + 1)
    }

    /// Whether the voter `id` may be removed: a quorum of the remaining voters must have started.
    pub fn may_remove_voter(&self, id: MemberId) -> bool {
        let others = || self.voters().filter(|member| member.id != id);
        let started = others().filter(|member| member.is_started()).count();
        started >= quorum(others().count())
    }

    /// Whether a learner may be promoted: a quorum of the voters must have started, counting the
    /// learner as a started voter.
    pub fn may_promote(&self) -> bool {
        let VoterCounts { voters, started } = self.voter_counts();
        started + 1 >= quorum(voters + 1)
    }

    fn voter_counts(&self) -> VoterCounts {
        let voters = self.voters().count();
        let started = self.voters().filter(|member| member.is_started()).count();
        VoterCounts { voters, started }
    }
}

struct VoterCounts {
    /// Number of members with a vote.
    voters: usize,
    /// Number of voters that have started at least once.
    started: usize,
}

/// The smallest number of votes that is a majority of `voters`.
pub fn quorum(voters: usize) -> usize {
    voters / 2 + 1
}

/// Computes a member's id as etcd does: it hashes the sorted peer URLs and `salt` with SHA-1, and
/// takes the first 8 bytes. The salt is the cluster token for initial members, and the decimal Unix
/// time in seconds for members that are added later.
pub fn member_id<'a>(peer_urls: impl IntoIterator<Item = &'a str>, salt: &str) -> MemberId {
    let mut urls: Vec<&str> = peer_urls.into_iter().collect();
    urls.sort_unstable();
    let mut hash = Context::new(&SHA1_FOR_LEGACY_USE_ONLY);
    for url in urls {
        hash.update(url.as_bytes());
    }
    hash.update(salt.as_bytes());
    MemberId::new(first_8_bytes(hash))
}

/// Computes a cluster's id: hashes the sorted ids of the initial members with SHA-1, and takes the
/// first 8 bytes.
pub fn cluster_id(members: impl IntoIterator<Item = MemberId>) -> ClusterId {
    let mut ids: Vec<MemberId> = members.into_iter().collect();
    ids.sort_unstable();
    let mut hash = Context::new(&SHA1_FOR_LEGACY_USE_ONLY);
    for id in ids {
        hash.update(&id.get().to_be_bytes());
    }
    ClusterId::new(first_8_bytes(hash))
}

/// Finishes the hash, and returns the first 8 bytes of the digest as a big-endian number.
fn first_8_bytes(hash: Context) -> u64 {
    let digest = hash.finish();
    let (head, _) = digest.as_ref().split_first_chunk::<8>().expect("20 bytes are at least 8");
    u64::from_be_bytes(*head)
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn id(number: u64) -> MemberId {
        MemberId::new(number)
    }

    /// A cluster of started voters with the ids 1 to `voters`. Each has the peer URL `http://<id>`.
    fn cluster(voters: u64) -> ClusterState {
        let member = |number: u64| MemberInfo {
            id: id(number),
            name: number.to_string(),
            peer_urls: vec![format!("http://{number}")],
            ..MemberInfo::default()
        };
        let members = (1..=voters).map(|number| (id(number), member(number))).collect();
        ClusterState { members, ..ClusterState::default() }
    }

    fn add(number: u64, url: &str, is_learner: bool) -> MemberChange {
        let peer_urls = vec![url.to_owned()];
        let member = MemberInfo { id: id(number), peer_urls, is_learner, ..MemberInfo::default() };
        MemberChange::Add { member, max_learners: 1 }
    }

    #[test]
    fn member_is_added_promoted_and_removed() {
        let mut state = cluster(1);
        state.change(&add(2, "http://2", true)).unwrap();
        assert!(state.members[&id(2)].is_learner && !state.members[&id(2)].is_started());
        state.change(&MemberChange::Promote { id: id(2) }).unwrap();
        assert!(!state.members[&id(2)].is_learner);
        state.change(&MemberChange::Remove { id: id(1) }).unwrap();
        assert_eq!((state.members.len(), state.removed.contains(&id(1))), (1, true));
    }

    #[test]
    fn refused_change_has_no_effect() {
        let mut state = cluster(2);
        state.change(&add(3, "http://3", true)).unwrap();
        state.change(&MemberChange::Remove { id: id(2) }).unwrap();
        let before = state.clone();
        let cases = [
            (add(1, "http://9", false), Error::MemberExists),
            (add(2, "http://9", false), Error::MemberNotFound),
            (add(9, "http://1", false), Error::PeerUrlExists),
            (add(9, "http://9", true), Error::TooManyLearners),
            (MemberChange::Promote { id: id(1) }, Error::MemberNotLearner),
            (MemberChange::Promote { id: id(9) }, Error::MemberNotFound),
            (MemberChange::Remove { id: id(9) }, Error::MemberNotFound),
            (MemberChange::Remove { id: id(2) }, Error::MemberNotFound),
            (MemberChange::Remove { id: id(1) }, Error::MemberNotEnoughStarted),
        ];
        for (change, error) in cases {
            assert_eq!(state.change(&change), Err(error), "{change:?}");
        }
        assert_eq!(state, before);
        let mut second = add(4, "http://4", true);
        if let MemberChange::Add { max_learners, .. } = &mut second {
            *max_learners = 2;
        }
        state.change(&second).unwrap();
    }

    #[test]
    fn peer_url_belongs_to_one_member() {
        let mut state = cluster(2);
        let urls = |number, url: &str| MemberChange::Update {
            id: id(number),
            peer_urls: vec![url.to_owned(), "http://new".to_owned()],
        };
        assert_eq!(state.change(&urls(2, "http://1")), Err(Error::PeerUrlExists));
        assert_eq!(state.change(&urls(7, "http://7")), Err(Error::MemberNotFound));
        state.change(&urls(2, "http://2")).unwrap();
        assert_eq!(state.members[&id(2)].peer_urls, ["http://2", "http://new"]);
    }

    #[test]
    fn strict_checks_count_started_voters() {
        let mut state = cluster(1);
        assert!(state.may_add_voter() && !state.may_remove_voter(id(1)));
        state.change(&add(2, "http://2", false)).unwrap();
        // Only 1 of the 2 voters has started. With a third voter, the quorum would be 2.
        assert!(
            !state.may_add_voter()
                && state.may_remove_voter(id(2))
                && !state.may_remove_voter(id(1))
        );
        assert!(state.may_promote());
        state.change(&add(3, "http://3", false)).unwrap();
        assert!(!state.may_promote());
        let three = cluster(3);
        assert!(three.may_add_voter() && three.may_remove_voter(id(1)) && three.may_promote());
    }

    /// etcd prints these ids when it runs with its default flags.
    #[test]
    fn default_member_has_same_ids_as_in_etcd() {
        let id = member_id(["http://localhost:2380"], "etcd-cluster");
        assert_eq!(id.to_string(), "8e9e05c52164694d");
        assert_eq!(format!("{}", cluster_id([id])), "cdf818194e3a8c32");
    }

    #[test]
    fn member_id_does_not_depend_on_url_order() {
        let one = member_id(["http://a:1", "http://b:2"], "t");
        assert_eq!(one, member_id(["http://b:2", "http://a:1"], "t"));
        assert_ne!(one, member_id(["http://a:1", "http://b:2"], "u"));
    }
}
