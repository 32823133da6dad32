//! The list of applications, and its deltas (pure).
//!
//! A client verifies a delta by a hash that only counts the entries of each status. So the list has
//! one *marker* with the status UNKNOWN, whose id changes with each version. A delta adds the new
//! marker, and deletes the marker of the version in the client's cookie. A client that has missed a
//! delta counts two markers, and fetches the full list.
//!
//! A list in XML has no marker and no true deltas. Its clients keep no cookies, and Prometheus
//! would take the marker for a target.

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

/// Maximum number of changes that are kept for deltas. A client that is further behind fetches the
/// full list, which is encoded only once.
const CHANGES_MAX: usize = 4_096;

/// The application that has the marker. No service can have this name.
const MARKER_APP: &str = "TRIMTAB";

/// The entries of a service, by their ids.
pub(super) type Application = BTreeMap<Arc<str>, Entry>;

#[derive(Debug, PartialEq)]
pub(super) struct Entry {
    member: Member,
    slots: usize,
}

#[derive(Debug, PartialEq)]
enum Member {
    Registered(Arc<Instance>),
    /// From the old Eureka.
    Imported(Arc<InstanceInfo>),
}

#[derive(Debug)]
pub(super) struct List {
    /// A random number that tells this list from the lists of other processes.
    pub(super) id: u64,
    /// The number of changes of entries.
    pub(super) sequence: u64,
    applications: BTreeMap<ServiceName, Application>,
    entries: usize,
    /// The entries that changed last, the newest first.
    changes: VecDeque<(ServiceName, Arc<str>)>,
}

/// The instances that get calls. Imported ones count as part of the group with most weight.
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

    // The old Eureka still lists an instance for some time after the instance has moved here. That
    // entry is left out, so that the instance is not listed twice.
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

    let capacities: Vec<(u32, Vec<u32>)> = groups
        .iter()
        .map(|(weight, members)| (*weight, members.iter().map(Member::capacity).collect()))
        .collect();
    let slots = slots::allocate(&capacities).into_iter().flatten();
    let members = groups.into_iter().flat_map(|(_, members)| members);
    members
        .zip(slots)
        .filter(|(_, slots)| *slots > 0)
        .map(|(member, slots)| (member.id(), Entry { member, slots }))
        .collect()
}

/// A delta that makes a client fetch the full list, because no list has its hash.
///
/// py-eureka-client skips a delta that has the version of the last one. So each version is new.
pub(super) fn mismatched_delta(version: u32) -> Value {
    applications(version, "FETCH_ALL_", &[])
}

/// The document with these applications, without its root.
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

    /// Whether an entry has registered by Eureka's API, here or in the old Eureka.
    pub(super) fn has_eureka_instances(&self) -> bool {
        let mut entries = self.applications.values().flat_map(BTreeMap::values);
        entries.any(|entry| match &entry.member {
            Member::Registered(instance) => mapping::is_eureka_instance(instance),
            Member::Imported(_) => true,
        })
    }

    /// Replaces the entries of a service. `None` removes the service.
    pub(super) fn set(&mut self, service: &ServiceName, new: Option<Application>) {
        let mut old = self.applications.remove(service).unwrap_or_default();
        self.entries = self.entries - old.len() + new.as_ref().map_or(0, BTreeMap::len);

        // Each id of `new` is removed from `old`, so the ids that remain there were deleted.
        let changed: Vec<Arc<str>> = new
            .iter()
            .flatten()
            .filter(|(id, entry)| old.remove(*id).as_ref() != Some(entry))
            .map(|(id, _)| Arc::clone(id))
            .collect();
        for id in changed.into_iter().chain(old.into_keys()) {
            self.sequence += 1;
            self.changes.truncate(CHANGES_MAX - 1);
            self.changes.push_front((service.clone(), id));
        }

        if let Some(new) = new {
            self.applications.insert(service.clone(), new);
        }
    }

    /// The number of changes after a sequence number. `None` if they are not known.
    pub(super) fn changes_since(&self, sequence: u64) -> Option<usize> {
        let behind = self.sequence.checked_sub(sequence)?;
        let count = usize::try_from(behind).ok()?;
        (count <= self.changes.len()).then_some(count)
    }

    /// One application, without its root. `None` if it is not listed.
    pub(super) fn application(&self, service: &ServiceName) -> Option<Value> {
        let entries = self.applications.get(service)?.values();
        let instances: Vec<InstanceInfo> = entries.map(|entry| entry.info(service)).collect();
        Some(json!({ "name": service.as_str().to_ascii_uppercase(), "instance": instances }))
    }

    /// Writes one application at a time, because all together take tens of megabytes.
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

    /// Writes the last `count` changes.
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

    /// Writes one entry at a time, because all together take tens of megabytes.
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

        let mut current = String::new();
        for entry in entries.chain([self.marker(self.sequence, Action::Added)]) {
            if entry.app == current {
                output.write_all(b",")?;
            } else {
                let end = if current.is_empty() { "" } else { "]}," };
                // The name of a service needs no escapes.
                write!(output, r#"{end}{{"name":"{}","instance":["#, entry.app)?;
            }
            output.write_all(&serde_json::to_vec(&entry)?)?;
            current = entry.app;
        }
        output.write_all(b"]}]}}")
    }

    /// The part of Eureka's hash that counts the entries with the status UP.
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

/// An entry that no caller calls.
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
