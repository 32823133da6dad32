//! The Eureka application list and its deltas.
//!
//! Clients verify deltas with a hash that only counts entries by status, so a missed delta can go
//! unnoticed. To prevent that, the list includes a *marker* entry with status UNKNOWN and an ID
//! that changes with every version. Each delta adds the new marker and deletes the one for the
//! version in the client's cookie. A client that missed a delta ends up with two markers, fails the
//! hash check and fetches the full list.
//!
//! XML lists have no marker and don't support real deltas, because XML clients don't store cookies
//! and Prometheus would mistake the marker for a scrape target.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::{self, Write};
use std::sync::Arc;

use serde_json::{Value, json};
use trimtab_registry::instance::{CAPACITY_DEFAULT, Instance};
use trimtab_registry::name::ServiceName;
use trimtab_registry::view::ServiceView;

use super::format::Format;
use super::instance_info::{Action, InstanceInfo, InstanceStatus};
use super::{mapping, slots};
use crate::callers::views::fallback::Coverage;

/// Maximum number of changes retained for deltas. Clients that are further behind fetch the full
/// list, which is encoded once and shared.
const CHANGES_MAX: usize = 4_096;

/// The application that contains the marker. The name is reserved, so it can't clash with a
/// service.
const MARKER_APP: &str = "TRIMTAB";

/// A service's entries, keyed by instance ID.
pub(super) type Application = BTreeMap<Arc<str>, Entry>;

#[derive(Debug, PartialEq)]
pub(super) struct Entry {
    member: Member,
    /// How many times the instance appears in a client's round-robin rotation.
    slots: usize,
}

#[derive(Debug, PartialEq)]
enum Member {
    Registered(Arc<Instance>),
    /// An instance imported by the bridge.
    Imported(Arc<InstanceInfo>),
}

#[derive(Debug)]
pub(super) struct List {
    /// A random ID that distinguishes this list from those served by other processes.
    pub(super) id: u64,
    /// The total number of entry changes so far.
    pub(super) sequence: u64,
    applications: BTreeMap<ServiceName, Application>,
    /// The total number of entries in `applications`.
    entries: usize,
    /// Recently changed entries, newest first.
    changes: VecDeque<(ServiceName, Arc<str>)>,
}

/// Builds entries for the instances that should receive traffic.
///
/// Imported instances are treated as members of the highest-weighted group.
pub(super) fn application(
    view: Option<&ServiceView>,
    imported: &[Arc<InstanceInfo>],
) -> Application {
    let covered = view.into_iter().flat_map(|view| Coverage::new(view).groups);
    let mut groups: Vec<(u32, Vec<Member>)> = covered
        .filter(|group| group.weight > 0)
        .map(|group| {
            let members = group.members.into_iter().cloned().map(Member::Registered);
            (group.weight, members.collect())
        })
        .collect();

    // The upstream server keeps listing an instance for a while after it migrates. Skip those
    // entries to avoid duplicates.
    let has_migrated = |info: &InstanceInfo| {
        view.zip(mapping::instance_id(info.id()).ok())
            .is_some_and(|(view, id)| view.instances.get(&id).is_some())
    };
    let imported = imported
        .iter()
        .filter(|info| !has_migrated(info))
        .cloned()
        .map(Member::Imported);
    match groups.iter_mut().max_by_key(|(weight, _)| *weight) {
        Some((_, members)) => members.extend(imported),
        None => groups.push((1, imported.collect())),
    }

    let capacities: Vec<slots::Group> = groups
        .iter()
        .map(|(weight, members)| slots::Group {
            weight: *weight,
            capacities: members.iter().map(Member::capacity).collect(),
        })
        .collect();
    let slots = slots::allocate(&capacities).into_iter().flatten();
    let members = groups.into_iter().flat_map(|(_, members)| members);
    members
        .zip(slots)
        .filter(|(_, slots)| *slots > 0)
        .map(|(member, slots)| (member.id(), Entry { member, slots }))
        .collect()
}

/// Builds an empty delta whose hash never matches, forcing the client to fetch the full list.
///
/// `version` should differ between calls, because py-eureka-client ignores a delta with the same
/// version as the previous one.
pub(super) fn mismatched_delta(version: u32) -> Value {
    applications(version, "FETCH_ALL_", &[])
}

/// Builds the contents of an `applications` document.
pub(super) fn applications(version: u32, hash: &str, applications: &[Value]) -> Value {
    json!({
        "versions__delta": version.to_string(),
        "apps__hashcode": hash,
        "application": applications,
    })
}

impl List {
    pub(super) fn new(id: u64) -> List {
        List {
            id,
            sequence: 0,
            applications: BTreeMap::new(),
            entries: 0,
            changes: VecDeque::new(),
        }
    }

    pub(super) fn services(&self) -> impl Iterator<Item = &ServiceName> {
        self.applications.keys()
    }

    /// Returns whether any listed instance registered through the Eureka API, either here or
    /// upstream.
    pub(super) fn has_eureka_instances(&self) -> bool {
        let mut entries = self.applications.values().flat_map(BTreeMap::values);
        entries.any(|entry| match &entry.member {
            Member::Registered(instance) => mapping::is_eureka_instance(instance),
            Member::Imported(_) => true,
        })
    }

    /// Replaces a service's entries, or removes the service if `new` is `None`.
    pub(super) fn set(&mut self, service: &ServiceName, new: Option<Application>) {
        let mut old = self.applications.remove(service).unwrap_or_default();
        self.entries = self.entries - old.len() + new.as_ref().map_or(0, BTreeMap::len);

        let mut changed = Vec::new();
        for (id, entry) in new.iter().flatten() {
            let old_entry = old.remove(id);
            if old_entry.as_ref() != Some(entry) {
                changed.push(Arc::clone(id));
            }
        }

        // Whatever remains in `old` has been deleted.
        for id in changed.into_iter().chain(old.into_keys()) {
            self.sequence += 1;
            self.changes.truncate(CHANGES_MAX - 1);
            self.changes.push_front((service.clone(), id));
        }

        if let Some(new) = new {
            self.applications.insert(service.clone(), new);
        }
    }

    /// Returns the number of changes since `sequence`, or `None` if it's outside the retained
    /// history.
    pub(super) fn changes_since(&self, sequence: u64) -> Option<usize> {
        let behind = self.sequence.checked_sub(sequence)?;
        let count = usize::try_from(behind).ok()?;
        (count <= self.changes.len()).then_some(count)
    }

    /// Returns the contents of an `application` document, or `None` if the service isn't listed.
    pub(super) fn application(&self, service: &ServiceName) -> Option<Value> {
        let entries = self.applications.get(service)?.values();
        let instances: Vec<InstanceInfo> = entries.map(|entry| entry.info(service)).collect();
        Some(json!({ "name": service.as_str().to_ascii_uppercase(), "instance": instances }))
    }

    /// Writes the full list as XML. Serializes one application at a time, since the list can reach
    /// tens of megabytes.
    pub(super) fn write_xml(&self, output: &mut dyn Write) -> io::Result<()> {
        output.write_all(b"<applications>")?;
        Format::Xml.write("versions__delta", &1, output)?;
        Format::Xml.write("apps__hashcode", &self.up_hashcode(), output)?;
        for application in self
            .services()
            .filter_map(|service| self.application(service))
        {
            Format::Xml.write("application", &application, output)?;
        }
        output.write_all(b"</applications>")
    }

    pub(super) fn write_full(&self, output: &mut dyn Write) -> io::Result<()> {
        let entries = self
            .applications
            .iter()
            .flat_map(|(service, entries)| entries.values().map(|entry| entry.info(service)));
        self.write(entries, output)
    }

    /// Writes the last `count` changes as a JSON delta.
    pub(super) fn write_delta(&self, count: usize, output: &mut dyn Write) -> io::Result<()> {
        let changed: BTreeSet<_> = self.changes.iter().take(count).collect();
        let entries = changed.into_iter().map(|(service, id)| {
            let entry = self
                .applications
                .get(service)
                .and_then(|entries| entries.get(id));
            match entry {
                Some(entry) => entry.info(service),
                None => placeholder(service.as_str(), id.to_string(), Action::Deleted),
            }
        });

        let old_marker =
            (count > 0).then(|| self.marker(self.sequence - count as u64, Action::Deleted));
        self.write(entries.chain(old_marker), output)
    }

    /// Writes `entries` and the current marker as JSON. Serializes one entry at a time, since the
    /// list can reach tens of megabytes.
    fn write(
        &self,
        entries: impl Iterator<Item = InstanceInfo>,
        output: &mut dyn Write,
    ) -> io::Result<()> {
        let up = self.up_hashcode();
        write!(
            output,
            r#"{{"applications":{{"versions__delta":"1","apps__hashcode":"UNKNOWN_1_{up}","application":["#
        )?;

        let mut current_app = String::new();
        for entry in entries.chain([self.marker(self.sequence, Action::Added)]) {
            if entry.app == current_app {
                output.write_all(b",")?;
            } else {
                let end = if current_app.is_empty() { "" } else { "]}," };
                // Service names never need JSON escaping.
                write!(output, r#"{end}{{"name":"{}","instance":["#, entry.app)?;
            }
            output.write_all(&serde_json::to_vec(&entry)?)?;
            current_app = entry.app;
        }
        output.write_all(b"]}]}}")
    }

    /// Returns the component of Eureka's hash that counts UP entries.
    fn up_hashcode(&self) -> String {
        match self.entries {
            0 => String::new(),
            count => format!("UP_{count}_"),
        }
    }

    fn marker(&self, sequence: u64, action: Action) -> InstanceInfo {
        placeholder(MARKER_APP, format!("{:x}-{sequence}", self.id), action)
    }
}

/// Builds a stub entry for a marker or a deletion. Callers never send traffic to it.
fn placeholder(app: &str, instance_id: String, action_type: Action) -> InstanceInfo {
    InstanceInfo {
        instance_id,
        app: app.to_ascii_uppercase(),
        status: InstanceStatus::Unknown,
        action_type,
        ..InstanceInfo::default()
    }
}

impl Entry {
    fn info(&self, service: &ServiceName) -> InstanceInfo {
        let info = match &self.member {
            Member::Registered(instance) => mapping::to_info(service, instance),
            Member::Imported(info) => InstanceInfo::clone(info),
        };
        InstanceInfo {
            app: service.as_str().to_ascii_uppercase(),
            vip_address: vec![service.as_str(); self.slots].join(","),
            ..info
        }
    }
}

impl Member {
    fn id(&self) -> Arc<str> {
        match self {
            Member::Registered(instance) => mapping::original_id(instance).into(),
            Member::Imported(info) => info.id().into(),
        }
    }

    fn capacity(&self) -> u32 {
        match self {
            Member::Registered(instance) => instance.capacity(),
            Member::Imported(_) => CAPACITY_DEFAULT.into(),
        }
    }
}
