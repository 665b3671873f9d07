//! The leases and their keys. Part of the replicated state: it changes in log order only. The
//! lease manager decides when a lease expires.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::auth::Access;
use crate::{Error, InjectedFault, is_injected};

/// The longest time to live of a lease, in seconds.
pub const LEASE_TTL_MAX_S: i64 = 9_000_000_000;

/// A lease.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lease {
    /// Granted time to live in seconds.
    pub ttl_s: i64,
    /// Seconds left at the lease's last checkpoint, 0 when there was none.
    pub remaining_s: i64,
    keys: BTreeSet<Box<[u8]>>,
}

/// All leases.
#[derive(Clone, Debug, Default)]
pub struct LeaseTable {
    leases: BTreeMap<i64, Lease>,
}

/// The keys of a lease, for a client that asks for them.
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

    /// Removes a lease and returns its keys, in order.
    ///
    /// # Errors
    /// [`Error::LeaseNotFound`].
    pub fn revoke(&mut self, id: i64) -> Result<BTreeSet<Box<[u8]>>, Error> {
        Ok(self.leases.remove(&id).ok_or(Error::LeaseNotFound)?.keys)
    }

    /// Whether there is a lease `id`.
    pub fn contains(&self, id: i64) -> bool {
        self.leases.contains_key(&id)
    }

    /// The lease `id`.
    pub fn get(&self, id: i64) -> Option<&Lease> {
        self.leases.get(&id)
    }

    /// The keys of lease `id`. The member that was asked for them checks whether its client may
    /// read them.
    pub fn keys_of(&self, id: i64) -> Option<LeaseKeys> {
        let lease = self.get(id)?;
        let keys = lease.keys().map(Bytes::copy_from_slice).collect();
        Some(LeaseKeys { granted_ttl_s: lease.ttl_s, keys })
    }

    /// Checks that the caller may write all keys of lease `id`, if there is one.
    ///
    /// # Errors
    /// Those of `access`.
    pub fn check_write_access(&self, id: i64, access: &Access) -> Result<(), Error> {
        if access.check_admin().is_ok() {
            return Ok(());
        }
        let mut keys = self.get(id).into_iter().flat_map(Lease::keys);
        keys.try_for_each(|key| access.check_write(key, b""))
    }

    /// Checks that the caller may read the keys of all leases.
    ///
    /// # Errors
    /// Those of `access`.
    pub fn check_read_access(&self, access: &Access) -> Result<(), Error> {
        if access.check_admin().is_ok() {
            return Ok(());
        }
        let mut keys = self.leases.values().flat_map(Lease::keys);
        keys.try_for_each(|key| access.check_read(key, b""))
    }

    /// All leases by id.
    pub fn iter(&self) -> impl Iterator<Item = (i64, &Lease)> {
        self.leases.iter().map(|(id, lease)| (*id, lease))
    }

    /// Sets a lease's remaining time, as the leader checkpointed it.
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
        if let Some(lease) = self.leases.get_mut(&from)
            && !is_injected(InjectedFault::LeaseKeepsKeys)
        {
            lease.keys.remove(key);
        }
        if let Some(lease) = self.leases.get_mut(&to) {
            lease.keys.insert(key.into());
        }
    }
}

impl Lease {
    /// The lease's keys, in order.
    pub fn keys(&self) -> impl Iterator<Item = &[u8]> {
        self.keys.iter().map(AsRef::as_ref)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_moves_to_the_lease_attached_last() {
        let mut table = LeaseTable::default();
        table.grant(1, 10).unwrap();
        table.grant(2, 10).unwrap();
        assert_eq!(table.grant(2, 10), Err(Error::LeaseExists));
        table.attach(b"k", 0, 1);
        table.attach(b"k", 1, 2);
        assert_eq!(table.get(1).unwrap().keys().count(), 0);
        assert_eq!(table.revoke(2).unwrap().len(), 1);
        assert_eq!(table.revoke(2), Err(Error::LeaseNotFound));
    }
}
