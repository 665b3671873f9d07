//! Replaces this member's old entry in the member list by a new learner.

use std::collections::BTreeSet;
use std::time::Duration;

use castd_actors::actor_system::InitialState;
use castd_actors::peer_transport::Dialer;
use castd_actors::{ClusterState, Identity, MemberInfo};
use castd_proto::etcdserverpb::{Member, MemberAddRequest, MemberRemoveRequest};

use super::files::{Intent, check_still_empty};
use super::{Endpoint, Failure, JoinError, RETRY_PAUSE};
use crate::config::{Config, Discovery, InitialCluster, Url};
use crate::node::remote::{self, Requests};
use crate::node::{RunError, bootstrap, peers, srv};

/// A peer that does not answer in this time counts as stopped.
const PEER_TIMEOUT: Duration = Duration::from_secs(3);

/// Tries until this member is a learner with a new id. After an unknown outcome, it begins again with the member list.
pub(in crate::node) async fn register(
    config: &Config,
    dialer: &Dialer,
) -> Result<(Identity, InitialState), RunError> {
    loop {
        match attempt(config, dialer).await {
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

async fn attempt(config: &Config, dialer: &Dialer) -> Result<(Identity, ClusterState), Failure> {
    let known_peers = known_peers(config).await?;
    let (endpoint, list) = Endpoint::first_with_quorum(config, None).await?;
    let cluster_id = list.header.unwrap_or_default().cluster_id;
    let mut others: Vec<MemberInfo> = list.members.into_iter().map(member_info).collect();
    if others.iter().all(|member| peer_urls(member).is_disjoint(&known_peers)) {
        return Err(JoinError::OtherCluster(cluster_id).into());
    }
    let old_id = own_entry(config, &others)?;
    others.retain(|member| Some(member.id) != old_id);
    check_peers(config, cluster_id, &others, dialer).await?;
    check_still_empty(config)?;

    if let Some(id) = old_id {
        endpoint
            .call(MemberRemoveRequest { id })
            .await
            .map_err(Failure::step("remove the old entry of this member"))?;
        tracing::info!(
            { "removed-member-id" = format!("{id:x}") },
            "removed the old entry of this member"
        );
    }
    let learners = others.iter().filter(|member| member.is_learner).count();
    if learners >= config.max_learners as usize {
        return Err(Failure::LearnerLimit { limit: config.max_learners, learners });
    }
    let peer_urls = config.advertise_peer_urls.iter().map(Url::to_string).collect();
    let adding = endpoint.call(MemberAddRequest { peer_urls, is_learner: true });
    let added = adding.await.map_err(Failure::step("add this member as a learner"))?;
    let member_id =
        added.member.ok_or("the response has none").map_err(Failure::step("read the new id"))?.id;
    tracing::info!(
        { "local-member-id" = format!("{member_id:x}") },
        "added this member as a learner"
    );
    if config.serve_as_learner && learners + 1 == config.max_learners as usize {
        tracing::warn!(
            "this replica takes the last place of a learner: raise --max-learners on all members, or no voter can join"
        );
    }
    let members = added.members.into_iter().map(|it| (it.id, member_info(it))).collect();
    Ok((Identity { cluster_id, member_id }, ClusterState { members, ..ClusterState::default() }))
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

/// The id of the entry with this member's peer URLs and name. An entry that has never started has no name.
fn own_entry(config: &Config, members: &[MemberInfo]) -> Result<Option<u64>, JoinError> {
    let (own_urls, mut found) = (BTreeSet::from_iter(config.advertise_peer_urls.clone()), None);
    for member @ MemberInfo { id, name, .. } in members {
        let urls = peer_urls(member);
        if urls == own_urls && (name.is_empty() || *name == config.name) {
            if config.serve_as_learner && !member.is_learner {
                return Err(JoinError::Voter(*id));
            }
            found = Some(*id);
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

/// Checks before any change that the old member is gone, and that this member can work with the others.
async fn check_peers(
    config: &Config,
    cluster_id: u64,
    others: &[MemberInfo],
    dialer: &Dialer,
) -> Result<(), Failure> {
    let options = Requests::new(dialer, PEER_TIMEOUT.max(config.election_timeout()));
    let voters = || others.iter().filter(|member| !member.is_learner);
    peers::check_programs(cluster_id, voters(), dialer)
        .await
        .map_err(Failure::step("work with the peers"))?;
    bootstrap::check_versions(voters(), options)
        .await
        .map_err(Failure::step("get a supported cluster version at the peer URLs"))?;
    // This process rejects its own request.
    for url in &config.advertise_peer_urls {
        if remote::cluster_at(url, options).await.is_ok() {
            return Err(Failure::Occupied(url.to_string()));
        }
    }
    Ok(())
}

fn peer_urls(member: &MemberInfo) -> BTreeSet<Url> {
    member.peer_urls.iter().flat_map(|url| Url::parse(url)).collect()
}

fn member_info(Member { id, name, peer_urls, client_urls, is_learner }: Member) -> MemberInfo {
    MemberInfo { id, name, peer_urls, client_urls, is_learner }
}
