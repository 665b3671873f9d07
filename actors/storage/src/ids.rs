//! Ids of members and clusters, and positions in the raft log.
//!
//! raft-rs, protobuf and the file formats use plain `u64` values. Convert from and to these values
//! with `new` and `get`. bincode encodes each type exactly like a `u64`.

use std::fmt;
use std::ops::{Add, AddAssign, Sub};

/// Defines a newtype around a `u64`. `$format` selects how the type is displayed. It is the name of
/// a `std::fmt` trait, such as `LowerHex`.
macro_rules! number_type {
    ($(#[$doc:meta])* $name:ident, $format:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[derive(bincode::Encode, bincode::Decode)]
        pub struct $name(u64);

        impl $name {
            /// Wraps a plain number, as it comes from raft-rs, protobuf or a file.
            pub const fn new(number: u64) -> Self {
                Self(number)
            }

            /// Returns the plain number, to pass it to raft-rs, protobuf or a file.
            pub const fn get(self) -> u64 {
                self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::$format::fmt(&self.0, formatter)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Debug::fmt(&self.0, formatter)
            }
        }
    };
}

number_type! {
    /// The id of a member. It prints in hexadecimal, as in etcd's logs and tools.
    MemberId, LowerHex
}

number_type! {
    /// The id of a cluster. It prints in hexadecimal, as in etcd's logs and tools.
    ClusterId, LowerHex
}

number_type! {
    /// The position of an entry in the raft log. The first entry has index 1.
    LogIndex, Display
}

number_type! {
    /// A term of raft: a period with at most one leader.
    Term, Display
}

impl MemberId {
    /// No member. raft and etcd's API use 0 for an unknown leader or for no vote.
    pub const NONE: Self = Self(0);
}

impl LogIndex {
    /// The position before the first entry.
    pub const ZERO: Self = Self(0);
    /// The highest possible index, which is greater than the index of any entry.
    pub const MAX: Self = Self(u64::MAX);

    /// The number of entries after `earlier`, up to and including this index. Returns 0 if
    /// `earlier` is greater than this index.
    pub const fn entries_since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0)
    }

    /// Subtracts `entries` from the index, and stops at [`Self::ZERO`].
    #[must_use]
    pub const fn saturating_sub(self, entries: u64) -> Self {
        Self(self.0.saturating_sub(entries))
    }

    /// Adds `entries` to the index, and stops at [`Self::MAX`].
    #[must_use]
    pub const fn saturating_add(self, entries: u64) -> Self {
        Self(self.0.saturating_add(entries))
    }
}

/// Moves the index forward by a number of entries.
impl Add<u64> for LogIndex {
    type Output = Self;

    fn add(self, entries: u64) -> Self {
        Self(self.0 + entries)
    }
}

impl AddAssign<u64> for LogIndex {
    fn add_assign(&mut self, entries: u64) {
        self.0 += entries;
    }
}

/// Moves the index back by a number of entries.
impl Sub<u64> for LogIndex {
    type Output = Self;

    fn sub(self, entries: u64) -> Self {
        Self(self.0 - entries)
    }
}

impl Term {
    /// The term before the first election.
    pub const ZERO: Self = Self(0);

    /// Returns this term plus one.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

/// Identifies an entry of the raft log. If two logs have an entry with the same id, the logs are
/// equal up to that entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EntryId {
    /// The entry's position.
    pub index: LogIndex,
    /// The term of the leader that appended the entry.
    pub term: Term,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_print_in_hexadecimal_and_positions_in_decimal() {
        let ids = format!("{} {:>4}", MemberId::new(0xb7), ClusterId::new(0x0c));
        assert_eq!(ids, "b7    c");
        assert_eq!(format!("{} {}", LogIndex::new(16), Term::new(17)), "16 17");
    }

    #[test]
    fn bincode_encodes_an_id_as_its_number() {
        let config = bincode::config::standard();
        for number in [0, 250, 251, 1 << 32, u64::MAX] {
            let plain = bincode::encode_to_vec(number, config).unwrap();
            assert_eq!(bincode::encode_to_vec(MemberId::new(number), config).unwrap(), plain);
        }
    }
}
