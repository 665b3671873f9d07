//! Finds the clients that hold the most watchers and leases.

use std::sync::Arc;

use castd_actors::actor_system::ActorSystem;
use castd_common::clients::ClientName;
use castd_proto::castdpb::Holding;
use castd_storage::Error;

use super::tally::{Counts, Tally};

const ROWS_MAX: usize = 256;

#[derive(Debug, Default)]
struct Held {
    watchers: u64,
    leases: u64,
}

impl Counts for Held {
    fn add(&mut self, other: &Self) {
        self.watchers += other.watchers;
        self.leases += other.leases;
    }

    fn measures(&self) -> [u64; 3] {
        [self.watchers + self.leases, self.watchers, self.leases]
    }
}

/// Returns the clients that hold the most watchers and leases, in descending order. Connections
/// that hold only a few are merged into one row for their host, and such hosts into one row for their user.
pub(crate) async fn holdings(actors: &ActorSystem) -> Result<Vec<Holding>, Error> {
    let watchers = actors.watchers_by_stream().await?;
    let leases = actors.lease_manager().leases_by_client().await?;
    let summing = tokio::task::spawn_blocking(move || sum(watchers, leases));
    summing.await.map_err(|_| Error::Stopped)
}

/// Adds up the counts of watchers and of leases by client name, and returns the largest rows.
fn sum(watchers: Vec<(Arc<str>, u64)>, leases: Vec<(Arc<str>, u64)>) -> Vec<Holding> {
    let mut tally: Tally<ClientName, Held> = Tally::new(ROWS_MAX);
    for (client, count) in watchers {
        tally.row(ClientName::parse(&client)).watchers += count;
    }
    for (client, count) in leases {
        tally.row(ClientName::parse(&client)).leases += count;
    }
    let to_holding = |(holder, held): (ClientName, Held)| Holding {
        client: holder.to_string(),
        watchers: held.watchers,
        leases: held.leases,
    };
    tally.into_report().into_iter().map(to_holding).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streams_add_up_to_their_connection_and_small_connections_to_their_host() {
        let streams = (0..3000).flat_map(|n| ["a@[::1]:7".to_owned(), format!("10.0.0.1:{n}")]);
        let rows = sum(streams.map(|name| (name.into(), 1)).collect(), vec![("unix".into(), 5)]);
        let mut rows: Vec<_> =
            rows.iter().map(|it| (&*it.client, it.watchers, it.leases)).collect();
        rows.sort_unstable();
        assert_eq!(rows, [("10.0.0.1", 3000, 0), ("a@[::1]:7", 3000, 0), ("unix", 0, 5)]);
    }

    #[test]
    fn user_of_many_hosts_is_one_row() {
        let streams = (0..200).map(|n| (format!("search@10.0.0.{n}:7").into(), 20));
        let [row] = &sum(streams.collect(), Vec::new())[..] else { panic!("one row") };
        assert_eq!((&*row.client, row.watchers), ("search@*", 4000));
    }
}
