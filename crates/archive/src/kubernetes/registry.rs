//! The keys of Kubernetes: `PREFIX/RESOURCE/NAMESPACE/NAME`, without a namespace for objects of the whole cluster.

use std::fmt;

use crate::KeyRange;

pub(super) const NAMESPACES: &str = "namespaces";
pub(super) const DEFINITIONS: &str = "apiextensions.k8s.io/customresourcedefinitions";
pub(super) const CLAIMS: &str = "persistentvolumeclaims";
pub(super) const VOLUMES: &str = "persistentvolumes";
pub(super) const SERVICES: &str = "services/specs";
pub(super) const PODS: &str = "pods";
pub(super) const JOBS: &str = "jobs";
pub(super) const CRON_JOBS: &str = "cronjobs";
pub(super) const SECRETS: &str = "secrets";
/// Resources that have no status and rarely a finalizer. So their last value is a living one.
pub(super) const REMOVED_AT_ONCE: [&str; 2] = [SECRETS, "configmaps"];

/// The keys below an API server's `--etcd-prefix`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Registry {
    /// Begins and ends with a slash.
    prefix: String,
}

/// The parts of a key. All are empty for a key that is not of Kubernetes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Path<'a> {
    /// Such as `pods`, `services/specs` or `example.com/widgets`.
    pub(super) resource: &'a str,
    pub(super) namespace: Option<&'a str>,
    pub(super) name: &'a str,
}

/// Names an object of Kubernetes in a warning. It is displayed as its quoted key.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ObjectName {
    pub(super) key: String,
    /// `KIND/NAME` and the namespace, as kubectl and `--kubernetes` take them.
    pub(super) flags: String,
}

impl fmt::Display for ObjectName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.key)
    }
}

impl Default for Registry {
    fn default() -> Self {
        Self::new("/registry/")
    }
}

impl Registry {
    /// Adds the outer slashes, as the API server does.
    pub fn new(prefix: &str) -> Self {
        Self { prefix: format!("/{}/", prefix.trim_matches('/')).replace("//", "/") }
    }

    /// All keys of Kubernetes.
    pub fn range(&self) -> KeyRange {
        KeyRange { key: self.prefix.clone().into(), is_prefix: true }
    }

    /// Whether the key belongs to Kubernetes.
    pub fn contains(&self, key: &[u8]) -> bool {
        key.starts_with(self.prefix.as_bytes())
    }

    /// The kind of a key's object, named as for kubectl, such as `pods` or `widgets.example.com`.
    pub fn kind(&self, key: &[u8]) -> String {
        let resource = self.path(key).resource;
        match resource.split_once('/') {
            Some(("services", "specs")) => "services".to_owned(),
            Some(("services", plural)) => plural.to_owned(),
            Some((group, plural)) => format!("{plural}.{group}"),
            None => resource.to_owned(),
        }
    }

    /// The object's name, after its namespace and a slash if it has a namespace.
    pub fn name(&self, key: &[u8]) -> String {
        let path = self.path(key);
        match path.namespace {
            Some(namespace) => format!("{namespace}/{}", path.name),
            None => path.name.to_owned(),
        }
    }

    pub(super) fn object_name(&self, key: &[u8]) -> ObjectName {
        let path = self.path(key);
        let kind = if self.is_definition(key) { "crd".to_owned() } else { self.kind(key) };
        let mut flags = format!("{kind}/{}", path.name);
        if let Some(namespace) = path.namespace {
            flags += &format!(" --namespace {namespace}");
        }
        ObjectName {
            key: String::from_utf8_lossy(key).into_owned(),
            flags: flags.escape_debug().to_string(),
        }
    }

    /// Whether the object is a role or a binding.
    pub fn is_permission(&self, key: &[u8]) -> bool {
        let resource = self.path(key).resource;
        matches!(resource, "roles" | "rolebindings" | "clusterroles" | "clusterrolebindings")
    }

    pub(crate) fn is_namespace(&self, key: &[u8]) -> bool {
        self.path(key).resource == NAMESPACES
    }

    pub(crate) fn is_definition(&self, key: &[u8]) -> bool {
        self.path(key).resource == DEFINITIONS
    }

    pub(super) fn path<'a>(&self, key: &'a [u8]) -> Path<'a> {
        let parse = || {
            let text = str::from_utf8(key).ok()?.strip_prefix(&self.prefix)?;
            let (first, mut rest) = text.split_once('/')?;
            // The name of a group has a dot.
            if first.contains('.') || first == "services" {
                rest = rest.split_once('/')?.1;
            }
            let (namespace, name) = rest.split_once('/').unzip();
            let resource = &text[..text.len() - rest.len() - 1];
            Some(Path { resource, namespace, name: name.unwrap_or(rest) })
        };
        parse().unwrap_or_default()
    }

    pub(super) fn key(&self, resource: &str, namespace: &str, name: &str) -> Vec<u8> {
        self.cluster_scoped_key(resource, &format!("{namespace}/{name}"))
    }

    /// The keys of the object's namespace and definition.
    pub(super) fn places_of(&self, key: &[u8]) -> impl Iterator<Item = Vec<u8>> {
        self.namespace_of(key).into_iter().chain([self.definition_of(key)])
    }

    /// The key of an object without a namespace.
    pub(super) fn cluster_scoped_key(&self, resource: &str, name: &str) -> Vec<u8> {
        format!("{}{resource}/{name}", self.prefix).into_bytes()
    }

    /// The key of the object's definition. For a built-in kind, that key does not exist.
    pub(super) fn definition_of(&self, key: &[u8]) -> Vec<u8> {
        self.cluster_scoped_key(DEFINITIONS, &self.kind(key))
    }

    pub(super) fn namespace_of(&self, key: &[u8]) -> Option<Vec<u8>> {
        self.path(key).namespace.map(|name| self.cluster_scoped_key(NAMESPACES, name))
    }
}

impl fmt::Display for Registry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.prefix.escape_debug().fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resource_is_not_taken_for_a_namespace() {
        let registry = Registry::new("registry");
        for (key, kind, namespace) in [
            ("/registry/pods/shop/a", "pods", Some("shop")),
            ("/registry/namespaces/shop", "namespaces", None),
            ("/registry/services/specs/shop/a", "services", Some("shop")),
            ("/registry/example.com/shop/a", "shop.example.com", None),
            ("/registry/example.com/widgets/shop/a", "widgets.example.com", Some("shop")),
            ("/registry/health", "", None),
            ("/registry2/pods/shop/a", "", None),
        ] {
            assert_eq!(registry.kind(key.as_bytes()), kind);
            assert_eq!(registry.path(key.as_bytes()).namespace, namespace);
        }
    }
}
