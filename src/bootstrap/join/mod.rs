//! `castd join` adds a member without data to a running cluster as a learner, and then asks the
//! cluster to promote it.
//!
//! The join changes the cluster only through the client API. It never bootstraps a cluster, reuses
//! a member id, or touches existing data. It removes a member only if that member has this member's
//! peer URLs.
//!
//! All progress is recorded in the member list and in the data directory, so a join continues after
//! a restart. A member that restarts before its first checkpoint has acknowledged no entries, so it
//! simply registers again.

mod endpoint;
mod files;
mod peer_checks;
mod register;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use castd_actors::actor_system::ActorSystem;
use castd_actors::actor_system::data_dir::OpenError;
use castd_proto::etcdserverpb::MemberPromoteRequest;
use castd_storage::cluster::MemberInfo;
use castd_storage::disk::RealDisk;
use castd_storage::pinned::DirReplaced;
use castd_storage::{ClusterId, MemberId};
use tokio::time::sleep;

use crate::config::{Config, Url};
use crate::data_dir::files::FileError;
use endpoint::{CallError, Endpoint};
use files::Intent;

pub(crate) use files::has_data;
pub(crate) use register::register;

/// The pause between attempts to join. A new member id is derived from the time in seconds, so a
/// pause of over a second gives each attempt a different id.
const RETRY_PAUSE: Duration = Duration::from_millis(1100);

/// Timeout for a DNS lookup. It is long enough to wait five seconds each for two unresponsive name
/// servers.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(12);

const DEFAULT_PEER_URL: &str = "http://localhost:2380";

/// A permanent reason why the member cannot join. These errors are not retried.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
#[non_exhaustive]
pub enum JoinError {
    #[error("castd join needs --endpoints or ETCDCTL_ENDPOINTS: client URLs of the cluster")]
    NoEndpoints,
    #[error("castd join cannot use --endpoints and the ETCDCTL_ variables: {0}")]
    Client(String),
    #[error("castd join never founds a cluster: leave out {0}")]
    Founding(&'static str),
    #[error(
        "castd join needs another member of the cluster in --initial-cluster, to recognise the cluster"
    )]
    NoPeers,
    #[error(
        "the endpoints belong to cluster {0}, which has no other peer URL of --initial-cluster: check both flags"
    )]
    OtherCluster(ClusterId),
    #[error(
        "the endpoints belong to cluster {endpoints}, but the peer URLs of --initial-cluster lead to cluster {peers}: check both flags"
    )]
    TwoClusters { endpoints: ClusterId, peers: ClusterId },
    #[error("{0}")]
    OwnUrls(String),
    #[error(
        "the other members cannot reach this member at {DEFAULT_PEER_URL}: set --initial-advertise-peer-urls"
    )]
    DefaultPeerUrl,
    #[error(
        "member {id} has the name {name:?} and the peer URLs {urls:?}, which match this member only in part: check --name and --initial-advertise-peer-urls, or remove that member"
    )]
    PartialMatch { id: MemberId, name: String, urls: Vec<String> },
    #[error(
        "member {0} has these peer URLs and is a voter: leave out --serve-as-learner, or remove that member"
    )]
    Voter(MemberId),
    #[error(
        "this member has no usable data, but {0} has files of a member: check --data-dir and --wal-dir, or move these files away"
    )]
    DataNearby(PathBuf),
    #[error("data has appeared in {0} while this member waited: start it again to use that data")]
    DataAppeared(PathBuf),
    #[error(transparent)]
    DirReplaced(DirReplaced),
}

/// Why a member cannot join, or cannot use the files of its join.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error(transparent)]
    Refused(#[from] JoinError),
    #[error(transparent)]
    File(#[from] FileError),
    #[error(transparent)]
    Open(#[from] OpenError),
}

/// Why an attempt to join has failed. Every variant except `Final` is retried.
#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error(transparent)]
    Final(#[from] JoinError),
    #[error("no endpoint lists the members, which needs access and a quorum: {}", .0.join("; "))]
    NoList(Vec<String>),
    #[error("{url}: {source}")]
    Endpoint { url: String, source: CallError },
    #[error("fewer than {needed} voters answer at their peer URLs: {}", .reasons.join("; "))]
    TooFewVoters { needed: usize, reasons: Vec<String> },
    #[error("cannot {action}: {reason}")]
    Step { action: &'static str, reason: String },
    #[error("another member answers at {0}, which is a peer URL of this member")]
    Occupied(String),
    #[error(
        "--max-learners allows no more learners: it is {own} at this member, the cluster can take {limit}, and its learners are [{}]",
        .learners.join(", ")
    )]
    LearnerLimit { own: u32, limit: u32, learners: Vec<String> },
}

impl Failure {
    /// Returns a function for `map_err` that reports an error as a failure of `action`.
    fn step<E: ToString>(action: &'static str) -> impl Fn(E) -> Self {
        move |error| Self::Step { action, reason: error.to_string() }
    }
}

/// Checks the flags of `castd join`. This runs at every start, even if the member has data.
/// Otherwise a wrong flag would show only once the disk is lost and the member has to join again.
pub(crate) fn check_flags(config: &Config) -> Result<(), JoinError> {
    match config.join {
        None => Ok(()),
        Some(_) if config.force_new_cluster => Err(JoinError::Founding("--force-new-cluster")),
        Some(_) => endpoints(config).map(drop),
    }
}

/// The cluster's comma-separated client URLs, from `--endpoints` or else `ETCDCTL_ENDPOINTS`.
fn endpoints(config: &Config) -> Result<String, JoinError> {
    let flag = config.join.as_ref().and_then(|join| join.endpoints.clone());
    let text = flag.or_else(|| std::env::var("ETCDCTL_ENDPOINTS").ok());
    let has_url = |text: &String| !text.trim_matches([',', ' ']).is_empty();
    text.filter(has_url).ok_or(JoinError::NoEndpoints)
}

fn peer_urls(member: &MemberInfo) -> BTreeSet<Url> {
    member.peer_urls.iter().flat_map(|url| Url::parse(url)).collect()
}

/// Asks the cluster to promote this learner, if it joined to become a voter. Retries after each
/// failure.
pub(crate) async fn finish(config: &Config, disk: &RealDisk, actors: &ActorSystem) {
    while config.join.is_some()
        && let Err(reason) = try_finish(config, disk, actors).await
    {
        tracing::warn!(%reason, "waiting to become a voter");
        sleep(RETRY_PAUSE).await;
    }
}

/// Makes one attempt to complete the join. Requests the promotion of this member if it is to become
/// a voter. Then removes the file that marks the join as unfinished (see `Intent`).
async fn try_finish(config: &Config, disk: &RealDisk, actors: &ActorSystem) -> Result<(), Failure> {
    let id = actors.identity().member_id;
    let Some(intent) = Intent::read(config, id).map_err(Failure::step("continue the join"))? else {
        return Ok(());
    };
    if intent == Intent::Voter(id) && !config.serve_as_learner {
        // Catch up with the log first. The leader does not require this: it would promote a learner
        // that has only 90 % of the log.
        actors.read_index().await.map_err(Failure::step("catch up"))?;
        if actors.is_learner() {
            if let Err(reason) = promote(config, id, None).await {
                // Try again directly at the leader. With authentication enabled, a follower that
                // runs etcd may be unable to forward the request.
                let leader = actors.raft_status().leader;
                if promote(config, id, Some(leader)).await.is_err() {
                    return Err(reason);
                }
            }
            // Wait until this member has applied its own promotion.
            actors.read_index().await.map_err(Failure::step("apply the promotion"))?;
        }
        tracing::info!({ "local-member-id" = %id }, "joined the cluster as a voter");
    }
    Intent::remove(config, disk).map_err(Failure::step("finish the join"))
}

/// Asks the cluster to promote the learner `id`. The request goes to the member `asked_id`, or to
/// any member if `asked_id` is `None`.
async fn promote(config: &Config, id: MemberId, asked_id: Option<MemberId>) -> Result<(), Failure> {
    let (endpoint, _) = Endpoint::first_with_quorum(config, asked_id).await?;
    let response = endpoint.call(MemberPromoteRequest { id: id.get() }).await;
    response.map(drop).map_err(Failure::step("promote this member"))
}
