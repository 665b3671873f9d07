//! Parts of the protocol between members: the metadata of a call, the reasons to refuse a call, and
//! the encoding of errors in responses.

use castd_proto::castdpb::{Answer, Question, answer};
use castd_storage::cluster::ClusterState;
use castd_storage::mvcc::KeyBudget;
use castd_storage::wal::Identity;
use castd_storage::{ClusterId, Error, MemberId};
use http::header::{CONNECTION, UPGRADE};
use http::{HeaderMap, HeaderName, HeaderValue};
use raft::eraftpb::Message;
use tonic::metadata::{AsciiMetadataValue, MetadataMap};
use tonic::{Code, Request, Status};

use super::ask::AskError;
use super::settings::PeerSettings;
use crate::framework::Published;
use crate::messages::budgets::Budgets;
use crate::messages::peer_transport::Lane;

const CLUSTER_ID: &str = "castd-cluster-id";
const FROM: &str = "castd-from";
const TO: &str = "castd-to";
const VERSION: &str = "castd-version";
const PEER_URLS: &str = "castd-peer-urls";
/// The header that carries a [`KeyBudget`], as `<used_bytes>,<deleting_bytes>`.
const KEY_BUDGET: &str = "castd-key-budget";
const STREAM: &str = "castd-stream";

pub(super) const CALLBACK_PATH: &str = "/castd/callback";
/// The HTTP/1.1 upgrade headers that open a callback. A callback is a connection that a member
/// opens on behalf of a peer that cannot dial that member; see `grpc::callback`.
pub(super) const CALLBACK_HEADERS: [(HeaderName, HeaderValue); 2] = [
    (CONNECTION, HeaderValue::from_static("upgrade")),
    (UPGRADE, HeaderValue::from_static("castd-callback")),
];

// When the network blocks HTTP/2, members use the following HTTP/1.1 paths instead of gRPC. The
// paths start with `/raft`, because a proxy may forward only the paths that etcd uses.
/// The HTTP/1.1 path for a parcel, which is a batch of raft messages.
pub(super) const PARCEL_PATH: &str = "/raft/castd/parcel";
pub(super) const SNAPSHOT_PATH: &str = "/raft/castd/snapshot";
/// The HTTP/1.1 path on which a castd member sends a `Question` to a peer, such as a lease
/// keep-alive. A caller keeps many connections open for this path, as it does for etcd's `/leases`.
pub const ASK_PATH: &str = "/raft/castd/ask";

/// Selects the extra responses that a caller wants on its stream of raft messages. Without an
/// option, the called member responds only when the caller asks it to confirm a delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StreamOption {
    /// The caller wants periodic keep-alive responses. The caller cannot rely on its own HTTP/2
    /// pings, because the pings queue behind the entries that it sends.
    Bulk,
    /// The called member may ask the caller for a callback. The caller then opens another
    /// connection, which the called member uses to send its own messages.
    CallsBack,
}

impl StreamOption {
    fn name(self) -> &'static str {
        match self {
            Self::Bulk => "bulk",
            Self::CallsBack => "calls-back",
        }
    }

    /// Reads the option from a call's metadata. An ordinary stream has none.
    pub(super) fn of(metadata: &MetadataMap) -> Option<Self> {
        let name = metadata.get(STREAM)?;
        [Self::Bulk, Self::CallsBack].into_iter().find(|option| name == option.name())
    }

    pub(super) fn set(self, metadata: &mut MetadataMap) {
        metadata.insert(STREAM, AsciiMetadataValue::from_static(self.name()));
    }
}

/// Why a member refuses a peer's call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
pub enum Refusal {
    /// The caller belongs to another cluster.
    #[error("cluster ID mismatch")]
    ClusterMismatch,
    /// The call is for another member.
    #[error("member ID mismatch")]
    MemberMismatch,
    /// The caller was removed from the cluster.
    #[error("the member has been permanently removed from the cluster")]
    Removed,
    /// The caller has another major version.
    #[error("incompatible version")]
    IncompatibleVersion,
    /// The call has no member ID.
    #[error("missing member ID")]
    MissingMemberId,
    /// The cluster's initial members are a mix of etcd and castd. This cluster's log was
    /// bootstrapped by castd, but the caller runs etcd and has bootstrapped a different log.
    #[error(
        "etcd and castd cannot found a cluster together: start all first members with one program"
    )]
    MixedFounders,
}

impl Refusal {
    const ALL: [Self; 6] = [
        Self::ClusterMismatch,
        Self::MemberMismatch,
        Self::Removed,
        Self::IncompatibleVersion,
        Self::MissingMemberId,
        Self::MixedFounders,
    ];

    /// Converts the refusal into the gRPC status that is sent to the caller.
    pub(super) fn status(self) -> Status {
        Status::failed_precondition(self.to_string())
    }

    /// Decodes a refusal from another member's gRPC status; `None` if the status is not a refusal.
    pub(super) fn of(status: &Status) -> Option<Self> {
        if status.code() != Code::FailedPrecondition {
            return None;
        }
        Self::from_text(status.message())
    }

    pub(super) fn from_text(text: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|refusal| refusal.to_string() == text)
    }
}

/// The gRPC metadata that this member attaches to every call to a particular peer.
#[derive(Clone, Debug)]
pub(super) struct CallMetadata {
    cluster_id: AsciiMetadataValue,
    from: AsciiMetadataValue,
    to: AsciiMetadataValue,
    version: AsciiMetadataValue,
    peer_urls: AsciiMetadataValue,
    budgets: Published<Budgets>,
}

impl CallMetadata {
    /// Builds the metadata for calls to the member `to`. `peer_urls` are this member's own URLs. A
    /// peer that does not know this member yet needs the URLs to connect back.
    pub(super) fn new(settings: &PeerSettings, to: MemberId, peer_urls: &[String]) -> Self {
        let ascii = |text: String| {
            // Text that is not a valid header value is sent as an empty string. If that happens to
            // the version, the peer refuses the call.
            text.parse().unwrap_or_else(|_| AsciiMetadataValue::from_static(""))
        };
        Self {
            cluster_id: ascii(format!("{:016}", settings.identity.cluster_id)),
            from: ascii(format!("{:016}", settings.identity.member_id)),
            to: ascii(format!("{to:016}")),
            version: ascii(settings.version.clone()),
            peer_urls: ascii(peer_urls.join(",")),
            budgets: settings.budgets.clone(),
        }
    }

    /// A request with this metadata.
    pub(super) fn request<T>(&self, body: T) -> Request<T> {
        let mut request = Request::new(body);
        let metadata = request.metadata_mut();
        metadata.insert(CLUSTER_ID, self.cluster_id.clone());
        metadata.insert(FROM, self.from.clone());
        metadata.insert(TO, self.to.clone());
        metadata.insert(VERSION, self.version.clone());
        metadata.insert(PEER_URLS, self.peer_urls.clone());
        let KeyBudget { used_bytes, deleting_bytes } = self.budgets.get().keys;
        if let Ok(key_budget) = format!("{used_bytes},{deleting_bytes}").parse() {
            metadata.insert(KEY_BUDGET, key_budget);
        }
        request
    }

    /// This metadata as the headers of an HTTP/1.1 request.
    pub(super) fn headers(&self) -> HeaderMap {
        let (metadata, _extensions, ()) = self.request(()).into_parts();
        metadata.into_headers()
    }
}

/// Whether a peer's message may be passed to raft. Its sender must be `from`, and its receiver must
/// be `to`. Snapshots and raft's local message types are not allowed.
pub(super) fn is_valid(message: &Message, from: MemberId, to: MemberId) -> bool {
    matches!(Lane::of(message.msg_type()), Some(Lane::Urgent | Lane::Bulk))
        && message.from == from.get()
        && message.to == to.get()
}

/// The member id and the cluster id that a caller claims to have. A missing id is returned as 0.
pub(super) fn claimed_ids(metadata: &MetadataMap) -> Identity {
    Identity {
        member_id: MemberId::new(parse_id(metadata, FROM).unwrap_or(0)),
        cluster_id: ClusterId::new(parse_id(metadata, CLUSTER_ID).unwrap_or(0)),
    }
}

/// The peer URLs that a caller claims to have.
pub(super) fn claimed_urls(metadata: &MetadataMap) -> Vec<String> {
    let text = metadata.get(PEER_URLS).and_then(|value| value.to_str().ok());
    split_urls(text.unwrap_or_default())
}

/// Parses the header in which a caller announces how much memory its keys may use.
pub(super) fn claimed_key_budget(headers: &HeaderMap) -> Option<KeyBudget> {
    let text = headers.get(KEY_BUDGET)?.to_str().ok()?;
    let (used, deleting) = text.split_once(',')?;
    Some(KeyBudget { used_bytes: used.parse().ok()?, deleting_bytes: deleting.parse().ok()? })
}

/// Splits a header's comma-separated list of URLs.
pub(super) fn split_urls(text: &str) -> Vec<String> {
    text.split(',').filter(|url| !url.is_empty()).map(str::to_owned).collect()
}

/// Checks whether a call is allowed; returns the caller's member id.
pub(super) fn check_call(
    metadata: &MetadataMap,
    identity: Identity,
    version: &str,
    cluster: &ClusterState,
) -> Result<MemberId, Refusal> {
    let from = MemberId::new(parse_id(metadata, FROM).unwrap_or(0));
    if from == MemberId::NONE {
        return Err(Refusal::MissingMemberId);
    }
    if parse_id(metadata, CLUSTER_ID) != Some(identity.cluster_id.get()) {
        return Err(Refusal::ClusterMismatch);
    }
    if parse_id(metadata, TO) != Some(identity.member_id.get()) || from == identity.member_id {
        return Err(Refusal::MemberMismatch);
    }
    if cluster.removed.contains(&from) {
        return Err(Refusal::Removed);
    }
    let caller_version = metadata.get(VERSION).and_then(|value| value.to_str().ok());
    if caller_version.and_then(major) != major(version) {
        return Err(Refusal::IncompatibleVersion);
    }
    Ok(from)
}

/// Parses the hexadecimal id in the metadata entry `name`.
fn parse_id(metadata: &MetadataMap, name: &str) -> Option<u64> {
    let text = metadata.get(name)?.to_str().ok()?;
    u64::from_str_radix(text, 16).ok()
}

fn major(version: &str) -> Option<u32> {
    version.split('.').next()?.parse().ok()
}

/// Converts a result into an answer. Errors are sent as text.
pub(super) fn to_answer(outcome: Result<Answer, Error>) -> Answer {
    match outcome {
        Ok(answer) => answer,
        Err(error) => Answer { answer: Some(answer::Answer::Error(error.to_string())) },
    }
}

/// Converts a peer's answer into a result, and checks that the answer fits the question.
pub(super) fn from_answer_to(question: &Question, answer: Answer) -> Result<Answer, AskError> {
    if let Some(answer::Answer::Error(text)) = &answer.answer {
        return match Error::from_text(text) {
            Some(error) => Err(AskError::Peer(error)),
            None => Err(AskError::unknown_peer_error(text)),
        };
    }
    if !is_answer_to(question, &answer) {
        return Err(AskError::malformed("its type does not fit the question"));
    }
    Ok(answer)
}

/// Whether the answer has the type that the question requires.
fn is_answer_to(question: &Question, answer: &Answer) -> bool {
    use answer::Answer as A;
    use castd_proto::castdpb::question::Question as Q;
    matches!(
        (&question.question, &answer.answer),
        (Some(Q::KeepAlive(_)), Some(A::KeepAlive(_)))
            | (Some(Q::TimeToLive(_)), Some(A::TimeToLive(_)))
            | (Some(Q::Promote(_)), Some(A::Promote(_)))
            | (Some(Q::Info(_)), Some(A::Info(_)))
            | (Some(Q::HashKv(_)), Some(A::HashKv(_)))
    )
}
