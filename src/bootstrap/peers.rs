//! Finds out whether each peer runs castd or etcd, before this member has started.

use std::time::Duration;

use castd_actors::peer_transport::Dialer;
use castd_storage::cluster::MemberInfo;
use castd_storage::etcd::read_cluster;
use castd_storage::mixed::{EtcdRelease, Program};
use castd_storage::{ClusterId, MemberId};
use futures_util::future::join_all;

use super::remote::{self, Requests};
use crate::config::{Config, Url};
use crate::migration::has_etcd_data;

/// Timeout for asking a peer whether it runs castd or etcd. A peer that does not answer in time is
/// assumed to be stopped. It is checked later, when the peer transport connects to it.
const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(2);

/// Why castd cannot work with a peer.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PeerError {
    /// The peer cannot be reached. Each of its URLs either does not answer, or belongs to another
    /// cluster.
    #[error("member {id} does not answer: {reason}")]
    Unreachable {
        /// The member.
        id: MemberId,
        /// The failure at the last URL that was tried.
        reason: String,
    },
    /// The peer runs an etcd version outside of 3.5 to 3.7.
    #[error(
        "member {id} runs etcd {version:?}, and castd runs only beside 3.5 to 3.7: upgrade etcd \
         first, or stop all members before castd starts"
    )]
    Unsupported {
        /// The member.
        id: MemberId,
        /// The member's etcd version.
        version: String,
        /// The URL at which the member answers.
        url: Url,
    },
}

/// Asks `member` whether it runs castd or etcd, trying its peer URLs in order. Returns the program,
/// and the URL that answered.
pub(crate) async fn identify(
    cluster_id: ClusterId,
    member: &MemberInfo,
    options: Requests<'_>,
) -> Result<(Program, Url), PeerError> {
    let id = member.id;
    let mut reason = "it has no valid peer URL".to_owned();
    for url in member.peer_urls.iter().flat_map(|url| Url::parse(url)) {
        // Each arm either returns, or gives the reason why this URL is unusable.
        reason = match remote::cluster_at(&url, options).await {
            Err(error) => format!("{url}: {error}"),
            Ok(cluster) if cluster.id != cluster_id => format!("{url} belongs to another cluster"),
            Ok(cluster) if cluster.is_castd => return Ok((Program::Castd, url)),
            // The member runs etcd. Find out which release.
            Ok(_) => match remote::versions(&[url.to_string()], options).await {
                None => format!("{url} reports no version"),
                Some(versions) => {
                    return match EtcdRelease::parse(&versions.server) {
                        Some(release) => Ok((Program::Etcd(release), url)),
                        None => Err(PeerError::Unsupported { id, version: versions.server, url }),
                    };
                }
            },
        };
    }
    Err(PeerError::Unreachable { id, reason })
}

/// Checks that none of `members` runs an unsupported etcd version. Members that do not answer pass
/// the check.
pub(super) async fn check_programs(
    cluster_id: ClusterId,
    members: impl Iterator<Item = &MemberInfo>,
    dialer: &Dialer,
) -> Result<(), PeerError> {
    let options = Requests::new(dialer, IDENTIFY_TIMEOUT);
    let results = join_all(members.map(|member| identify(cluster_id, member, options))).await;
    for result in results {
        if let Err(error @ PeerError::Unsupported { .. }) = result {
            return Err(error);
        }
    }
    Ok(())
}

/// If the data directory is still in etcd's format, reads the member list from it, and checks that
/// no peer runs an unsupported etcd version.
pub(crate) async fn check_before_migration(
    config: &Config,
    dialer: &Dialer,
) -> Result<(), PeerError> {
    // Errors are ignored here: the migration reports unreadable files before it changes anything.
    if let Ok(true) = has_etcd_data(&config.snap_dir())
        && let Ok((identity, cluster)) = read_cluster(&config.snap_dir(), &config.wal_dir())
    {
        let others = cluster.members.values().filter(|member| member.id != identity.member_id);
        check_programs(identity.cluster_id, others, dialer).await?;
    }
    Ok(())
}
