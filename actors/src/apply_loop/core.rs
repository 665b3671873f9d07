//! ApplyLoop's state machine, without I/O.

use std::sync::Arc;

use castd_proto::etcdserverpb::alarm_request::AlarmAction;
use castd_proto::etcdserverpb::internal_raft_request::Op;
use castd_proto::etcdserverpb::{AlarmMember, AlarmRequest, AlarmResponse, AlarmType};
use castd_storage::auth::{Access, Caller};
use castd_storage::cluster::{Alarm, ClusterState};
use castd_storage::log_entry::{Rules, decode_request, has_put};
use castd_storage::mixed::{PeerRules, remove_outer_ranges};
use castd_storage::mvcc::{OperationKind, OperationName, Outcome};
use castd_storage::{Error, InjectedFault, LogIndex, MemberId, Term, is_injected};
use raft::eraftpb::{ConfChange, Entry, EntryType};

use super::describe::{Draft, of_membership_change};
use super::tokens::TokenChange;
use super::{auth, membership};
use crate::messages::apply_loop::{Committed, CommittedEntry};
use crate::messages::mvcc::{ApplyBatch, Operation};

/// Everything that ApplyLoop must send or publish as the result of a batch of committed entries.
#[derive(Debug)]
pub struct Plan {
    /// Operations for Mvcc.
    pub batch: ApplyBatch,
    /// The membership changes for RaftNode, in log order. They must be sent before `batch` is sent
    /// to Mvcc. A refused change has `node_id` 0.
    pub conf_changes: Vec<ConfChange>,
    /// Whether the members or their peer URLs have changed. If so, PeerTransport needs the new list
    /// of members.
    pub members_changed: bool,
    /// Changes to the table of simple tokens. They must be applied before `batch` is sent to Mvcc.
    pub token_changes: Vec<TokenChange>,
}

/// ApplyLoop's state machine. It applies committed entries to the cluster's state (members, alarms,
/// version, users).
#[derive(Debug)]
pub struct ApplyCore {
    cluster: Arc<ClusterState>,
    /// Whether operations get a description for the audit log.
    is_audited: bool,
}

impl ApplyCore {
    /// Creates the state machine from the cluster's state in a checkpoint or a snapshot.
    pub fn new(cluster: ClusterState) -> Self {
        Self { cluster: Arc::new(cluster), is_audited: false }
    }

    /// Sets whether operations get a description for the audit log.
    #[must_use]
    pub fn with_audit(self, is_audited: bool) -> Self {
        Self { is_audited, ..self }
    }

    /// Replaces the cluster's state by that of a snapshot.
    pub fn install(&mut self, cluster: ClusterState) {
        self.cluster = Arc::new(cluster);
    }

    /// The cluster's state (members, alarms, version, users) after the last applied entry.
    pub fn cluster(&self) -> Arc<ClusterState> {
        Arc::clone(&self.cluster)
    }

    /// Applies committed entries to the cluster's state. Returns what ApplyLoop must send as a
    /// result, including one batch of operations for Mvcc. Returns `None` if there are no entries.
    ///
    /// # Errors
    /// When an entry cannot be decoded. The member must stop then.
    pub fn plan(&mut self, committed: Vec<Committed>) -> Result<Option<Plan>, String> {
        let batch = ApplyBatch {
            index: LogIndex::ZERO,
            term: Term::ZERO,
            log_bytes: 0,
            cluster: self.cluster(),
            operations: Vec::new(),
        };
        let mut plan = Plan {
            batch,
            conf_changes: Vec::new(),
            members_changed: false,
            token_changes: Vec::new(),
        };
        let has_several_batches = committed.len() > 1;
        let entries = committed.into_iter().flat_map(|batch| batch.entries);
        for CommittedEntry { entry, reply } in entries {
            let index = LogIndex::new(entry.index);
            plan.batch.index = index;
            plan.batch.term = Term::new(entry.term);
            plan.batch.log_bytes += entry.data.len() as u64;
            let operation = self
                .apply_entry(entry, &mut plan)
                .map_err(|reason| format!("entry {index} cannot be read: {reason}"))?;
            if let Some(operation) = operation {
                plan.batch.operations.push(Operation { reply, ..operation });
            }
        }
        // Fault injection: swap two operations, to prove that the tests detect this bug.
        if has_several_batches
            && is_injected(InjectedFault::AppliedOutOfOrder)
            && plan.batch.operations.len() > 1
        {
            plan.batch.operations.swap(0, 1);
        }
        plan.batch.cluster = self.cluster();
        let has_entries = plan.batch.index > LogIndex::ZERO;
        Ok(has_entries.then_some(plan))
    }

    /// Applies an entry to the cluster's state. Returns the operation for Mvcc, without a reply
    /// channel. Returns `None` for an empty entry.
    fn apply_entry(&mut self, entry: Entry, plan: &mut Plan) -> Result<Option<Operation>, String> {
        if entry.data.is_empty() {
            // A new leader's first entry is empty.
            return Ok(None);
        }
        let index = LogIndex::new(entry.index);
        if entry.entry_type() != EntryType::EntryNormal {
            let change = membership::apply_change(Arc::make_mut(&mut self.cluster), &entry)?;
            plan.members_changed |= change.outcome.is_ok();
            plan.conf_changes.push(change.conf_change);
            let kind = OperationKind::Decided(change.outcome.map(|()| Outcome::Done));
            let description = (self.is_audited && change.outcome.is_ok())
                .then(|| of_membership_change(index, change.member_id));
            let access = Access::unrestricted();
            return Ok(Some(Operation {
                name: change.name,
                kind,
                access,
                reply: None,
                description,
            }));
        }
        let (header, mut op) = decode_request(entry.data).map_err(|error| error.to_string())?;
        // The rules depend on whether castd or etcd has proposed the entry.
        let rules = Rules::of(&header);
        // Adapt the transaction so that castd gets the same result as members that run etcd.
        if let Op::Txn(txn) = &mut op {
            rules.translate_txn(txn);
            if rules == Rules::Etcd {
                // Older etcd releases skip the range requests directly in a branch.
                remove_outer_ranges(txn, &self.cluster);
            }
        }
        // `PeerRules` say which behavior of its etcd peers castd must imitate. A change of these
        // rules is encoded as a range request for a reserved key, so that etcd ignores it. The
        // change counts only if castd has proposed it.
        if rules == Rules::Castd
            && let Some(peer_rules) = PeerRules::from_op(&op)
        {
            tracing::info!(
                index = index.get(),
                ?peer_rules,
                "set the rules for members that run etcd"
            );
            Arc::make_mut(&mut self.cluster).set_peer_rules(peer_rules);
        }
        let name = operation_name(&op);
        // Avoid an allocation for the common empty username: `Arc::default` does not allocate.
        let username =
            if header.username.is_empty() { Arc::default() } else { header.username.into() };
        let caller = Caller { username, revision: header.auth_revision };
        let mut access = self.cluster.auth.access(&caller);
        if rules == Rules::Etcd {
            access = access.by_etcd_rules(&self.cluster);
        }
        let draft = if self.is_audited {
            Draft::new(&op, index, &caller, MemberId::new(header.proposer), &self.cluster)
        } else {
            None
        };
        let kind = if auth::is_auth_operation(&op) {
            let outcome = auth::apply(
                &mut self.cluster,
                op,
                index,
                rules,
                &caller.username,
                &access,
                &mut plan.token_changes,
            );
            OperationKind::Decided(outcome)
        } else {
            self.apply_operation(op)
        };
        let description = draft.and_then(|draft| draft.finish(&kind, &self.cluster));
        Ok(Some(Operation { name, kind, access, reply: None, description }))
    }

    /// Applies an operation on the cluster's state at once, and returns its outcome in
    /// `OperationKind::Decided`. An operation on keys or leases is not applied here. It is returned
    /// as the matching `OperationKind`, which Mvcc applies later.
    fn apply_operation(&mut self, op: Op) -> OperationKind {
        if let Some(error) = self.check_alarms(&op) {
            return OperationKind::Decided(Err(error));
        }
        match op {
            Op::V2(request) => {
                let cluster = Arc::make_mut(&mut self.cluster);
                let result = cluster.apply_v2(&request);
                OperationKind::Decided(Ok(Outcome::V2(result)))
            }
            Op::Put(request) => OperationKind::Put(request),
            Op::DeleteRange(request) => OperationKind::DeleteRange(request),
            Op::Txn(request) => OperationKind::of_txn(request),
            Op::Compaction(request) => OperationKind::Compaction(request),
            Op::LeaseGrant(request) => OperationKind::LeaseGrant(request),
            Op::LeaseRevoke(request) => OperationKind::LeaseRevoke(request),
            Op::LeaseCheckpoint(request) => OperationKind::LeaseCheckpoint(request),
            Op::Alarm(request) => {
                let response = self.alarm(&request);
                OperationKind::Decided(Ok(Outcome::Alarm(response)))
            }
            Op::ClusterMemberAttrSet(request) => {
                let cluster = Arc::make_mut(&mut self.cluster);
                let attributes = request.member_attributes.unwrap_or_default();
                let member_id = MemberId::new(request.member_id);
                if let Some(member) = cluster.members.get_mut(&member_id) {
                    member.name = attributes.name;
                    member.client_urls = attributes.client_urls;
                }
                // Advance the index of the v2 API by one.
                cluster.record_in_v2(1);
                OperationKind::Decided(Ok(Outcome::Done))
            }
            Op::ClusterVersionSet(version) => {
                tracing::info!(
                    from = self.cluster.version,
                    to = version.ver,
                    "set the cluster version"
                );
                let cluster = Arc::make_mut(&mut self.cluster);
                cluster.version = Some(version.ver);
                if let Some(target) = cluster.downgrade.0
                    && cluster.minor_version() == Some(target)
                {
                    tracing::info!({ "target-version" = %target }, "The server is ready to downgrade");
                }
                // Advance the index of the v2 API by one.
                cluster.record_in_v2(1);
                OperationKind::Decided(Ok(Outcome::Done))
            }
            Op::DowngradeInfoSet(downgrade) => {
                let target = if downgrade.enabled { downgrade.ver.parse().ok() } else { None };
                Arc::make_mut(&mut self.cluster).downgrade.0 = target;
                OperationKind::Decided(Ok(Outcome::Done))
            }
            // Reads have no effect. `apply_entry` has already handled changes of users and roles.
            Op::Range(_)
            | Op::AuthEnable(_)
            | Op::AuthDisable(_)
            | Op::AuthStatus(_)
            | Op::Authenticate(_)
            | Op::AuthUserAdd(_)
            | Op::AuthUserDelete(_)
            | Op::AuthUserGet(_)
            | Op::AuthUserChangePassword(_)
            | Op::AuthUserGrantRole(_)
            | Op::AuthUserRevokeRole(_)
            | Op::AuthUserList(_)
            | Op::AuthRoleAdd(_)
            | Op::AuthRoleDelete(_)
            | Op::AuthRoleGet(_)
            | Op::AuthRoleList(_)
            | Op::AuthRoleGrantPermission(_)
            | Op::AuthRoleRevokePermission(_) => OperationKind::Decided(Ok(Outcome::Done)),
        }
    }

    /// Returns an error if an active alarm forbids the operation.
    fn check_alarms(&self, op: &Op) -> Option<Error> {
        if self.cluster.enforces_alarm(AlarmType::Corrupt) && touches_keys(op) {
            return Some(Error::Corrupt);
        }
        let grows_store = match op {
            Op::Put(_) | Op::LeaseGrant(_) => true,
            Op::Txn(txn) => has_put(txn),
            _ => false,
        };
        if grows_store && self.cluster.enforces_alarm(AlarmType::Nospace) {
            return Some(Error::NoSpace);
        }
        None
    }

    /// Lists, raises or disarms alarms. The response contains the affected alarms.
    fn alarm(&mut self, request: &AlarmRequest) -> AlarmResponse {
        let alarm = Alarm { kind: request.alarm, member_id: MemberId::new(request.member_id) };
        // `AlarmType::None` means all types for `Get`, and makes `Activate` do nothing.
        let has_type = request.alarm != AlarmType::None as i32;
        let mut alarms = Vec::new();
        match request.action() {
            AlarmAction::Get => {
                for &active in &self.cluster.alarms {
                    if !has_type || active.kind == alarm.kind {
                        alarms.push(alarm_member(active));
                    }
                }
            }
            AlarmAction::Activate => {
                if has_type {
                    Arc::make_mut(&mut self.cluster).set_alarm(alarm, true);
                    alarms.push(alarm_member(alarm));
                }
            }
            AlarmAction::Deactivate => {
                let was_active = Arc::make_mut(&mut self.cluster).set_alarm(alarm, false);
                if was_active {
                    alarms.push(alarm_member(alarm));
                }
            }
        }
        AlarmResponse { header: None, alarms }
    }
}

fn alarm_member(alarm: Alarm) -> AlarmMember {
    AlarmMember { member_id: alarm.member_id.get(), alarm: alarm.kind }
}

fn operation_name(op: &Op) -> OperationName {
    match op {
        Op::V2(_) => OperationName::V2,
        Op::Put(_) => OperationName::Put,
        Op::DeleteRange(_) => OperationName::DeleteRange,
        Op::Txn(_) => OperationName::Txn,
        Op::Compaction(_) => OperationName::Compaction,
        Op::LeaseGrant(_) => OperationName::LeaseGrant,
        Op::LeaseRevoke(_) => OperationName::LeaseRevoke,
        Op::LeaseCheckpoint(_) => OperationName::LeaseCheckpoint,
        Op::Alarm(_) => OperationName::Alarm,
        Op::Range(_) => OperationName::Range,
        Op::Authenticate(_) => OperationName::Authenticate,
        Op::AuthEnable(_) => OperationName::AuthEnable,
        Op::AuthDisable(_) => OperationName::AuthDisable,
        Op::AuthStatus(_) => OperationName::AuthStatus,
        Op::AuthUserAdd(_) => OperationName::AuthUserAdd,
        Op::AuthUserDelete(_) => OperationName::AuthUserDelete,
        Op::AuthUserGet(_) => OperationName::AuthUserGet,
        Op::AuthUserChangePassword(_) => OperationName::AuthUserChangePassword,
        Op::AuthUserGrantRole(_) => OperationName::AuthUserGrantRole,
        Op::AuthUserRevokeRole(_) => OperationName::AuthUserRevokeRole,
        Op::AuthUserList(_) => OperationName::AuthUserList,
        Op::AuthRoleList(_) => OperationName::AuthRoleList,
        Op::AuthRoleAdd(_) => OperationName::AuthRoleAdd,
        Op::AuthRoleDelete(_) => OperationName::AuthRoleDelete,
        Op::AuthRoleGet(_) => OperationName::AuthRoleGet,
        Op::AuthRoleGrantPermission(_) => OperationName::AuthRoleGrantPermission,
        Op::AuthRoleRevokePermission(_) => OperationName::AuthRoleRevokePermission,
        Op::ClusterVersionSet(_) => OperationName::ClusterVersionSet,
        Op::ClusterMemberAttrSet(_) => OperationName::ClusterMemberAttrSet,
        Op::DowngradeInfoSet(_) => OperationName::DowngradeInfoSet,
    }
}

/// Whether the operation reads or changes keys or leases, so that a CORRUPT alarm blocks it.
fn touches_keys(op: &Op) -> bool {
    matches!(
        op,
        Op::Put(_)
            | Op::DeleteRange(_)
            | Op::Txn(_)
            | Op::Compaction(_)
            | Op::LeaseGrant(_)
            | Op::LeaseRevoke(_)
            | Op::Range(_)
    )
}

#[cfg(test)]
mod tests {
    use castd_proto::etcdserverpb::request_op::Request as TxnOp;
    use castd_proto::etcdserverpb::{
        AuthEnableRequest, AuthRoleAddRequest, AuthUserAddRequest, AuthUserGrantRoleRequest,
        ClusterMemberAttrSetRequest, DeleteRangeRequest, InternalAuthenticateRequest,
        MemberAttributes, PutRequest, RequestHeader, RequestOp, TxnRequest,
    };
    use prost::Message;
    use raft::eraftpb::ConfChangeType;

    use super::*;
    use castd_storage::cluster::{MemberChange, MemberInfo};
    use castd_storage::log_entry::{conf_change, encode_request};

    fn core() -> ApplyCore {
        ApplyCore::new(ClusterState::default())
    }

    fn entry(index: u64, op: Op) -> CommittedEntry {
        entry_of("", index, op)
    }

    /// Builds an entry that `username` has proposed. Its auth revision is `u64::MAX`, so that the
    /// entry is never refused for an old auth revision.
    fn entry_of(username: &str, index: u64, op: Op) -> CommittedEntry {
        let username = username.to_owned();
        let auth_revision = u64::MAX;
        let header = RequestHeader { username, auth_revision, ..RequestHeader::default() };
        let data = encode_request(&header, op);
        CommittedEntry { entry: Entry { index, term: 1, data, ..Entry::default() }, reply: None }
    }

    fn plan(core: &mut ApplyCore, ops: Vec<Op>) -> Vec<OperationKind> {
        let entries = ops.into_iter().zip(1..).map(|(op, index)| entry(index, op)).collect();
        let plan = core.plan(vec![Committed { entries }]).unwrap().unwrap();
        plan.batch.operations.into_iter().map(|operation| operation.kind).collect()
    }

    fn alarm(action: AlarmAction, kind: AlarmType) -> Op {
        let action = action as i32;
        let alarm = kind as i32;
        Op::Alarm(AlarmRequest { action, member_id: 7, alarm })
    }

    #[test]
    fn nospace_alarm_allows_deletions_but_no_puts() {
        let put = || Op::Put(PutRequest { key: "k".into(), ..Default::default() });
        let delete = Op::DeleteRange(DeleteRangeRequest { key: "k".into(), ..Default::default() });
        let nested = TxnRequest {
            failure: vec![RequestOp { request: Some(TxnOp::RequestPut(PutRequest::default())) }],
            ..Default::default()
        };
        let nested = RequestOp { request: Some(TxnOp::RequestTxn(nested)) };
        let txn = Op::Txn(TxnRequest { success: vec![nested], ..Default::default() });
        let kinds = plan(
            &mut core(),
            vec![
                alarm(AlarmAction::Activate, AlarmType::Nospace),
                put(),
                delete,
                txn,
                alarm(AlarmAction::Deactivate, AlarmType::Nospace),
                put(),
            ],
        );
        assert!(matches!(kinds[1], OperationKind::Decided(Err(Error::NoSpace))));
        assert!(matches!(kinds[2], OperationKind::DeleteRange(_)));
        assert!(matches!(kinds[3], OperationKind::Decided(Err(Error::NoSpace))));
        assert!(matches!(kinds[5], OperationKind::Put(_)));
    }

    #[test]
    fn outer_range_in_txn_of_etcd_is_kept_only_after_castd_sets_the_peer_rule() {
        let version = Some("3.6.0".to_owned());
        let mut core = ApplyCore::new(ClusterState { version, ..ClusterState::default() });
        let range = RequestOp { request: Some(TxnOp::RequestRange(Default::default())) };
        let txn = || Op::Txn(TxnRequest { success: vec![range.clone()], ..Default::default() });
        let rules = PeerRules { checks_outer_ranges: true, is_beside_3_5: false };
        let mut of_castd = entry(4, rules.to_op());
        let header = RequestHeader { proposer: 7, ..RequestHeader::default() };
        of_castd.entry.data = encode_request(&header, rules.to_op());
        let entries = vec![
            entry(1, txn()),
            entry(2, rules.to_op()),
            entry(3, txn()),
            of_castd,
            entry(5, txn()),
        ];
        let plan = core.plan(vec![Committed { entries }]).unwrap().unwrap();
        let ranges = plan.batch.operations.iter().filter_map(|operation| match &operation.kind {
            OperationKind::Txn(txn) => Some(txn.success.len()),
            _ => None,
        });
        assert_eq!(Vec::from_iter(ranges), [0, 0, 1]);
    }

    #[test]
    fn alarm_list_is_filtered_by_type() {
        let mut core = core();
        plan(&mut core, vec![alarm(AlarmAction::Activate, AlarmType::Corrupt)]);
        for (kind, found) in
            [(AlarmType::None, 1), (AlarmType::Corrupt, 1), (AlarmType::Nospace, 0)]
        {
            let kinds = plan(&mut core, vec![alarm(AlarmAction::Get, kind)]);
            let OperationKind::Decided(Ok(Outcome::Alarm(response))) = &kinds[0] else {
                panic!("unexpected answer to an alarm request: {kinds:?}")
            };
            assert_eq!(response.alarms.len(), found);
        }
    }

    fn change(index: u64, change: &MemberChange) -> CommittedEntry {
        let entry_type = EntryType::EntryConfChange.into();
        let data = conf_change(0, change).encode_to_vec().into();
        let entry = Entry { entry_type, index, term: 1, data, ..Entry::default() };
        CommittedEntry { entry, reply: None }
    }

    #[test]
    fn refused_membership_change_has_no_node_id_for_raft() {
        let mut core = core();
        let peer_urls = vec!["http://5".to_owned()];
        let member = MemberInfo {
            id: MemberId::new(5),
            peer_urls,
            is_learner: true,
            ..MemberInfo::default()
        };
        let add = MemberChange::Add { member, max_learners: 1 };
        let promote = MemberChange::Promote { id: MemberId::new(5) };
        let entries = vec![change(1, &add), change(2, &add), change(3, &promote)];
        let plan = core.plan(vec![Committed { entries }]).unwrap().unwrap();
        let conf_changes: Vec<(u64, ConfChangeType)> =
            plan.conf_changes.iter().map(|change| (change.node_id, change.change_type())).collect();
        let learner = ConfChangeType::AddLearnerNode;
        let voter = ConfChangeType::AddNode;
        assert_eq!(conf_changes, [(5, learner), (0, learner), (5, voter)]);
        assert!(plan.members_changed);
        assert!(!plan.batch.cluster.members[&MemberId::new(5)].is_learner);
        let outcomes: Vec<_> = plan
            .batch
            .operations
            .iter()
            .map(|operation| (operation.name, &operation.kind))
            .collect();
        assert!(matches!(
            outcomes[..],
            [
                (OperationName::ClusterMemberAdd, OperationKind::Decided(Ok(Outcome::Done))),
                (OperationName::ClusterMemberAdd, OperationKind::Decided(Err(Error::MemberExists))),
                (OperationName::ClusterMemberPromote, OperationKind::Decided(Ok(Outcome::Done))),
            ]
        ));
    }

    #[test]
    fn peer_url_update_changes_the_members_but_not_the_raft_configuration() {
        let member = MemberInfo { id: MemberId::new(1), ..MemberInfo::default() };
        let members = [(member.id, member)].into();
        let mut core = ApplyCore::new(ClusterState { members, ..ClusterState::default() });
        for (id, changed) in [(1, true), (2, false)] {
            let update = MemberChange::Update {
                id: MemberId::new(id),
                peer_urls: vec![format!("http://{id}")],
            };
            let committed = Committed { entries: vec![change(2, &update)] };
            let plan = core.plan(vec![committed]).unwrap().unwrap();
            assert_eq!((plan.members_changed, plan.conf_changes[0].node_id), (changed, 0));
        }
        let member_attributes = Some(MemberAttributes { name: "n".into(), ..Default::default() });
        let published = ClusterMemberAttrSetRequest { member_id: 1, member_attributes };
        plan(&mut core, vec![Op::ClusterMemberAttrSet(published)]);
        assert_eq!(core.cluster().members[&MemberId::new(1)].name, "n");
    }

    /// A cluster in which authentication is enabled, with the users root and alice.
    fn core_with_auth() -> ApplyCore {
        let mut core = core();
        let add = |name: &str| AuthUserAddRequest { name: name.to_owned(), ..Default::default() };
        let grant = AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() };
        plan(
            &mut core,
            vec![
                Op::AuthUserAdd(add("root")),
                Op::AuthUserGrantRole(grant),
                Op::AuthUserAdd(add("alice")),
                Op::AuthEnable(AuthEnableRequest {}),
            ],
        );
        assert!(core.cluster().auth.is_enabled());
        core
    }

    #[test]
    fn only_root_changes_users_and_roles() {
        let add_role = |name: &str| Op::AuthRoleAdd(AuthRoleAddRequest { name: name.to_owned() });
        let mut core = core_with_auth();
        for (username, error) in [
            ("", Some(Error::UserEmpty)),
            ("bob", Some(Error::UserNotFound)),
            ("alice", Some(Error::PermissionDenied)),
            ("root", None),
        ] {
            let entries = vec![entry_of(username, 9, add_role(username))];
            let plan = core.plan(vec![Committed { entries }]).unwrap().unwrap();
            let OperationKind::Decided(outcome) = &plan.batch.operations[0].kind else {
                panic!("unexpected operation: {plan:?}")
            };
            assert_eq!(outcome.as_ref().err(), error.as_ref(), "{username}");
        }
        assert_eq!(core.cluster().auth.role_names().collect::<Vec<_>>(), ["root"]);
    }

    #[test]
    fn login_assigns_a_token_with_the_index_of_its_entry() {
        let mut core = core_with_auth();
        let name = "alice".to_owned();
        let simple_token = "abc".to_owned();
        let login = InternalAuthenticateRequest { name, simple_token, ..Default::default() };
        let committed = Committed { entries: vec![entry(42, Op::Authenticate(login))] };
        let plan = core.plan(vec![committed]).unwrap().unwrap();
        let [TokenChange::Assign { token, username }] = &plan.token_changes[..] else {
            panic!("unexpected changes: {:?}", plan.token_changes)
        };
        assert_eq!((token.reveal(), username.as_str()), ("abc.42", "alice"));
        assert!(!format!("{plan:?}").contains("abc.42"), "it is secret");
    }

    #[test]
    fn invalid_entry_is_an_error() {
        let entry = Entry { index: 9, term: 1, data: vec![0xff; 3].into(), ..Entry::default() };
        let committed = Committed { entries: vec![CommittedEntry { entry, reply: None }] };
        let error = core().plan(vec![committed]).unwrap_err();
        assert!(error.contains("entry 9"), "{error}");
    }

    #[test]
    fn entry_of_newer_version_is_an_error() {
        // An empty protobuf field with an unknown field number, as a newer version would write it.
        let entry =
            Entry { index: 9, term: 1, data: vec![0xf2, 0x3f, 0].into(), ..Entry::default() };
        let committed = Committed { entries: vec![CommittedEntry { entry, reply: None }] };
        let error = core().plan(vec![committed]).unwrap_err();
        assert!(error.contains("entry 9") && error.contains("no operation"), "{error}");

        let mut committed = change(9, &MemberChange::Promote { id: MemberId::new(5) });
        let newer = ConfChange { change_type: 4, node_id: 5, context: "{\"id\":5}".into(), id: 0 };
        committed.entry.data = newer.encode_to_vec().into();
        let error = core().plan(vec![Committed { entries: vec![committed] }]).unwrap_err();
        assert!(error.contains("entry 9") && error.contains("kind 4"), "{error}");
    }

    #[test]
    fn empty_entry_advances_index_only() {
        let entry = Entry { index: 3, term: 2, ..Entry::default() };
        let committed = Committed { entries: vec![CommittedEntry { entry, reply: None }] };
        let batch = core().plan(vec![committed]).unwrap().unwrap().batch;
        assert_eq!((batch.index.get(), batch.term.get(), batch.operations.len()), (3, 2, 0));
        assert!(core().plan(Vec::new()).unwrap().is_none());
    }
}
