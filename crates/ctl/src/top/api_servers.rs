//! Shows an API server of Kubernetes as one client, although it opens a connection for each kind of object.

use castd_archive::kubernetes::Registry;
use castd_common::holders::host_of;
use castd_proto::castdpb::Traffic;

/// Adds the connections that use the keys of Kubernetes to the row of their user and host.
pub(super) fn merge_api_servers(rows: Vec<Traffic>) -> Vec<Traffic> {
    let mut merged: Vec<Traffic> = Vec::new();
    for mut row in rows {
        if Registry::default().contains(row.largest_prefix.as_bytes())
            && let Some(host) = host_of(&row.name)
        {
            // An IPv6 address has brackets only before a port.
            let (user, address) = host.split_at(host.rfind('@').map_or(0, |at| at + 1));
            row.name = format!("{user}{}", address.trim_matches(['[', ']']));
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
