//! The objects that a user names, as for kubectl.

use std::fmt;
use std::str::FromStr;

use super::Registry;
use super::registry::{CLAIMS, DEFINITIONS, NAMESPACES, SERVICES, VOLUMES};

/// Short names, and the resources whose keys do not have kubectl's name.
const ALIASES: [(&str, &str); 24] = [
    ("ns", NAMESPACES),
    ("crd", DEFINITIONS),
    ("crds", DEFINITIONS),
    ("customresourcedefinitions", DEFINITIONS),
    ("pvc", CLAIMS),
    ("pv", VOLUMES),
    ("svc", SERVICES),
    ("services", SERVICES),
    ("endpoints", "services/endpoints"),
    ("apiservices", "apiregistration.k8s.io/apiservices"),
    ("ing", "ingress"),
    ("ingresses", "ingress"),
    ("nodes", "minions"),
    ("replicationcontrollers", "controllers"),
    ("cj", "cronjobs"),
    ("cm", "configmaps"),
    ("deploy", "deployments"),
    ("ds", "daemonsets"),
    ("hpa", "horizontalpodautoscalers"),
    ("pdb", "poddisruptionbudgets"),
    ("rs", "replicasets"),
    ("sa", "serviceaccounts"),
    ("sc", "storageclasses"),
    ("sts", "statefulsets"),
];

/// Groups with a dot that are not part of their objects' keys. Groups without a dot never are.
const BUILT_IN_GROUPS: [&str; 9] = [
    "admissionregistration.k8s.io",
    "apiextensions.k8s.io",
    "apiregistration.k8s.io",
    "coordination.k8s.io",
    "discovery.k8s.io",
    "networking.k8s.io",
    "rbac.authorization.k8s.io",
    "scheduling.k8s.io",
    "storage.k8s.io",
];

/// These objects have no namespace, also when they are named together with objects that have one.
const CLUSTER_SCOPED: [&str; 4] =
    [VOLUMES, "storageclasses", "clusterroles", "clusterrolebindings"];

/// An object whose deletion is to be undone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Subject {
    /// `namespace/NAME`, with all objects in it.
    Namespace(String),
    /// `crd/PLURAL.GROUP`, with all objects of that kind and their dependents.
    Definition(String),
    /// `KIND/NAME`, with its dependents.
    Object {
        /// As the user has written it.
        kind: String,
        /// `None` for an object of the whole cluster.
        namespace: Option<String>,
        /// The object's name.
        name: String,
    },
}

/// The text names no object.
#[derive(Debug, thiserror::Error)]
#[error("expected KIND/NAME, such as namespace/shop, secrets/db or crd/widgets.example.com")]
pub struct InvalidSubject;

impl Subject {
    /// Places an object in a namespace, unless its kind is known to have none.
    #[must_use]
    pub fn in_namespace(mut self, wanted: Option<&str>) -> Self {
        if let Self::Object { kind, namespace, .. } = &mut self
            && !CLUSTER_SCOPED.contains(&resource_of(kind).as_str())
        {
            *namespace = wanted.map(str::to_owned);
        }
        self
    }

    pub(super) fn key(&self, registry: &Registry) -> Vec<u8> {
        match self {
            Self::Namespace(name) => registry.cluster_scoped_key(NAMESPACES, name),
            Self::Definition(name) => registry.cluster_scoped_key(DEFINITIONS, name),
            Self::Object { kind, namespace, name } => {
                let names: Vec<&str> = namespace.as_deref().into_iter().chain([&**name]).collect();
                registry.cluster_scoped_key(&resource_of(kind), &names.join("/"))
            }
        }
    }

    /// Whether the object is the subject itself, is in the namespace, or has the definition's kind.
    pub(super) fn covers(&self, registry: &Registry, key: &[u8]) -> bool {
        let is_content = match self {
            Self::Namespace(name) => registry.path(key).namespace == Some(name),
            Self::Definition(name) => registry.kind(key) == *name,
            Self::Object { .. } => false,
        };
        is_content || self.key(registry) == key
    }
}

/// The resource in the keys of a kind, which may be singular, plural or short, and may have its group.
pub(super) fn resource_of(kind: &str) -> String {
    let kind = kind.to_ascii_lowercase();
    let (name, group) = kind.split_once('.').unwrap_or((&kind, ""));
    let plural = if name.ends_with("ss") || name.ends_with(['x', 'h']) {
        format!("{name}es")
    } else if name.ends_with('s') {
        name.to_owned()
    } else if let Some(stem) = name.strip_suffix('y').filter(|stem| !stem.ends_with(['a', 'e'])) {
        format!("{stem}ies")
    } else {
        format!("{name}s")
    };
    if group.contains('.') && !BUILT_IN_GROUPS.contains(&group) {
        return format!("{group}/{plural}");
    }
    let alias = ALIASES.iter().find(|(alias, _)| *alias == name || *alias == plural);
    alias.map_or(plural, |(_, resource)| (*resource).to_owned())
}

impl FromStr for Subject {
    type Err = InvalidSubject;

    fn from_str(text: &str) -> Result<Self, InvalidSubject> {
        let (kind, name) = text.split_once('/').ok_or(InvalidSubject)?;
        let is_plain = |it: char| it.is_ascii_alphanumeric() || "-._:@".contains(it);
        if kind.is_empty() || name.is_empty() || !kind.chars().chain(name.chars()).all(is_plain) {
            return Err(InvalidSubject);
        }
        let name = name.to_owned();
        match resource_of(kind).as_str() {
            NAMESPACES => Ok(Self::Namespace(name)),
            DEFINITIONS if name.contains('.') => Ok(Self::Definition(name)),
            DEFINITIONS => Err(InvalidSubject),
            _ => Ok(Self::Object { kind: kind.to_owned(), namespace: None, name }),
        }
    }
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Namespace(name) => write!(f, "namespace/{name}"),
            Self::Definition(name) => write!(f, "crd/{name}"),
            Self::Object { kind, name, .. } => write!(f, "{kind}/{name}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_kubectl_lead_to_their_keys() {
        for (text, key) in [
            ("ns/shop", "namespaces/shop"),
            ("Secret/db", "secrets/shop/db"),
            ("pvc/data", "persistentvolumeclaims/shop/data"),
            ("pv/disk", "persistentvolumes/disk"),
            ("deployment.apps/web", "deployments/shop/web"),
            ("service/web", "services/specs/shop/web"),
            ("ingress.networking.k8s.io/web", "ingress/shop/web"),
            ("networkpolicy/deny", "networkpolicies/shop/deny"),
            ("storageclass/fast", "storageclasses/fast"),
            ("role.rbac.authorization.k8s.io/app:read", "roles/shop/app:read"),
            ("gateway.gateway.networking.k8s.io/g", "gateway.networking.k8s.io/gateways/shop/g"),
            ("services.example.com/s", "example.com/services/shop/s"),
            (
                "customresourcedefinition/a.b.c",
                "apiextensions.k8s.io/customresourcedefinitions/a.b.c",
            ),
        ] {
            let subject = text.parse::<Subject>().unwrap().in_namespace(Some("shop"));
            assert_eq!(subject.key(&Registry::new("/")), format!("/{key}").as_bytes(), "{text}");
        }
        for text in ["shop", "/shop", "ns/", "secrets/shop/db", "crd/widgets", "secrets/a b"] {
            assert!(text.parse::<Subject>().is_err(), "{text}");
        }
    }
}
