//! Tests that inject pseudorandom network outages under load, for each kind of connection. Each
//! lane must recover within a time limit.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::{Instant, pause, resume, sleep, timeout};

use super::snapshots::{snapshot, snapshot_result, state};
use super::*;

/// The longest time that a lane may take to recover. It is the sum of the silence timeout, one more
/// interval of the timer that checks for silence, and one round of connection attempts.
const RECOVERY_MAX: Duration = Duration::from_millis(6500);

/// The relay modes that force each kind of connection, as (relay to B, relay to A). In this order,
/// A uses gRPC on its own connection, gRPC on a connection that B opens, and etcd's protocol.
const WAYS: [(Mode, Mode); 3] =
    [(Mode::Open, Mode::Open), (Mode::Cut, Mode::Open), (Mode::OnlyHttp1, Mode::OnlyHttp1)];

/// Runs `work`, and meanwhile discards all messages that A and B pass to raft.
async fn while_discarding(a: &mut TestMember, b: &mut TestMember, work: impl Future) {
    tokio::select! {
        _ = work => {}
        _ = futures_util::future::join(a.discard_inbound(), b.discard_inbound()) => unreachable!(),
    }
}

async fn run_outages(seed: u64) {
    pause();
    let mut rng = StdRng::seed_from_u64(seed);
    let (to_b_mode, to_a_mode) = WAYS[seed as usize % WAYS.len()];
    let (mut a, mut b, to_b, to_a) = relayed_pair(to_b_mode, to_a_mode, |_| {}).await;
    deliver(&a, &mut b, append(0, 10)).await;
    for round in 1..=3 {
        while_discarding(
            &mut a,
            &mut b,
            sleep(Duration::from_millis(rng.random_range(6000..9000))),
        )
        .await;
        let fault =
            [Mode::Vanished, Mode::Vanished, Mode::Silent, Mode::Cut][rng.random_range(0..4)];
        let length = Duration::from_millis(rng.random_range(100..20_000));
        to_a.set(fault);
        to_b.set(fault);
        a.send(vec![append(0, 50_000); rng.random_range(0..12)]);
        while_discarding(&mut a, &mut b, sleep(length)).await;
        to_b.set(to_b_mode);
        to_a.set(to_a_mode);
        // If A cannot dial B, recovery takes twice as long: B must first reconnect to A, and only
        // then can A ask B to open another connection.
        let bound = if to_b_mode == Mode::Cut { 2 * RECOVERY_MAX } else { RECOVERY_MAX };
        let healed = Instant::now();
        let outage = format!("seed {seed}, {fault:?} for {length:?}");
        for message in [heartbeat(round), append(round, 10)] {
            let kind = message.msg_type();
            let left = bound.saturating_sub(healed.elapsed());
            let delivered = timeout(left, deliver(&a, &mut b, message)).await;
            assert!(delivered.is_ok(), "{outage}: no {kind:?} arrives");
        }
        for notices in [&mut a.notices, &mut b.notices] {
            while let Ok(notice) = notices.try_recv() {
                let is_stuck = matches!(notice, Notice::Stuck { .. } | Notice::Stalled { .. });
                assert!(!is_stuck, "{outage}: {notice:?}");
            }
        }
    }
}

#[test]
fn message_lanes_recover_from_seeded_outages() {
    for seed in 0..12 {
        actix::System::new().block_on(run_outages(seed));
    }
}

/// The threads that encode and decode the snapshot run in real time. So this test pauses tokio's
/// clock only while these threads are blocked on the network.
#[actix::test]
async fn snapshot_lane_recovers_when_its_peer_vanishes() {
    let (mut a, mut b, relay) = pair().await;
    relay.set(Mode::StallAfter(200_000));
    a.source.set(Arc::new(ExportAction::Return(state(2048))));
    a.send(vec![snapshot(40)]);
    with_timeout(async {
        while b.metric("etcd_network_snapshot_receive_inflights_total") == 0 {
            sleep(Duration::from_millis(1)).await;
        }
    })
    .await;
    pause();
    relay.set(Mode::Vanished);
    sleep(a.settings.snapshot_stall).await;
    relay.set(Mode::Open);
    assert!(timeout(RECOVERY_MAX, snapshot_result(&mut a)).await.is_ok());
    resume();
    a.send(vec![snapshot(40)]);
    assert!(matches!(b.next_inbound().await, RaftInbound::Snapshot { .. }));
}
