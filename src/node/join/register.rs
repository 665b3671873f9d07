//! Replaces this member's old entry in the member list by a new learner.
//!
//! A removal cannot be undone, so it comes after every check that can be made before it.

use std::collections::BTreeSet;
use std::time::Duration;

use castd_actors::actor_system::InitialState;
use castd_actors::peer_transport::Dialer;
use castd_actors::{ClusterId, ClusterState, Identity, MemberId, MemberInfo};
use castd_proto::etcdserverpb::{Member, MemberAddRequest, MemberRemoveRequest};

use super::files::{Intent, check_still_empty};
use super::peer_checks::{AdditionRules, PeerChecks};
use super::{DEFAULT_PEER_URL, Endpoint, Failure, JoinError, RETRY_PAUSE, peer_urls};
use crate::config::{Config, Discovery, InitialCluster, Url};
use crate::node::resolve::Addresses;
use crate::node::{RunError, srv};

/// How long the other voters must answer before a removal. A cluster accepts the addition that
/// follows only if they have been connected for five seconds. Until then the old entry fails the
/// cluster's health check.
const STEADY_DURATION: Duration = Duration::from_secs(6);

/// Tries until this member is a learner with a new id. After an unknown outcome, the next attempt
/// reads the member list again.
pub(in crate::node) async fn register(
    config: &Config,
    dialer: &Dialer,
) -> Result<(Identity, InitialState), RunError> {
    check_own_urls(config).await?;
    loop {
        match attempt(config, PeerChecks::new(config, dialer)).await {
            Ok((identity, cluster)) => {
                let intent = if config.serve_as_learner {
                    Intent::Replica
                } else {
                    Intent::Voter(identity.member_id)
                };
                intent.write(config)?;
                return Ok((identity, InitialState::Join(cluster)));
            }
            Err(Failure::Final(error)) => return Err(error.into()),
            Err(reason) => tracing::warn!(%reason, "waiting to join the cluster"),
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

/// The cluster, as an endpoint with a quorum lists it.
struct Listing {
    endpoint: Endpoint,
    cluster_id: ClusterId,
    /// The entry with this member's peer URLs.
    old_entry: Option<MemberInfo>,
    others: Vec<MemberInfo>,
    /// The number of learners that the cluster can still take.
    free_places: usize,
    /// Whether the endpoint adds a member only while all voters run.
    needs_all_voters: bool,
}

impl Listing {
    /// Lists the members, and checks that this member fits among them.
    async fn read(config: &Config, checks: PeerChecks<'_>) -> Result<Self, Failure> {
        let known_peers = known_peers(config).await?;
        let listed = Endpoint::first_with_quorum(config, None).await;
        if let Err(Failure::NoList(_)) = listed
            && let Some(members) = checks.initial_cluster_of_added_voter(&known_peers).await
        {
            log_start_command(&members);
        }
        let (endpoint, list) = listed?;
        let header = list.header.unwrap_or_default();
        let cluster_id = ClusterId::new(header.cluster_id);
        let mut others: Vec<MemberInfo> = list.members.into_iter().map(member_info).collect();
        if others.iter().all(|member| peer_urls(member).is_disjoint(&known_peers)) {
            return Err(JoinError::OtherCluster(cluster_id).into());
        }
        checks.check_same_cluster(&known_peers, cluster_id).await?;
        let mut old_entry = None;
        match own_entry(config, &others)? {
            Some(position) => old_entry = Some(others.remove(position)),
            None => check_default_url(config, &others)?,
        }
        let asked = others.iter().find(|member| member.id == MemberId::new(header.member_id));
        let AdditionRules { max_learners: limit, needs_all_voters } =
            checks.addition_rules(cluster_id, asked).await;
        let learners: Vec<String> =
            others.iter().filter(|it| it.is_learner).map(describe).collect();
        let free_places = (limit as usize).saturating_sub(learners.len());
        if free_places == 0 {
            return Err(Failure::LearnerLimit { own: config.max_learners, limit, learners });
        }
        Ok(Self { endpoint, cluster_id, old_entry, others, free_places, needs_all_voters })
    }

    /// Requires that enough voters for an addition answer for the whole `duration`.
    async fn check_voters(
        &self,
        checks: PeerChecks<'_>,
        duration: Duration,
    ) -> Result<(), Failure> {
        let voters: Vec<&MemberInfo> = self.others.iter().filter(|it| !it.is_learner).collect();
        // A failed addition does no harm unless an old entry is removed first, and etcd may run
        // without `--strict-reconfig-check`. So only a replacement waits for all voters.
        let needs_all = self.needs_all_voters && self.old_entry.is_some();
        let needed = if needs_all { voters.len() } else { voters.len() / 2 + 1 };
        checks.check_voters(self.cluster_id, &voters, needed, duration).await
    }
}

async fn attempt(
    config: &Config,
    checks: PeerChecks<'_>,
) -> Result<(Identity, ClusterState), Failure> {
    let mut listing = Listing::read(config, checks).await?;
    if let Some(old_entry) = listing.old_entry.clone() {
        log_replacement(config, &old_entry);
        listing.check_voters(checks, STEADY_DURATION).await?;
        // Another member may have begun to join meanwhile.
        listing = Listing::read(config, checks).await?;
    } else {
        listing.check_voters(checks, Duration::ZERO).await?;
    }
    checks.check_own_urls_are_free().await?;
    check_still_empty(config)?;

    let Listing { endpoint, cluster_id, old_entry, free_places, .. } = listing;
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
        return Err(Failure::step("read the new id")("the response has none"));
    };
    let member_id = MemberId::new(member.id);
    tracing::info!(
        { "local-member-id" = %member_id },
        "added this member as a learner"
    );
    if config.serve_as_learner && free_places == 1 {
        tracing::warn!(
            "this replica takes the last place of a learner: raise --max-learners on all members, or no voter can join"
        );
    }
    let members = added.members.into_iter().map(member_info).map(|it| (it.id, it)).collect();
    Ok((Identity { cluster_id, member_id }, ClusterState { members, ..ClusterState::default() }))
}

/// Logs how to start a voter that was added but has never run. If the quorum needs this voter, the
/// client API is unavailable, and `castd join` cannot succeed.
fn log_start_command(members: &str) {
    tracing::warn!(
        "the peers list this member as a voter that has never started. Leave out 'join' and --endpoints, and start it \
         with its other flags as: castd --initial-cluster-state=existing --initial-cluster={members}"
    );
}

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

/// If `--initial-cluster` names this member, its URLs there must match the advertised URLs, as in a
/// bootstrap.
async fn check_own_urls(config: &Config) -> Result<(), JoinError> {
    if !config.initial_cluster.members().contains_key(&config.name) {
        return Ok(());
    }
    let addresses = Addresses::resolve(config.urls_to_resolve()).await;
    config.check_bootstrap(&|url| addresses.of(url)).map_err(JoinError::OwnUrls)
}

/// Refuses the default peer URL, unless this member listens there, and another member is on this
/// machine too.
fn check_default_url(config: &Config, others: &[MemberInfo]) -> Result<(), JoinError> {
    if config.advertise_peer_urls.iter().any(|url| url.as_str() != DEFAULT_PEER_URL) {
        return Ok(());
    }
    let includes_localhost =
        |url: &Url| matches!(url.host(), "localhost" | "127.0.0.1" | "::1" | "0.0.0.0" | "::" | "");
    let is_local =
        |url: Url| url.host() == "localhost" || url.ip().is_some_and(|ip| ip.is_loopback());
    let is_reachable = config.listen.peer_urls.iter().any(includes_localhost)
        && others.iter().flat_map(peer_urls).any(is_local);
    if is_reachable { Ok(()) } else { Err(JoinError::DefaultPeerUrl) }
}

/// The peer URLs of other members by which the cluster is recognised.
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
    let urls =
        others.flat_map(|(_, urls)| urls).filter(|url| !config.advertise_peer_urls.contains(url));
    let urls: BTreeSet<Url> = urls.cloned().collect();
    if urls.is_empty() { Err(JoinError::NoPeers.into()) } else { Ok(urls) }
}

/// The position of the entry with this member's peer URLs and name. An entry that has never started
/// has no name.
fn own_entry(config: &Config, members: &[MemberInfo]) -> Result<Option<usize>, JoinError> {
    let own_urls = BTreeSet::from_iter(config.advertise_peer_urls.clone());
    let mut found = None;
    for (position, member @ MemberInfo { id, name, .. }) in members.iter().enumerate() {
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
