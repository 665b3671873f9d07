//! Sessions, locks and elections on one server.

use std::time::Duration;

use castd_client::proto::etcdserverpb::LeaseRevokeRequest;
use castd_client::proto::etcdserverpb::PutRequest;
use castd_client::{Client, Compare, Error, LockGuard, Observe, Result, Session};
use futures_util::FutureExt;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::support::{
    LONG_TTL, ask, builder, builder_of, count, eventually, in_time, wait_for_count,
};

pub async fn run() -> Result<()> {
    let client = builder().namespace("/app/").connect().await?;
    waiters_get_the_lock_in_order(&client).await?;
    tasks_of_one_session_take_turns(&client).await?;
    cancelled_waiters_leave_no_key(&client).await?;
    holder_and_waiter_notice_their_loss(&client).await?;
    observer_sees_each_leader(&client).await?;
    dropped_session_revokes_its_lease(&client).await
}

fn spawn_lock(session: &Session, name: &'static str) -> JoinHandle<Result<LockGuard>> {
    let session = session.clone();
    tokio::spawn(async move { session.lock(name).await })
}

async fn join<T>(task: JoinHandle<T>) -> T {
    in_time("a waiter", task).await.expect("the task has ended")
}

async fn waiters_get_the_lock_in_order(client: &Client) -> Result<()> {
    let session = client.session(LONG_TTL).await?;
    let mut guard = session.lock("order").await?;
    assert_eq!(guard.key(), format!("order/{:x}", session.id()).as_bytes());
    let mut waiters = Vec::new();
    for keys in 2..=4 {
        waiters.push(spawn_lock(&client.session(LONG_TTL).await?, "order"));
        wait_for_count(client, "order/", keys).await;
    }
    for waiter in waiters {
        let fenced = client.txn().when([guard.fence()]);
        let revision = guard.revision();
        assert!(fenced.clone().commit().await?.succeeded() && !waiter.is_finished());
        drop(guard);
        guard = join(waiter).await?;
        assert!(!fenced.commit().await?.succeeded() && guard.revision() > revision);
    }
    guard.unlock().await?;
    assert_eq!(count(client, "order/").await?, 0);
    Ok(())
}

async fn tasks_of_one_session_take_turns(client: &Client) -> Result<()> {
    let session = client.session(LONG_TTL).await?;
    let first = session.lock("shared").await?;
    let waiter = spawn_lock(&session, "shared");
    session.lock("unrelated").await?.unlock().await?;
    assert!(!waiter.is_finished() && session.try_lock("shared").await?.is_none());
    let other = client.session(LONG_TTL).await?;
    assert!(other.try_lock("shared").await?.is_none() && other.try_lock("free").await?.is_some());
    assert_eq!(count(client, "shared/").await?, 1);
    let stale = first.fence();
    let fenced = client.txn().when([first.fence()]);
    drop(first);
    let second = join(waiter).await?;
    assert!(!fenced.commit().await?.succeeded());
    let write = async |fence: Compare| {
        let transaction = client.transaction(async |tx| {
            tx.when([fence.clone()]);
            tx.put("fenced", "v");
            Ok(())
        });
        transaction.await
    };
    assert!(matches!(write(stale).await, Err(Error::ConditionFailed)));
    assert_eq!(count(client, "fenced").await?, 0);
    write(second.fence()).await?;
    assert_eq!(count(client, "fenced").await?, 1);
    Ok(())
}

async fn cancelled_waiters_leave_no_key(client: &Client) -> Result<()> {
    let holder = client.session(LONG_TTL).await?.lock("cancel").await?;
    let session = client.session(LONG_TTL).await?;
    // Cancelled before, during and after the write of the key.
    assert!(session.lock("cancel").now_or_never().is_none());
    for wait_ms in 0..20 {
        assert!(timeout(Duration::from_millis(wait_ms), session.lock("cancel")).await.is_err());
    }
    drop(holder);
    let other = client.session(LONG_TTL).await?;
    in_time("the lock after cancelled waiters", other.lock("cancel")).await?.unlock().await?;
    wait_for_count(client, "cancel/", 0).await;
    assert!(!session.is_lost());
    Ok(())
}

async fn holder_and_waiter_notice_their_loss(client: &Client) -> Result<()> {
    let guard = client.session(LONG_TTL).await?.lock("loss").await?;
    let revoked = client.session(LONG_TTL).await?;
    let waiter = spawn_lock(&revoked, "loss");
    wait_for_count(client, "loss/", 2).await;
    client.call(LeaseRevokeRequest { id: revoked.id() }).await?;
    assert!(matches!(join(waiter).await, Err(Error::SessionLost)));
    let (_, deleted) =
        tokio::join!(in_time("the loss", guard.lost()), async { client.delete(guard.key()).await });
    assert_eq!(deleted?.deleted, 1);
    assert!(revoked.is_lost());
    assert!(matches!(revoked.lock("loss").await, Err(Error::SessionLost)));
    revoked.close().await
}

async fn next_leader(leaders: &mut Observe) -> Result<Option<String>> {
    let leader = in_time("the next leader", leaders.next()).await.expect("an item")?;
    Ok(leader.map(|pair| String::from_utf8_lossy(&pair.value).into_owned()))
}

async fn observer_sees_each_leader(client: &Client) -> Result<()> {
    let mut leaders = client.observe("vote");
    assert_eq!(next_leader(&mut leaders).await?, None);
    let ann = client.session(LONG_TTL).await?.campaign("vote", "ann").await?;
    let session = client.session(LONG_TTL).await?;
    let candidate = session.clone();
    let bob = tokio::spawn(async move { candidate.campaign("vote", "bob").await });
    wait_for_count(client, "vote/", 2).await;
    ann.proclaim("ann again").await?;
    assert_eq!(client.leader("vote").await?.expect("a leader").value, "ann again");
    ann.resign().await?;
    let bob = join(bob).await?;
    session.close().await?;
    assert!(matches!(bob.proclaim("late").await, Err(Error::KeyDeleted)));
    for wanted in [Some("ann"), Some("ann again"), Some("bob"), None] {
        assert_eq!(next_leader(&mut leaders).await?.as_deref(), wanted);
    }
    Ok(())
}

async fn dropped_session_revokes_its_lease(client: &Client) -> Result<()> {
    let session = client.session(LONG_TTL).await?;
    session.put("services/web", "address").await?;
    assert_eq!(count(client, "services/").await?, 1);
    drop(session);
    wait_for_count(client, "services/", 0).await;
    Ok(())
}

/// `ENDPOINTS` is a relay that the test can stall and block. `DIRECT` is the server.
pub async fn outages() -> Result<()> {
    let direct = builder_of("DIRECT").connect().await?;
    let client = builder().connect().await?;
    let impatient = client.with_timeout(Duration::from_millis(500));
    let session = client.session(LONG_TTL).await?;
    let short = client.session(Duration::from_secs(5)).await?;
    short.put("short/key", "").await?;
    // The lease outlives its session, as after a restart of the server.
    let mut renewals = direct.keep_alive(short.id());
    tokio::spawn(async move { while let Ok(Some(_)) = renewals.next().await {} });
    let guard = session.lock("held").await?;
    // Its first attempt gives the session its timeout, and may need several tries on a slow machine.
    let hasty = loop {
        if let Ok(session) = impatient.session(LONG_TTL).await {
            break session;
        }
    };

    ask("stall").await;
    let waiter = spawn_lock(&hasty, "late");
    let raw = client.clone();
    let raw = tokio::spawn(async move {
        raw.call(PutRequest { key: "raw".into(), ..PutRequest::default() }).await
    });
    let unknown = impatient.put("once", "v").await.expect_err("the relay stalls");
    assert!(unknown.may_have_been_applied(), "{unknown}");
    assert!(matches!(impatient.get("once").await, Err(Error::ClientTimeout)));
    in_time("the loss of the session", short.lost()).await;

    ask("block").await;
    let status = raw.await.expect("no panic").expect_err("the connection is closed");
    assert!(Error::from(status).may_have_been_applied());
    let is_refused = async || matches!(impatient.put("never", "").await, Err(Error::Connect(_)));
    eventually("a write in the back-off is known to be unsent", is_refused).await;
    drop(guard);
    assert_eq!(count(&direct, "held/").await?, 1);
    ask("resume").await;
    wait_for_count(&direct, "held/", 0).await;
    assert!(short.is_lost() && !session.is_lost());
    assert_eq!(count(&direct, "short/").await?, 1);
    drop(short);
    wait_for_count(&direct, "short/", 0).await;
    assert!(direct.get("once").await?.is_none_or(|pair| pair.version == 1));

    // The key of the stalled attempt arrives after the release.
    let guard = join(waiter).await?;
    let key = guard.key().to_vec();
    drop(guard);
    wait_for_count(&direct, "late/", 0).await;
    direct.put(key, "").lease(hasty.id()).await?;
    wait_for_count(&direct, "late/", 0).await;
    Ok(())
}
