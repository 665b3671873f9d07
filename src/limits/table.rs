//! One version of the rules, with their rates.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use castd_actors::framework::Throttle;
use castd_common::limits::{Measure, Rule};
use castd_storage::Error;
use parking_lot::Mutex;
use prometheus::{IntCounter, IntCounterVec};
use smallvec::SmallVec;

use super::Demand;
use super::rate::Rate;

/// A limit logs its refusals at most this often.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// What rules know of a client.
#[derive(Clone, Debug)]
pub(crate) struct Identity {
    /// Empty without a user.
    pub(crate) user: Arc<str>,
    /// `None` for a Unix socket.
    pub(crate) host: Option<IpAddr>,
}

/// A rule's limit of one measure.
#[derive(Debug)]
pub(super) struct Limit {
    measure: Measure,
    pub(super) max: u64,
    /// Unused for watchers.
    rate: Rate,
    rule_name: String,
    refusals: IntCounter,
    log: Mutex<Throttle>,
}

impl Limit {
    pub(super) fn report_refusal(&self, client: &Identity, now: Instant) {
        self.refusals.inc();
        if self.log.lock().pass(now) {
            tracing::warn!(
                { rule = self.rule_name, limit = self.measure.name(), max = self.max,
                  "user-name" = &*client.user, host = client.host.map(|host| host.to_string()),
                  "refused-total" = self.refusals.get() },
                "refused a request above its limit"
            );
        }
    }
}

#[derive(Debug)]
pub(super) struct EnforcedRule {
    rule: Rule,
    limits: [Option<Limit>; Measure::ALL.len()],
}

impl EnforcedRule {
    fn new(rule: Rule, refusals: &IntCounterVec) -> Self {
        let rule_name = rule.name();
        let limit = |measure: Measure| {
            rule.limit(measure).map(|max| Limit {
                measure,
                max,
                rate: Rate::new(max),
                rule_name: rule_name.clone(),
                refusals: refusals.with_label_values(&[&rule_name, measure.name()]),
                log: Mutex::new(Throttle::new(LOG_INTERVAL)),
            })
        };
        let limits = Measure::ALL.map(limit);
        Self { rule, limits }
    }

    pub(super) fn limit(&self, measure: Measure) -> Option<&Limit> {
        self.limits[measure as usize].as_ref()
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Policy {
    pub(super) rules: Vec<Rule>,
    /// The users with the role root, while authentication is on.
    pub(super) exempt_users: BTreeSet<String>,
}

#[derive(Debug, Default)]
pub(super) struct Table {
    pub(super) rules: Vec<EnforcedRule>,
    exempt_users: BTreeSet<String>,
}

impl Table {
    pub(super) fn new(policy: Policy, refusals: &IntCounterVec) -> Self {
        let Policy { rules, exempt_users } = policy;
        let rules = rules.into_iter().map(|rule| EnforcedRule::new(rule, refusals)).collect();
        Self { rules, exempt_users }
    }

    /// The rules that hold for a client, with their positions.
    pub(super) fn matching(
        &self,
        client: &Identity,
    ) -> impl Iterator<Item = (usize, &EnforcedRule)> {
        let is_exempt = self.exempt_users.contains(&*client.user);
        let rules = if is_exempt { &[] } else { &self.rules[..] };
        rules.iter().enumerate().filter(|(_, it)| it.rule.matches(&client.user, client.host))
    }

    pub(super) fn admit(
        &self,
        client: &Identity,
        demand: Demand,
        now: Instant,
    ) -> Result<(), Error> {
        let mut passed: SmallVec<(&Rate, u64), 4> = SmallVec::new();
        for (_, rule) in self.matching(client) {
            for (measure, amount) in demand.amounts() {
                let Some(limit) = rule.limit(measure) else { continue };
                if !limit.rate.has_room(amount, now) {
                    limit.report_refusal(client, now);
                    return Err(Error::TooManyRequests);
                }
                passed.push((&limit.rate, amount));
            }
        }
        for (rate, amount) in passed {
            rate.take(amount, now);
        }
        Ok(())
    }
}
