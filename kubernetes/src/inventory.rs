//! Tracks the watched Pods and builds each service's instance set from them.
//!
//! A namespace whose watch has failed contributes no Pods. Its error is sent along with the sets,
//! so that the registry keeps that namespace's instances instead of treating them as deleted.

mod findings;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use k8s_openapi::jiff::Timestamp;
use trimtab_proto::pod_metadata::BYPASS_KEY;
use trimtab_proto::v1::SourceInstance;

use crate::pod::{PodRef, PodSummary, RunningPod, Warning};
use crate::service::Service;

/// A service's instances, oldest first.
pub(crate) type Set = Arc<[Member]>;

/// The current instance sets, or the reason they can't be built.
pub(crate) type Sets = Result<Snapshot, String>;

#[derive(Debug)]
pub(crate) struct Snapshot {
    /// Instance sets by service, covering only readable namespaces.
    pub(crate) services: BTreeMap<String, Set>,
    /// Each namespace's watch error, or an empty string if it's healthy.
    pub(crate) namespaces: BTreeMap<String, String>,
}

/// An instance and its Pod.
#[derive(Debug, PartialEq)]
pub(crate) struct Member {
    pub(crate) pod: PodRef,
    pub(crate) is_gate_closed: bool,
    pub(crate) instance: SourceInstance,
}

/// An update from a namespace's watch.
#[derive(Debug)]
pub(crate) enum Update {
    /// The complete Pod list.
    Listed(Vec<PodSummary>),
    Changed(Box<PodSummary>),
    /// The Pod with this name was deleted.
    Deleted(String),
    /// The watch failed, leaving the Pods unknown until the next list.
    Failed(String),
    /// The complete list of Kubernetes Services.
    Services(Vec<Service>),
}

/// The labeled Pods in all watched namespaces.
#[derive(Debug)]
pub(crate) struct Inventory {
    namespaces: BTreeMap<String, Namespace>,
    /// Whether to group an Argo Rollout's Pods by template hash.
    pub(crate) groups_by_template: bool,
    /// The last result of [`Inventory::build_sets`].
    sets: BTreeMap<String, Set>,
}

#[derive(Debug, Default)]
struct Namespace {
    /// Labeled Pods by name.
    pods: BTreeMap<String, PodSummary>,
    services: Vec<Service>,
    watch: WatchState,
}

#[derive(Debug, Default, PartialEq)]
enum WatchState {
    /// The first Pod list hasn't succeeded or failed yet.
    #[default]
    Starting,
    Healthy,
    Failed(String),
}

impl WatchState {
    fn error(&self) -> Option<&str> {
        match self {
            Self::Starting | Self::Healthy => None,
            Self::Failed(error) => Some(error.as_str()),
        }
    }
}

impl Inventory {
    pub(crate) fn new(namespaces: impl IntoIterator<Item = String>) -> Self {
        Self {
            namespaces: namespaces
                .into_iter()
                .map(|name| (name, Namespace::default()))
                .collect(),
            groups_by_template: false,
            sets: BTreeMap::new(),
        }
    }

    pub(crate) fn apply(&mut self, namespace: &str, update: Update) {
        let Some(Namespace {
            pods,
            services,
            watch,
        }) = self.namespaces.get_mut(namespace)
        else {
            return;
        };

        let to_entry = |mut summary: PodSummary| {
            if self.groups_by_template
                && let Some(running) = &mut summary.running
            {
                running.group_by_template();
            }
            (summary.pod.name.clone(), summary)
        };

        match update {
            Update::Listed(summaries) => {
                *pods = summaries.into_iter().map(to_entry).collect();
                *watch = WatchState::Healthy;
            }
            Update::Changed(summary) => pods.extend([to_entry(*summary)]),
            Update::Deleted(name) => {
                pods.remove(&name);
            }
            Update::Failed(reason) => {
                pods.clear();
                *watch = WatchState::Failed(reason);
            }
            Update::Services(listed) => *services = listed,
        }
    }

    pub(crate) fn namespaces(&self) -> impl Iterator<Item = &str> {
        self.namespaces.keys().map(String::as_str)
    }

    fn pods(&self) -> impl Iterator<Item = &PodSummary> {
        self.namespaces
            .values()
            .flat_map(|namespace| namespace.pods.values())
    }

    /// Returns the Nodes that host instances.
    pub(crate) fn nodes(&self) -> BTreeSet<String> {
        self.pods()
            .filter_map(|pod| pod.running.as_ref()?.node.clone())
            .collect()
    }

    /// Returns the reason that instance sets can't be built, if any.
    ///
    /// On startup, no sets are built until every namespace's first Pod list has succeeded or
    /// failed. A service is claimed by the namespace with its oldest Pod, so building sets earlier
    /// could give the service to the wrong namespace.
    pub(crate) fn problem(&self) -> Option<String> {
        for (name, namespace) in &self.namespaces {
            if namespace.watch == WatchState::Starting {
                return Some(format!(
                    "waiting for the initial Pod list in namespace {name}"
                ));
            }
        }

        // One readable namespace is enough.
        let watches = self.namespaces.values().map(|namespace| &namespace.watch);
        if watches.clone().any(|watch| *watch == WatchState::Healthy) {
            return None;
        }
        watches
            .filter_map(WatchState::error)
            .min()
            .map(str::to_owned)
    }

    pub(crate) fn warnings(&self) -> impl Iterator<Item = (&PodRef, Warning)> {
        let settings_warnings = self.pods().flat_map(|summary| {
            summary
                .warnings
                .iter()
                .map(|warning| (&summary.pod, warning.clone()))
        });
        let routing_warnings = self
            .namespaces
            .values()
            .flat_map(|namespace| findings::warnings(&namespace.running(), &namespace.services));
        settings_warnings.chain(routing_warnings)
    }

    /// Builds each service's instance set.
    ///
    /// Unchanged sets reuse their previous `Arc`, so they can be compared by pointer. `node_zone`
    /// returns `None` for Nodes that haven't been looked up yet.
    pub(crate) fn build_sets<'z>(
        &mut self,
        node_zone: impl Fn(&str) -> Option<&'z str>,
        now: Timestamp,
    ) -> Sets {
        if let Some(problem) = self.problem() {
            return Err(problem);
        }

        let mut pods: Vec<_> = self
            .namespaces
            .values()
            .flat_map(Namespace::running)
            .collect();
        let bypasses: HashMap<_, _> = self
            .namespaces
            .values()
            .flat_map(|namespace| findings::bypasses(&namespace.running(), &namespace.services))
            .collect();
        // A stable sort makes every controller agree on the order of Pods created in the same
        // second.
        pods.sort_by_key(|(_, running)| running.created);

        let mut services = BTreeMap::<&str, Vec<Member>>::new();
        for (pod, running) in pods {
            // Until the Node has been looked up, tell the registry to keep the instance's existing
            // attributes so that it doesn't lose its zone.
            let zone = running.node.as_deref().map_or(Some(""), &node_zone);
            let mut instance = running.instance(zone.unwrap_or_default(), now);
            instance.keep_attributes |= zone.is_none();
            if let (Some(instance), Some(service)) = (&mut instance.instance, bypasses.get(pod)) {
                instance
                    .metadata
                    .insert(BYPASS_KEY.to_owned(), (*service).to_owned());
            }

            services.entry(&running.service).or_default().push(Member {
                pod: pod.clone(),
                is_gate_closed: running.is_gate_closed,
                instance,
            });
        }

        let mut sets = BTreeMap::new();
        for (service, members) in services {
            let set: Set = match self.sets.get(service) {
                Some(previous) if previous[..] == members[..] => Arc::clone(previous),
                _ => members.into(),
            };
            sets.insert(service.to_owned(), set);
        }
        self.sets.clone_from(&sets);

        let namespaces = self.namespaces.iter().map(|(name, namespace)| {
            let error = namespace.watch.error().unwrap_or_default();
            (name.clone(), error.to_owned())
        });
        Ok(Snapshot {
            services: sets,
            namespaces: namespaces.collect(),
        })
    }
}

impl Namespace {
    fn running(&self) -> Vec<(&PodRef, &RunningPod)> {
        self.pods
            .values()
            .filter_map(|summary| Some((&summary.pod, summary.running.as_ref()?)))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::pod::tests::{pod_with, time};

    fn summary(namespace: &str, name: &str, created: i64) -> PodSummary {
        PodSummary::from_pod(&pod_with(json!({ "metadata": {
            "namespace": namespace, "name": name, "creationTimestamp": time(created),
        } })))
    }

    fn catalog(inventory: &mut Inventory) -> Result<Set, String> {
        let sets = inventory.build_sets(|_| Some("west"), time(0))?;
        Ok(Arc::clone(&sets.services["catalog"]))
    }

    #[test]
    fn sets_are_known_while_any_namespace_can_be_read() {
        let mut inventory = Inventory::new(["a", "b"].map(String::from));
        inventory.apply("a", Update::Listed(vec![summary("a", "x", 0)]));
        assert!(catalog(&mut inventory).unwrap_err().contains("namespace b"));
        inventory.apply("b", Update::Listed(Vec::new()));
        let before = catalog(&mut inventory).unwrap();

        inventory.apply("b", Update::Failed("forbidden".to_owned()));
        assert!(Arc::ptr_eq(&before, &catalog(&mut inventory).unwrap()));
        inventory.apply("a", Update::Failed("forbidden".to_owned()));
        assert_eq!(catalog(&mut inventory), Err("forbidden".to_owned()));
        inventory.apply("a", Update::Listed(vec![summary("a", "x", 0)]));
        assert!(Arc::ptr_eq(&before, &catalog(&mut inventory).unwrap()));
    }

    #[test]
    fn pod_keeps_its_zone_until_node_lookup_completes() {
        let mut inventory = Inventory::new(["a".to_owned()]);
        inventory.apply("a", Update::Listed(vec![summary("a", "x", 0)]));
        let waiting = inventory.build_sets(|_| None, time(0)).unwrap();
        assert!(waiting.services["catalog"][0].instance.keep_attributes);
        assert!(!catalog(&mut inventory).unwrap()[0].instance.keep_attributes);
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
