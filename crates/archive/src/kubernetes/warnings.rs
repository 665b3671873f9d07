//! What a plan tells its reader.

use super::{Bursts, Unreadable};

/// A fact that needs a person's attention.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Warning {
    #[error(
        "a controller manager is running, because its Lease is being renewed: stop each kube-controller-manager now"
    )]
    ControllerManagerRuns,
    #[error(
        "a running garbage collector remembers the owners as deleted, and can delete their dependents again: stop each kube-controller-manager before --apply, and start it afterwards"
    )]
    GarbageCollector,
    #[error("the API server may become unable to list {kind:?}: {reason}")]
    Unreadable { kind: String, reason: Unreadable },
    #[error(
        "the volume {0:?} is released and has the reclaim policy Delete: stop its provisioner now, and keep it stopped until the volume is bound again"
    )]
    VolumeReleased(String),
    #[error(
        "the volume {volume:?} of the claim {claim:?} is gone: unless its reclaim policy was Retain, delete the claim, create it again, and restore its data from a backup"
    )]
    VolumeGone { claim: String, volume: String },
    #[error(
        "the volume {volume:?} of the claim {claim:?} was deleted, but has kept its data, as under the reclaim policy Retain: bring it back with 'undelete --kubernetes persistentvolumes/{}' before you start the controller managers", .volume.escape_debug()
    )]
    VolumeRetained { claim: String, volume: String },
    #[error(
        "the volume {volume:?} of the claim {claim:?} is now bound to another claim: free the volume, and remove its claimRef"
    )]
    VolumeTaken { claim: String, volume: String },
    #[error("the Service {0:?} needs a new load balancer, which may get another address")]
    LoadBalancer(String),
    #[error(
        "the {what} of the Service {service:?} now belongs to {holder:?}: delete one of them, and create it again"
    )]
    Taken { service: String, what: String, holder: String },
    #[error(
        "the Service {0:?} has NodePorts: restart an API server afterwards, which reserves them again"
    )]
    NodePorts(String),
    #[error("the Job {0:?} had not finished, and will run again")]
    JobRunsAgain(String),
    #[error(
        "these {kind:?} are encrypted or CBOR, so their owners, volumes, addresses and deletion marks were not checked: {}", name_list(.names)
    )]
    Unchecked { kind: String, names: Vec<String> },
    #[error(
        "{0:?} has changed and is encrypted or CBOR, so it stays as it is: check with kubectl that it is not terminating"
    )]
    MayBeTerminating(String),
    #[error("the namespace {0:?} comes back without its other contents: undelete it next")]
    EmptyNamespace(String),
    #[error("the definition {0:?} comes back without its objects: undelete it next")]
    EmptyDefinition(String),
    #[error(
        "{key:?} is gone too, but is encrypted or CBOR, so its owner is unknown: 'undelete --kubernetes {flags}' brings it back"
    )]
    UnknownOwner { key: String, flags: String },
    #[error(
        "objects of the kinds {kinds:?} were deleted just before, as by 'kubectl delete -f' or Helm: if that was part of the mistake, use --at {revision}"
    )]
    EarlierStart { kinds: Vec<String>, revision: i64 },
    #[error(
        "{subject} was deleted earlier too, so this plan may bring back a copy: --at {revision} chooses the earlier deletion"
    )]
    EarlierDeletion { subject: String, revision: i64 },
    #[error(
        "{subject} was deleted later, and has changed since this moment: an undelete of it alone goes back only to revision {revision}"
    )]
    LaterMoment { subject: String, revision: i64 },
    #[error(
        "{0:?} is younger than this moment, and stays terminating: save it with a later --at, or name it alone in --kubernetes"
    )]
    StaysTerminating(String),
    #[error("objects were deleted later too:{0}")]
    LaterDeletions(Bursts),
    #[error(
        "a part of the history since then is unknown, so the plan may have objects that were deleted again on purpose"
    )]
    Gap,
    #[error(
        "a copy with another UID stands in the place of {0:?}: if you need the original, delete the copy and repeat the command"
    )]
    Copy(String),
    #[error(
        "a copy with another UID stands in the place of the claim {name:?}. Deleting the copy can destroy its own volume, so first give that volume the reclaim policy Retain. For the original, then run 'kubectl -n {} delete pvc {} --wait=false', remove the copy's finalizers, and repeat the command", .namespace.escape_debug(), .name.escape_debug()
    )]
    CopyOfClaim { namespace: String, name: String },
    #[error(
        "these objects outside the namespace are gone too: {}. Name those that belong to the mistake in further --kubernetes flags", name_list(.0)
    )]
    Outside(Vec<String>),
    #[error("{0:?} does not come back, for the reason in the plan")]
    LeftOut(String),
    #[error(
        "{0:?} was being deleted then, and is left out: 'undelete --kubernetes' brings back its last living value"
    )]
    WasTerminating(String),
}

impl Warning {
    /// Whether the command has to fail, after it has written the rest of its plan.
    pub fn is_failure(&self) -> bool {
        matches!(
            self,
            Self::Copy(_)
                | Self::CopyOfClaim { .. }
                | Self::LeftOut(_)
                | Self::StaysTerminating(_)
                | Self::WasTerminating(_)
        )
    }
}

/// The most names in one line.
const NAMES_MAX: usize = 10;

pub(super) fn name_list(names: &[String]) -> String {
    let shown: Vec<String> = names.iter().take(NAMES_MAX).map(|name| format!("{name:?}")).collect();
    match names.len() - shown.len() {
        0 => shown.join(", "),
        rest => format!("{} and {rest} more", shown.join(", ")),
    }
}
