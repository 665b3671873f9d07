//! Adds this member to the cluster as a learner. If the member list has an old entry with this
//! member's peer URLs, that entry is removed first.
//!
//! The removal cannot be undone, so the join first runs as many checks as it can.

use std::collections::BTreeSet;
use std::time::Duration;

use castd_actors::actor_system::data_dir::InitialState;
use castd_actors::peer_transport::Dialer;
use castd_proto::etcdserverpb::{Member, MemberAddRequest, MemberRemoveRequest};
use castd_storage::cluster::{ClusterState, MemberInfo};
use castd_storage::disk::RealDisk;
use castd_storage::wal::Identity;
use castd_storage::{ClusterId, MemberId};

use super::files::{Intent, check_still_empty};
use super::peer_checks::{AdditionRules, PeerChecks};
use super::{DEFAULT_PEER_URL, Endpoint, Error, Failure, JoinError, RETRY_PAUSE, peer_urls};
use crate::bootstrap::resolve::Addresses;
use crate::bootstrap::srv;
use crate::config::{Config, Discovery, InitialCluster, Url};

/// How long the other voters must keep answering before this member's old entry is removed from the
/// member list. This ensures that the member can be added right afterwards: the cluster accepts an
/// addition only if its voters have been connected for five seconds. The addition cannot be tried
/// first, because the old entry would fail the cluster's health check.
const STEADY_DURATION: Duration = Duration::from_secs(6);

/// Adds this member to the cluster as a learner with a new id, and retries after temporary
/// failures. Each attempt reads the member list again, so a retry is safe even if the outcome of
/// the previous attempt is unknown.
pub(crate) async fn register(
    config: &Config,
    disk: &RealDisk,
    dialer: &Dialer,
) -> Result<(Identity, InitialState), Error> {
    check_own_urls(config).await?;
    loop {
        match attempt(config, disk, PeerChecks::new(config, dialer)).await {
            Ok((identity, cluster)) => {
                let intent = if config.serve_as_learner {
                    Intent::Replica
                } else {
                    Intent::Voter(identity.member_id)
                };
                intent.write(config, disk)?;
                return Ok((identity, InitialState::Join(cluster)));
            }
            Err(Failure::Final(error)) => return Err(error.into()),
            Err(reason) => tracing::warn!(%reason, "waiting to join the cluster"),
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

/// The membership of the cluster, as reported by an endpoint that has a quorum.
struct Listing {
    endpoint: Endpoint,
    cluster_id: ClusterId,
    /// The entry in the member list that already has this member's peer URLs. The join replaces it.
    old_entry: Option<MemberInfo>,
    others: Vec<MemberInfo>,
    /// The number of learners that the cluster can still take.
    free_learner_slots: usize,
    /// Whether the member at `endpoint` adds a new member only while all voters are connected.
    needs_all_voters: bool,
}

impl Listing {
    /// Fetches the member list. Checks that the list belongs to the intended cluster, that no other
    /// member conflicts with this member, and that the cluster can take another learner.
    async fn read(config: &Config, checks: PeerChecks<'_>) -> Result<Self, Failure> {
        let known_peers = known_peers(config).await?;
        let listed = Endpoint::first_with_quorum(config, None).await;
        // The cluster may lack a quorum because it already counts this member as a voter. In that
        // case, tell the operator how to start this member.
        if let Err(Failure::NoList(_)) = listed
            && let Some(members) = checks.initial_cluster_of_added_voter(&known_peers).await
        {
            log_start_command(&members);
        }
        let (endpoint, list) = listed?;
        let header = list.header.unwrap_or_default();
        let cluster_id = ClusterId::new(header.cluster_id);
        let mut others: Vec<MemberInfo> = list.members.into_iter().map(member_info).collect();
        let has_known_peer =
            others.iter().any(|member| !peer_urls(member).is_disjoint(&known_peers));
        if !has_known_peer {
            return Err(JoinError::OtherCluster(cluster_id).into());
        }
        checks.check_same_cluster(&known_peers, cluster_id).await?;
        let mut old_entry = None;
        match own_entry(config, &others)? {
            Some(position) => old_entry = Some(others.remove(position)),
            None => check_default_url(config, &others)?,
        }
        let contacted = others.iter().find(|member| member.id == MemberId::new(header.member_id));
        let AdditionRules { max_learners: limit, needs_all_voters } =
            checks.addition_rules(cluster_id, contacted).await;
        let learners: Vec<String> =
            others.iter().filter(|it| it.is_learner).map(describe).collect();
        let free_learner_slots = (limit as usize).saturating_sub(learners.len());
        if free_learner_slots == 0 {
            return Err(Failure::LearnerLimit { own: config.max_learners, limit, learners });
        }
        Ok(Self { endpoint, cluster_id, old_entry, others, free_learner_slots, needs_all_voters })
    }

    /// Checks that enough voters for adding a member keep answering for the whole `duration`.
    async fn check_voters(
        &self,
        checks: PeerChecks<'_>,
        duration: Duration,
    ) -> Result<(), Failure> {
        let voters: Vec<&MemberInfo> = self.others.iter().filter(|it| !it.is_learner).collect();
        // Require all voters only if an old entry will be removed, because a refused addition does
        // harm only after that removal. Otherwise try the addition with a quorum: etcd accepts it
        // if `--strict-reconfig-check` is off.
        let needs_all = self.needs_all_voters && self.old_entry.is_some();
        let needed = if needs_all { voters.len() } else { voters.len() / 2 + 1 };
        checks.check_voters(self.cluster_id, &voters, needed, duration).await
    }
}

/// Makes one attempt to join: runs the checks, removes this member's old entry if there is one, and
/// adds this member as a learner.
async fn attempt(
    config: &Config,
    disk: &RealDisk,
    checks: PeerChecks<'_>,
) -> Result<(Identity, ClusterState), Failure> {
    let mut listing = Listing::read(config, checks).await?;
    if let Some(old_entry) = listing.old_entry.clone() {
        log_replacement(config, &old_entry);
        listing.check_voters(checks, STEADY_DURATION).await?;
        // Read the list again, because another member may have begun to join during the wait.
        listing = Listing::read(config, checks).await?;
    } else {
        listing.check_voters(checks, Duration::ZERO).await?;
    }
    checks.check_own_urls_are_free().await?;
    check_still_empty(config, disk)?;

    let Listing { endpoint, cluster_id, old_entry, free_learner_slots, .. } = listing;
    if let Some(MemberInfo { id, .. }) = old_entry {
        endpoint
            .call(MemberRemoveRequest { id: id.get() })
            .await
            .map_err(Failure::step("remove the old entry of this member"))?;
        tracing::info!(
            { "removed-member-id" = %id },
            "removed the old entry of this member"
        );
    }
    let peer_urls = config.advertise_peer_urls.iter().map(Url::to_string).collect();
    let adding = endpoint.call(MemberAddRequest { peer_urls, is_learner: true });
    let added = adding.await.map_err(Failure::step("add this member as a learner"))?;
    let Some(member) = added.member else {
        let to_failure = Failure::step("read the new id");
        return Err(to_failure("the response has none"));
    };
    let member_id = MemberId::new(member.id);
    tracing::info!(
        { "local-member-id" = %member_id },
        "added this member as a learner"
    );
    if config.serve_as_learner && free_learner_slots == 1 {
        tracing::warn!(
            "this replica takes the last place of a learner: raise --max-learners on all members, or no voter can join"
        );
    }
    let members = added.members.into_iter().map(member_info);
    let members = members.map(|member| (member.id, member)).collect();
    Ok((Identity { cluster_id, member_id }, ClusterState { members, ..ClusterState::default() }))
}

/// Tells the operator how to start this member if the cluster lists it as a voter that has never
/// run. If the quorum needs this voter, the client API is unavailable, so `castd join` cannot
/// succeed.
fn log_start_command(members: &str) {
    tracing::warn!(
        "the peers list this member as a voter that has never started. Leave out 'join' and --endpoints, and start it \
         with its other flags as: castd --initial-cluster-state=existing --initial-cluster={members}"
    );
}

/// Warns that this member is about to replace `old_entry` in the member list.
fn log_replacement(config: &Config, old_entry: &MemberInfo) {
    tracing::warn!(
        { "data-dir" = %config.data_dir.display(), "old-member-id" = %old_entry.id },
        "this member has no data, and is about to replace its old entry"
    );
    if old_entry.is_learner && !config.serve_as_learner {
        tracing::warn!(
            "the old entry is a learner, but this member will become a voter: for a replica, add --serve-as-learner"
        );
    }
}

/// If `--initial-cluster` lists this member, checks that the listed URLs match the advertised peer
/// URLs. A bootstrap makes the same check.
async fn check_own_urls(config: &Config) -> Result<(), JoinError> {
    if !config.initial_cluster.members().contains_key(&config.name) {
        return Ok(());
    }
    let addresses = Addresses::resolve(config.urls_to_resolve()).await;
    config.check_bootstrap(&|url| addresses.of(url)).map_err(JoinError::OwnUrls)
}

/// Fails if this member advertises only the default peer URL, on `localhost`, which other machines
/// cannot reach. That URL is accepted if this member listens on `localhost` and another member has
/// a loopback URL too.
fn check_default_url(config: &Config, others: &[MemberInfo]) -> Result<(), JoinError> {
    if config.advertise_peer_urls.iter().any(|url| url.as_str() != DEFAULT_PEER_URL) {
        return Ok(());
    }
    // A wildcard address or an empty host listens on `localhost` too.
    let listens_on_localhost =
        |url: &Url| matches!(url.host(), "localhost" | "127.0.0.1" | "::1" | "0.0.0.0" | "::" | "");
    let is_loopback =
        |url: Url| url.host() == "localhost" || url.ip().is_some_and(|ip| ip.is_loopback());
    let is_reachable = config.listen.peer_urls.iter().any(listens_on_localhost)
        && others.iter().flat_map(peer_urls).any(is_loopback);
    if is_reachable { Ok(()) } else { Err(JoinError::DefaultPeerUrl) }
}

/// Returns the peer URLs of the other members, from `--initial-cluster` or from SRV records. They
/// are used to verify that the endpoints belong to the intended cluster.
async fn known_peers(config: &Config) -> Result<BTreeSet<Url>, Failure> {
    let cluster: InitialCluster = match &config.discovery {
        Discovery::Static => config.initial_cluster.clone(),
        Discovery::Srv { domain, suffix } => srv::cluster(config, domain, suffix)
            .await
            .map_err(Failure::step("read the SRV records"))?,
        Discovery::V2 { .. } | Discovery::V3(_) => {
            return Err(JoinError::Founding("the discovery service").into());
        }
    };
    let others = cluster.members().iter().filter(|(name, _)| **name != config.name);
    let is_own_url = |url: &Url| config.advertise_peer_urls.contains(url);
    let listed_urls = others.flat_map(|(_, urls)| urls);
    let urls: BTreeSet<Url> = listed_urls.filter(|url| !is_own_url(url)).cloned().collect();
    if urls.is_empty() { Err(JoinError::NoPeers.into()) } else { Ok(urls) }
}

/// Returns the position of this member's old entry in `members`. That entry has this member's peer
/// URLs. Its name is this member's name, or is empty if the old member never started.
///
/// # Errors
/// When an entry has only some of this member's name and peer URLs, or when `--serve-as-learner`
/// would replace a voter with a learner.
fn own_entry(config: &Config, members: &[MemberInfo]) -> Result<Option<usize>, JoinError> {
    let own_urls = BTreeSet::from_iter(config.advertise_peer_urls.clone());
    let mut found = None;
    for (position, member) in members.iter().enumerate() {
        let MemberInfo { id, name, .. } = member;
        let urls = peer_urls(member);
        if urls == own_urls && (name.is_empty() || *name == config.name) {
            if config.serve_as_learner && !member.is_learner {
                return Err(JoinError::Voter(*id));
            }
            found = Some(position);
        } else if *name == config.name || !urls.is_disjoint(&own_urls) {
            return Err(JoinError::PartialMatch {
                id: *id,
                name: name.clone(),
                urls: member.peer_urls.clone(),
            });
        }
    }
    Ok(found)
}

fn describe(member: &MemberInfo) -> String {
    format!("{} at {}", member.id, member.peer_urls.join(","))
}

fn member_info(Member { id, name, peer_urls, client_urls, is_learner }: Member) -> MemberInfo {
    MemberInfo { id: MemberId::new(id), name, peer_urls, client_urls, is_learner }
}
