//! The checks that a joining member makes through the peer API of other members, before it changes
//! the cluster.

use std::collections::BTreeSet;
use std::time::Duration;

use castd_actors::peer_transport::Dialer;
use castd_storage::ClusterId;
use castd_storage::cluster::MemberInfo;
use castd_storage::mixed::{self, Difference, Program};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, sleep};

use super::{Failure, JoinError, LOOKUP_TIMEOUT, peer_urls};
use crate::bootstrap;
use crate::bootstrap::peers::{self, PeerError};
use crate::bootstrap::remote::{self, RemoteCluster, Requests};
use crate::config::{Config, Url};

/// A peer that does not answer in this time counts as stopped.
const PEER_TIMEOUT: Duration = Duration::from_secs(3);

/// The pause between two probes of a voter in [`PeerChecks::observe`].
const PROBE_INTERVAL: Duration = Duration::from_millis(500);

/// The conditions under which a member accepts the addition of a learner.
#[derive(Clone, Copy)]
pub(super) struct AdditionRules {
    pub(super) max_learners: u32,
    /// Whether all voters must be connected. Otherwise a quorum is enough.
    pub(super) needs_all_voters: bool,
}

#[derive(Clone, Copy)]
pub(super) struct PeerChecks<'a> {
    config: &'a Config,
    requests: Requests<'a>,
}

impl<'a> PeerChecks<'a> {
    pub(super) fn new(config: &'a Config, dialer: &'a Dialer) -> Self {
        let timeout = PEER_TIMEOUT.max(config.election_timeout());
        let requests = Requests { lookup: LOOKUP_TIMEOUT, ..Requests::new(dialer, timeout) };
        Self { config, requests }
    }

    /// Requests the member list from all `urls` concurrently, and returns the first reported
    /// cluster for which `is_wanted` is true. If there is no such cluster, the error holds all
    /// reported clusters.
    async fn find_cluster(
        self,
        urls: &BTreeSet<Url>,
        is_wanted: impl Fn(&RemoteCluster) -> bool,
    ) -> Result<RemoteCluster, Vec<RemoteCluster>> {
        let mut answers: FuturesUnordered<_> =
            urls.iter().map(|url| remote::cluster_at(url, self.requests)).collect();
        let mut others = Vec::new();
        while let Some(answer) = answers.next().await {
            match answer {
                Ok(cluster) if is_wanted(&cluster) => return Ok(cluster),
                Ok(cluster) => others.push(cluster),
                Err(_) => {}
            }
        }
        Err(others)
    }

    /// Checks that `urls` do not belong to a different cluster than `cluster_id`. The check passes
    /// if any URL reports `cluster_id`, and also if no URL answers.
    pub(super) async fn check_same_cluster(
        self,
        urls: &BTreeSet<Url>,
        cluster_id: ClusterId,
    ) -> Result<(), JoinError> {
        let Err(others) = self.find_cluster(urls, |cluster| cluster.id == cluster_id).await else {
            return Ok(());
        };
        match others.first() {
            Some(other) => Err(JoinError::TwoClusters { endpoints: cluster_id, peers: other.id }),
            None => Ok(()),
        }
    }

    /// Checks whether a peer lists this member as a voter that was added but has never started. If
    /// so, returns the value of `--initial-cluster` with which this member can be started.
    pub(super) async fn initial_cluster_of_added_voter(
        self,
        urls: &BTreeSet<Url>,
    ) -> Option<String> {
        let own_urls = BTreeSet::from_iter(self.config.advertise_peer_urls.clone());
        let is_this_member = |member: &MemberInfo| {
            member.name.is_empty() && !member.is_learner && peer_urls(member) == own_urls
        };
        let found =
            self.find_cluster(urls, |cluster| cluster.members.iter().any(is_this_member)).await;
        let mut entries = Vec::new();
        for member in found.ok()?.members {
            let name = if is_this_member(&member) {
                self.config.name.clone()
            } else if member.name.is_empty() {
                member.id.to_string()
            } else {
                member.name
            };
            entries.extend(member.peer_urls.iter().map(|url| format!("{name}={url}")));
        }
        Some(entries.join(","))
    }

    /// Returns the conditions under which the member `contacted` accepts a new learner. The learner
    /// limit is this member's limit or the limit of `contacted`, whichever is lower. etcd does not
    /// report its `--max-learners`, so an etcd that supports the flag is assumed to have the same
    /// value as this member. If `contacted` is `None` or cannot be identified, only this member's
    /// limit applies.
    pub(super) async fn addition_rules(
        self,
        cluster_id: ClusterId,
        contacted: Option<&MemberInfo>,
    ) -> AdditionRules {
        let own_limit = self.config.max_learners;
        let mut rules = AdditionRules { max_learners: own_limit, needs_all_voters: false };
        let Some(contacted) = contacted else { return rules };
        match peers::identify(cluster_id, contacted, self.requests).await {
            Ok((Program::Etcd(release), _)) => {
                let etcd_limit = mixed::max_learners(release.version, own_limit);
                rules.max_learners = own_limit.min(etcd_limit);
                // Older releases refuse to add a member while a voter is down.
                let missing_fix = release.fix_for(Difference::AdditionNeedsAllVoters);
                rules.needs_all_voters = missing_fix.is_some();
            }
            Ok((Program::Castd, url)) => {
                let cluster = remote::cluster_at(&url, self.requests).await.ok();
                if let Some(limit) = cluster.and_then(|cluster| cluster.max_learners) {
                    rules.max_learners = own_limit.min(limit);
                }
            }
            Err(_) => {}
        }
        rules
    }

    /// Checks that at least `needed` of the `voters` keep answering for the whole `duration`, and
    /// that their programs and versions are compatible with this member.
    pub(super) async fn check_voters(
        self,
        cluster_id: ClusterId,
        voters: &[&MemberInfo],
        needed: usize,
        duration: Duration,
    ) -> Result<(), Failure> {
        peers::check_programs(cluster_id, voters.iter().copied(), self.requests.dialer)
            .await
            .map_err(Failure::step("work with the peers"))?;
        let mut observations: FuturesUnordered<_> =
            voters.iter().map(|voter| self.observe(cluster_id, voter, duration)).collect();
        let mut answering = Vec::new();
        let mut reasons = Vec::new();
        while answering.len() < needed {
            match observations.next().await {
                Some(Ok(voter)) => answering.push(voter),
                Some(Err(error @ PeerError::Unreachable { .. })) => reasons.push(error.to_string()),
                Some(Err(error)) => return Err(Failure::step("work with the peers")(error)),
                None => return Err(Failure::TooFewVoters { needed, reasons }),
            }
        }
        bootstrap::check_versions(answering.into_iter(), self.requests)
            .await
            .map_err(Failure::step("get a supported cluster version at the peer URLs"))
    }

    /// Probes `voter` repeatedly for `duration`. Returns the voter if it has answered every probe.
    async fn observe(
        self,
        cluster_id: ClusterId,
        voter: &MemberInfo,
        duration: Duration,
    ) -> Result<&MemberInfo, PeerError> {
        peers::identify(cluster_id, voter, self.requests).await?;
        let end = Instant::now() + duration;
        while Instant::now() < end {
            sleep(PROBE_INTERVAL).await;
            peers::identify(cluster_id, voter, self.requests).await?;
        }
        Ok(voter)
    }

    /// Checks that no other process, such as the member being replaced, answers at this member's
    /// peer URLs. This process cannot answer its own request, because it rejects connections while
    /// it joins.
    pub(super) async fn check_own_urls_are_free(self) -> Result<(), Failure> {
        for url in &self.config.advertise_peer_urls {
            if remote::cluster_at(url, self.requests).await.is_ok() {
                return Err(Failure::Occupied(url.to_string()));
            }
        }
        Ok(())
    }
}
