//! The Pods of all namespaces, and the set of instances that they make for each service.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::jiff::Timestamp;
use trimtab_proto::v1::SourceInstance;

use crate::pod::{PodRef, Summary};

/// The instances of one service, the oldest first.
pub(crate) type Set = Arc<[Member]>;

/// The set of each service, or why the sets are not known.
pub(crate) type Sets = Result<BTreeMap<String, Set>, String>;

/// An instance and its Pod.
#[derive(Debug, PartialEq)]
pub(crate) struct Member {
    pub(crate) pod: PodRef,
    pub(crate) is_gate_closed: bool,
    pub(crate) instance: SourceInstance,
}

/// What the watch of one namespace reports.
#[derive(Debug)]
pub(crate) enum Update {
    /// All Pods.
    Listed(Vec<Summary>),
    Changed(Box<Summary>),
    /// The name of the Pod.
    Deleted(String),
    /// The Pods are not known until the next list.
    Failed(String),
}

/// The labelled Pods of the watched namespaces.
#[derive(Debug)]
pub(crate) struct Inventory {
    namespaces: BTreeMap<String, Namespace>,
    /// The last result of [`Inventory::sets`].
    sets: BTreeMap<String, Set>,
}

#[derive(Debug)]
struct Namespace {
    /// By name.
    pods: BTreeMap<String, Summary>,
    problem: Option<String>,
}

impl Inventory {
    pub(crate) fn new(namespaces: impl IntoIterator<Item = String>) -> Self {
        let not_listed = |name| {
            let problem = Some(format!("the Pods of namespace {name} are not listed yet"));
            let pods = BTreeMap::new();
            (name, Namespace { pods, problem })
        };
        Self {
            namespaces: namespaces.into_iter().map(not_listed).collect(),
            sets: BTreeMap::new(),
        }
    }

    pub(crate) fn apply(&mut self, namespace: &str, update: Update) {
        let Some(Namespace { pods, problem }) = self.namespaces.get_mut(namespace) else {
            return;
        };
        let by_name = |summary: Summary| (summary.pod.name.clone(), summary);
        match update {
            Update::Listed(all) => {
                *pods = all.into_iter().map(by_name).collect();
                *problem = None;
            }
            Update::Changed(summary) => pods.extend([by_name(*summary)]),
            Update::Deleted(name) => drop(pods.remove(&name)),
            Update::Failed(why) => *problem = Some(why),
        }
    }

    pub(crate) fn namespaces(&self) -> impl Iterator<Item = &str> {
        self.namespaces.keys().map(String::as_str)
    }

    pub(crate) fn pods(&self) -> impl Iterator<Item = &Summary> {
        self.namespaces.values().flat_map(|one| one.pods.values())
    }

    /// The Nodes that have instances.
    pub(crate) fn nodes(&self) -> BTreeSet<&str> {
        let nodes = self.pods();
        let nodes = nodes.filter_map(|pod| pod.running.as_ref()?.node.as_deref());
        nodes.collect()
    }

    /// Why the Pods are not known completely. `None`: they are.
    pub(crate) fn problem(&self) -> Option<String> {
        self.namespaces.values().find_map(|one| one.problem.clone())
    }

    /// Builds the sets. A set that has not changed since the last call is the same allocation.
    pub(crate) fn sets<'z>(&mut self, zone_of: impl Fn(&str) -> &'z str, now: Timestamp) -> Sets {
        if let Some(problem) = self.problem() {
            return Err(problem);
        }
        let mut running: Vec<_> = self
            .pods()
            .filter_map(|summary| Some((&summary.pod, summary.running.as_ref()?)))
            .collect();
        // The sort is stable, so Pods of the same second have the same order in each process.
        running.sort_by_key(|(_, running)| running.created);
        let mut services = BTreeMap::<&str, Vec<Member>>::new();
        for (pod, running) in running {
            let zone = running.node.as_deref().map_or("", &zone_of);
            services.entry(&running.service).or_default().push(Member {
                pod: pod.clone(),
                is_gate_closed: running.is_gate_closed,
                instance: running.instance(zone, now),
            });
        }
        let mut sets = BTreeMap::new();
        for (service, members) in services {
            let same = self.sets.get(service).filter(|set| set[..] == members[..]);
            let set = same.cloned().unwrap_or_else(|| members.into());
            sets.insert(service.to_owned(), set);
        }
        self.sets.clone_from(&sets);
        Ok(sets)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::pod::tests::{pod_with, time};

    fn summary(namespace: &str, name: &str, created: i64) -> Summary {
        Summary::of(&pod_with(json!({ "metadata": {
            "namespace": namespace, "name": name, "creationTimestamp": time(created),
        } })))
    }

    fn catalog(inventory: &mut Inventory) -> Result<Set, String> {
        let sets = inventory.sets(|_| "west", time(0))?;
        Ok(Arc::clone(&sets["catalog"]))
    }

    #[test]
    fn sets_are_known_only_while_all_namespaces_are_listed() {
        let mut inventory = Inventory::new(["a", "b"].map(String::from));
        inventory.apply("a", Update::Listed(vec![summary("a", "x", 0)]));
        assert!(catalog(&mut inventory).unwrap_err().contains("namespace b"));
        inventory.apply("b", Update::Listed(Vec::new()));
        let before = catalog(&mut inventory).unwrap();

        inventory.apply("a", Update::Failed("forbidden".to_owned()));
        assert_eq!(catalog(&mut inventory), Err("forbidden".to_owned()));
        inventory.apply("a", Update::Listed(vec![summary("a", "x", 0)]));
        assert!(Arc::ptr_eq(&before, &catalog(&mut inventory).unwrap()));
    }

    #[test]
    fn oldest_pod_of_all_namespaces_is_first() {
        let mut inventory = Inventory::new(["a", "b"].map(String::from));
        inventory.apply("a", Update::Listed(vec![summary("a", "gone", 1)]));
        inventory.apply("b", Update::Listed(vec![summary("b", "old", 2)]));
        inventory.apply("a", Update::Changed(Box::new(summary("a", "new", 3))));
        inventory.apply("a", Update::Deleted("gone".to_owned()));
        let set = catalog(&mut inventory).unwrap();
        let pods = Vec::from_iter(set.iter().map(|member| member.pod.to_string()));
        assert_eq!(pods, ["b/old", "a/new"]);
    }
}
