//! etcd's layout of a database, which is also its snapshot file. A snapshot ends with the SHA-256 of the database.

/// The bucket with a record for each change of a key. Its keys are [`RecordKey`]s.
pub const KEYS: &str = "key";
/// The bucket of [`Lease`]s, by their big-endian ids.
pub const LEASES: &str = "lease";
/// The bucket with the applied index and the [`COMPACTIONS`].
pub const META: &str = "meta";
/// The bucket of raised alarms.
pub const ALARMS: &str = "alarm";
/// The bucket with [`AUTH_ENABLED`] and the auth revision.
pub const AUTH: &str = "auth";

/// The key whose value is the byte 1 while authentication is enabled.
pub const AUTH_ENABLED: &[u8] = b"authEnabled";
/// The keys of the last finished and the last scheduled compaction. Their values are [`RecordKey`]s.
pub const COMPACTIONS: [&str; 2] = ["finishedCompactRev", "scheduledCompactRev"];

/// A value in [`LEASES`].
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct Lease {
    /// The lease's id.
    #[prost(int64, tag = "1")]
    pub id: i64,
    /// The granted TTL in seconds.
    #[prost(int64, tag = "2")]
    pub ttl: i64,
    /// The seconds left at the last lease checkpoint, or 0.
    #[prost(int64, tag = "3")]
    pub remaining_ttl: i64,
}

/// The key of a record: the revision, `_`, and the number within the revision. A deletion adds `t`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordKey {
    /// The revision of the change.
    pub revision: i64,
    /// The position of the change within its revision.
    pub number: u32,
    /// Whether the change is a deletion.
    pub is_tombstone: bool,
}

impl RecordKey {
    /// The key of a revision's first put, which also stands for the whole revision.
    pub fn first_of(revision: i64) -> Self {
        Self { revision, number: 0, is_tombstone: false }
    }

    /// The key's bytes, in a container such as `Vec<u8>`.
    pub fn encode<B: for<'a> From<&'a [u8]>>(self) -> B {
        let mut bytes = *b"RRRRRRRR_NNNNNNNNt";
        bytes[..8].copy_from_slice(&self.revision.to_be_bytes());
        bytes[9..17].copy_from_slice(&u64::from(self.number).to_be_bytes());
        B::from(&bytes[..17 + usize::from(self.is_tombstone)])
    }

    /// Returns `None` for bytes that etcd does not write.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (revision, rest) = bytes.split_first_chunk()?;
        let (number, mark) = rest.strip_prefix(b"_")?.split_first_chunk()?;
        let revision = i64::from_be_bytes(*revision);
        let number = u64::from_be_bytes(*number).try_into().ok()?;
        let key = Self { revision, number, is_tombstone: mark == b"t" };
        (revision >= 0 && matches!(mark, b"" | b"t")).then_some(key)
    }
}
