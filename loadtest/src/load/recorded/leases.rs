//! Clients that hold leases: each keeps one alive for a while, then abandons or revokes it.
//!
//! Owns: the clients' tasks, and the record of each lease.
//! Never: judges. The watchers see when the key of a lease is deleted, and the checker decides
//! whether that was allowed.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use castd_check::{FIRST_LEASE_KEY, Key, LeaseRecord};
use castd_proto::etcdserverpb::{LeaseGrantRequest, LeaseRevokeRequest, PutRequest};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;

use super::encoding::{encode_key, encode_value};
use super::history::Recorder;
use crate::client::{CallError, Endpoint, KeepAlives, Session};

const CLIENTS: u64 = 4;
const TTL_SECONDS: std::ops::Range<i64> = 2..6;
/// How long a lease is kept alive.
const HOLD_MS: std::ops::Range<u64> = 3_000..15_000;
/// The TTL of steady leases, which are kept alive until the end of the round. No other lease has
/// it. It outlasts the 8 s for which a stopping etcd refuses clients and still expires leases.
pub(crate) const STEADY_TTL: Duration = Duration::from_secs(15);
const CALL_TIMEOUT: Duration = Duration::from_secs(1);
/// After a failed call, and between two leases.
const PAUSE: Duration = Duration::from_millis(100);

/// The running lease clients.
#[derive(Debug)]
pub(crate) struct LeaseClients {
    records: Rc<RefCell<Vec<LeaseRecord>>>,
    stop: Rc<Cell<bool>>,
    tasks: JoinSet<()>,
}

impl LeaseClients {
    /// With `has_steady_leases`, one more client for each member holds a steady lease.
    pub(crate) fn start(
        endpoints: &[Endpoint],
        recorder: &Recorder,
        seed: u64,
        has_steady_leases: bool,
    ) -> Self {
        let mut clients =
            Self { records: Rc::default(), stop: Rc::default(), tasks: JoinSet::new() };
        let steady_clients = if has_steady_leases { endpoints.len() as u64 } else { 0 };
        for number in 0..CLIENTS + steady_clients {
            let client = LeaseClient {
                is_steady: number >= CLIENTS,
                session: Session::new(endpoints, number as usize, CALL_TIMEOUT),
                recorder: recorder.clone(),
                records: Rc::clone(&clients.records),
                stop: Rc::clone(&clients.stop),
                random: SmallRng::seed_from_u64(seed ^ (0xFFFF_0000 + number)),
            };
            clients.tasks.spawn_local(client.run());
        }
        clients
    }

    /// Abandons all leases and returns their records.
    pub(crate) async fn stop(mut self) -> Vec<LeaseRecord> {
        self.stop.set(true);
        while self.tasks.join_next().await.is_some() {}
        self.records.take()
    }
}

struct LeaseClient {
    is_steady: bool,
    session: Session,
    recorder: Recorder,
    records: Rc<RefCell<Vec<LeaseRecord>>>,
    stop: Rc<Cell<bool>>,
    random: SmallRng,
}

impl LeaseClient {
    async fn run(mut self) {
        while !self.stop.get() {
            match self.grant().await {
                Ok(index) => self.hold(index).await,
                Err(_) => self.session.switch_to_next(),
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Gets a lease and attaches a key to it. Returns the index of its record.
    async fn grant(&mut self) -> Result<usize, CallError> {
        let sent = self.recorder.now();
        let ttl = if self.is_steady {
            STEADY_TTL.as_secs() as i64
        } else {
            self.random.random_range(TTL_SECONDS)
        };
        let request = LeaseGrantRequest { ttl, id: 0 };
        let grant = self.session.call(&request).await?;
        let value = self.recorder.next_value();
        let key = FIRST_LEASE_KEY + value as Key;
        let index = self.records.borrow().len();
        self.records.borrow_mut().push(LeaseRecord {
            id: grant.id,
            keys: vec![key],
            ttl: Duration::from_secs(u64::try_from(grant.ttl).unwrap_or(0)),
            renewed: vec![(sent, self.recorder.now())],
            abandoned: None,
            revoked: None,
            denied: None,
        });
        let key = encode_key(key);
        let value = encode_value(value);
        let lease = grant.id;
        let put = PutRequest { key, value, lease, ..PutRequest::default() };
        // The watchers see whether the key exists.
        let _ = self.session.call(&put).await;
        Ok(index)
    }

    /// Keeps a lease alive for a while, then abandons or revokes it.
    async fn hold(&mut self, index: usize) {
        let end = self.recorder.now() + self.random.random_range(HOLD_MS) * 1_000_000;
        let id = self.records.borrow()[index].id;
        let ttl = self.records.borrow()[index].ttl;
        while !self.stop.get() && (self.is_steady || self.recorder.now() < end) {
            let sent = self.recorder.now();
            let is_alive = self.keep_alive(id).await;
            let now = self.recorder.now();
            match is_alive {
                Ok(true) => {
                    self.records.borrow_mut()[index].renewed.push((sent, now));
                    tokio::time::sleep(ttl / 4).await;
                }
                Ok(false) => {
                    let record = &mut self.records.borrow_mut()[index];
                    record.denied = Some(now);
                    record.abandoned = Some(now);
                    return;
                }
                Err(_) => {
                    self.session.switch_to_next();
                    tokio::time::sleep(PAUSE).await;
                }
            }
        }
        let now = self.recorder.now();
        self.records.borrow_mut()[index].abandoned = Some(now);
        if self.random.random() {
            self.records.borrow_mut()[index].revoked = Some(now);
            let request = LeaseRevokeRequest { id };
            // Without an effect the lease expires.
            let _ = self.session.call(&request).await;
        }
    }

    /// Renews a lease. Returns whether it still exists.
    async fn keep_alive(&self, id: i64) -> Result<bool, CallError> {
        let connection = self.session.connect().await?;
        self.session.in_time(KeepAlives::default().renew_on(&connection, id)).await
    }
}
