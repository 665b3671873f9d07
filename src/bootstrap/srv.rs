//! Discovers the members of a new cluster from DNS SRV records.

use std::net::SocketAddr;

use castd_client::srv::{Resolver, Target};
use castd_common::go::quote;

use crate::config::{Config, InitialCluster, Url};

/// Builds the initial cluster from the SRV records `_etcd-server-ssl` and `_etcd-server` of
/// `domain`. `suffix` is appended to both service names.
///
/// # Errors
/// When the records list no members, or do not list this member. The messages match etcd's.
pub(super) async fn cluster(
    config: &Config,
    domain: &str,
    suffix: &str,
) -> Result<InitialCluster, String> {
    let mut all = Vec::new();
    let mut errors = Vec::new();
    for (service, scheme) in [("etcd-server-ssl", "https"), ("etcd-server", "http")] {
        let service = format!("{service}{suffix}");
        let found = members(config, &service, scheme, domain).await;
        tracing::info!(service, domain, ?found, "get cluster for SRV");
        match found {
            Ok(found) => all.extend(found),
            Err(error) => errors.push(error),
        }
    }
    if all.is_empty() {
        return Err(format!("error setting up initial cluster: {}", errors.join("\n")));
    }
    let cluster = InitialCluster::parse(&all.join(","))?;
    if !cluster.members().contains_key(&config.name) {
        return Err(format!(
            "error setting up initial cluster: cannot find local etcd member {} in SRV records",
            quote(&config.name)
        ));
    }
    Ok(cluster)
}

/// Looks up the SRV records of one service, and returns the members that they list, each as
/// `name=url`.
async fn members(
    config: &Config,
    service: &str,
    scheme: &str,
    domain: &str,
) -> Result<Vec<String>, String> {
    let resolver = Resolver::from_system_conf().map_err(|error| error.to_string())?;
    let own = own_addresses(&resolver, &config.advertise_peer_urls).await?;
    let targets = resolver.resolve_targets(service, domain).await;
    let members =
        targets.and_then(|targets| name_targets(&targets, &own, &config.name, scheme, service));
    members.map_err(|error| format!("error querying DNS SRV records for _{service} {error}"))
}

/// Resolves this member's advertised peer URLs. Returns each address together with its URL.
async fn own_addresses(
    resolver: &Resolver,
    urls: &[Url],
) -> Result<Vec<(SocketAddr, Url)>, String> {
    let mut addresses = Vec::new();
    for url in urls {
        let host = castd_tls::decode_zone(url.host());
        let address = resolver.first_address(&host, url.port().unwrap_or(0)).await?;
        addresses.push((address, url.clone()));
    }
    Ok(addresses)
}

/// Formats each SRV target as `name=url`. A target whose address is in `own_addresses` is this
/// member, and is named `own_name`. The other targets are named 0, 1, 2 and so on.
///
/// Skips targets whose host could not be resolved. Also skips this member's target if the scheme of
/// its advertised URL differs from `scheme`. Fails if no target is left.
fn name_targets(
    targets: &[Target],
    own_addresses: &[(SocketAddr, Url)],
    own_name: &str,
    scheme: &str,
    service: &str,
) -> Result<Vec<String>, String> {
    let mut members = Vec::new();
    let mut last_error = "no target has an address".to_owned();
    let mut next_number = 0;
    for Target { host, port, address, .. } in targets {
        let address = match address {
            Ok(address) => address,
            Err(error) => {
                last_error.clone_from(error);
                continue;
            }
        };
        let url = format!("{scheme}://{host}:{port}");
        match own_addresses.iter().find(|(own_address, _)| own_address == address) {
            Some((_, own_url)) if own_url.scheme().as_str() != scheme => {
                last_error = format!(
                    "bootstrap at {url} from DNS for {service} has scheme mismatch with \
                     expected peer {own_url}"
                );
            }
            Some(_) => members.push(format!("{own_name}={url}")),
            None => {
                members.push(format!("{next_number}={url}"));
                next_number += 1;
            }
        }
    }
    if members.is_empty() { Err(last_error) } else { Ok(members) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn target(host: &str, last: u8) -> Target {
        let address = Ok(([10, 0, 0, last], 2380).into());
        Target { host: host.to_owned(), port: 2380, priority: 0, weight: 0, address }
    }

    fn own(url: &str, last: u8) -> Vec<(SocketAddr, Url)> {
        vec![(([10, 0, 0, last], 2380).into(), Url::parse(url).unwrap())]
    }

    #[test]
    fn own_target_is_found_by_address_and_others_are_numbered() {
        let lost = Target { address: Err("gone is lost".to_owned()), ..target("gone", 9) };
        let targets =
            [target("a.example", 1), lost, target("b.example", 2), target("c.example", 3)];
        let own = own("http://elsewhere:2380", 2);
        assert_eq!(
            name_targets(&targets, &own, "me", "http", "etcd-server").unwrap(),
            ["0=http://a.example:2380", "me=http://b.example:2380", "1=http://c.example:2380"]
        );
    }

    #[test]
    fn own_target_with_other_scheme_is_rejected() {
        let targets = [target("b.example", 2)];
        assert_eq!(
            name_targets(&targets, &own("http://me:2380", 2), "me", "https", "etcd-server-ssl")
                .unwrap_err(),
            "bootstrap at https://b.example:2380 from DNS for etcd-server-ssl has scheme mismatch \
             with expected peer http://me:2380"
        );
    }

    #[test]
    fn missing_addresses_are_an_error() {
        let lost = Target { address: Err("gone is lost".to_owned()), ..target("gone", 9) };
        let own = own("http://me:2380", 2);
        assert_eq!(name_targets(&[lost], &own, "me", "http", "s").unwrap_err(), "gone is lost");
        assert!(name_targets(&[], &own, "me", "http", "s").is_err());
    }
}
