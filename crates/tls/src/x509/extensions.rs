//! The extensions of a certificate (RFC 5280, section 4.2).

use std::collections::BTreeSet;

use super::Invalid::{self, Malformed};
use super::constraints::NameConstraints;
use super::der::{INTEGER, OCTET_STRING, Reader, SEQUENCE, constructed, primitive};
use super::names::Name;
use super::policies::Policies;

/// The side of a connection that presents a certificate.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Usage {
    Client,
    Server,
}

/// The extensions that validation depends on.
#[derive(Default)]
pub(super) struct Extensions<'a> {
    pub(super) is_ca: bool,
    /// The most CAs between this certificate and a leaf.
    pub(super) path_length_max: Option<usize>,
    /// Whether there are key usages, and keyCertSign is not among them.
    pub(super) forbids_signing: bool,
    /// The extended key usages; empty for all.
    usages: Vec<&'a [u8]>,
    pub(super) names: Vec<Name<'a>>,
    pub(super) name_constraints: Option<NameConstraints<'a>>,
    pub(super) policies: Policies<'a>,
    pub(super) has_unhandled_critical: bool,
}

impl<'a> Extensions<'a> {
    pub(super) fn parse(encoded: &'a [u8]) -> Result<Self, Invalid> {
        let read = |it: &mut Reader<'a>| Some((it.oid()?, it.flag()?, it.contents(OCTET_STRING)?));
        let list = Reader::all(encoded, |list| list.records(SEQUENCE, read));
        let mut extensions = Self::default();
        let mut seen = BTreeSet::new();
        for (oid, is_critical, value) in list.ok_or(Malformed("extensions"))? {
            if !seen.insert(oid) {
                return Err(Malformed("second extension of one type"));
            }
            let is_handled = extensions.add(oid, is_critical, value)?;
            extensions.has_unhandled_critical |= is_critical && !is_handled;
        }
        Ok(extensions)
    }

    pub(super) fn permits(&self, usage: Usage) -> bool {
        const ANY: &[u8] = &[0x55, 29, 37, 0];
        let wanted: &[u8] = match usage {
            Usage::Server => &[0x2b, 6, 1, 5, 5, 7, 3, 1],
            Usage::Client => &[0x2b, 6, 1, 5, 5, 7, 3, 2],
        };
        self.usages.is_empty() || self.usages.iter().any(|oid| [ANY, wanted].contains(oid))
    }

    /// Returns whether the extension is understood.
    fn add(&mut self, oid: &[u8], is_critical: bool, value: &'a [u8]) -> Result<bool, Invalid> {
        let parse = |name, read: &mut dyn FnMut(&mut Reader<'a>) -> Option<()>| {
            Reader::all(value, read).ok_or(Malformed(name))
        };
        // 0x55 encodes 2.5, and 0x2b encodes 1.3.
        match oid {
            [0x55, 29, 14 | 35] | [0x2b, 6, 1, 5, 5, 7, 1, 1] if is_critical => {
                return Err(Malformed("critical flag on a key identifier or authority access"));
            }
            [0x55, 29, 14] => {
                parse("subject key identifier", &mut |it| it.contents(OCTET_STRING).map(drop))?
            }
            [0x55, 29, 15] => parse("key usage", &mut |it| self.read_key_usage(it))?,
            [0x55, 29, 17] => {
                parse("subject alternative name", &mut |it| self.read_names(it))?;
                return Ok(self.names.iter().any(|name| *name != Name::Other));
            }
            [0x55, 29, 19] => parse("basic constraints", &mut |it| self.read_basic(it))?,
            [0x55, 29, 30] => {
                let read = Reader::all(value, NameConstraints::read);
                let constraints = read.ok_or(Malformed("name constraints"))?;
                return Ok(self.name_constraints.insert(constraints).is_understood());
            }
            [0x55, 29, 31] => parse("CRL distribution points", &mut skip_distribution_points)?,
            [0x55, 29, 32] => parse("policies", &mut |it| self.policies.read_asserted(it))?,
            [0x55, 29, 33] => parse("policy mappings", &mut |it| self.policies.read_mappings(it))?,
            [0x55, 29, 35] => parse("authority key identifier", &mut |it| {
                it.list(SEQUENCE, Reader::any).map(drop)
            })?,
            [0x55, 29, 36] => parse("policy constraints", &mut |it| self.policies.read_limits(it))?,
            [0x55, 29, 37] => parse("extended key usage", &mut |it| self.read_usages(it))?,
            [0x55, 29, 54] => {
                parse("inhibitAnyPolicy", &mut |it| self.policies.read_any_limit(it))?
            }
            [0x2b, 6, 1, 5, 5, 7, 1, 1] => parse("authority information access", &mut skip_access)?,
            _ => return Ok(false),
        }
        Ok(true)
    }

    fn read_key_usage(&mut self, value: &mut Reader<'a>) -> Option<()> {
        const KEY_CERT_SIGN: u8 = 0x04;
        let bits = value.bits()?;
        self.forbids_signing = bits.iter().any(|byte| *byte != 0) && bits[0] & KEY_CERT_SIGN == 0;
        Some(())
    }

    fn read_usages(&mut self, value: &mut Reader<'a>) -> Option<()> {
        self.usages = value.list(SEQUENCE, Reader::oid)?;
        Some(())
    }

    fn read_names(&mut self, value: &mut Reader<'a>) -> Option<()> {
        self.names = value.list(SEQUENCE, |name| Name::read(name).filter(Name::is_well_formed))?;
        Some(())
    }

    fn read_basic(&mut self, value: &mut Reader<'a>) -> Option<()> {
        value.nested(SEQUENCE, |fields| {
            self.is_ca = fields.flag()?;
            self.path_length_max = fields.optional(INTEGER, Reader::number)?;
            Some(())
        })
    }
}

fn skip_access(value: &mut Reader<'_>) -> Option<()> {
    value.records(SEQUENCE, |fields| fields.oid().and(fields.any())).map(drop)
}

/// Go refuses a distribution point whose name is relative to the issuer.
fn skip_distribution_points(value: &mut Reader<'_>) -> Option<()> {
    let points = value.records(SEQUENCE, |fields| {
        let _full_name = fields.optional(constructed(0), |name, tag| {
            name.nested(tag, |name| name.list(constructed(0), Reader::any))
        })?;
        let _reasons = fields.optional(primitive(1), Reader::contents)?;
        let _issuer = fields.optional(constructed(2), Reader::contents)?;
        Some(())
    });
    points.map(drop)
}
