//! Certificate policies (RFC 5280, section 6.1).
//!
//! Any policy is acceptable to castd, so the last level of the RFC's policy tree is enough: a path
//! fails if a certificate requires a policy and that level is empty.

use std::collections::BTreeSet;

use super::Parsed;
use super::der::{INTEGER, Reader, SEQUENCE, primitive};

/// 2.5.29.32.0.
const ANY_POLICY: &[u8] = &[0x55, 29, 32, 0];

type PolicySet<'a> = BTreeSet<&'a [u8]>;

/// The policy extensions of a certificate. A limit is a number of further certificates.
#[derive(Default)]
pub(super) struct Policies<'a> {
    asserted: PolicySet<'a>,
    /// Pairs of the issuer's policy and the subject's policy.
    mappings: Vec<(&'a [u8], &'a [u8])>,
    require_explicit: Option<usize>,
    inhibit_mapping: Option<usize>,
    inhibit_any: Option<usize>,
}

impl<'a> Policies<'a> {
    pub(super) fn read_asserted(&mut self, value: &mut Reader<'a>) -> Option<()> {
        let policies = value.records(SEQUENCE, |fields| {
            let policy = fields.long_oid()?;
            let _qualifiers = fields.optional(SEQUENCE, Reader::contents)?;
            Some(policy)
        })?;
        policies.into_iter().all(|policy| self.asserted.insert(policy)).then_some(())
    }

    pub(super) fn read_mappings(&mut self, value: &mut Reader<'a>) -> Option<()> {
        let policy = |field: &mut Reader<'a>| field.long_oid().filter(|oid| *oid != ANY_POLICY);
        self.mappings = value.records(SEQUENCE, |pair| Some((policy(pair)?, policy(pair)?)))?;
        Some(())
    }

    pub(super) fn read_limits(&mut self, value: &mut Reader<'a>) -> Option<()> {
        value.nested(SEQUENCE, |fields| {
            self.require_explicit = fields.optional(primitive(0), Reader::number)?;
            self.inhibit_mapping = fields.optional(primitive(1), Reader::number)?;
            Some(())
        })
    }

    pub(super) fn read_any_limit(&mut self, value: &mut Reader<'a>) -> Option<()> {
        self.inhibit_any = Some(value.number(INTEGER)?);
        Some(())
    }

    /// The policies that remain valid with this certificate.
    fn valid(&self, expected: &PolicySet<'a>, allows_any: bool) -> PolicySet<'a> {
        let mut valid = self.asserted.clone();
        let has_any = valid.remove(ANY_POLICY);
        valid.retain(|policy| includes(expected, policy));
        if has_any && allows_any {
            valid.extend(expected);
        }
        valid
    }

    /// The policies that are expected of the next certificate.
    fn mapped(&self, valid: &PolicySet<'a>, allows_mapping: bool) -> PolicySet<'a> {
        let mut expected = valid - &self.mappings.iter().map(|(from, _)| *from).collect();
        if allows_mapping {
            let used = self.mappings.iter().filter(|(from, _)| includes(valid, from));
            expected.extend(used.map(|(_, to)| *to));
        }
        expected
    }
}

fn includes(set: &PolicySet<'_>, policy: &[u8]) -> bool {
    set.contains(policy) || set.contains(ANY_POLICY)
}

/// Whether a path, which starts with the leaf, has a policy or needs none.
pub(super) fn is_satisfied(path: &[&Parsed<'_>]) -> bool {
    let [leaf, intermediates @ .., _root] = path else { return true };
    let mut expected = PolicySet::from([ANY_POLICY]);
    let mut explicit_left = usize::MAX;
    let mut mapping_left = usize::MAX;
    let mut any_left = usize::MAX;
    for ca in intermediates.iter().rev() {
        let policies = &ca.extensions.policies;
        let is_self_issued = ca.subject == ca.issuer;
        let valid = policies.valid(&expected, any_left > 0 || is_self_issued);
        expected = policies.mapped(&valid, mapping_left > 0);
        let count_down = |left: usize, limit: Option<usize>| {
            left.saturating_sub(usize::from(!is_self_issued)).min(limit.unwrap_or(usize::MAX))
        };
        explicit_left = count_down(explicit_left, policies.require_explicit);
        mapping_left = count_down(mapping_left, policies.inhibit_mapping);
        any_left = count_down(any_left, policies.inhibit_any);
    }
    let policies = &leaf.extensions.policies;
    let needs_policy = explicit_left <= 1 || policies.require_explicit == Some(0);
    !needs_policy || !policies.valid(&expected, any_left > 0).is_empty()
}
