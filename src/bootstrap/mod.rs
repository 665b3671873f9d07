//! Starts a member that has no data yet, by bootstrapping a new cluster or joining a running
//! cluster. This file uses only the configuration and the responses of other members, and never
//! accesses the disk. [`join()`] is `castd join`, [`peers`] and [`remote`] ask the other members, and the
//! other modules find them.

mod discovery;
mod discovery_v2;
pub(crate) mod join;
pub(crate) mod peers;
pub(crate) mod remote;
mod resolve;
mod srv;

use std::collections::BTreeMap;
use std::time::Duration;

use castd_actors::actor_system::data_dir::InitialState;
use castd_actors::peer_transport::{Dialer, Refusal};
use castd_common::ETCD_VERSION;
use castd_storage::MemberId;
use castd_storage::cluster::{ClusterState, MemberInfo, cluster_id, member_id};
use castd_storage::cluster_version::Version;
use castd_storage::wal::Identity;

use crate::config::{self, Config, Discovery, InitialCluster, Url, check_same_urls};
use remote::{RemoteCluster, Requests};
use resolve::Addresses;

/// Timeout of requests to other members. A member that is still loading its data accepts
/// connections, but responds late. A member that is itself bootstrapping rejects requests at once,
/// and so causes no delay.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for connecting to the other initial members, which may not be running yet.
const FOUNDER_CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Determines the identity of a new member and the members of its cluster.
///
/// # Errors
/// When the cluster settings are invalid or conflict with the running cluster, when discovery
/// fails, or when the cluster to join cannot be reached. The messages match etcd's.
pub(crate) async fn bootstrap_or_join(
    config: &Config,
    dialer: &Dialer,
) -> Result<(Identity, InitialState), String> {
    let mut config = config.clone();
    if let Discovery::Srv { domain, suffix } = &config.discovery {
        config.initial_cluster = srv::cluster(&config, domain, suffix).await?;
    }
    match config.initial_cluster_state {
        config::ClusterState::New => bootstrap(&config, dialer).await,
        config::ClusterState::Existing => join(&config, dialer).await,
    }
}

/// Derives the identity and the cluster membership from the configuration alone, as needed for a
/// member that is restored from a snapshot.
///
/// # Errors
/// When the settings for the initial cluster are inconsistent, or two members get the same id. The
/// messages match etcd's.
pub async fn restored_cluster(config: &Config) -> Result<(Identity, ClusterState), String> {
    let addresses = Addresses::resolve(config.urls_to_resolve()).await;
    config.check_bootstrap(&|url| addresses.of(url))?;
    new_cluster(config, &config.initial_cluster)
}

/// Determines the identity and the members for a new cluster. With a discovery service, waits until
/// all members have registered.
async fn bootstrap(config: &Config, dialer: &Dialer) -> Result<(Identity, InitialState), String> {
    // Start from the configuration alone, in the same way as a restore from a snapshot.
    let (mut identity, mut cluster) = restored_cluster(config).await?;
    check_founders(config, identity, dialer).await?;
    let own_id = identity.member_id;
    // With a discovery service, this is the entry that this member registers.
    let own_entry = &config.initial_cluster;
    let discovered = match &config.discovery {
        Discovery::V2 { url } => Some(discovery_v2::join(url, own_id, own_entry).await?),
        Discovery::V3(service) => Some(discovery::join(service, own_id, own_entry).await?),
        Discovery::Static | Discovery::Srv { .. } => None,
    };
    if let Some(text) = discovered {
        let members = InitialCluster::parse(&text)?;
        members.check_unique_urls("discovery cluster")?;
        (identity, cluster) = new_cluster(config, &members)?;
        // Keep the id under which this member has registered with the discovery service.
        identity.member_id = own_id;
    }
    Ok((identity, InitialState::Bootstrap(cluster)))
}

/// Derives the member ids and the cluster id of a new cluster from the peer URLs and the cluster
/// token.
///
/// # Errors
/// When two members have the same id.
fn new_cluster(
    config: &Config,
    members: &InitialCluster,
) -> Result<(Identity, ClusterState), String> {
    let token = &config.initial_cluster_token;
    let mut state = ClusterState::default();
    let mut own_id = MemberId::NONE;
    for (name, urls) in members.members() {
        let peer_urls: Vec<String> = urls.iter().map(|url| url.as_str().to_owned()).collect();
        let id = member_id(peer_urls.iter().map(String::as_str), token);
        if *name == config.name {
            own_id = id;
        }
        let member = MemberInfo { id, name: name.clone(), peer_urls, ..MemberInfo::default() };
        if state.members.insert(id, member).is_some() {
            return Err(format!("member exists with identical ID {id}"));
        }
    }
    let cluster_id = cluster_id(state.members.keys().copied());
    Ok((Identity { cluster_id, member_id: own_id }, state))
}

/// Asks the other initial members whether this member may bootstrap.
///
/// # Errors
/// When a peer reports that this member has run before. That means that this member has lost its
/// data, including its votes and acknowledged entries. Also when another initial member runs etcd,
/// because etcd and castd cannot bootstrap a cluster together.
async fn check_founders(
    config: &Config,
    identity: Identity,
    dialer: &Dialer,
) -> Result<(), String> {
    let urls = other_peer_urls(config);
    let own_id = identity.member_id;
    // These requests usually all fail, because the other members are bootstrapping too.
    let options =
        Requests { connect: FOUNDER_CONNECT_TIMEOUT, ..Requests::new(dialer, REQUEST_TIMEOUT) };
    let requests = urls.iter().map(|url| remote::cluster_at(url, options));
    let clusters = futures_util::future::join_all(requests).await;
    let mut members = clusters.iter().flatten().flat_map(|cluster| &cluster.members);
    // A member publishes its client URLs when it starts for the first time.
    let has_run_before =
        members.any(|member| member.id == own_id && !member.client_urls.is_empty());
    if has_run_before {
        tracing::warn!(
            "this member has lost its data: check --data-dir, or start it with 'castd join'"
        );
        return Err(format!("member {own_id} has already been bootstrapped"));
    }
    let is_etcd_founder =
        |cluster: &RemoteCluster| !cluster.is_castd && cluster.id == identity.cluster_id;
    if clusters.iter().flatten().any(is_etcd_founder) {
        return Err(Refusal::MixedFounders.to_string());
    }
    Ok(())
}

/// The sorted peer URLs of all other members.
fn other_peer_urls(config: &Config) -> Vec<Url> {
    let members = config.initial_cluster.members().iter();
    let others = members.filter(|(name, _)| **name != config.name);
    let mut urls: Vec<Url> = others.flat_map(|(_, urls)| urls.clone()).collect();
    urls.sort();
    urls
}

/// Fetches this member's id and the member list from the running cluster, and checks that this
/// member is compatible with the cluster.
async fn join(config: &Config, dialer: &Dialer) -> Result<(Identity, InitialState), String> {
    config.check_join()?;
    let running = remote::cluster(&other_peer_urls(config), Requests::new(dialer, REQUEST_TIMEOUT))
        .await
        .map_err(|error| format!("cannot fetch cluster info from peer urls: {error}"))?;
    let ids = match_members(&running, &config.initial_cluster).await.map_err(|error| {
        format!("error validating peerURLs {}: {error}", format_cluster(&running))
    })?;
    let own_id = ids.get(&config.name).copied().unwrap_or(MemberId::NONE);
    // A member publishes its client URLs when it starts for the first time.
    let has_run_before =
        running.members.iter().any(|member| member.id == own_id && !member.client_urls.is_empty());
    if has_run_before {
        tracing::warn!(
            { "data-dir" = %config.data_dir.display() },
            "this member has run before, but starts without data: check --data-dir, and that its volume is mounted"
        );
    }
    let others = running.members.iter().filter(|member| member.id != own_id);
    peers::check_programs(running.id, others.clone(), dialer)
        .await
        .map_err(|error| error.to_string())?;
    check_versions(others, Requests::new(dialer, config.request_timeout())).await?;
    let learners = running.members.iter().filter(|member| member.is_learner).count();
    if learners > usize::try_from(config.max_learners).unwrap_or(usize::MAX) {
        return Err("membership: too many learner members in cluster".to_owned());
    }
    let identity = Identity { cluster_id: running.id, member_id: own_id };
    let members = running.members.into_iter().map(|member| (member.id, member)).collect();
    Ok((identity, InitialState::Join(ClusterState { members, ..ClusterState::default() })))
}

/// Finds each configured member in the running cluster by its peer URLs, and returns the ids by
/// member name. URLs are compared as text first. Host names are resolved only for the members that
/// remain unmatched.
async fn match_members(
    running: &RemoteCluster,
    configured: &InitialCluster,
) -> Result<BTreeMap<String, MemberId>, String> {
    if running.members.len() != configured.members().len() {
        return Err("member count is unequal".to_owned());
    }
    let mut unmatched_configured: BTreeMap<&str, &[Url]> =
        configured.members().iter().map(|(name, urls)| (name.as_str(), urls.as_slice())).collect();
    let mut ids = BTreeMap::new();
    let mut unmatched_running = Vec::new();
    for member in &running.members {
        let mut urls: Vec<Url> = member.peer_urls.iter().flat_map(|url| Url::parse(url)).collect();
        urls.sort();
        let same_text = unmatched_configured.iter().find(|(_, configured)| **configured == urls);
        match same_text.map(|(name, _)| *name) {
            Some(name) => {
                unmatched_configured.remove(name);
                ids.insert(name.to_owned(), member.id);
            }
            None => unmatched_running.push((member, urls)),
        }
    }
    // The running and the configured cluster have the same size. So if all URLs matched as text, no
    // member is left on either side, and no host name is resolved.
    let running_urls = unmatched_running.iter().flat_map(|(_, urls)| urls);
    let configured_urls = unmatched_configured.values().copied().flatten();
    let addresses = Addresses::resolve(running_urls.chain(configured_urls)).await;
    for (member, urls) in unmatched_running {
        let name = find_by_address(member, &urls, &unmatched_configured, &addresses)?;
        ids.insert(name.to_owned(), member.id);
    }
    Ok(ids)
}

/// Returns the name of the configured member whose peer URLs resolve to the same addresses as
/// `urls`, the peer URLs of the running `member`.
fn find_by_address<'a>(
    member: &MemberInfo,
    urls: &[Url],
    configured: &BTreeMap<&'a str, &[Url]>,
    addresses: &Addresses,
) -> Result<&'a str, String> {
    let mut last_error = String::new();
    let address = |url: &Url| addresses.of(url);
    for (name, configured_urls) in configured {
        match check_same_urls(urls, configured_urls, &address) {
            Ok(()) => return Ok(*name),
            Err(error) => last_error = error,
        }
    }
    Err(format!(
        "PeerURLs: no match found for existing member ({}, [{}]), last resolver error ({last_error})",
        member.id,
        member.peer_urls.join(" ")
    ))
}

/// Formats a cluster as etcd does in its error messages.
fn format_cluster(cluster: &RemoteCluster) -> String {
    let format_member = |member: &MemberInfo| {
        let peers = member.peer_urls.join(" ");
        let clients = member.client_urls.join(" ");
        let id = member.id;
        let name = &member.name;
        let learner = member.is_learner;
        format!(
            "&{{ID:{id} RaftAttributes:{{PeerURLs:[{peers}] IsLearner:{learner}}} \
             Attributes:{{Name:{name} ClientURLs:[{clients}]}}}}"
        )
    };
    let members: Vec<String> = cluster.members.iter().map(format_member).collect();
    let id = cluster.id;
    let members = members.join(" ");
    format!("{{ClusterID:{id} Members:[{members}] RemovedMemberIDs:[]}}")
}

/// Checks that this member supports the cluster version stored in its data.
///
/// # Errors
/// When the cluster version is newer than this member's version. The message matches etcd's.
pub(crate) fn check_supported(cluster: &ClusterState) -> Result<(), String> {
    let own = Version::parse(ETCD_VERSION);
    let current = cluster.version.as_deref().and_then(Version::parse);
    match current {
        Some(current) if own.is_some_and(|own| own.without_patch() < current) => Err(format!(
            "invalid downgrade; server version is lower than determined cluster version: \
             {ETCD_VERSION} < {current}"
        )),
        _ => Ok(()),
    }
}

/// Checks that this member supports each cluster version that the other members report. Fails if no
/// member reports a version.
pub(crate) async fn check_versions(
    others: impl Iterator<Item = &MemberInfo>,
    options: Requests<'_>,
) -> Result<(), String> {
    let newest_supported = Version::parse(ETCD_VERSION).map(Version::without_patch);
    let requests = others.map(|member| remote::versions(&member.peer_urls, options));
    let mut has_any_version = false;
    for versions in futures_util::future::join_all(requests).await.into_iter().flatten() {
        let Some(version) = Version::parse(&versions.cluster) else { continue };
        if version < Version::OLDEST || Some(version) > newest_supported {
            tracing::warn!(
                { "remote-member-cluster-version" = %version },
                "cluster version of remote member is not compatible"
            );
            return Err("incompatible with current running cluster".to_owned());
        }
        has_any_version = true;
    }
    if has_any_version {
        Ok(())
    } else {
        Err("incompatible with current running cluster".to_owned())
    }
}

/// Warns if the only member of `cluster` is configured as one of several. Machines that have each
/// run alone once stay separate stores, and all of them look healthy.
pub(crate) fn warn_if_alone(config: &Config, cluster: &ClusterState) {
    if cluster.members.len() == 1 && config.initial_cluster.members().len() > 1 {
        tracing::warn!(
            { "initial-cluster" = %config.initial_cluster,
              "data-dir" = %config.data_dir.display(),
              hint = "the data decides who the members are; if the others run, they are separate stores" },
            "this member is alone in its cluster, although --initial-cluster names others"
        );
    }
}

#[cfg(test)]
mod tests {
    use castd_storage::ClusterId;

    use super::*;

    fn running(members: &[(u64, &[&str])]) -> RemoteCluster {
        let member = |(id, urls): &(u64, &[&str])| MemberInfo {
            id: MemberId::new(*id),
            peer_urls: urls.iter().map(ToString::to_string).collect(),
            ..MemberInfo::default()
        };
        RemoteCluster {
            id: ClusterId::new(0xc),
            members: members.iter().map(member).collect(),
            is_castd: true,
            max_learners: None,
        }
    }

    #[tokio::test]
    async fn members_are_matched_by_peer_urls() {
        let cluster = running(&[(7, &["http://127.0.0.1:1"]), (8, &["http://127.0.0.1:2"])]);
        let configured =
            InitialCluster::parse("b=http://127.0.0.1:2,a=http://127.0.0.1:1").unwrap();
        let ids = match_members(&cluster, &configured).await.unwrap();
        assert_eq!(
            ids,
            [("a".to_owned(), MemberId::new(7)), ("b".to_owned(), MemberId::new(8))].into()
        );
        let fewer = InitialCluster::parse("a=http://127.0.0.1:1").unwrap();
        assert_eq!(match_members(&cluster, &fewer).await.unwrap_err(), "member count is unequal");
        let other = InitialCluster::parse("a=http://127.0.0.1:1,b=http://127.0.0.1:3").unwrap();
        assert_eq!(
            match_members(&cluster, &other).await.unwrap_err(),
            "PeerURLs: no match found for existing member (8, [http://127.0.0.1:2]), last \
             resolver error (resolved urls: \"http://127.0.0.1:2\" != \"http://127.0.0.1:3\")"
        );
    }

    #[tokio::test]
    async fn hosts_are_not_resolved_when_urls_are_equal() {
        let cluster = running(&[
            (7, &["http://b.invalid:1", "http://a.invalid:1"]),
            (8, &["http://[::1]:2"]),
        ]);
        let text = "a=http://a.invalid:1,a=http://b.invalid:1,b=http://[0:0::1]:2";
        let configured = InitialCluster::parse(text).unwrap();
        let matched = match_members(&cluster, &configured);
        let ids = tokio::time::timeout(Duration::from_secs(5), matched).await.unwrap().unwrap();
        assert_eq!(
            ids,
            [("a".to_owned(), MemberId::new(7)), ("b".to_owned(), MemberId::new(8))].into()
        );
    }

    #[test]
    fn newer_cluster_version_is_rejected() {
        let cluster = |version: Option<&str>| ClusterState {
            version: version.map(str::to_owned),
            ..ClusterState::default()
        };
        assert_eq!(check_supported(&cluster(None)), Ok(()));
        assert_eq!(check_supported(&cluster(Some("3.7.0"))), Ok(()));
        let error = check_supported(&cluster(Some("3.8.0"))).unwrap_err();
        assert!(error.starts_with("invalid downgrade; server version is lower"), "{error}");
    }

    #[test]
    fn cluster_is_formatted_like_in_etcd() {
        let cluster = running(&[(0x7a, &["http://a:1", "http://a:2"])]);
        assert_eq!(
            format_cluster(&cluster),
            "{ClusterID:c Members:[&{ID:7a RaftAttributes:{PeerURLs:[http://a:1 http://a:2] \
             IsLearner:false} Attributes:{Name: ClientURLs:[]}}] RemovedMemberIDs:[]}"
        );
    }
}
