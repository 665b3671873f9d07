//! Orders the writes of a plan for a running Kubernetes.
//!
//! - The garbage collector deletes an object whose owner is missing, so owners come first.
//! - The API server serves an object only with its definition, so definitions come first.
//! - Controllers can create nothing in a missing namespace. So a namespace follows its contents, and the controllers
//!   find all objects at once.
//!
//! Otherwise the order is that of creation. A prerequisite moves forward, instead of its dependent moving back: an
//! encrypted value, whose owners are unknown, must stay behind the objects that are older.

use std::collections::HashMap;

use petgraph::algo::tarjan_scc;
use petgraph::graph::{DiGraph, NodeIndex};
use petgraph::visit::{Dfs, Reversed, Walker};

use super::Registry;
use super::object::Meta;
use super::registry::NAMESPACES;
use crate::{Error, State, Step};

struct Put<'a> {
    key: &'a [u8],
    create_revision: i64,
    meta: Option<Meta>,
}

/// Deletions come last, and the newest first.
pub(crate) fn sort_steps(
    registry: &Registry,
    target: &State,
    steps: &mut [&mut Step<'_>],
) -> Result<(), Error> {
    let mut puts: Vec<Put<'_>> = Vec::new();
    for step in steps.iter() {
        puts.extend(step.read(target)?.map(|pair| Put {
            key: step.key,
            create_revision: pair.create_revision,
            meta: Meta::of(&pair.value),
        }));
    }
    let ranks: HashMap<&[u8], usize> = sorted_keys(registry, puts).into_iter().zip(0..).collect();
    steps.sort_by_cached_key(|it| (*ranks.get(it.key).unwrap_or(&usize::MAX), -it.revision));
    Ok(())
}

fn sorted_keys<'a>(registry: &Registry, mut puts: Vec<Put<'a>>) -> Vec<&'a [u8]> {
    let is_namespace = |put: &Put<'_>| registry.path(put.key).resource == NAMESPACES;
    puts.sort_by_cached_key(|put| (is_namespace(put), put.create_revision));
    // An edge leads to a prerequisite.
    let mut graph: DiGraph<&Put<'a>, ()> = DiGraph::new();
    let nodes: Vec<(NodeIndex, &Put<'a>)> =
        puts.iter().map(|it| (graph.add_node(it), it)).collect();
    let by_key: HashMap<&[u8], NodeIndex> =
        nodes.iter().map(|(node, it)| (it.key, *node)).collect();
    let by_uid: HashMap<&str, NodeIndex> =
        nodes.iter().filter_map(|(node, it)| Some((&*it.meta.as_ref()?.uid, *node))).collect();
    for (node, put) in &nodes {
        let owners = put.meta.iter().flat_map(|meta| &meta.owner_references);
        let definition = by_key.get(&registry.definition_of(put.key)[..]);
        for earlier in owners.filter_map(|owner| by_uid.get(&*owner.uid)).chain(definition) {
            graph.add_edge(*node, *earlier, ());
        }
    }
    let mut namespaces: Vec<Option<NodeIndex>> =
        puts.iter().map(|it| by_key.get(&registry.namespace_of(it.key)?[..]).copied()).collect();
    for (namespace, _) in nodes.iter().filter(|(_, put)| is_namespace(put)) {
        for owned in Dfs::new(&graph, *namespace).iter(Reversed(&graph)) {
            namespaces[owned.index()].take_if(|it| it == namespace);
        }
    }
    // The search follows the newest edge first.
    for (content, namespace) in graph.node_indices().zip(namespaces).rev() {
        if let Some(namespace) = namespace {
            graph.add_edge(namespace, content, ());
        }
    }
    // Each cycle, and each node outside of cycles, follows its prerequisites.
    let mut cycles = tarjan_scc(&graph);
    cycles.iter_mut().for_each(|cycle| cycle.sort_by_key(|node| graph[*node].create_revision));
    cycles.into_iter().flatten().map(|node| graph[node].key).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Each object is `KEY<OWNER<OWNER`, in the order of creation. The last letter of a key is its UID.
    fn order(objects: &str) -> String {
        let puts = objects.split(' ').zip(1..).map(|(text, create_revision)| {
            let mut parts = text.split('<');
            let key = parts.next().unwrap();
            let owners: Vec<_> = parts.map(|uid| json!({ "uid": uid })).collect();
            let meta = json!({ "uid": &key[key.len() - 1..], "ownerReferences": owners });
            Put { key: key.as_bytes(), create_revision, meta: serde_json::from_value(meta).ok() }
        });
        let keys = sorted_keys(&Registry::new("/"), puts.collect());
        keys.iter().map(|key| char::from(key[key.len() - 1])).collect()
    }

    #[test]
    fn younger_owner_moves_before_its_dependent() {
        assert_eq!(order("/x/a<d /x/b /x/c /x/d<e<z /x/e"), "edabc");
    }

    #[test]
    fn definition_precedes_its_objects() {
        assert_eq!(order("/g.d/w/a /apiextensions.k8s.io/customresourcedefinitions/w.g.d"), "da");
    }

    #[test]
    fn namespace_follows_the_contents_that_it_does_not_own() {
        assert_eq!(order("/namespaces/n /x/n/a<b /x/n/b<n /x/n/c /x/n/d"), "cdnba");
    }

    #[test]
    fn cycle_keeps_the_order_of_creation() {
        assert_eq!(order("/x/a<c /x/b<c /x/c<d /x/d<b<e /x/e<e"), "ebcda");
    }
}
