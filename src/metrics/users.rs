//! Metrics by user, for `--metrics=extensive`.

use std::sync::Arc;

use foldhash::HashMap;
use parking_lot::{MappedRwLockReadGuard, RwLock, RwLockReadGuard};
use prometheus::{IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Registry, opts};

use super::register;

/// The first users get their own series, and keep them until the member stops.
const USERS_MAX: usize = 100;

/// The label of all further users.
const OTHERS: &str = "(others)";

/// The label of clients without a user. Prometheus would drop an empty label.
const ANONYMOUS: &str = "(none)";

/// The metrics of one user.
pub(crate) struct UserSeries {
    pub(crate) requests: IntCounter,
    pub(crate) written_bytes: IntCounter,
    pub(crate) watchers: IntGauge,
}

pub(crate) struct UserMetrics {
    requests: IntCounterVec,
    written_bytes: IntCounterVec,
    watchers: IntGaugeVec,
    series: RwLock<HashMap<String, UserSeries>>,
}

impl UserMetrics {
    pub(super) fn new(registry: &Registry) -> prometheus::Result<Self> {
        let requests = opts!(
            "castd_user_requests_total",
            "Calls, and messages of request streams, by user. Only with --metrics=extensive."
        );
        let written_bytes = opts!(
            "castd_user_written_bytes_total",
            "Bytes of put keys and values by user, with the larger branch of a transaction. Only with --metrics=extensive."
        );
        let watchers =
            opts!("castd_user_watchers", "Open watchers by user. Only with --metrics=extensive.");
        Ok(Self {
            requests: register(registry, IntCounterVec::new(requests, &["user"])?)?,
            written_bytes: register(registry, IntCounterVec::new(written_bytes, &["user"])?)?,
            watchers: register(registry, IntGaugeVec::new(watchers, &["user"])?)?,
            series: RwLock::default(),
        })
    }

    pub(crate) fn of(&self, user: Option<&Arc<str>>) -> MappedRwLockReadGuard<'_, UserSeries> {
        let user = user.map_or(ANONYMOUS, |user| user);
        loop {
            let found = RwLockReadGuard::try_map(self.series.read(), |series| {
                series
                    .get(user)
                    .or_else(|| series.get(OTHERS).filter(|_| series.len() >= USERS_MAX))
            });
            match found {
                Ok(series) => return series,
                Err(read_lock) => drop(read_lock),
            }
            self.add(user);
        }
    }

    fn add(&self, user: &str) {
        let mut series = self.series.write();
        let label = if series.len() < USERS_MAX { user } else { OTHERS };
        series.entry(label.to_owned()).or_insert_with(|| UserSeries {
            requests: self.requests.with_label_values(&[label]),
            written_bytes: self.written_bytes.with_label_values(&[label]),
            watchers: self.watchers.with_label_values(&[label]),
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn users_beyond_the_limit_share_one_series() {
        for first in ["root", OTHERS] {
            let registry = Registry::new();
            let users = UserMetrics::new(&registry).unwrap();
            drop(users.of(Some(&first.into())));
            for number in 1..300 {
                users.of(Some(&number.to_string().into())).requests.inc();
            }
            assert!(registry.gather().iter().all(|it| it.get_metric().len() <= USERS_MAX + 1));
            assert_eq!(users.of(Some(&"99".into())).requests.get(), 1);
            assert_eq!(users.of(None).requests.get(), 200);
        }
    }
}
