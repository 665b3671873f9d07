//! Writes a member's state in the format of etcd's bbolt database.

use std::sync::Arc;

use castd_bbolt::etcd::{
    ALARMS, AUTH, AUTH_ENABLED, COMPACTIONS, KEYS, LEASES, Lease, META, RecordKey,
};
use castd_bbolt::{Buckets, Writer};
use castd_proto::etcdserverpb::AlarmMember;
use prost::Message;
use raft::eraftpb::ConfState;
use serde_json::json;

use super::v2_bucket;
use crate::block_file::MayWait;
use crate::cluster::{Alarm, SeparatelyEncoded};
use crate::damage::Damage;
use crate::log_entry::MemberJson;
use crate::mvcc::{DamagedValues, LeaseMeta, StoreMeta, View};
use crate::snapshot::Export;
use crate::{EtcdVersion, MemberId};

/// Returns the value for a lease's field `remaining_ttl` in etcd's files. This is the full TTL if
/// the lease has a lease checkpoint (`remaining_s` is above 0). Otherwise it is 0, which means no
/// checkpoint.
///
/// The value must work with and without etcd's feature gate `LeaseCheckpoint`:
///
/// - Without the gate, etcd never clears a checkpoint, and each renewal grants only
///   `remaining_ttl`. Writing the shorter `remaining_s` would shorten every renewal.
/// - With the gate, the leader clears the checkpoint on all members before a renewal, but only if
///   the leader has a checkpoint itself. Writing 0 could leave a checkpoint on other members.
pub(super) fn checkpoint_for_etcd(ttl_s: i64, remaining_s: i64) -> i64 {
    if remaining_s > 0 { ttl_s } else { 0 }
}

/// A member's state in the buckets of etcd's database.
#[derive(Debug)]
pub struct EtcdDatabase {
    meta: StoreMeta,
    view: Arc<View>,
    version: EtcdVersion,
    damaged: DamagedValues,
}

/// The key-value pairs of a bbolt bucket that is small enough to build in memory.
type Pairs = Vec<(Vec<u8>, Vec<u8>)>;

impl EtcdDatabase {
    /// Returns a writer for a backup of the state, in the database format of etcd `version`.
    ///
    /// # Errors
    /// When a value is damaged.
    pub fn writer(export: Export, version: EtcdVersion) -> Result<Writer<Self>, Damage> {
        Self::writer_without(export, version, DamagedValues::default())
    }

    /// Like [`Self::writer`], but leaves out the records whose values are lost.
    ///
    /// # Errors
    /// When a further value is damaged.
    pub fn writer_without(
        export: Export,
        version: EtcdVersion,
        damaged: DamagedValues,
    ) -> Result<Writer<Self>, Damage> {
        let (meta, view) = export.into_parts();
        Writer::new(Self { meta, view, version, damaged })
    }

    /// Returns a writer for the database of a member that will run etcd `version`. Unlike a backup,
    /// this database omits castd's bucket with the v2 keys, because etcd would never update it.
    pub(super) fn member_writer(
        export: Export,
        version: EtcdVersion,
    ) -> Result<Writer<Self>, Damage> {
        let (mut meta, view) = export.into_parts();
        meta.cluster.v2 = SeparatelyEncoded::default();
        Self::writer(Export::new(meta, view), version)
    }

    /// Builds the content of etcd's bucket `meta`.
    fn meta(&self) -> Pairs {
        let mut pairs = Pairs::new();
        let mut put = |name: &str, value: Vec<u8>| pairs.push((name.as_bytes().to_vec(), value));
        // Leave out `confState` and `term` for etcd 3.4, which would never update them.
        let has_raft_state = self.version >= EtcdVersion::V3_5;
        if has_raft_state {
            put("confState", self.conf_state_json().into_bytes());
        }
        let applied_index = self.view.applied_index().get();
        put("consistent_index", applied_index.to_be_bytes().to_vec());
        let compact_revision = self.view.compact_revision();
        if compact_revision >= 0 {
            // Record the revision as both the scheduled and the finished compaction.
            for name in COMPACTIONS {
                put(name, RecordKey::first_of(compact_revision).encode::<Vec<u8>>());
            }
        }
        if self.version >= EtcdVersion::V3_6 {
            put("storageVersion", self.version.to_string().into_bytes());
        }
        if has_raft_state {
            let applied_term = self.view.applied_term().get();
            put("term", applied_term.to_be_bytes().to_vec());
        }
        pairs
    }

    fn conf_state_json(&self) -> String {
        let ConfState { voters, learners, .. } = self.meta.cluster.conf_state();
        let mut json = json!({ "voters": voters, "auto_leave": false });
        if !learners.is_empty() {
            json["learners"] = json!(learners);
        }
        json.to_string()
    }

    /// Builds the content of etcd's lease bucket, whose keys are the lease ids.
    fn leases(&self) -> Pairs {
        let mut pairs = Pairs::with_capacity(self.meta.leases.len());
        for &LeaseMeta { id, ttl_s, remaining_s } in &self.meta.leases {
            let remaining_ttl = checkpoint_for_etcd(ttl_s, remaining_s);
            let lease = Lease { id, ttl: ttl_s, remaining_ttl };
            pairs.push((id.to_be_bytes().to_vec(), lease.encode_to_vec()));
        }
        pairs
    }

    /// Builds the content of `bucket` in memory, sorted by key. Handles all buckets except the two
    /// large ones, which hold the v3 keys and the v2 keys.
    fn small_bucket(&self, bucket: &str) -> Pairs {
        let cluster = &self.meta.cluster;
        let hex = |id: MemberId| id.to_string().into_bytes();
        let mut pairs: Pairs = match bucket {
            META => self.meta(),
            LEASES => self.leases(),
            ALARMS => {
                // etcd encodes each alarm in the key, and leaves the value empty.
                let key = |alarm: &Alarm| {
                    let member_id = alarm.member_id.get();
                    AlarmMember { member_id, alarm: alarm.kind }.encode_to_vec()
                };
                cluster.alarms.iter().map(|alarm| (key(alarm), Vec::new())).collect()
            }
            "cluster" => {
                let version = self.version.to_string().into_bytes();
                let mut pairs = vec![(b"clusterVersion".to_vec(), version)];
                if let Some(target) = cluster.downgrade.0
                    && target <= self.version
                {
                    let json = json!({ "target-version": target.to_string(), "enabled": true });
                    pairs.push((b"downgrade".to_vec(), json.to_string().into_bytes()));
                }
                pairs
            }
            "members" => {
                let members = cluster.members.values();
                members.map(|member| (hex(member.id), MemberJson::from(member).to_vec())).collect()
            }
            "members_removed" => {
                cluster.removed.iter().map(|id| (hex(*id), b"removed".to_vec())).collect()
            }
            AUTH => vec![
                (AUTH_ENABLED.to_vec(), vec![u8::from(cluster.auth.is_enabled())]),
                (b"authRevision".to_vec(), cluster.auth.revision().to_be_bytes().to_vec()),
            ],
            "authUsers" => {
                let users = cluster.auth.database_users();
                users.map(|user| (user.name.to_vec(), user.encode_to_vec())).collect()
            }
            "authRoles" => {
                let roles = cluster.auth.database_roles();
                roles.map(|role| (role.name.to_vec(), role.encode_to_vec())).collect()
            }
            _ => Vec::new(),
        };
        // bbolt needs the keys in byte order. Even the leases, which are sorted by id, must be
        // sorted again, because negative ids come last in byte order.
        pairs.sort_unstable();
        pairs
    }
}

impl Buckets for EtcdDatabase {
    type Error = Damage;

    fn names(&self) -> impl Iterator<Item = &str> {
        let names = [
            ALARMS,
            AUTH,
            "authRoles",
            "authUsers",
            "cluster",
            KEYS,
            LEASES,
            "members",
            "members_removed",
            META,
        ];
        let uses_v2_api = self.meta.cluster.v2.0.is_used();
        let v2_name = uses_v2_api.then_some(v2_bucket::BUCKET);
        names.into_iter().chain(v2_name)
    }

    fn visit<E: From<Damage>>(
        &self,
        bucket: &str,
        mut visit: impl FnMut(&[u8], &[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        match bucket {
            KEYS => {
                let mut value = Vec::new();
                for record in self.view.readable_records(&self.damaged, MayWait::writer()) {
                    let record = record?;
                    if !self.view.survives_compaction(&record) {
                        continue;
                    }
                    record.encode_database_value(&mut value);
                    visit(&record.database_key(), &value)?;
                }
            }
            v2_bucket::BUCKET => {
                v2_bucket::write(&self.meta.cluster.v2.0, self.view.applied_index(), visit)?;
            }
            _ => {
                for (key, value) in self.small_bucket(bucket) {
                    visit(&key, &value)?;
                }
            }
        }
        Ok(())
    }

    fn visit_sizes(
        &self,
        bucket: &str,
        mut visit: impl FnMut(&[u8], usize) -> Result<(), Damage>,
    ) -> Result<(), Damage> {
        if bucket != KEYS {
            return self.visit(bucket, |key, value| visit(key, value.len()));
        }
        for (record, value_bytes) in self.view.readable_sizes(&self.damaged) {
            if self.view.survives_compaction(&record) {
                visit(&record.database_key(), record.database_value_bytes(value_bytes))?;
            }
        }
        Ok(())
    }
}
