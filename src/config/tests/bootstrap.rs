//! Tests of the checks that decide whether a member may bootstrap or join a cluster.

use super::config_from;
use crate::config::Url;
use std::net::SocketAddr;

fn address(url: &Url) -> Result<SocketAddr, String> {
    match url.host() {
        "a.example" | "b.example" => Ok(([10, 0, 0, 1], url.port().unwrap()).into()),
        host => host
            .parse()
            .map(|ip| SocketAddr::new(ip, url.port().unwrap()))
            .map_err(|_| "no such host".to_owned()),
    }
}

#[test]
fn bootstrap_check_compares_initial_cluster_with_advertised_urls() {
    let valid: &[&[&str]] = &[
        &[],
        &["--name=x"],
        &[
            "--initial-advertise-peer-urls=http://a.example:1",
            "--initial-cluster=default=http://b.example:1",
        ],
        &[
            "--initial-advertise-peer-urls=http://10.0.0.1:1",
            "--initial-cluster=default=http://b.example:1",
        ],
        &["--name=x", "--initial-advertise-peer-urls=http://a:1,http://b:2"],
    ];
    for args in valid {
        assert_eq!(config_from(args).check_bootstrap(&address), Ok(()), "{args:?}");
    }
    let invalid: &[(&[&str], &str)] = &[
        (
            &["--name=foo", "--initial-cluster=bar=http://localhost:2380"],
            "couldn't find local name \"foo\" in the initial cluster configuration",
        ),
        (
            &["--initial-cluster="],
            "couldn't find local name \"default\" in the initial cluster configuration",
        ),
        (&["--name="], "couldn't find local name \"\" in the initial cluster configuration"),
        (
            &["--initial-cluster=default=http://localhost:2381"],
            "--initial-cluster has default=http://localhost:2381 but missing from \
             --initial-advertise-peer-urls=http://localhost:2380 (resolved urls: \
             \"http://localhost:2380\" != \"http://localhost:2381\")",
        ),
        (
            &[
                "--name=x",
                "--initial-cluster=x=http://localhost:2380",
                "--initial-advertise-peer-urls=http://localhost:2380,http://10.0.0.1:1",
            ],
            "--initial-advertise-peer-urls has http://10.0.0.1:1 but missing from \
             --initial-cluster=x=http://10.0.0.1:1,x=http://localhost:2380",
        ),
        (
            &["--initial-cluster=default=http://nowhere:1"],
            "--initial-cluster has default=http://nowhere:1 but missing from \
             --initial-advertise-peer-urls=http://localhost:2380 \
             (failed to resolve \"http://nowhere:1\" (no such host))",
        ),
    ];
    for (args, error) in invalid {
        assert_eq!(
            config_from(args).check_bootstrap(&address),
            Err((*error).to_owned()),
            "{args:?}"
        );
    }
}

#[test]
fn hosts_are_resolved_only_when_urls_differ() {
    let hosts = |args: &[&str]| {
        config_from(args)
            .urls_to_resolve()
            .iter()
            .map(|url| url.host().to_owned())
            .collect::<Vec<_>>()
    };
    let advertised = "--initial-advertise-peer-urls=http://a.example:1";
    assert!(hosts(&[advertised, "--initial-cluster=default=http://a.example:1"]).is_empty());
    assert!(hosts(&[advertised, "--initial-cluster=x=http://b.example:1"]).is_empty());
    let differing = hosts(&[advertised, "--initial-cluster=default=http://b.example:1"]);
    assert_eq!(differing, ["b.example", "a.example"]);
}

#[test]
fn duplicate_url_in_initial_cluster_is_rejected() {
    let args = [
        "--initial-advertise-peer-urls=http://a.example:1,http://b.example:1",
        "--initial-cluster=default=http://a.example:1,default=http://a.example:1",
    ];
    assert_eq!(
        config_from(&args).check_bootstrap(&address),
        Err("initial cluster default=http://a.example:1,default=http://a.example:1 has duplicate url".to_owned())
    );
}

#[test]
fn join_check_requires_own_name_and_unique_urls() {
    let existing = "--initial-cluster-state=existing";
    let cluster = "--initial-cluster=a=http://a:1,b=http://b:1";
    assert_eq!(config_from(&["--name=b", existing, cluster]).check_join(), Ok(()));
    let missing = config_from(&["--name=c", existing, cluster]).check_join();
    assert!(missing.unwrap_err().starts_with("couldn't find local name \"c\""));
    let twice = config_from(&["--name=a", existing, "--initial-cluster=a=http://a:1,b=http://a:1"]);
    assert_eq!(
        twice.check_join().unwrap_err(),
        "initial cluster a=http://a:1,b=http://a:1 has duplicate url"
    );
    let discovers = ["--discovery-token=t", "--discovery-endpoints=d:1", existing];
    assert_eq!(
        config_from(&discovers).check_join().unwrap_err(),
        "discovery URL should not be set when joining existing initial cluster"
    );
}
