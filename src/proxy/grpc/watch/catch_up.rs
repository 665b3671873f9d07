//! Limits how many clients catch up at once. For each client that is behind, the proxy opens a
//! dedicated watch at a member. Thousands of these watches at once would fill the proxy's memory.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use crate::proxy::grpc::budget::Room;

/// The proxy's memory for one dedicated watch, including its flow control window.
const WATCH_BYTES: u64 = 32 << 10;
/// This many clients may catch up even if the connections leave no room.
const GUARANTEED: usize = 64;
/// The first client in the queue waits this long at most. Otherwise clients that never catch up
/// would block the queue forever.
const WAIT_MAX: Duration = Duration::from_secs(1);

pub(super) struct CatchUps {
    queue: Mutex<()>,
    guaranteed: Arc<Semaphore>,
    running: Arc<()>,
}

/// A permit for one client to catch up. Dropping the permit releases it.
pub(super) struct CatchUp {
    _running: Arc<()>,
    _guaranteed: Option<OwnedSemaphorePermit>,
}

impl Default for CatchUps {
    fn default() -> Self {
        let guaranteed = Arc::new(Semaphore::new(GUARANTEED));
        Self { queue: Mutex::default(), guaranteed, running: Arc::default() }
    }
}

impl CatchUps {
    pub(super) async fn acquire(&self, room: &Room) -> CatchUp {
        let _turn = self.queue.lock().await;
        let mut _guaranteed = None;
        if Arc::strong_count(&self.running) as u64 * WATCH_BYTES > room.spare_bytes() {
            let permit = timeout(WAIT_MAX, Arc::clone(&self.guaranteed).acquire_owned()).await;
            _guaranteed = permit.ok().and_then(Result::ok);
        }
        CatchUp { _running: Arc::clone(&self.running), _guaranteed }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;
    use crate::proxy::grpc::budget::Budget;

    #[tokio::test(start_paused = true)]
    async fn clients_take_turns_only_in_a_full_proxy() {
        let budget = Budget::alone(Some(256 << 20));
        for (connections, clients, waits) in [(2000, 2000, 0), (6000, GUARANTEED + 3, 3)] {
            let _fleet = budget.room.connections.hold(connections);
            let all = CatchUps::default();
            let started = Instant::now();
            let mut running = Vec::new();
            for _ in 0..clients {
                running.push(all.acquire(&budget.room).await);
            }
            running.swap_remove(0);
            all.acquire(&budget.room).await;
            assert_eq!(started.elapsed(), waits * WAIT_MAX);
        }
    }
}
