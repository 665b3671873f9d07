//! Ids of members and clusters, and positions in the raft log.
//!
//! raft-rs, protobuf and the files have plain numbers. `new` and `get` convert at these borders.
//! bincode encodes each type exactly as its number.

use std::fmt;
use std::ops::{Add, AddAssign, Sub};

/// Defines a type around a number. `$format` is the trait of `std::fmt` with which it is displayed.
macro_rules! number_type {
    ($(#[$doc:meta])* $name:ident, $format:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[derive(bincode::Encode, bincode::Decode)]
        pub struct $name(u64);

        impl $name {
            /// Takes the number from raft-rs, protobuf or a file.
            pub const fn new(number: u64) -> Self {
                Self(number)
            }

            /// The number, for raft-rs, protobuf or a file.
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
    /// A position after every entry.
    pub const MAX: Self = Self(u64::MAX);

    /// The number of entries after `earlier` up to this index, or 0 if `earlier` is later.
    pub const fn entries_since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0)
    }

    /// The index that many entries earlier, or [`Self::ZERO`] if the log is shorter.
    #[must_use]
    pub const fn saturating_sub(self, entries: u64) -> Self {
        Self(self.0.saturating_sub(entries))
    }

    /// The index that many entries later, or [`Self::MAX`].
    #[must_use]
    pub const fn saturating_add(self, entries: u64) -> Self {
        Self(self.0.saturating_add(entries))
    }
}

/// The index that many entries later.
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

/// The index that many entries earlier.
impl Sub<u64> for LogIndex {
    type Output = Self;

    fn sub(self, entries: u64) -> Self {
        Self(self.0 - entries)
    }
}

impl Term {
    /// The term before the first election.
    pub const ZERO: Self = Self(0);

    /// The following term.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

/// Identifies an entry of the raft log. Two logs that have the same id are equal up to that entry.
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
