//! The prerequisites of objects, as a directed graph whose nodes are numbered from 0.

/// An edge leads from a dependent to its prerequisite.
pub(super) struct Graph {
    pub(super) prerequisites: Vec<Vec<usize>>,
    dependents: Vec<Vec<usize>>,
}

impl Graph {
    pub(super) fn new(nodes: usize) -> Self {
        Self { prerequisites: vec![Vec::new(); nodes], dependents: vec![Vec::new(); nodes] }
    }

    pub(super) fn add_edge(&mut self, dependent: usize, prerequisite: usize) {
        self.prerequisites[dependent].push(prerequisite);
        self.dependents[prerequisite].push(dependent);
    }

    /// The node, and all nodes that depend on it through any number of edges.
    pub(super) fn all_dependents(&self, node: usize) -> Vec<usize> {
        search(&self.dependents, node, &mut vec![false; self.dependents.len()])
    }

    /// Groups the nodes that depend on each other. Each group follows its prerequisites.
    pub(super) fn cycles(&self) -> Vec<Vec<usize>> {
        let nodes = self.dependents.len();
        let mut is_seen = vec![false; nodes];
        let order: Vec<usize> =
            (0..nodes).flat_map(|node| search(&self.prerequisites, node, &mut is_seen)).collect();
        // Kosaraju's algorithm: in reverse order, each search finds only the node's own group.
        is_seen.fill(false);
        let groups = order.iter().rev().map(|node| search(&self.dependents, *node, &mut is_seen));
        let mut groups: Vec<Vec<usize>> = groups.filter(|group| !group.is_empty()).collect();
        groups.reverse();
        groups
    }
}

/// Returns the unseen nodes that `start` leads to, each after those that it leads to itself. The
/// search is depth-first, and follows the newest edge first.
fn search(edges: &[Vec<usize>], start: usize, is_seen: &mut [bool]) -> Vec<usize> {
    let mut finished = Vec::new();
    if std::mem::replace(&mut is_seen[start], true) {
        return finished;
    }
    let mut path = vec![(start, edges[start].iter())];
    while let Some((node, remaining)) = path.last_mut() {
        if let Some(&next) = remaining.rfind(|next| !is_seen[**next]) {
            is_seen[next] = true;
            path.push((next, edges[next].iter()));
        } else {
            finished.push(*node);
            path.pop();
        }
    }
    finished
}
