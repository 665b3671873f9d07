//! Finds the clients that hold the most watchers and leases.

use std::sync::Arc;

use castd_actors::{ActorSystem, Error};
use castd_common::holders::host_of;
use castd_proto::castdpb::Holding;

use super::tally::{Counts, Group, Tally};

const ROWS_MAX: usize = 256;

/// The name of a client: `user@host:port`, the same without the port, or empty for all clients.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Holder(Arc<str>);

impl Group for Holder {
    fn parent(&self) -> Option<Self> {
        (!self.0.is_empty()).then(|| Self(host_of(&self.0).unwrap_or_default().into()))
    }

    fn depth(&self) -> usize {
        usize::from(!self.0.is_empty()) + usize::from(host_of(&self.0).is_some())
    }
}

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

/// The clients with the most watchers and leases, in descending order. A host's connections that
/// hold only a few are merged into one row.
pub(crate) async fn holdings(actors: &ActorSystem) -> Result<Vec<Holding>, Error> {
    let watchers = actors.watchers_by_stream().await?;
    let leases = actors.lease_manager().leases_by_client().await?;
    let summing = tokio::task::spawn_blocking(move || sum(watchers, leases));
    summing.await.map_err(|_| Error::Stopped)
}

fn sum(watchers: Vec<(Arc<str>, u64)>, leases: Vec<(Arc<str>, u64)>) -> Vec<Holding> {
    let mut tally: Tally<Holder, Held> = Tally::new(ROWS_MAX);
    for (client, count) in watchers {
        tally.row(Holder(client)).watchers += count;
    }
    for (client, count) in leases {
        tally.row(Holder(client)).leases += count;
    }
    let row = |(client, Held { watchers, leases }): (Holder, Held)| Holding {
        client: client.0.to_string(),
        watchers,
        leases,
    };
    tally.into_report().into_iter().map(row).collect()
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
}
