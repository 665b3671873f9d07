//! The format `fields`: a line for each field. And the responses whose JSON differs from their
//! messages, because Go clients have types of their own for them.

use std::fmt::{Display, Write as _};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use castd_common::go::quote_bytes;
use castd_proto::authpb::Permission;
use castd_proto::authpb::permission::Type;
use castd_proto::etcdserverpb::response_op::Response;
use castd_proto::etcdserverpb::*;
use castd_proto::mvccpb::KeyValue;
use castd_proto::mvccpb::event::EventType;
use prost::Name;

use super::json::{json, object, with_header};

/// A response that can be printed.
pub(super) trait Show: Name + Sized {
    fn json(&self, _hex: bool) -> String {
        json(self, false)
    }

    /// `None` if it has no such format.
    fn fields(&self, _hex: bool) -> Option<String> {
        None
    }
}

/// The lines.
pub(super) struct Fields {
    pub(super) text: String,
    hex: bool,
}

impl Fields {
    pub(super) fn new(hex: bool) -> Self {
        Self { text: String::new(), hex }
    }

    pub(super) fn line(&mut self, name: &str, value: impl Display) -> &mut Self {
        // Writing to a String cannot fail.
        let _ = writeln!(self.text, "\"{name}\" : {value}");
        self
    }

    pub(super) fn quoted(&mut self, name: &str, value: &[u8]) -> &mut Self {
        self.line(name, quote_bytes(value))
    }

    /// An id of a member or cluster.
    fn id(&mut self, name: &str, id: u64) -> &mut Self {
        if self.hex { self.line(name, format_args!("{id:x}")) } else { self.line(name, id) }
    }

    fn lease(&mut self, name: &str, id: i64) -> &mut Self {
        if self.hex { self.line(name, format_args!("{id:016x}")) } else { self.line(name, id) }
    }

    pub(super) fn header(&mut self, header: Option<&ResponseHeader>) -> &mut Self {
        let header = header.copied().unwrap_or_default();
        self.id("ClusterID", header.cluster_id).id("MemberID", header.member_id);
        if header.revision > 0 {
            self.line("Revision", header.revision);
        }
        self.line("RaftTerm", header.raft_term)
    }

    fn pair(&mut self, prefix: &str, kv: &KeyValue) -> &mut Self {
        let name = |name: &str| format!("{prefix}{name}");
        self.quoted(&name("Key"), &kv.key)
            .line(&name("CreateRevision"), kv.create_revision)
            .line(&name("ModRevision"), kv.mod_revision)
            .line(&name("Version"), kv.version)
            .quoted(&name("Value"), &kv.value)
            .lease(&name("Lease"), kv.lease)
    }

    fn pairs(&mut self, prefix: &str, pairs: &[KeyValue]) -> &mut Self {
        for kv in pairs {
            self.pair(prefix, kv);
        }
        self
    }

    fn range(&mut self, response: &RangeResponse) -> &mut Self {
        self.header(response.header.as_ref()).pairs("", &response.kvs);
        self.line("More", response.more).line("Count", response.count)
    }

    fn put(&mut self, response: &PutResponse) -> &mut Self {
        let previous = response.prev_kv.as_slice();
        self.header(response.header.as_ref()).pairs("Prev", previous)
    }

    fn delete(&mut self, response: &DeleteRangeResponse) -> &mut Self {
        self.header(response.header.as_ref()).line("Deleted", response.deleted);
        self.pairs("Prev", &response.prev_kvs)
    }
}

/// Messages of which the format `fields` shows the header only.
macro_rules! show_header {
    ($($message:ty),*) => {
        $(impl Show for $message {
            fn fields(&self, hex: bool) -> Option<String> {
                let mut fields = Fields::new(hex);
                fields.header(self.header.as_ref());
                Some(fields.text)
            }
        })*
    };
}

show_header!(
    LeaseRevokeResponse,
    AuthRoleAddResponse,
    AuthRoleDeleteResponse,
    AuthRoleGrantPermissionResponse,
    AuthRoleRevokePermissionResponse,
    AuthUserAddResponse,
    AuthUserChangePasswordResponse,
    AuthUserGrantRoleResponse,
    AuthUserRevokeRoleResponse,
    AuthUserDeleteResponse
);

impl Show for AuthUserGetResponse {}
impl Show for AuthUserListResponse {}
impl Show for AuthStatusResponse {}
impl Show for MoveLeaderResponse {}
impl Show for DowngradeResponse {}

/// Messages with members, whose ids are texts with `--hex`.
macro_rules! show_hex_ids {
    ($($message:ty),*) => {
        $(impl Show for $message {
            fn json(&self, hex: bool) -> String {
                json(self, hex)
            }
        })*
    };
}

show_hex_ids!(MemberAddResponse, MemberRemoveResponse, MemberUpdateResponse, MemberPromoteResponse);

impl Show for RangeResponse {
    fn fields(&self, hex: bool) -> Option<String> {
        let mut fields = Fields::new(hex);
        fields.range(self);
        Some(fields.text)
    }
}

impl Show for PutResponse {
    fn fields(&self, hex: bool) -> Option<String> {
        let mut fields = Fields::new(hex);
        fields.put(self);
        Some(fields.text)
    }
}

impl Show for DeleteRangeResponse {
    fn fields(&self, hex: bool) -> Option<String> {
        let mut fields = Fields::new(hex);
        fields.delete(self);
        Some(fields.text)
    }
}

impl Show for TxnResponse {
    fn fields(&self, hex: bool) -> Option<String> {
        let mut fields = Fields::new(hex);
        fields.header(self.header.as_ref()).line("Succeeded", self.succeeded);
        for response in self.responses.iter().filter_map(|op| op.response.as_ref()) {
            match response {
                Response::ResponseRange(range) => fields.range(range),
                Response::ResponsePut(put) => fields.put(put),
                Response::ResponseDeleteRange(deleted) => fields.delete(deleted),
                Response::ResponseTxn(txn) => {
                    fields.text.push_str(&txn.fields(hex)?);
                    &mut fields
                }
            };
        }
        Some(fields.text)
    }
}

impl Show for WatchResponse {
    fn json(&self, _: bool) -> String {
        let events: Vec<String> = self.events.iter().map(|event| json(event, false)).collect();
        let events =
            if events.is_empty() { "null".to_owned() } else { format!("[{}]", events.join(",")) };
        object(&[
            ("Header", &json(&self.header.unwrap_or_default(), false)),
            ("Events", &events),
            ("CompactRevision", &self.compact_revision),
            ("Canceled", &self.canceled),
            ("Created", &self.created),
            ("CancelReason", &super::json::quote(&self.cancel_reason)),
        ])
    }

    fn fields(&self, hex: bool) -> Option<String> {
        let mut fields = Fields::new(hex);
        fields.header(self.header.as_ref());
        for event in &self.events {
            fields.line("Type", event_type(event.r#type()));
            fields.pairs("Prev", event.prev_kv.as_slice());
            fields.pairs("", event.kv.as_slice());
        }
        Some(fields.text)
    }
}

pub(super) fn event_type(kind: EventType) -> &'static str {
    match kind {
        EventType::Put => "PUT",
        EventType::Delete => "DELETE",
    }
}

impl Show for LeaseGrantResponse {
    fn json(&self, _: bool) -> String {
        let error = super::json::quote(&self.error);
        with_header(
            self.header.as_ref(),
            &[("ID", &self.id), ("TTL", &self.ttl), ("Error", &error)],
        )
    }

    fn fields(&self, hex: bool) -> Option<String> {
        let mut fields = Fields::new(hex);
        fields.header(self.header.as_ref()).lease("ID", self.id).line("TTL", self.ttl);
        Some(fields.text)
    }
}

impl Show for LeaseKeepAliveResponse {
    fn json(&self, _: bool) -> String {
        with_header(self.header.as_ref(), &[("ID", &self.id), ("TTL", &self.ttl)])
    }

    fn fields(&self, hex: bool) -> Option<String> {
        let mut fields = Fields::new(hex);
        fields.header(self.header.as_ref()).lease("ID", self.id).line("TTL", self.ttl);
        Some(fields.text)
    }
}

impl Show for LeaseTimeToLiveResponse {
    fn json(&self, _: bool) -> String {
        let keys = if self.keys.is_empty() {
            "null".to_owned()
        } else {
            let keys = self.keys.iter().map(|key| format!("\"{}\"", BASE64_STANDARD.encode(key)));
            format!("[{}]", keys.collect::<Vec<_>>().join(","))
        };
        with_header(
            self.header.as_ref(),
            &[
                ("id", &self.id),
                ("ttl", &self.ttl),
                ("granted-ttl", &self.granted_ttl),
                ("keys", &keys),
            ],
        )
    }

    fn fields(&self, hex: bool) -> Option<String> {
        let mut fields = Fields::new(hex);
        fields.header(self.header.as_ref()).lease("ID", self.id);
        fields.line("TTL", self.ttl).line("GrantedTTL", self.granted_ttl);
        for key in &self.keys {
            fields.quoted("Key", key);
        }
        Some(fields.text)
    }
}

impl Show for LeaseLeasesResponse {
    fn json(&self, _: bool) -> String {
        let leases: Vec<String> =
            self.leases.iter().map(|lease| object(&[("id", &lease.id)])).collect();
        with_header(self.header.as_ref(), &[("leases", &format!("[{}]", leases.join(",")))])
    }

    fn fields(&self, hex: bool) -> Option<String> {
        let mut fields = Fields::new(hex);
        fields.header(self.header.as_ref());
        for lease in &self.leases {
            fields.lease("ID", lease.id);
        }
        Some(fields.text)
    }
}

impl Show for MemberListResponse {
    fn json(&self, hex: bool) -> String {
        json(self, hex)
    }

    fn fields(&self, hex: bool) -> Option<String> {
        let mut fields = Fields::new(hex);
        fields.header(self.header.as_ref());
        for member in &self.members {
            fields.id("ID", member.id).quoted("Name", member.name.as_bytes());
            for url in &member.peer_urls {
                fields.quoted("PeerURL", url.as_bytes());
            }
            for url in &member.client_urls {
                fields.quoted("ClientURL", url.as_bytes());
            }
            fields.line("IsLearner", member.is_learner).text.push('\n');
        }
        Some(fields.text)
    }
}

impl Show for AlarmResponse {
    fn fields(&self, hex: bool) -> Option<String> {
        let mut fields = Fields::new(hex);
        fields.header(self.header.as_ref());
        for alarm in &self.alarms {
            fields.id("MemberID", alarm.member_id).line("AlarmType", alarm.alarm().as_str_name());
            fields.text.push('\n');
        }
        Some(fields.text)
    }
}

impl Show for AuthRoleGetResponse {
    fn fields(&self, hex: bool) -> Option<String> {
        let mut fields = Fields::new(hex);
        fields.header(self.header.as_ref());
        for Permission { perm_type, key, range_end } in &self.perm {
            let kind = Type::try_from(*perm_type).unwrap_or_default().as_str_name();
            // Go writes two spaces here.
            let _ = writeln!(fields.text, "\"PermType\" :  {kind}");
            fields.quoted("Key", key).quoted("RangeEnd", range_end);
        }
        Some(fields.text)
    }
}

impl Show for AuthRoleListResponse {
    fn fields(&self, hex: bool) -> Option<String> {
        let mut fields = Fields::new(hex);
        fields.header(self.header.as_ref());
        let roles: Vec<String> =
            self.roles.iter().map(|role| quote_bytes(role.as_bytes())).collect();
        fields.line("Roles", roles.join(" "));
        Some(fields.text)
    }
}
