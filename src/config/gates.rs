//! Feature gates: `--feature-gates Name=true,...`.
//!
//! Owns: the gates of etcd 3.6 and 3.7 and their defaults. Never: implements their effects.

use castd_common::go;

use self::Stage::{Alpha, Beta};
use super::Feature;
use std::collections::BTreeMap;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Alpha,
    Beta,
}

impl Stage {
    fn label(self) -> &'static str {
        match self {
            Self::Alpha => "ALPHA",
            Self::Beta => "BETA",
        }
    }
}

/// A feature gate of etcd.
#[derive(Debug)]
pub struct Gate {
    /// The gate's name, as written in `--feature-gates`.
    pub name: &'static str,
    stage: Stage,
    /// Whether the gate is on by default.
    pub default: bool,
    /// Whether the gate's value changes anything in castd.
    pub has_effect: bool,
    /// What the gate does, or why it has no effect.
    pub help: &'static str,
}

impl Gate {
    const fn new(stage: Stage, name: &'static str, help: &'static str) -> Self {
        Self { name, stage, default: matches!(stage, Beta), has_effect: true, help }
    }

    const fn no_effect(stage: Stage, name: &'static str, reason: &'static str) -> Self {
        Self { has_effect: false, ..Self::new(stage, name, reason) }
    }
}

/// The gate that makes a member compare its store with its peers' stores before it serves clients.
pub(crate) const INITIAL_CORRUPT_CHECK: &str = "InitialCorruptCheck";

/// The gate that makes members hash their history before each compaction, and makes the leader
/// compare these hashes.
pub(crate) const COMPACT_HASH_CHECK: &str = "CompactHashCheck";

/// The gate that makes the leader write the remaining TTLs of leases to the Raft log.
pub(crate) const LEASE_CHECKPOINT: &str = "LeaseCheckpoint";

/// The gate that makes etcd persist the remaining TTLs that [`LEASE_CHECKPOINT`] records.
pub(crate) const LEASE_CHECKPOINT_PERSIST: &str = "LeaseCheckpointPersist";

/// With this gate, outgoing peer connections use one of this member's advertised addresses as their
/// source address.
pub(crate) const SET_MEMBER_LOCAL_ADDR: &str = "SetMemberLocalAddr";

/// Every gate of etcd 3.6 and 3.7.
pub const GATES: [Gate; 9] = [
    Gate::new(Alpha, COMPACT_HASH_CHECK, "The leader compares the compaction hashes of members"),
    Gate::no_effect(Beta, "FastLeaseKeepAlive", "castd always renews leases this way"),
    Gate::new(Alpha, INITIAL_CORRUPT_CHECK, "A member compares its store with its peers at boot"),
    Gate::new(Alpha, LEASE_CHECKPOINT, "The leader writes the remaining TTLs of leases to the log"),
    Gate::no_effect(Alpha, LEASE_CHECKPOINT_PERSIST, "lease checkpoints are always stored"),
    Gate::no_effect(Alpha, "PriorityRequest", "it tunes etcd's queue of proposals"),
    Gate::new(Alpha, SET_MEMBER_LOCAL_ADDR, "Peer connections start from an advertised address"),
    Gate::no_effect(Alpha, "StopGRPCServiceOnDefrag", "defragmentation does not block requests"),
    Gate::no_effect(Beta, "TxnModeWriteWithSharedBuffer", "it tunes etcd's read buffer"),
];

/// Parses `--feature-gates`, and returns the value of every gate.
///
/// # Errors
/// When a gate is unknown or has no boolean value. The messages match etcd's.
pub(crate) fn parse(text: &str) -> Result<BTreeMap<&'static str, bool>, String> {
    resolve(&read(text)?)
}

/// Parses a list of the form `Name=true,...` into a map. Does not check that the names are known
/// gates.
fn read(text: &str) -> Result<BTreeMap<String, bool>, String> {
    let mut given = BTreeMap::new();
    for part in text.split(',').filter(|part| !part.is_empty()) {
        let Some((name, value)) = part.split_once('=') else {
            return Err(format!("missing bool value for {}", part.trim()));
        };
        let name = name.trim();
        let value = value.trim();
        let parsed = go::parse_bool(value).map_err(|_| {
            format!(
                "invalid value of {name}={value}, err: strconv.ParseBool: parsing {}: invalid syntax",
                go::quote(value)
            )
        })?;
        given.insert(name.to_owned(), parsed);
    }
    Ok(given)
}

/// Determines the value of every gate. A value given for the gate itself overrides a value given
/// for its whole stage (`AllAlpha` or `AllBeta`), which overrides the gate's default.
///
/// # Errors
/// When `given` names an unknown gate.
fn resolve(given: &BTreeMap<String, bool>) -> Result<BTreeMap<&'static str, bool>, String> {
    let is_known = |name: &str| {
        matches!(name, "AllAlpha" | "AllBeta") || GATES.iter().any(|gate| gate.name == name)
    };
    if let Some(name) = given.keys().find(|name| !is_known(name)) {
        return Err(format!("unrecognized feature gate: {name}"));
    }
    let given_for_stage = |stage| match stage {
        Alpha => given.get("AllAlpha"),
        Beta => given.get("AllBeta"),
    };
    let value = |gate: &Gate| {
        let given_value = given.get(gate.name).or_else(|| given_for_stage(gate.stage));
        given_value.copied().unwrap_or(gate.default)
    };
    Ok(GATES.iter().map(|gate| (gate.name, value(gate))).collect())
}

/// Parses `--feature-gates`, and lists every gate with its value. The list begins with `AllAlpha`
/// and `AllBeta`, the switches for all gates of one stage.
pub(crate) fn features(text: &str) -> Result<Vec<Feature>, String> {
    let given = read(text)?;
    let values = resolve(&given)?;
    let stage_gates = [("AllAlpha", Alpha), ("AllBeta", Beta)].map(|(name, stage)| {
        let enabled = given.get(name).copied().unwrap_or(false);
        Feature { name, stage: stage.label(), enabled }
    });
    let gates = GATES.iter().map(|gate| {
        let enabled = values.get(gate.name).copied().unwrap_or(gate.default);
        Feature { name: gate.name, stage: gate.stage.label(), enabled }
    });
    Ok(stage_gates.into_iter().chain(gates).collect())
}

/// A gate's line in the help text.
pub(crate) fn describe(gate: &Gate) -> String {
    let stage = gate.stage.label();
    format!("{}=true|false ({stage} - default={})", gate.name, gate.default)
}
