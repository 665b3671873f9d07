//! Shows an API server of Kubernetes as one client, although it opens a connection for each kind of object.

use std::net::SocketAddr;

use castd_archive::kubernetes::Registry;
use castd_proto::castdpb::Traffic;

/// Adds the connections that use the keys of Kubernetes to the row of their user and host. A single such
/// connection keeps its port, by which its process can be found.
pub(super) fn merge_api_servers(rows: Vec<Traffic>) -> Vec<Traffic> {
    let hosts: Vec<Option<String>> = rows.iter().map(kubernetes_host).collect();
    let mut merged: Vec<Traffic> = Vec::new();
    for (mut row, host) in rows.into_iter().zip(&hosts) {
        if let Some(host) = host
            && hosts.iter().flatten().filter(|other| *other == host).count() > 1
        {
            row.name.clone_from(host);
        }
        let Some(sum) = merged.iter_mut().find(|sum| sum.name == row.name) else {
            merged.push(row);
            continue;
        };
        if row.largest_bytes > sum.largest_bytes {
            std::mem::swap(sum, &mut row);
        }
        sum.requests += row.requests;
        sum.bytes += row.bytes;
        sum.events += row.events;
    }
    merged.sort_by_key(|row| std::cmp::Reverse(row.bytes));
    merged
}

/// The user and host of a row that uses the keys of Kubernetes.
fn kubernetes_host(row: &Traffic) -> Option<String> {
    // An IPv6 address has brackets only before a port.
    let (user, address) = row.name.split_at(row.name.rfind('@').map_or(0, |at| at + 1));
    let host = address.parse::<SocketAddr>().map_or(address.to_owned(), |it| it.ip().to_string());
    Registry::default().contains(row.largest_prefix.as_bytes()).then(|| format!("{user}{host}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_connections_with_keys_of_kubernetes_are_merged() {
        let rows = [
            ("a@[::1]:1", "/registry/pods/"),
            ("a@[::1]:2", "/app/"),
            ("a@::1", ""),
            ("a@[::1]:3", "/registry/leases/"),
        ];
        let rows = rows.map(|(name, prefix)| Traffic {
            name: name.into(),
            largest_prefix: prefix.into(),
            bytes: 1,
            ..Traffic::default()
        });
        let merged = merge_api_servers(rows.into());
        assert_eq!(
            Vec::from_iter(merged.iter().map(|it| (&*it.name, it.bytes))),
            [("a@::1", 3), ("a@[::1]:2", 1)]
        );
    }
}
