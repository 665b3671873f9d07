//! Warns of a peer whose clock differs from this member's clock, as etcd does.
//!
//! Raft and leases do not depend on these clocks. Certificates, JSON web tokens and the TTLs of the
//! v2 API do.

use std::ops::RangeInclusive;
use std::time::{Duration, SystemTime};

use castd_actors::actor_system::ActorSystem;
use castd_actors::peer_transport::Dialer;
use castd_common::go::GoDuration;
use castd_storage::cluster::MemberInfo;
use futures_util::future::join_all;

use crate::bootstrap::remote::{self, Requests};
use crate::config::Url;

const FIRST_DELAY: Duration = Duration::from_secs(5);
const INTERVAL: Duration = Duration::from_secs(30);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const DRIFT_MAX: Duration = Duration::from_secs(1);

pub(super) async fn compare_periodically(actors: &ActorSystem, dialer: &Dialer) -> ! {
    tokio::time::sleep(FIRST_DELAY).await;
    loop {
        let mut peers = actors.view().cluster().members.clone();
        peers.remove(&actors.identity().member_id);
        join_all(peers.values().map(|peer| compare(peer, dialer))).await;
        tokio::time::sleep(INTERVAL).await;
    }
}

async fn compare(peer: &MemberInfo, dialer: &Dialer) {
    let options = Requests::new(dialer, REQUEST_TIMEOUT);
    for url in peer.peer_urls.iter().filter_map(|url| Url::parse(url).ok()) {
        let sent = SystemTime::now();
        // PeerTransport reports a peer that does not answer.
        let Ok(peer_time) = remote::time(&url, options).await else { continue };
        let drift = least_drift(peer_time, &(sent..=SystemTime::now()));
        if drift > DRIFT_MAX {
            let drift = GoDuration(drift.as_nanos().try_into().unwrap_or(i64::MAX));
            tracing::warn!(
                { "remote-peer-id" = %peer.id, "clock-drift" = %drift },
                "prober found high clock drift"
            );
        }
        return;
    }
}

/// The peer has read its clock at some time during `request`. So a slow response is no drift.
fn least_drift(peer_time: SystemTime, request: &RangeInclusive<SystemTime>) -> Duration {
    let behind = request.start().duration_since(peer_time).unwrap_or_default();
    let ahead = peer_time.duration_since(*request.end()).unwrap_or_default();
    behind.max(ahead)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drift_leaves_out_the_duration_of_the_request() {
        let at = |seconds| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        let drift = |seconds| least_drift(at(seconds), &(at(100)..=at(110))).as_secs();
        assert_eq!([97, 100, 105, 110, 112].map(drift), [3, 0, 0, 0, 2]);
    }
}
