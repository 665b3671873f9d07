//! What a plan tells its reader.

use super::{Bursts, ObjectName, Unreadable};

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
        "the volume {0:?} is released, so its reclaim policy destroys it. If you need it, run: {patch}", patch = retain_command(.0)
    )]
    VolumeReleased(String),
    #[error(
        "the volume {volume:?} of the claim {claim:?} was deleted. If its disk still exists, as under the reclaim policy Retain, run 'undelete --kubernetes persistentvolumes/{}' before you start the controller managers. Otherwise the claim needs a new volume, and its data from a backup", .volume.escape_debug()
    )]
    VolumeDeleted { claim: String, volume: String },
    #[error(
        "the volume {volume:?} comes back with the reclaim policy Retain instead of {policy:?}: check that its disk still exists"
    )]
    GetsRetain { volume: String, policy: String },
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
        "the CronJob {0:?} may run again, because it gets its old time of the last run: if that would do harm, suspend it until its next run is due"
    )]
    CronJobRunsAgain(String),
    #[error(
        "these {kind:?} are encrypted or CBOR, so their owners, volumes, addresses, later changes and deletion marks were not checked: {}", name_list(.names)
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
        "{0} is gone too, but is encrypted or CBOR, so its owner is unknown: 'undelete --kubernetes {flags}' brings it back", flags = .0.flags
    )]
    UnknownOwner(ObjectName),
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
        "{object} was changed after this moment, and comes back with its older content. For its last content, apply 'undelete --kubernetes {flags} --at {revision}' while it is missing, with your --archive if you have one. For an encrypted object with a finalizer, that write may be terminating", flags = .object.flags
    )]
    OlderContent { object: ObjectName, revision: i64 },
    #[error("objects were deleted later too:{0}")]
    LaterDeletions(Bursts),
    #[error(
        "a part of the history since then is unknown, so the plan may have objects that were deleted again on purpose"
    )]
    Gap,
    #[error(
        "these objects outside the namespace are gone too: {}. Name those that belong to the mistake in further --kubernetes flags", name_list(.0)
    )]
    Outside(Vec<String>),
    #[error(
        "{0:?} was being deleted then, and is left out: 'undelete --kubernetes' brings back its last living value"
    )]
    WasTerminating(String),
    #[error(transparent)]
    Danger(Danger),
}

/// A finding of the final check, with the next step.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Danger {
    #[error(
        "the volume {0:?} is released or may lose its claim, and then its reclaim policy destroys it. Run now: {patch}", patch = retain_command(.0)
    )]
    Volume(String),
    #[error(
        "the volume {0:?} cannot be decoded, so its reclaim policy may destroy it. Once it exists, run: {patch}", patch = retain_command(.0)
    )]
    UnreadableVolume(String),
    #[error(
        "{0} cannot be decoded: check with kubectl that it is not terminating, and that its volume has the reclaim policy Retain"
    )]
    UnreadableClaim(ObjectName),
    #[error(
        "{0} stays terminating: save it with 'undelete --kubernetes {flags}', with --apply and without --at", flags = .0.flags
    )]
    Terminating(ObjectName),
    #[error(
        "{0} stays terminating, and can come back only once it is gone: keep its operator stopped, remove the finalizers of its objects, and repeat the command with '--kubernetes {flags}'", flags = .0.flags
    )]
    TerminatingDefinition(ObjectName),
    #[error(
        "a copy with another UID stands in the place of {0}: if you need the original, delete the copy and repeat the command"
    )]
    Copy(ObjectName),
    #[error(
        "a copy with another UID stands in the place of the claim {0}. If the copy has a volume, first give that volume the reclaim policy Retain. For the original, then run 'kubectl delete {flags} --wait=false', remove the copy's finalizers with 'kubectl edit', and repeat the command", flags = .0.flags
    )]
    CopyOfClaim(ObjectName),
    #[error(
        "{object} was changed after the deletion began, and is left out. For its last content, apply 'undelete --kubernetes {flags} --at {revision}', with your --archive if you have one, and then repeat this command", flags = .object.flags
    )]
    Changed {
        /// Makes a namespace or a definition sort first, because its objects can only come back after it.
        is_inner: bool,
        object: ObjectName,
        revision: i64,
    },
    #[error(
        "{object} is encrypted or CBOR, was written after the deletion began, and is left out. If it had a finalizer, that write may only have marked it for deletion: then apply 'undelete --kubernetes {flags} --at {moment}'. If it was edited, use --at {revision} instead. Should kubectl then show it as terminating, save its content, remove its finalizers, and create it again. Add your --archive if you have one", flags = .object.flags
    )]
    MayBeChanged { object: ObjectName, moment: i64, revision: i64 },
    #[error(
        "{object} is encrypted or CBOR, and was written after the deletion began: check with kubectl that it is not terminating. If it is, save any edits, remove its finalizers, and apply 'undelete --kubernetes {flags} --at {moment}', with your --archive if you have one. Otherwise go on", flags = .object.flags
    )]
    MayBeMarked { object: ObjectName, moment: i64 },
    #[error(
        "{0} was created again, and is encrypted or CBOR, so it may be the original or a copy: check it with kubectl. If it is right, go on. For the value of this plan, delete it, and repeat the command with --include-deleted-again"
    )]
    MayBeCopy(ObjectName),
    #[error("{0} was deleted again: if you need it, add --include-deleted-again")]
    DeletedAgain(ObjectName),
    #[error(
        "{0} cannot last without its owner, namespace or definition: undelete that object first, after deleting any copy of it, and repeat the command"
    )]
    Orphan(ObjectName),
    #[error(
        "{0} does not come back, for the reason in the plan: repeat the command, or create it again"
    )]
    LeftOut(ObjectName),
}

fn retain_command(volume: &str) -> String {
    let patch = r#"{"spec":{"persistentVolumeReclaimPolicy":"Retain"}}"#;
    format!("kubectl patch pv {} -p '{patch}'", volume.escape_debug())
}

impl Warning {
    /// Whether the command has to fail, after it has written the rest of its plan.
    pub fn is_failure(&self) -> bool {
        matches!(self, Self::Danger(_) | Self::WasTerminating(_))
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
