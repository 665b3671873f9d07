//! Removes expired keys of the v2 API. Only the leader checks for expired keys. It proposes their
//! removal through raft, so that all members remove them at the same log index.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use castd_actors::actor_system::ActorSystem;
use castd_proto::etcdserverpb::V2Request;
use castd_proto::etcdserverpb::internal_raft_request::Op;
use castd_storage::auth::Caller;

/// How often the leader checks for expired keys. etcd uses the same interval.
const INTERVAL: Duration = Duration::from_millis(500);

/// Periodically proposes the removal of expired v2 keys, while this member is the leader.
pub(super) async fn expire_periodically(actors: &ActorSystem) -> ! {
    let mut store = actors.v2_store();
    loop {
        // Wait until some key has a TTL, so that an idle member runs no timer. The wait fails only
        // when the member stops.
        let _ = store.wait_for(|store| store.has_expired(i64::MAX)).await;
        tokio::time::sleep(INTERVAL).await;
        let now_ns = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos();
        let time = i64::try_from(now_ns).unwrap_or(i64::MAX);
        if !actors.raft_status().is_leader || !store.borrow().has_expired(time) {
            continue;
        }
        // Applying a `SYNC` request removes all keys that have expired by `time`.
        let request = V2Request { method: "SYNC".to_owned(), time, ..V2Request::default() };
        if let Err(error) = actors.propose(&Caller::internal(), Op::V2(request)).await {
            tracing::warn!(%error, "failed to remove expired keys of the v2 API");
        }
    }
}
