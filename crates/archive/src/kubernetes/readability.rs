//! Finds the values that an API server may be unable to read. One such value stops the listing of its whole kind.
//!
//! The store does not have the API server's configuration. So the values are compared with the live values, which
//! the API server is assumed to read.

use std::collections::{BTreeSet, HashMap};

use castd_proto::mvccpb::KeyValue;

use super::Registry;
use super::object::{Encoding, defined_versions};
use crate::{Error, State};

/// Why an API server may be unable to read values of a kind.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Unreadable {
    #[error("no live value of the kind is encrypted with {0}, so that key may be retired")]
    RetiredKey(String),
    #[error("a value is not encrypted, but all live values of the kind are")]
    NotEncrypted,
    #[error("a value has the version {0:?}, which the definition of the kind would not have")]
    UndefinedVersion(String),
    #[error("no live value of the kind has the version {0:?}, so that version may be removed")]
    RemovedVersion(String),
    #[error("a value is no object of Kubernetes")]
    NoObject,
}

/// The encodings of the live values, and the versions of the definitions.
pub(super) struct Readable<'a> {
    registry: &'a Registry,
    /// By kind.
    encodings: HashMap<String, BTreeSet<Encoding>>,
    /// By kind, as they will be after the plan.
    versions: HashMap<String, Vec<String>>,
}

impl<'a> Readable<'a> {
    pub(super) fn new(registry: &'a Registry, live: &State) -> Result<Self, Error> {
        let mut readable = Self { registry, encodings: HashMap::new(), versions: HashMap::new() };
        for (key, slot) in live.entries() {
            let pair = live.read(slot)?;
            let encodings = readable.encodings.entry(registry.kind(key)).or_default();
            encodings.insert(Encoding::of(&pair.value));
            readable.define(&pair);
        }
        Ok(readable)
    }

    /// Records a definition, and ignores other objects. Returns the kind and a version of live values that the
    /// definition lacks.
    pub(super) fn define(&mut self, pair: &KeyValue) -> Option<(String, Unreadable)> {
        if !self.registry.is_definition(&pair.key) {
            return None;
        }
        let kind = self.registry.name(&pair.key);
        let versions = defined_versions(&pair.value)?;
        let mut live = self.encodings.get(&kind).into_iter().flatten();
        let lacking = live.find_map(|encoding| match encoding {
            Encoding::Plain(version) if !versions.contains(version) => Some(version.clone()),
            _ => None,
        });
        self.versions.insert(kind.clone(), versions);
        Some((kind, Unreadable::UndefinedVersion(lacking?)))
    }

    pub(super) fn check(&self, pair: &KeyValue) -> Option<Unreadable> {
        let kind = self.registry.kind(&pair.key);
        let encoding = Encoding::of(&pair.value);
        if let (Encoding::Plain(version), Some(defined)) = (&encoding, self.versions.get(&kind))
            && !defined.contains(version)
        {
            return Some(Unreadable::UndefinedVersion(version.clone()));
        }
        let none = BTreeSet::new();
        let live = self.encodings.get(&kind).unwrap_or(&none);
        // Without live values of the kind, those of other kinds vouch for a key.
        let is_used_elsewhere =
            live.is_empty() && self.encodings.values().any(|it| it.contains(&encoding));
        let is_all_encrypted =
            !live.is_empty() && live.iter().all(|it| matches!(it, Encoding::Encrypted(_)));
        let is_built_in = !kind.contains('.');
        match encoding {
            _ if live.contains(&encoding) || kind.is_empty() => None,
            Encoding::Encrypted(_) if is_used_elsewhere => None,
            Encoding::Encrypted(key) => Some(Unreadable::RetiredKey(key)),
            Encoding::Unknown => Some(Unreadable::NoObject),
            _ if is_all_encrypted => Some(Unreadable::NotEncrypted),
            // Kubernetes removes only the alpha and beta versions of its own kinds.
            Encoding::Plain(version) if is_built_in && is_prerelease(&version) => {
                Some(Unreadable::RemovedVersion(version))
            }
            Encoding::Plain(_) | Encoding::Cbor => None,
        }
    }
}

fn is_prerelease(version: &str) -> bool {
    version.contains("alpha") || version.contains("beta")
}
