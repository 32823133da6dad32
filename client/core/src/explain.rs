//! Diagnostics that show which instances receive traffic, and why the others don't.
//!
//! Call `Balancer::explain` in `trimtab-client` to take a snapshot, which you can print as a table.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::balance::avoidance::Avoidance;
use crate::balance::endpoint::{Connection, Endpoint};
use crate::balance::endpoint_group::Locality;
pub use crate::balance::endpoint_stats::ConnectionState;
pub use crate::balance::fallback::FallbackLevel;
use crate::balance::picker::Picker;
use crate::policy::Policy;
use crate::view::{Group, Instance, InstanceStatus};

/// A snapshot of this process's load balancing state for one service.
///
/// Use `Display` for a human-readable table.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct Explanation {
    /// The service name.
    pub service: String,
    /// The revision of the view in use, or 0 before the first view.
    pub revision: u64,
    /// The kind of group that is receiving traffic.
    pub level: FallbackLevel,
    /// The route's policy.
    pub policy: Policy,
    /// Every group in the view, including those without weight, sorted by name.
    pub groups: Vec<GroupExplanation>,
}

/// A group's configured weight, effective share and instances.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct GroupExplanation {
    /// The group name.
    pub name: String,
    /// The weight in the route, in basis points (0 to 10,000).
    pub weight: u32,
    /// The percentage of new requests routed to this group (0 to 100), excluding requests that
    /// match a rule.
    pub share: f64,
    /// Why the group is degraded or its share differs from its weight. If several notes apply, this
    /// is the first one listed in [`Note`].
    pub note: Option<Note>,
    /// Every instance in the group, including those outside this process's subset, sorted by ID.
    pub instances: Vec<InstanceExplanation>,
}

/// An unusual condition that affects a group's traffic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Note {
    /// The group has weight, but none of its eligible instances is connected or connecting.
    Unreachable,
    /// Healthy instances make up less than half of the group's connected capacity, so ejected and
    /// suspect instances also receive traffic.
    Panic,
    /// No ready instance is connected, so traffic goes to suspect instances.
    SuspectsOnly,
    /// The group is absorbing an unreachable group's traffic. Reported when `share` exceeds
    /// `weight` by more than one basis point.
    Failover,
}

/// An instance's state, and whether this process sends it traffic.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct InstanceExplanation {
    /// The instance ID, which is unique within the service.
    pub id: String,
    /// The address, as `host:port`.
    pub address: String,
    /// The instance's zone, or empty if unknown.
    pub zone: String,
    /// The status in the registry: `starting`, `ready`, `suspect` or `draining`.
    ///
    /// The status is `retained` if the instance is missing from the latest view but is being kept
    /// as a last resort.
    pub status: &'static str,
    /// Capacity relative to the group's other instances, from 1 to 10,000.
    pub capacity: u32,
    /// The connection state, or `None` if the instance is draining or outside this process's
    /// subset.
    pub connection: Option<ConnectionState>,
    /// Whether this process's outlier detection has ejected the instance.
    pub ejected: bool,
    /// How many requests from this process have failed in a row, or 0 if `connection` is `None`.
    ///
    /// When an ejection ends, the count is set to one less than the policy's limit.
    pub consecutive_failures: u32,
    /// A moving average of the fraction of this process's requests that didn't succeed, between 0
    /// and 1. It includes client errors and redirects, and doesn't decay while the instance is
    /// idle.
    ///
    /// This is `None` before the first request. Those placed by consistent hashing don't count.
    pub error_rate: Option<f64>,
    /// The number of in-flight requests from this process, or 0 if `connection` is `None`.
    pub in_flight: u32,
    /// A moving average of the time to response headers, which decays while the instance is idle.
    ///
    /// This is `None` until the first response after each connect or reconnect.
    pub latency: Option<Duration>,
    /// Whether the instance receives traffic, and if not, why.
    pub verdict: Verdict,
}

/// Whether an instance receives traffic, or the first reason that it doesn't.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Verdict {
    /// The instance is receiving traffic.
    Active,
    /// The instance receives traffic that exceeds the capacity of the caller's zone.
    Spillover,
    /// The instance has a higher error rate than its peers, so it gets less than its share. One
    /// that always fails only gets a few requests a minute.
    Avoided,
    /// The instance's group isn't receiving traffic.
    GroupHasNoShare,
    /// The instance is registered but not ready.
    NotReady,
    /// The instance is draining.
    Draining,
    /// The instance is not in the subset that this process connects to.
    NotInSubset,
    /// The connection is still being established.
    Connecting,
    /// The connection was lost or couldn't be established.
    NotConnected,
    /// This process has reached its limit of concurrent requests to the instance.
    NoFreeStream,
    /// The instance is suspect, and its group has ready instances to use instead.
    Suspect,
    /// The instance is missing from the latest view, and is only kept as a last resort.
    Retained,
    /// Outlier detection has ejected the instance.
    Ejected,
    /// Zone-aware routing prefers instances in other zones.
    OtherZone,
    /// The instance just became usable, and will enter rotation when the picker is rebuilt.
    Changing,
}

impl<C: Connection> Picker<Arc<Endpoint<C>>> {
    /// Returns a snapshot showing which instances receive traffic, and why the others don't.
    pub fn explain(&self, service: &str, now: Instant) -> Explanation {
        let source = self.source();
        let endpoints: BTreeMap<&str, &Arc<Endpoint<C>>> = source
            .endpoints
            .iter()
            .map(|endpoint| (&*endpoint.id, endpoint))
            .collect();

        let avoidance = Avoidance::new(source.view.policy.balancing, source.endpoints.iter());
        let groups = source
            .view
            .groups
            .iter()
            .map(|group| explain_group(self, group, &endpoints, &avoidance, now));

        Explanation {
            service: service.to_owned(),
            revision: source.view.revision,
            level: self.fallback().level,
            policy: source.view.policy,
            groups: groups.collect(),
        }
    }
}

/// Describes one group. `endpoints` is keyed by instance ID.
fn explain_group<C: Connection>(
    picker: &Picker<Arc<Endpoint<C>>>,
    group: &Group,
    endpoints: &BTreeMap<&str, &Arc<Endpoint<C>>>,
    avoidance: &Avoidance<'_>,
    now: Instant,
) -> GroupExplanation {
    let position = picker.position(&group.name);
    let rotation = match position {
        Some(position) => Some(picker.localities(position)),
        // A group that only receives traffic through rules isn't in the main picker. Use the rule's
        // picker, whose only group is at index 0.
        None => picker
            .rule_picker(&group.name)
            .map(|rule_picker| rule_picker.localities(0)),
    };
    let gets_requests = rotation.is_some();
    let localities: BTreeMap<&str, Locality> = rotation
        .into_iter()
        .flatten()
        .map(|(endpoint, locality)| (&*endpoint.id, locality))
        .collect();

    let instances = group.instances.iter().map(|instance| {
        let endpoint = endpoints.get(&*instance.id).copied();
        let is_avoided = endpoint.is_some_and(|endpoint| avoidance.avoids(endpoint, now));
        let verdict = match verdict(instance, endpoint, gets_requests, &localities) {
            Verdict::Active | Verdict::Spillover if is_avoided => Verdict::Avoided,
            verdict => verdict,
        };
        explain_instance(instance, endpoint, verdict, now)
    });

    GroupExplanation {
        name: group.name.to_string(),
        weight: group.weight,
        share: position.map_or(0.0, |position| picker.share(position) * 100.0),
        note: note(picker, group, &localities),
        instances: instances.collect(),
    }
}

/// Describes one instance. `endpoint` is `None` if this process does not connect to the instance.
fn explain_instance<C: Connection>(
    instance: &Instance,
    endpoint: Option<&Arc<Endpoint<C>>>,
    verdict: Verdict,
    now: Instant,
) -> InstanceExplanation {
    let stats = endpoint.map(|endpoint| endpoint.stats());
    InstanceExplanation {
        id: instance.id.to_string(),
        address: instance.address.to_string(),
        zone: instance.zone.to_string(),
        status: instance.status.name(),
        capacity: instance.capacity,
        connection: endpoint.map(|endpoint| endpoint.connection.state()),
        ejected: endpoint.is_some_and(|endpoint| endpoint.is_ejected()),
        consecutive_failures: stats.map_or(0, |stats| stats.outliers.consecutive_failures()),
        error_rate: stats.and_then(|stats| stats.error_rate.get()),
        in_flight: stats.map_or(0, |stats| stats.in_flight()),
        latency: stats.and_then(|stats| stats.expected_latency(now)),
        verdict,
    }
}

fn verdict<C: Connection>(
    instance: &Instance,
    endpoint: Option<&Arc<Endpoint<C>>>,
    group_gets_requests: bool,
    localities: &BTreeMap<&str, Locality>,
) -> Verdict {
    let Some(endpoint) = endpoint else {
        return match instance.status {
            InstanceStatus::Draining => Verdict::Draining,
            _ => Verdict::NotInSubset,
        };
    };

    match instance.status {
        InstanceStatus::Draining => return Verdict::Draining,
        InstanceStatus::Starting => return Verdict::NotReady,
        InstanceStatus::Ready | InstanceStatus::Suspect | InstanceStatus::Retained => {}
    }

    match endpoint.connection.state() {
        ConnectionState::Connecting => return Verdict::Connecting,
        ConnectionState::Reconnecting | ConnectionState::Disconnected => {
            return Verdict::NotConnected;
        }
        ConnectionState::Connected => {}
    }

    match localities.get(&*instance.id) {
        _ if !group_gets_requests => Verdict::GroupHasNoShare,
        Some(_) if !endpoint.stats().is_available() => Verdict::NoFreeStream,
        Some(Locality::Local) => Verdict::Active,
        Some(Locality::Spillover) => Verdict::Spillover,
        Some(Locality::Unused) => Verdict::OtherZone,
        None if endpoint.is_ejected() => Verdict::Ejected,
        None if instance.status == InstanceStatus::Suspect => Verdict::Suspect,
        None if instance.status == InstanceStatus::Retained => Verdict::Retained,
        None => Verdict::Changing,
    }
}

fn note<C: Connection>(
    picker: &Picker<Arc<Endpoint<C>>>,
    group: &Group,
    localities: &BTreeMap<&str, Locality>,
) -> Option<Note> {
    let fallback = picker.fallback();
    let position = picker.position(&group.name);
    let share = position.map_or(0.0, |position| picker.share(position));
    let share_basis_points = share * 10_000.0;

    let is_listed = |names: &[Arc<str>]| names.contains(&group.name);
    let mut active = group
        .instances
        .iter()
        .filter(|instance| localities.contains_key(&*instance.id))
        .peekable();
    let has_only_suspects = active.peek().is_some()
        && active.all(|instance| instance.status == InstanceStatus::Suspect);

    if is_listed(&fallback.unreachable) {
        Some(Note::Unreachable)
    } else if is_listed(&fallback.in_panic) {
        Some(Note::Panic)
    } else if has_only_suspects {
        Some(Note::SuspectsOnly)
    } else if share_basis_points > f64::from(group.weight) + 1.0 {
        Some(Note::Failover)
    } else {
        None
    }
}

// === impl Explanation ===

/// Writes a summary line for the service, then a heading and an instance table for each group.
impl fmt::Display for Explanation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            service,
            revision,
            level,
            ..
        } = self;
        let balancing = self.policy.balancing;
        write!(f, "{service} at revision {revision}: {level}, {balancing}")?;

        for group in &self.groups {
            let GroupExplanation { name, share, .. } = group;
            let weight = f64::from(group.weight) / 100.0;
            write!(f, "\n{name}  weight {weight}%  share {share:.2}%")?;
            if let Some(note) = group.note {
                write!(f, "  ({note})")?;
            }
            write_table(f, &group.instances)?;
        }
        Ok(())
    }
}

fn write_table(f: &mut fmt::Formatter<'_>, instances: &[InstanceExplanation]) -> fmt::Result {
    const HEADER: [&str; 10] = [
        "INSTANCE",
        "ADDRESS",
        "ZONE",
        "STATUS",
        "CAPACITY",
        "CONNECTION",
        "ERRORS",
        "IN FLIGHT",
        "LATENCY",
        "VERDICT",
    ];

    let rows: Vec<[String; 10]> = instances.iter().map(InstanceExplanation::row).collect();
    if rows.is_empty() {
        return write!(f, "\n  no instances");
    }

    let mut widths = HEADER.map(str::len);
    for row in &rows {
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = (*width).max(cell.chars().count());
        }
    }

    for row in std::iter::once(HEADER.map(str::to_owned)).chain(rows) {
        let cells = row
            .iter()
            .zip(widths)
            .map(|(cell, width)| format!("{cell:width$}"));
        write!(f, "\n  {}", cells.collect::<Vec<_>>().join("  ").trim_end())?;
    }
    Ok(())
}

impl InstanceExplanation {
    fn row(&self) -> [String; 10] {
        let dash = || "-".to_owned();
        let zone = Some(&self.zone).filter(|zone| !zone.is_empty());
        let errors = self.error_rate.map(|rate| format!("{:.0}%", 100.0 * rate));
        let latency = self.latency.map(|latency| format!("{latency:.1?}"));
        [
            self.id.clone(),
            self.address.clone(),
            zone.cloned().unwrap_or_else(dash),
            self.status.to_owned(),
            self.capacity.to_string(),
            self.connection.map_or_else(dash, |state| state.to_string()),
            errors.unwrap_or_else(dash),
            self.in_flight.to_string(),
            latency.unwrap_or_else(dash),
            self.verdict.to_string(),
        ]
    }
}

impl fmt::Display for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Unreachable => "unreachable, traffic fails over to other groups",
            Self::Panic => "panic mode: less than 50% healthy, using all connected instances",
            Self::SuspectsOnly => "no ready instance is connected, using suspect instances",
            Self::Failover => "includes failover traffic from an unreachable group",
        })
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Active => "receiving traffic",
            Self::Spillover => "receiving spillover from the caller's zone",
            Self::Avoided => "avoided: more errors than its peers",
            Self::GroupHasNoShare => "skipped: group receives no traffic",
            Self::NotReady => "skipped: not ready",
            Self::Draining => "skipped: draining",
            Self::NotInSubset => "skipped: not in this caller's subset",
            Self::Connecting => "skipped: connecting",
            Self::NotConnected => "skipped: not connected",
            Self::NoFreeStream => "skipped: concurrent request limit reached",
            Self::Suspect => "skipped: suspect",
            Self::Retained => "skipped: missing from the latest view",
            Self::Ejected => "skipped: ejected after failed requests",
            Self::OtherZone => "skipped: other zones are preferred",
            Self::Changing => "skipped: about to enter rotation",
        })
    }
}

#[cfg(test)]
mod golden;
