//! Name constraints (RFC 5280, section 4.2.1.10).
//!
//! As in Go, they apply to alternative names only, and a domain includes its subdomains for URIs
//! and email addresses, too.

use std::mem::discriminant;
use std::net::IpAddr;

use super::der::{Reader, SEQUENCE, constructed, primitive};
use super::names::{Name, is_domain, mailbox, parent, uri_host};

/// The names that certificates below a CA may have.
pub(super) struct NameConstraints<'a> {
    permitted: Vec<Name<'a>>,
    excluded: Vec<Name<'a>>,
}

impl<'a> NameConstraints<'a> {
    pub(super) fn read(value: &mut Reader<'a>) -> Option<Self> {
        let subtrees = |list: &mut Reader<'a>, tag| list.records(tag, read_subtree);
        let constraints = value.nested(SEQUENCE, |fields| {
            let permitted = fields.optional(constructed(0), subtrees)?.unwrap_or_default();
            let excluded = fields.optional(constructed(1), subtrees)?.unwrap_or_default();
            Some(Self { permitted, excluded })
        });
        constraints.filter(|constraints| constraints.count() > 0)
    }

    pub(super) fn count(&self) -> usize {
        self.permitted.len() + self.excluded.len()
    }

    pub(super) fn is_understood(&self) -> bool {
        !self.permitted.contains(&Name::Other) && !self.excluded.contains(&Name::Other)
    }

    pub(super) fn permits(&self, name: Name<'_>) -> bool {
        if name == Name::Other {
            return true;
        }
        let Some(domain) = comparable_domain(name) else { return false };
        let has_type = |subtree: &&Name<'_>| discriminant(*subtree) == discriminant(&name);
        let mut permitted = self.permitted.iter().filter(has_type).peekable();
        let mut excluded = self.excluded.iter().filter(has_type);
        (permitted.peek().is_none() || permitted.any(|it| matches(*it, name, domain, contains)))
            && !excluded.any(|it| matches(*it, name, domain, overlaps))
    }
}

fn read_subtree<'a>(fields: &mut Reader<'a>) -> Option<Name<'a>> {
    let base = Name::read(fields)?;
    let _minimum = fields.optional(primitive(0), Reader::contents)?;
    let _maximum = fields.optional(primitive(1), Reader::contents)?;
    let is_valid = match base {
        Name::Email(text) if text.contains('@') => mailbox(text).is_some(),
        Name::Uri(text) if text.parse::<IpAddr>().is_ok() => false,
        Name::Dns(text) | Name::Email(text) | Name::Uri(text) => {
            text.is_empty() || is_domain(text.strip_prefix('.').unwrap_or(text))
        }
        Name::Address(bytes) => {
            let mask = bytes[bytes.len() / 2..].iter();
            let bits = mask.flat_map(|byte| (0..8).map(move |bit| (byte << bit) & 0x80));
            matches!(bytes.len(), 8 | 32) && bits.rev().is_sorted()
        }
        Name::Other => true,
    };
    is_valid.then_some(base)
}

/// The domain in a name; empty for an address. `None` if the name could evade a constraint.
fn comparable_domain(name: Name<'_>) -> Option<&str> {
    match name {
        Name::Dns(text) => (text.is_empty() || is_domain(text)).then_some(text),
        Name::Email(text) => mailbox(text).map(|(_, domain)| domain),
        Name::Uri(text) => uri_host(text).filter(|host| {
            is_domain(host) && !host.starts_with('[') && host.parse::<IpAddr>().is_err()
        }),
        Name::Address(bytes) => (bytes.len() == 4 || name.address()?.is_ipv6()).then_some(""),
        Name::Other => None,
    }
}

/// Compares a subtree with a name of the same type, whose domain is `domain`.
fn matches(
    subtree: Name<'_>,
    name: Name<'_>,
    domain: &str,
    compare: fn(&str, &str) -> bool,
) -> bool {
    match (subtree, name) {
        (Name::Address(range), Name::Address(address)) => {
            let (network, mask) = range.split_at(range.len() / 2);
            network.len() == address.len()
                && network.iter().zip(address).zip(mask).all(|((a, b), mask)| (a ^ b) & mask == 0)
        }
        (Name::Email(base), Name::Email(email)) if base.contains('@') => {
            // Only the local part is case-sensitive.
            base.eq_ignore_ascii_case(email) && base.split('@').next() == email.split('@').next()
        }
        (Name::Dns(base) | Name::Email(base) | Name::Uri(base), _) => compare(base, domain),
        _ => false,
    }
}

/// Whether `domain` is `base` or below it. With a leading dot, `base` has subdomains only.
fn contains(base: &str, domain: &str) -> bool {
    let Some(start) = domain.len().checked_sub(base.len()) else { return false };
    let (head, tail) = domain.split_at(start);
    tail.eq_ignore_ascii_case(base)
        && (base.is_empty() || base.starts_with('.') || head.is_empty() || head.ends_with('.'))
}

/// Like [`contains`], and also true for a wildcard that can stand for `base`.
fn overlaps(base: &str, domain: &str) -> bool {
    let is_sibling =
        || parent(base).zip(parent(domain)).is_some_and(|(a, b)| a.eq_ignore_ascii_case(b));
    contains(base, domain) || (domain.starts_with('*') && is_sibling())
}
