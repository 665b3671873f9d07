//! Reads the rules from the store, whenever their key or the users change.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use castd_actors::actor_system::ActorSystem;
use castd_actors::framework::run_blocking;
use castd_common::limits::Rules;
use castd_proto::LIMITS_KEY;
use castd_proto::etcdserverpb::RangeRequest;
use castd_proto::mvccpb::KeyValue;
use castd_storage::auth::{Access, AuthState, Caller};
use castd_storage::block_file::{MayWait, NoWait};
use castd_storage::mvcc::{ReadError, View};
use prometheus::{IntCounterVec, IntGauge, Registry, opts};

use super::Limits;
use super::table::{Policy, Table};

/// The key of the rules is read at most this often. An internal watcher would show in
/// etcd's metrics, and keep WatchHub from dozing.
const INTERVAL: Duration = Duration::from_millis(100);

/// The search for readable rules goes back this many values.
const VALUES_MAX: usize = 100;

const UNREADABLE: &str = "cannot read castd/limits; keeping the earlier rules";

/// Keeps a member's [`Limits`] equal to the stored rules.
pub(crate) struct RulesReader {
    limits: Arc<Limits>,
    actors: ActorSystem,
    policy: Policy,
    /// The key's mod revision when it was last read; 0 if the key did not exist.
    key_revision: i64,
    /// Whether authentication was on when `policy` got its exempt users, and the revision of the users.
    auth_version: Option<(bool, u64)>,
    refusals: IntCounterVec,
    is_unreadable: IntGauge,
}

impl RulesReader {
    pub(crate) fn new(
        limits: Arc<Limits>,
        actors: ActorSystem,
        registry: &Registry,
    ) -> prometheus::Result<Self> {
        let help =
            "Requests that a rule of castctl limit has refused, since the rules have changed.";
        let refusals =
            IntCounterVec::new(opts!("castd_limit_refusals_total", help), &["rule", "limit"])?;
        let help = "1 if the key castd/limits has no valid rules. The earlier rules then hold.";
        let is_unreadable = IntGauge::new("castd_limits_unreadable", help)?;
        registry.register(Box::new(refusals.clone()))?;
        registry.register(Box::new(is_unreadable.clone()))?;
        let policy = Policy::default();
        Ok(Self {
            limits,
            actors,
            policy,
            key_revision: 0,
            auth_version: None,
            refusals,
            is_unreadable,
        })
    }

    /// Follows the store until the future is dropped. An idle member does not wake for this.
    pub(crate) async fn follow(&mut self) -> ! {
        let mut views = self.actors.views();
        loop {
            self.refresh().await;
            tokio::time::sleep(INTERVAL).await;
            // The channel never closes.
            let _ = views.changed().await;
        }
    }

    /// Enforces the rules of the newest view.
    pub(crate) async fn refresh(&mut self) {
        let view = self.actors.view();
        let key_revision = mod_revision(&view);
        let auth = &view.cluster().auth;
        let auth_version = Some((auth.is_enabled(), auth.revision()));
        let has_new_users = auth_version != self.auth_version && !self.policy.rules.is_empty();
        if key_revision == self.key_revision && !has_new_users {
            return;
        }
        let mut policy =
            Policy { rules: self.policy.rules.clone(), exempt_users: root_users(auth) };
        let mut enforced_revision = self.limits.revision();
        if key_revision != self.key_revision {
            let Ok(found) = run_blocking(move |wait| newest_readable(&view, wait)).await else {
                return;
            };
            if let Some((rules, revision)) = found {
                policy.rules = rules.rules;
                enforced_revision = revision;
            }
            self.is_unreadable.set(i64::from(enforced_revision != key_revision));
        }
        if policy != self.policy {
            // Removes the series of former rules.
            self.refusals.reset();
            self.limits.install(Table::new(policy.clone(), &self.refusals));
            tracing::info!(rules = policy.rules.len(), "set the limits");
        }
        self.limits.revision.store(enforced_revision, Relaxed);
        self.policy = policy;
        self.key_revision = key_revision;
        self.auth_version = auth_version;
    }
}

fn root_users(auth: &AuthState) -> BTreeSet<String> {
    let is_root = |name: &&String| {
        auth.is_enabled()
            && auth.access(&Caller::current(name.as_str().into())).check_admin().is_ok()
    };
    auth.user_names().filter(is_root).cloned().collect()
}

fn request() -> RangeRequest {
    RangeRequest { key: Bytes::from_static(LIMITS_KEY), ..RangeRequest::default() }
}

fn mod_revision(view: &View) -> i64 {
    let request = RangeRequest { keys_only: true, ..request() };
    let found = view.range(&request, &Access::unrestricted(), NoWait);
    let found = found.expect("the newest keys are in memory");
    found.kvs.first().map_or(0, |pair| pair.mod_revision)
}

/// The newest valid rules in the key's history, with their mod revision. So a member that restarts gets
/// the rules that the others have kept. Returns `None` if the history does not reach them.
fn newest_readable(view: &View, wait: MayWait) -> Option<(Rules, i64)> {
    let mut request = request();
    for _ in 0..VALUES_MAX {
        let mut found = match view.range(&request, &Access::unrestricted(), wait) {
            Ok(found) => found,
            // The revision is compacted.
            Err(ReadError::Refused(_)) => return None,
            Err(ReadError::Value(damage)) => {
                tracing::error!(error = %damage, "{UNREADABLE}");
                return None;
            }
        };
        let Some(KeyValue { value, mod_revision, .. }) = found.kvs.pop() else {
            return Some((Rules::default(), 0));
        };
        match Rules::parse(&value) {
            Ok(rules) => return Some((rules, mod_revision)),
            Err(error) => tracing::error!(%error, revision = mod_revision, "{UNREADABLE}"),
        }
        request.revision = mod_revision - 1;
    }
    None
}
