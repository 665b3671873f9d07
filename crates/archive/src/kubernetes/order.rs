//! Orders the writes of a plan for a running Kubernetes.
//!
//! - The garbage collector deletes an object whose owner is missing, so owners come first.
//! - The API server serves an object only with its definition, so definitions come first.
//! - Controllers can create nothing in a missing namespace. So a namespace follows its contents, and the controllers
//!   find all objects at once.
//!
//! Otherwise the order is that of creation. A prerequisite moves forward, instead of its dependent moving back: an
//! encrypted value, whose owners are unknown, must stay behind the objects that are older.
//!
//! The garbage collector watches each kind separately, so it can see a dependent before its owner. It then checks that
//! owner, and deletes it if it remembers the owner's own owner as deleted. So the contents of a missing namespace come
//! in stages, with a pause before each. In a live namespace, controllers would use the pause to create replacements.

use std::collections::{HashMap, HashSet};

use super::Registry;
use super::graph::Graph;
use super::object::Meta;
use super::registry::NAMESPACES;
use crate::{Error, State, Step};

struct Put<'a> {
    key: &'a [u8],
    create_revision: i64,
    meta: Option<Meta>,
}

/// Deletions come last, and the newest first. Returns the positions at which a further stage begins.
pub(crate) fn sort_steps(
    registry: &Registry,
    target: &State,
    steps: &mut [&mut Step<'_>],
) -> Result<Vec<usize>, Error> {
    let mut puts: Vec<Put<'_>> = Vec::new();
    for step in steps.iter() {
        puts.extend(step.read(target)?.map(|pair| Put {
            key: step.key,
            create_revision: pair.create_revision,
            meta: Meta::of(&pair.value),
        }));
    }
    let keys = sorted_keys(registry, puts);
    let ranks: HashMap<&[u8], usize> = keys.iter().map(|(_, key)| *key).zip(0..).collect();
    steps.sort_by_cached_key(|it| (*ranks.get(it.key).unwrap_or(&usize::MAX), -it.revision));
    Ok((1..keys.len()).filter(|it| keys[*it].0 > keys[it - 1].0).collect())
}

/// Returns `(stage, key)` pairs in the order of writing.
fn sorted_keys<'a>(registry: &Registry, mut puts: Vec<Put<'a>>) -> Vec<(usize, &'a [u8])> {
    let is_namespace = |put: &Put<'_>| registry.path(put.key).resource == NAMESPACES;
    puts.sort_by_cached_key(|put| (is_namespace(put), put.create_revision));
    let mut graph = Graph::new(puts.len());
    let by_key: HashMap<&[u8], usize> = puts.iter().map(|it| it.key).zip(0..).collect();
    let by_uid: HashMap<&str, usize> = puts
        .iter()
        .zip(0..)
        .filter_map(|(it, node)| Some((&*it.meta.as_ref()?.uid, node)))
        .collect();
    for (node, put) in puts.iter().enumerate() {
        let owners = put.meta.iter().flat_map(|meta| &meta.owner_references);
        let definition = by_key.get(&registry.definition_of(put.key)[..]);
        for earlier in owners.filter_map(|owner| by_uid.get(&*owner.uid)).chain(definition) {
            graph.add_edge(node, *earlier);
        }
    }
    let mut namespaces: Vec<Option<usize>> =
        puts.iter().map(|it| by_key.get(&registry.namespace_of(it.key)?[..]).copied()).collect();
    for namespace in (0..puts.len()).filter(|node| is_namespace(&puts[*node])) {
        for owned in graph.all_dependents(namespace) {
            namespaces[owned].take_if(|it| *it == namespace);
        }
    }
    // The search follows the newest edge first.
    for (content, namespace) in namespaces.into_iter().enumerate().rev() {
        if let Some(namespace) = namespace {
            graph.add_edge(namespace, content);
        }
    }
    let mut cycles = graph.cycles();
    for cycle in cycles.iter_mut() {
        cycle.sort_by_key(|node| puts[*node].create_revision);
    }
    split_into_stages(registry, &puts, &graph, cycles.concat())
}

/// Assigns each object a stage, and sorts by stage. Within a stage, `order` is kept.
fn split_into_stages<'a>(
    registry: &Registry,
    puts: &[Put<'a>],
    graph: &Graph,
    order: Vec<usize>,
) -> Vec<(usize, &'a [u8])> {
    let planned: HashSet<&[u8]> = puts.iter().map(|put| put.key).collect();
    let uids: HashSet<&str> =
        puts.iter().filter_map(|put| Some(&*put.meta.as_ref()?.uid)).collect();
    let is_owned = |node: usize| {
        puts[node].meta.as_ref().is_some_and(|meta| !meta.owner_references.is_empty())
    };
    let mut stages: HashMap<usize, usize> = HashMap::new();
    let mut keys: Vec<(usize, &'a [u8])> = Vec::new();
    let mut last_encrypted = 0_usize;
    let mut highest = 0_usize;
    for node in order {
        let put = &puts[node];
        let waits = registry.namespace_of(put.key).is_some_and(|it| planned.contains(&it[..]));
        let after =
            |earlier: &usize| Some(stages.get(earlier)? + usize::from(waits && is_owned(*earlier)));
        let mut stage = graph.prerequisites[node].iter().filter_map(after).max().unwrap_or(0);
        // An encrypted object hides its owners, so it follows all earlier objects. It also hides its UID,
        // so an object with an unknown owner follows the last encrypted object.
        match &put.meta {
            None => (stage, last_encrypted) = (highest, highest),
            Some(meta) if meta.owner_references.iter().any(|it| !uids.contains(&*it.uid)) => {
                stage = stage.max(last_encrypted)
            }
            Some(_) => {}
        }
        highest = highest.max(stage);
        stages.insert(node, stage);
        keys.push((stage, put.key));
    }
    keys.sort_by_key(|(stage, _)| *stage);
    keys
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
        keys.iter().map(|(_, key)| char::from(key[key.len() - 1])).collect()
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
    fn third_level_waits_only_in_a_missing_namespace() {
        let chains = "/x/n/a /x/n/b<a /x/n/c<b /x/n/d /x/n/e<d /x/n/f<e";
        assert_eq!(order(chains), "abcdef");
        assert_eq!(order(&format!("/namespaces/n {chains}")), "abdecfn");
    }

    #[test]
    fn cycle_keeps_the_order_of_creation() {
        assert_eq!(order("/x/a<c /x/b<c /x/c<d /x/d<b<e /x/e<e"), "ebcda");
    }
}
