//! Faults that replace a member by one without data.

use castd_proto::etcdserverpb::{
    MemberAddRequest, MemberListRequest, MemberPromoteRequest, MemberRemoveRequest,
};
use rustix::process::Signal;
use tokio::time::Instant;
use tonic::Code;

use super::retry;
use crate::client::CallError;
use crate::cluster::Cluster;
use crate::cluster::members::Entry;
use crate::error::LoadError;

/// Empties a member, which then has to replace itself.
pub(super) async fn lose_disk(cluster: &mut Cluster, member: usize) -> Result<String, LoadError> {
    cluster.stop(&[member], Signal::KILL).await?;
    cluster.wipe(member).await?;
    let start = Instant::now();
    cluster.set_entry(member, Entry::Joining);
    cluster.start(member).await?;
    // A future voter serves this read only after its promotion.
    let served = retry(async || cluster.revision(member).await).await;
    served.map_err(|failure| cluster.error(member, &format!("does not join: {failure}")))?;
    // Its next program may be etcd.
    cluster.set_entry(member, Entry::Added);
    Ok(format!("{}, back in {:.1} s", cluster.name(member), start.elapsed().as_secs_f64()))
}

/// Removes a member and adds a new one without data in its place.
pub(super) async fn replace_member(
    cluster: &mut Cluster,
    member: usize,
) -> Result<String, LoadError> {
    let start = Instant::now();
    let via = (member + 1) % cluster.len();
    let error = |step: &str, failure: CallError, cluster: &Cluster| {
        cluster.error(via, &format!("{step}: {failure}"))
    };
    let id = retry(async || cluster.id(member).await).await;
    let id = id.map_err(|failure| error("no id of the member to remove", failure, cluster))?;
    cluster.allow_exit(member);
    // A refusal may mean that an earlier attempt succeeded and its response was lost.
    let removed = retry(async || match cluster.call(via, &MemberRemoveRequest { id }).await {
        Err(error) if !error.has_code(Code::NotFound) => Err(error),
        _ => Ok(()),
    });
    removed.await.map_err(|failure| error("cannot remove a member", failure, cluster))?;
    cluster.stop(&[member], Signal::KILL).await?;
    cluster.wipe(member).await?;
    let added = retry(async || add_learner(cluster, via, member).await).await;
    let id = added.map_err(|failure| error("cannot add a learner", failure, cluster))?;
    // A new etcd exits if the member that it asks has not applied the addition yet.
    for other in (0..cluster.len()).filter(|other| *other != member) {
        let applied = retry(async || cluster.revision(other).await).await;
        applied.map_err(|failure| cluster.error(other, &format!("does not serve: {failure}")))?;
    }
    cluster.set_entry(member, Entry::Added);
    cluster.start(member).await?;
    let promoted = retry(async || match cluster.call(via, &MemberPromoteRequest { id }).await {
        // A learner that is behind is refused with a longer text.
        Err(error) if !error.to_string().ends_with("only promote a learner member") => Err(error),
        _ => Ok(()),
    })
    .await;
    promoted.map_err(|failure| error("cannot promote the learner", failure, cluster))?;
    let seconds = start.elapsed().as_secs_f64();
    Ok(format!("{}, wiped and promoted again in {seconds:.1} s", cluster.name(member)))
}

/// Adds a learner with the URL of `member`, unless it exists. Returns its id.
async fn add_learner(cluster: &Cluster, via: usize, member: usize) -> Result<u64, CallError> {
    let peer_urls = vec![cluster.peer_url(member).to_owned()];
    let add = MemberAddRequest { peer_urls, is_learner: true };
    let members = match cluster.call(via, &add).await {
        Err(error) if error.has_no_effect() && error.to_string().contains("exist") => {
            cluster.call(via, &MemberListRequest { linearizable: true }).await?.members
        }
        added => added?.members,
    };
    let found = members.iter().find(|other| other.peer_urls == add.peer_urls);
    found.map(|found| found.id).ok_or_else(|| CallError::Impossible("no such member".into()))
}
