//! The leases and their keys. They are part of the replicated state, and change in log order only.
//! The lease manager decides when a lease expires.

use std::collections::BTreeMap;

use bytes::Bytes;
use smallvec::SmallVec;

use super::index::{Entry, Index};
use crate::auth::Access;
use crate::{Error, InjectedFault, is_injected};

/// The longest time to live of a lease, in seconds.
pub const LEASE_TTL_MAX_S: i64 = 9_000_000_000;

/// A lease.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lease {
    /// Granted time to live in seconds.
    pub ttl_s: i64,
    /// The remaining TTL in seconds, as the last `LeaseCheckpoint` request recorded it; 0 if there
    /// was no such request.
    pub remaining_s: i64,
}

/// All leases.
#[derive(Clone, Debug, Default)]
pub struct LeaseTable {
    leases: BTreeMap<i64, Lease>,
    keys: LeasedKeys,
}

/// The granted time to live and the keys of a lease, as a `LeaseTimeToLive` response lists them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LeaseKeys {
    /// Granted time to live in seconds.
    pub granted_ttl_s: i64,
    /// The keys, in order.
    pub keys: Vec<Bytes>,
}

impl LeaseTable {
    /// Adds a lease without keys.
    ///
    /// # Errors
    /// [`Error::LeaseExists`].
    pub fn grant(&mut self, id: i64, ttl_s: i64) -> Result<(), Error> {
        if self.leases.contains_key(&id) {
            return Err(Error::LeaseExists);
        }
        self.leases.insert(id, Lease { ttl_s, ..Lease::default() });
        Ok(())
    }

    /// Removes a lease and detaches its keys.
    ///
    /// # Errors
    /// [`Error::LeaseNotFound`].
    pub fn revoke(&mut self, id: i64) -> Result<(), Error> {
        self.leases.remove(&id).ok_or(Error::LeaseNotFound)?;
        // Iterate over a clone, which is cheap, because the loop changes the index.
        for key in self.keys.clone().of(id) {
            self.keys.index.remove(&entry_name(id, key));
        }
        Ok(())
    }

    /// The keys of all leases.
    pub fn keys(&self) -> &LeasedKeys {
        &self.keys
    }

    /// Whether there is a lease `id`.
    pub fn contains(&self, id: i64) -> bool {
        self.leases.contains_key(&id)
    }

    /// The lease `id`.
    pub fn get(&self, id: i64) -> Option<&Lease> {
        self.leases.get(&id)
    }

    /// The keys of lease `id`. Checks no permissions: the member that serves the client's request
    /// does that.
    pub fn keys_of(&self, id: i64) -> Option<LeaseKeys> {
        let lease = self.get(id)?;
        let keys = self.keys.of(id).map(Bytes::copy_from_slice).collect();
        Some(LeaseKeys { granted_ttl_s: lease.ttl_s, keys })
    }

    /// Iterates over all leases with their ids.
    pub fn iter(&self) -> impl Iterator<Item = (i64, &Lease)> {
        self.leases.iter().map(|(id, lease)| (*id, lease))
    }

    /// Stores the remaining TTL that the leader reported for a lease in a `LeaseCheckpoint`
    /// request.
    pub fn checkpoint(&mut self, id: i64, remaining_s: i64) {
        if let Some(lease) = self.leases.get_mut(&id) {
            lease.remaining_s = remaining_s;
        }
    }

    /// Moves `key` from one lease to another; 0 stands for no lease.
    pub fn attach(&mut self, key: &[u8], from: i64, to: i64) {
        if from == to {
            return;
        }
        if self.contains(from) && !is_injected(InjectedFault::LeaseKeepsKeys) {
            self.keys.index.remove(&entry_name(from, key));
        }
        if self.contains(to) {
            self.keys.index.set(&entry_name(to, key), Entry::default());
        }
    }
}

/// The keys of all leases. Each view (an immutable snapshot of the store) has a clone of them. So a
/// keep-alive request can check its permissions without waiting for writes. Cloning copies one
/// pointer.
#[derive(Clone, Debug, Default)]
pub struct LeasedKeys {
    /// A set of (lease id, key) pairs. `entry_name` encodes each pair as one index key. The index's
    /// values are unused.
    index: Index,
}

const ID_LEN: usize = size_of::<i64>();

/// The index key that attaches `key` to lease `id`. The id comes first, so that the keys of one
/// lease are adjacent.
fn entry_name(id: i64, key: &[u8]) -> SmallVec<u8, 128> {
    let mut name = SmallVec::from(id.to_be_bytes());
    name.extend(key);
    name
}

impl LeasedKeys {
    /// The keys of lease `id`, in order.
    pub fn of(&self, id: i64) -> impl Iterator<Item = &[u8]> {
        let prefix = id.to_be_bytes();
        // Each index key is a lease id followed by a key. Stop at the first key of another lease.
        self.index.iter_from(&prefix).map_while(move |(name, _)| name.strip_prefix(&prefix))
    }

    /// Checks that the caller may write all keys of lease `id`, if that lease exists.
    ///
    /// # Errors
    /// The errors of `access`.
    pub fn check_write_access(&self, id: i64, access: &Access) -> Result<(), Error> {
        if access.check_admin().is_ok() {
            return Ok(());
        }
        for key in self.of(id) {
            access.check_write(key, b"")?;
        }
        Ok(())
    }

    /// Checks that the caller may read the keys of all leases.
    ///
    /// # Errors
    /// The errors of `access`.
    pub fn check_read_access(&self, access: &Access) -> Result<(), Error> {
        if access.check_admin().is_ok() {
            return Ok(());
        }
        for (name, _) in self.index.iter_from(b"") {
            let key = &name[ID_LEN..];
            access.check_read(key, b"")?;
        }
        Ok(())
    }

    pub(super) fn memory_bytes(&self) -> u64 {
        self.index.memory().own_bytes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attach_moves_key_to_the_new_lease() {
        let mut table = LeaseTable::default();
        table.grant(1, 10).unwrap();
        table.grant(2, 10).unwrap();
        assert_eq!(table.grant(2, 10), Err(Error::LeaseExists));
        table.attach(b"k", 0, 1);
        table.attach(b"k", 1, 2);
        assert_eq!([1, 2].map(|id| table.keys().of(id).count()), [0, 1]);
        table.revoke(2).unwrap();
        assert_eq!(table.keys().memory_bytes(), 0);
        assert_eq!(table.revoke(2), Err(Error::LeaseNotFound));
    }
}
