//! Which holders of watchers and leases the metrics and `castctl top` suspect of a leak.

/// The name of a client without its port, if the name is that of a TCP connection.
pub fn host_of(client: &str) -> Option<&str> {
    let (host, port) = client.rsplit_once(':')?;
    port.parse::<u16>().is_ok().then_some(host)
}

/// The watchers and the leases of a row that may be leaked. A host with few watchers on each of many
/// connections is a fan-out, whereas leases outlast their connections.
pub fn suspects(client: &str, watchers: u64, leases: u64) -> [u64; 2] {
    let is_connection = host_of(client).is_some() || client.ends_with("unix");
    [if is_connection { watchers } else { 0 }, if client.is_empty() { 0 } else { leases }]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_are_suspected_for_watchers_and_hosts_only_for_leases() {
        let suspects = ["h:1", "unix", "h", ""].map(|client| suspects(client, 1, 2));
        assert_eq!(suspects, [[1, 2], [1, 2], [0, 2], [0, 0]]);
    }
}
