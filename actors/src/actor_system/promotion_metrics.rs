//! Metrics for the promotion of learners to voters.

use castd_storage::Error;
use prometheus::{IntCounter, IntCounterVec, Opts, Registry};

/// Counts successful and failed promotions of learners. The metrics have the same names as in etcd.
#[derive(Clone, Debug)]
pub(crate) struct PromotionMetrics {
    done: IntCounter,
    failed: IntCounterVec,
}

impl PromotionMetrics {
    pub(crate) fn new(registry: &Registry) -> Result<Self, prometheus::Error> {
        let done = IntCounter::new(
            "etcd_server_learner_promote_successes",
            "Learners that this member promoted as the leader.",
        )?;
        let failed = Opts::new(
            "etcd_server_learner_promote_failures",
            "Learners that this member failed to promote as the leader.",
        );
        let failed = IntCounterVec::new(failed, &["Reason"])?;
        registry.register(Box::new(done.clone()))?;
        registry.register(Box::new(failed.clone()))?;
        Ok(Self { done, failed })
    }

    pub(crate) fn count(&self, outcome: Result<(), Error>) {
        match outcome {
            Ok(()) => self.done.inc(),
            // Not counted here, because the request is retried at the leader, which counts the
            // outcome.
            Err(Error::NotLeader) => {}
            Err(error) => self.failed.with_label_values(&[&reason(error)]).inc(),
        }
    }
}

/// The value of the `Reason` label for a failed promotion. It is the error message, except for two
/// errors for which etcd uses a different text.
fn reason(error: Error) -> String {
    match error {
        Error::MemberNotLearner => "membership: can only promote a learner member".to_owned(),
        Error::MemberNotFound => "membership: ID not found".to_owned(),
        error => error.to_string(),
    }
}
