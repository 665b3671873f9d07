//! Alternative names: their syntax, and the hosts that they match.

use std::net::{IpAddr, Ipv6Addr};

use super::der::Reader;

/// A GeneralName. Texts are ASCII.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Name<'a> {
    Email(&'a str),
    Dns(&'a str),
    Uri(&'a str),
    /// In a name constraint, the address is followed by a mask.
    Address(&'a [u8]),
    /// A type that Go ignores, such as a directory name.
    Other,
}

impl<'a> Name<'a> {
    pub(super) fn read(reader: &mut Reader<'a>) -> Option<Self> {
        let (tag, bytes) = reader.any()?;
        let text = str::from_utf8(bytes).ok().filter(|text| text.is_ascii());
        Some(match tag {
            0x81 => Self::Email(text?),
            0x82 => Self::Dns(text?),
            0x86 => Self::Uri(text?),
            0x87 => Self::Address(bytes),
            _ => Self::Other,
        })
    }

    /// Whether a subject may have this name. Any text passes as a host name or email address,
    /// unless an issuer has name constraints.
    pub(super) fn is_well_formed(&self) -> bool {
        match self {
            Self::Uri(uri) => uri_host(uri).is_some(),
            Self::Address(_) => self.address().is_some(),
            _ => true,
        }
    }

    /// The IP address, as IPv4 if it is IPv4-mapped.
    pub(crate) fn address(&self) -> Option<IpAddr> {
        let Self::Address(bytes) = *self else { return None };
        let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
        Some(v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()?.to_canonical())
    }

    /// A wildcard stands for one label, also before a single other label. A `host` that is no
    /// host name, such as a wildcard, matches only the same text.
    pub(super) fn matches_host(&self, host: &str) -> bool {
        if let Ok(address) = in_brackets(host).unwrap_or(host).parse::<IpAddr>() {
            return self.address() == Some(address.to_canonical());
        }
        let Self::Dns(pattern) = *self else { return false };
        let relative = host.strip_suffix('.').unwrap_or(host);
        let is_label = |it: &str| !it.is_empty() && !it.starts_with('-') && consists_of(it, "-_");
        let matches_labels = match (pattern.strip_prefix("*."), parent(relative)) {
            (Some(domain), Some(parent)) => domain.eq_ignore_ascii_case(parent),
            _ => pattern.eq_ignore_ascii_case(relative),
        };
        (matches_labels && relative.split('.').all(is_label))
            || (!relative.is_empty() && pattern.eq_ignore_ascii_case(host))
    }
}

/// A domain without its first label.
pub(super) fn parent(domain: &str) -> Option<&str> {
    domain.split_once('.').map(|(_, parent)| parent)
}

/// Whether all labels have visible characters only, and at least one.
pub(super) fn is_domain(text: &str) -> bool {
    text.split('.').all(|label| !label.is_empty()) && text.bytes().all(|it| it.is_ascii_graphic())
}

/// The local part and the domain of an email address without quotes.
pub(super) fn mailbox(text: &str) -> Option<(&str, &str)> {
    text.split_once('@').filter(|(local, domain)| {
        is_domain(local) && consists_of(local, ".!#$%&'*+-/=?^_`{|}~") && is_domain(domain)
    })
}

/// The host of a URI (RFC 3986), which is empty without an authority; `None` for an invalid URI.
pub(super) fn uri_host(uri: &str) -> Option<&str> {
    let is_escape = |it: &str| it.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    if uri.bytes().any(|byte| byte.is_ascii_control()) || !uri.split('%').skip(1).all(is_escape) {
        return None;
    }
    let mut rest = uri.split(['?', '#']).next()?;
    if let Some((scheme, tail)) = rest.split_once(':').filter(|(head, _)| !head.contains('/')) {
        if !scheme.bytes().next()?.is_ascii_alphabetic() || !consists_of(scheme, "+-.") {
            return None;
        }
        rest = tail;
    }
    rest.strip_prefix("//").map_or(Some(""), |rest| authority_host(rest.split('/').next()?))
}

fn authority_host(authority: &str) -> Option<&str> {
    let (user, address) = authority.split_once('@').unwrap_or(("", authority));
    let host = match address.rsplit_once(':') {
        Some((host, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => host,
        _ => address,
    };
    let is_host = match in_brackets(host) {
        Some(address) => address.parse::<Ipv6Addr>().is_ok(),
        None => host.is_empty() || (is_domain(host) && consists_of(host, "-._~!$&'()*+,;=")),
    };
    (is_host && consists_of(user, "-._~!$&'()*+,;=:%")).then_some(host)
}

fn in_brackets(text: &str) -> Option<&str> {
    text.strip_prefix('[')?.strip_suffix(']')
}

/// Whether there are only letters, digits and these symbols.
fn consists_of(text: &str, symbols: &str) -> bool {
    text.chars().all(|it| it.is_ascii_alphanumeric() || symbols.contains(it))
}

/// Go 1.27 refuses such a name, so the generated chains have none.
#[test]
fn ipv4_mapped_name_matches_its_ipv4_address() {
    let address = std::net::Ipv4Addr::LOCALHOST.to_ipv6_mapped().octets();
    assert!(Name::Address(&address).matches_host("127.0.0.1"));
}
