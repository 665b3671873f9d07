//! Sums each client over the members. Go's client has a connection to each member, and calls them in
//! turn, so a row has all connections of one user from one host.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use castd_common::clients::{ClientName, Source};
use serde::Serialize;

use super::report::{Member, Traffic};

/// A name shows at most this many ports.
const PORTS_MAX: usize = 3;

/// One client in the whole cluster.
#[derive(Default, Serialize)]
pub(super) struct Client {
    /// `user@host`, `user@*` for the user's other hosts, or empty for all other clients.
    pub(super) name: String,
    /// The members that report the client.
    pub(super) members: BTreeSet<String>,
    /// The ports of the connections with a large share of a member's load, the busiest first.
    pub(super) ports: Vec<u16>,
    pub(super) requests_per_second: f64,
    pub(super) bytes_per_second: f64,
    pub(super) events_per_second: f64,
    pub(super) watchers: u64,
    pub(super) leases: u64,
    pub(super) largest_method: String,
    pub(super) largest_prefix: String,
    pub(super) largest_bytes: u64,
}

impl Client {
    /// The name, with the ports by which the client's process can be found.
    pub(super) fn name_with_ports(&self) -> String {
        let name = ClientName::parse(&self.name);
        let Some((host, first)) = name.host().zip(self.ports.first()) else {
            return self.name.clone();
        };
        let source = Source::Connection(SocketAddr::new(host, *first));
        let mut text = ClientName { source, ..name }.to_string();
        for port in self.ports.iter().take(PORTS_MAX).skip(1) {
            text += &format!(",{port}");
        }
        text
    }

    pub(super) fn member_names(&self) -> String {
        Vec::from_iter(self.members.iter().map(String::as_str)).join(",")
    }

    fn add_port(&mut self, port: Option<u16>) {
        self.ports.extend(port.filter(|port| !self.ports.contains(port)));
    }

    fn add_traffic(&mut self, row: &Traffic) {
        self.requests_per_second += row.requests_per_second;
        self.bytes_per_second += row.bytes_per_second;
        self.events_per_second += row.events_per_second;
        if row.largest_bytes >= self.largest_bytes {
            self.largest_method.clone_from(&row.largest_method);
            self.largest_prefix.clone_from(&row.largest_prefix);
            self.largest_bytes = row.largest_bytes;
        }
    }
}

/// The clients of all members, in descending order of their traffic.
pub(super) fn sum(members: &[Member]) -> Vec<Client> {
    let mut sums = BTreeMap::new();
    let mut traffic = Vec::new();
    for member in members {
        traffic.extend(member.clients.iter().map(|row| (member, row)));
    }
    traffic.sort_by_key(|(_, row)| Reverse(row.bytes_per_second as u64));
    for (member, row) in traffic {
        let (client, port) = row_of(&mut sums, member, &row.name);
        client.add_traffic(row);
        // Leave out the ports of quiet programs on the same host.
        if row.bytes_per_second >= client.bytes_per_second / 10.0 {
            client.add_port(port);
        }
    }
    for member in members {
        for held in &member.holdings {
            let (client, port) = row_of(&mut sums, member, &held.client);
            client.add_port(port);
            client.watchers += held.watchers;
            client.leases += held.leases;
        }
    }
    let mut clients: Vec<Client> = sums.into_values().collect();
    clients.sort_by_key(|client| Reverse(client.bytes_per_second as u64));
    clients
}

/// Finds or adds the row of the client `name`, which `member` has reported. All connections from one
/// host share a row, so the connection's port is returned separately.
fn row_of<'a>(
    sums: &'a mut BTreeMap<ClientName, Client>,
    member: &Member,
    name: &str,
) -> (&'a mut Client, Option<u16>) {
    let mut group = ClientName::parse(name);
    let mut port = None;
    if let Source::Connection(address) = group.source {
        group.source = Source::Host(address.ip());
        port = Some(address.port());
    }
    let named = |group: &ClientName| Client { name: group.to_string(), ..Client::default() };
    let client = sums.entry(group).or_insert_with_key(named);
    client.members.insert(member.name.clone());
    (client, port)
}

#[cfg(test)]
mod tests {
    use super::super::report::Holding;
    use super::*;

    #[test]
    fn connections_to_all_members_add_up_to_their_user_and_host() {
        let member = |name: &str, clients: &[&str]| {
            let held = |client: &&str| Holding { client: (*client).into(), watchers: 1, leases: 2 };
            Member {
                name: name.into(),
                holdings: clients.iter().map(held).collect(),
                ..Member::default()
            }
        };
        let clients = sum(&[
            member("m1", &["a@[::1]:1", "b@[::1]:2", "a@*"]),
            member("m2", &["a@[::1]:3", "a@::1", "a@*"]),
        ]);
        let rows = Vec::from_iter(
            clients
                .iter()
                .map(|it| format!("{} {} {}", it.member_names(), it.name_with_ports(), it.leases)),
        );
        assert_eq!(rows, ["m1,m2 a@[::1]:1,3 6", "m1,m2 a@* 4", "m1 b@[::1]:2 2"]);
    }
}
