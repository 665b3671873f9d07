//! Changes the programs of members in place, as an operator does who moves to castd or back.

use std::time::Duration;

use rustix::process::Signal;
use tokio::time::Instant;

use super::retry;
use crate::cluster::Cluster;
use crate::cluster::program::Program;
use crate::error::LoadError;

/// For a member to import its data directory and catch up.
const SERVE_TIMEOUT: Duration = Duration::from_secs(120);

/// A member and the program that it runs next.
pub(crate) type Swap = (usize, Program);

/// The programs that found a cluster, and the swaps that lead from there to `wanted`. castd and
/// etcd cannot found a cluster together, so the first etcd stands in for each castd.
pub(crate) fn founding(wanted: &[Program]) -> (Vec<Program>, Vec<Swap>) {
    let mut founders = wanted.to_vec();
    let mut swaps = Vec::new();
    if let Some(etcd) = wanted.iter().find(|program| program.is_etcd()) {
        for (member, founder) in founders.iter_mut().enumerate() {
            if !founder.is_etcd() {
                swaps.push((member, std::mem::replace(founder, etcd.clone())));
            }
        }
    }
    (founders, swaps)
}

/// The swaps of all members to `visited`, and back to `home`.
pub(crate) fn tour(home: &[Program], visited: &Program) -> Vec<Swap> {
    let there = (0..home.len()).map(|member| (member, visited.clone()));
    there.chain(home.iter().cloned().enumerate()).collect()
}

/// Returns whether the cluster is mixed and its leader runs etcd.
pub(crate) async fn is_etcd_leading_castd(cluster: &Cluster) -> bool {
    let etcds = (0..cluster.len()).filter(|member| cluster.program(*member).is_etcd()).count();
    (1..cluster.len()).contains(&etcds)
        && cluster.leader().await.is_some_and(|leader| cluster.program(leader).is_etcd())
}

/// Lets the first member of `order` trade programs with the next one that runs another program.
/// Afterwards each program has as many members as before.
pub(crate) async fn trade(cluster: &mut Cluster, order: &[usize]) -> Result<String, LoadError> {
    let one = order[0];
    let given = cluster.program(one).clone();
    let other = order.iter().copied().find(|other| *cluster.program(*other) != given);
    let other = other.ok_or_else(|| LoadError::server("the cluster", "runs only one program"))?;
    let taken = cluster.program(other).clone();
    let first = swap(cluster, one, &taken).await?;
    Ok(format!("{first}, {}", swap(cluster, other, &given).await?))
}

/// Restarts a member with another program. Fails unless all members then have the same hash and
/// accept each other's tokens.
pub(crate) async fn swap(
    cluster: &mut Cluster,
    member: usize,
    program: &Program,
) -> Result<String, LoadError> {
    cluster.wait_serving(SERVE_TIMEOUT).await?;
    let start = Instant::now();
    cluster.stop(&[member], Signal::TERM).await?;
    cluster.set_program(member, program).await?;
    cluster.start(member).await?;
    cluster.wait_serving(SERVE_TIMEOUT).await?;
    let seconds = start.elapsed().as_secs_f64();
    let text = format!("{} to {} in {seconds:.1} s", cluster.name(member), program.name());

    let failed = |problem: String| LoadError::server(&text, problem);
    let hashes = retry(async || cluster.current_hashes().await).await;
    let (revision, hashes) = hashes.map_err(|failure| failed(format!("no hash: {failure}")))?;
    if hashes.windows(2).any(|pair| pair[0] != pair[1]) {
        return Err(failed(format!("hashes differ at revision {revision}: {hashes:x?}")));
    }
    for issuer in (0..cluster.len()).filter(|_| cluster.has_users()) {
        // A member that installs a snapshot misses the logins in it, so one refusal is no proof.
        retry(async || cluster.use_token_everywhere(issuer).await).await.map_err(|failure| {
            failed(format!("tokens of {} fail elsewhere: {failure}", cluster.name(issuer)))
        })?;
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn program(name: &str) -> Program {
        Program { path: name.into(), version: format!("{name} Version: 3.7.1"), flags: Vec::new() }
    }

    #[test]
    fn mixed_cluster_is_founded_by_etcd_alone() {
        let (founders, swaps) = founding(&["castd", "etcd", "castd"].map(program));
        assert_eq!(founders, ["etcd"; 3].map(program));
        assert_eq!(swaps, [(0, program("castd")), (2, program("castd"))]);
    }

    #[test]
    fn cluster_of_one_program_is_founded_without_swaps() {
        for name in ["castd", "etcd"] {
            let wanted = [name; 3].map(program);
            assert_eq!(founding(&wanted), (wanted.to_vec(), Vec::new()));
        }
    }
}
