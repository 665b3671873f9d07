//! The names of objects. They say enough to plan a restore, so an archive needs no index.

use std::fmt;

use crate::{Point, Timestamp};

/// The directory of a chain.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ChainId {
    /// The id of the cluster. A restored cluster can have the same id.
    pub cluster: u64,
    pub(crate) random: u32,
}

impl ChainId {
    /// The id for a chain that goes on where this chain has ended because of the clock. Its first 16 random bits
    /// repeat the last 16 of this id, since the times cannot show which chain is newer.
    pub(crate) fn after_clock_break(self) -> Self {
        Self { random: self.random << 16 | u32::from(rand::random::<u16>()), ..self }
    }

    pub(crate) fn follows_clock_break_of(self, earlier: Self) -> bool {
        self.random >> 16 == earlier.random & 0xffff
    }

    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (cluster, random) = text.split_once('-')?;
        let id = Self {
            cluster: u64::from_str_radix(cluster, 16).ok()?,
            random: u32::from_str_radix(random, 16).ok()?,
        };
        (id.to_string() == text).then_some(id)
    }
}

impl fmt::Display for ChainId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}-{:08x}", self.cluster, self.random)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    /// `auth` changes with the users and roles.
    Base {
        auth: u64,
    },
    Segment,
    /// A segment without changes and leases. A replay skips it.
    Idle,
}

/// A segment has the revisions after `from` up to `to`, and the marks between both times. For a base,
/// `from` equals `to`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Name {
    pub(crate) chain: ChainId,
    pub(crate) from: Point,
    pub(crate) to: Point,
    /// Random for each process, so that no archiver replaces the object of another.
    pub(crate) writer: u32,
    pub(crate) kind: Kind,
}

impl Name {
    /// `None` for anything that an archiver has not named.
    pub(crate) fn parse(chain: ChainId, file: &str) -> Option<Self> {
        let point = |revision: &str, time: &str| {
            Some(Point { revision: revision.parse().ok()?, time: Timestamp(time.parse().ok()?) })
        };
        let (from, to, writer, kind) = match file.split(['-', '.']).collect::<Vec<&str>>()[..] {
            [revision, time, auth, writer, "base"] => {
                let at = point(revision, time)?;
                (at, at, writer, Kind::Base { auth: auth.parse().ok()? })
            }
            [after, last, from, to, writer, kind] => {
                let kind = if kind == "idle" { Kind::Idle } else { Kind::Segment };
                (point(after, from)?, point(last, to)?, writer, kind)
            }
            _ => return None,
        };
        let name = Self { chain, from, to, writer: u32::from_str_radix(writer, 16).ok()?, kind };
        (from <= to && name.file() == file).then_some(name)
    }

    pub(crate) fn file(&self) -> String {
        let Self { from, to, writer, .. } = self;
        let kind = match self.kind {
            Kind::Base { auth } => {
                return format!("{:019}-{}-{auth}-{writer:08x}.base", to.revision, to.time.0);
            }
            Kind::Segment => "segment",
            Kind::Idle => "idle",
        };
        format!(
            "{:019}-{}-{}-{}-{writer:08x}.{kind}",
            from.revision, to.revision, from.time.0, to.time.0
        )
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.chain, self.file())
    }
}

/// An object in a listing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Object {
    pub(crate) name: Name,
    pub(crate) size_bytes: u64,
}
