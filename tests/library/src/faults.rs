//! Counters, locks, transfers and a cache, while the test kills, pauses, cuts off and restarts members.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering::Relaxed};
use std::time::Duration;

use castd_client::{Cache, Client, Error, KeyValue, LockGuard, Op, Result, Session, Snapshot};
use futures_util::TryStreamExt;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::support::{ask, builder, eventually, in_time, number};

const ACCOUNTS: i64 = 5;
const TIMEOUT: Duration = Duration::from_secs(5);
const TTL: Duration = Duration::from_secs(10);
/// Keeps the load small.
const PAUSE: Duration = Duration::from_millis(50);

/// What one client has achieved.
#[derive(Debug, Default)]
struct Tally {
    increments: AtomicI64,
    /// Increments with an unknown outcome.
    unknown: AtomicI64,
    transfers: AtomicI64,
    holds: AtomicI64,
    /// States of the cache that were compared with the store.
    states: AtomicI64,
    is_stopped: AtomicBool,
}

impl Tally {
    fn progress(&self) -> [i64; 4] {
        [&self.increments, &self.transfers, &self.holds, &self.states].map(|it| it.load(Relaxed))
    }

    /// Pauses, and returns whether the work goes on.
    async fn next_round(&self) -> bool {
        sleep(PAUSE).await;
        !self.is_stopped.load(Relaxed)
    }
}

pub async fn run() -> Result<()> {
    let mut tasks = JoinSet::new();
    let mut tallies = Vec::new();
    let mut caches = Vec::new();
    // One client begins at each member.
    for builder in [builder(), builder(), builder().round_robin()] {
        let client = builder.connect().await?;
        let cache = client.cache("accounts/").await?;
        let client = client.with_timeout(TIMEOUT);
        let tally = Arc::new(Tally::default());
        tasks.spawn(increment(client.clone(), Arc::clone(&tally)));
        tasks.spawn(transfer(client.clone(), Arc::clone(&tally)));
        tasks.spawn(compete(client.clone(), Arc::clone(&tally)));
        tasks.spawn(check_cache(client, cache.clone(), Arc::clone(&tally)));
        tallies.push(tally);
        caches.push(cache);
    }
    loop {
        for tally in &tallies {
            let before = tally.progress();
            let has_advanced = async || tally.progress().iter().zip(before).all(|(a, b)| *a > b);
            eventually(&format!("progress after {before:?}"), has_advanced).await;
        }
        if ask("next").await == "done" {
            break;
        }
    }
    for tally in tallies.iter() {
        tally.is_stopped.store(true, Relaxed);
    }
    in_time("the end of the tasks", tasks.join_all()).await;

    let client = builder().connect().await?;
    let counter = number(client.get("counter").await?.as_ref().map(|pair| &pair.value[..]));
    let acknowledged: i64 = tallies.iter().map(|tally| tally.increments.load(Relaxed)).sum();
    let unknown: i64 = tallies.iter().map(|tally| tally.unknown.load(Relaxed)).sum();
    assert!((acknowledged..=acknowledged + unknown).contains(&counter), "{counter}: {tallies:?}");
    for cache in caches {
        let is_current = async || {
            let stored = client.get("accounts/").prefix().await;
            stored.is_ok_and(|stored| cache.snapshot().iter().eq(&stored.kvs))
        };
        eventually("the cache equals the store", is_current).await;
    }
    eprintln!("counter {counter}, acknowledged {acknowledged}, unknown {unknown}");
    Ok(())
}

/// Faults may cause these errors, and no others.
fn expect_fault(error: &Error) {
    let is_expected = matches!(
        error,
        Error::UnknownOutcome(_)
            | Error::ClientTimeout
            | Error::Connect(_)
            | Error::Unavailable(_)
            | Error::NoLeader
            | Error::LeaderChanged
            | Error::Stopped
            | Error::Conflict
            | Error::SessionLost
            | Error::Compacted
    );
    assert!(is_expected, "{error:?}");
}

async fn increment(client: Client, tally: Arc<Tally>) {
    while tally.next_round().await {
        match client.update("counter", |old| (number(old) + 1).to_string()).await {
            Ok(_) => {
                tally.increments.fetch_add(1, Relaxed);
            }
            Err(error) => {
                expect_fault(&error);
                tally.unknown.fetch_add(error.may_have_been_applied().into(), Relaxed);
            }
        }
    }
}

/// Moves 1 between two accounts, so that their sum stays 0. An account with 0 is deleted.
async fn transfer(client: Client, tally: Arc<Tally>) {
    while tally.next_round().await {
        let turn = tally.transfers.load(Relaxed);
        let moved = client.transaction(|tx| async move {
            for (account, amount) in [(turn, -1), (turn + 1, 1)] {
                let key = format!("accounts/{}", account % ACCOUNTS);
                match number(tx.get(&key).await?.as_deref()) + amount {
                    0 => tx.delete(&key),
                    balance => tx.put(&key, balance.to_string()),
                }
            }
            Ok(())
        });
        match moved.await {
            Ok(()) => {
                tally.transfers.fetch_add(1, Relaxed);
            }
            Err(error) => expect_fault(&error),
        }
    }
}

/// Two tasks of one session compete for the lock. A lost session is replaced.
async fn compete(client: Client, tally: Arc<Tally>) {
    while tally.next_round().await {
        match client.session(TTL).await {
            Ok(session) => {
                let task = || take_turns(&client, &session, &tally);
                tokio::join!(task(), task());
            }
            Err(error) => expect_fault(&error),
        }
    }
}

async fn take_turns(client: &Client, session: &Session, tally: &Tally) {
    while !session.is_lost() && tally.next_round().await {
        let turn = async { hold(client, &session.lock("lock").await?).await };
        match turn.await {
            Ok(has_held) => {
                tally.holds.fetch_add(has_held.into(), Relaxed);
            }
            Err(error) => expect_fault(&error),
        }
    }
}

/// Writes `holder`, and checks that no other holder writes it while the fence holds. The Go test does the same.
async fn hold(client: &Client, guard: &LockGuard) -> Result<bool> {
    let fenced = client.txn().when([guard.fence()]);
    let written = fenced.clone().then([Op::put("holder", "")]).commit().await?;
    sleep(PAUSE).await;
    let read = fenced.then([Op::get("holder")]).commit().await?;
    if read.succeeded() {
        assert!(written.succeeded(), "a fence has failed, and then held");
        assert_eq!(read.pairs(0)[0].mod_revision, written.revision(), "two holders");
    }
    Ok(read.succeeded())
}

async fn check_cache(client: Client, mut cache: Cache, tally: Arc<Tally>) {
    let mut revision = 0;
    while !tally.is_stopped.load(Relaxed) {
        let snapshot = tokio::select! {
            snapshot = cache.changed() => snapshot.expect("the cache goes on"),
            () = sleep(PAUSE) => continue,
        };
        assert!(snapshot.revision() >= revision, "the cache went back");
        assert_ne!(snapshot.last_reset(), Some(castd_client::Reset::Restored));
        assert_eq!(snapshot.iter().map(|pair| number(Some(&pair.value))).sum::<i64>(), 0);
        let is_new = snapshot.revision() > revision;
        revision = snapshot.revision();
        match compare_with_store(&client, &snapshot).await {
            Ok(()) => {
                tally.states.fetch_add(is_new.into(), Relaxed);
            }
            Err(error) => expect_fault(&error),
        }
    }
}

async fn compare_with_store(client: &Client, snapshot: &Snapshot) -> Result<()> {
    let list = client.list("accounts/").revision(snapshot.revision());
    let stored: Vec<KeyValue> = list.try_collect().await?;
    assert!(snapshot.iter().eq(&stored), "{snapshot:?} is not {stored:?}");
    Ok(())
}
