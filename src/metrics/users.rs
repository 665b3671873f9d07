//! Metrics by user, for `--metrics=extensive`.

use std::sync::Arc;

use foldhash::HashMap;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use prometheus::{IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Registry, opts};

use super::register;

/// The first users get their own series, and keep them until the member stops.
const USERS_MAX: usize = 100;

/// The label of all further users.
const OTHERS: &str = "(others)";

/// The label of clients without a user. Prometheus would drop an empty label.
const ANONYMOUS: &str = "(none)";

pub(crate) struct UserSeries {
    pub(crate) requests: IntCounter,
    pub(crate) written_bytes: IntCounter,
    pub(crate) watchers: IntGauge,
}

pub(crate) struct UserMetrics {
    requests: IntCounterVec,
    written_bytes: IntCounterVec,
    watchers: IntGaugeVec,
    series: Mutex<HashMap<String, UserSeries>>,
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
            series: Mutex::default(),
        })
    }

    pub(crate) fn of(&self, user: Option<&Arc<str>>) -> MappedMutexGuard<'_, UserSeries> {
        let user = user.map_or(ANONYMOUS, |user| user);
        MutexGuard::map(self.series.lock(), |series| {
            let has_own = series.len() < USERS_MAX || series.contains_key(user);
            let label = if has_own { user } else { OTHERS };
            if !series.contains_key(label) {
                let added = UserSeries {
                    requests: self.requests.with_label_values(&[label]),
                    written_bytes: self.written_bytes.with_label_values(&[label]),
                    watchers: self.watchers.with_label_values(&[label]),
                };
                series.insert(label.to_owned(), added);
            }
            series.get_mut(label).expect("it was added")
        })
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
