//! Which instances of a service take calls, and why the others do not.
//!
//! `Balancer::explain` of `trimtab-client` returns the current state. Print it as a table, or
//! serialize it for programs.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde::Serialize;

use crate::balance::endpoint::{Connection, Endpoint};
use crate::balance::endpoint_group::Locality;
pub use crate::balance::endpoint_stats::ConnectionState;
pub use crate::balance::fallback::FallbackLevel;
use crate::balance::picker::Picker;
use crate::policy::Policy;
use crate::serde_helpers;
use crate::view::{Group, Instance, InstanceStatus};

/// The state of load balancing for one service, as this process sees it at one moment.
///
/// `Display` writes a table for people, and `Serialize` writes the fields for programs.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[non_exhaustive]
pub struct Explanation {
    /// The name of the service.
    pub service: String,
    /// The registry's revision of the view in use. It is 0 before the first view.
    pub revision: u64,
    /// Which kind of groups takes calls.
    pub level: FallbackLevel,
    /// The route's policy.
    pub policy: Policy,
    /// All groups of the view, sorted by name. Groups without weight are included.
    pub groups: Vec<GroupExplanation>,
}

/// The weight, the actual share and the instances of one group.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[non_exhaustive]
pub struct GroupExplanation {
    /// The name of the group.
    pub name: String,
    /// The weight in the route, in basis points: 0 to 10,000.
    pub weight: u32,
    /// The group's share of the new calls that follow the weights, in percent: 0 to 100. Calls
    /// that a rule routes are not included.
    pub share: f64,
    /// The reason why the share differs from the weight, or another problem. If several apply, it
    /// is the first in the order of [`Note`].
    pub note: Option<Note>,
    /// All instances of the group, sorted by id. Those outside this process's subset are included.
    pub instances: Vec<InstanceExplanation>,
}

/// A problem of a group, or a reason for its share.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum Note {
    /// The group has weight, but no instance that may take calls is connected or is being
    /// connected for the first time.
    Unreachable,
    /// Ejected and SUSPECT instances take calls too, because the others have less than half of the
    /// group's connected capacity.
    Panic,
    /// No READY instance is connected, so SUSPECT instances take calls.
    SuspectsOnly,
    /// The group takes calls of a group that cannot be reached: its share exceeds its weight by
    /// more than one basis point.
    Failover,
}

/// The state of one instance, and whether this process sends calls to it.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[non_exhaustive]
pub struct InstanceExplanation {
    /// The id of the instance, unique within the service.
    pub id: String,
    /// The address, `host:port`.
    pub address: String,
    /// The zone of the instance. It is empty if it is not known.
    pub zone: String,
    /// The status in the registry: `starting`, `ready`, `suspect` or `draining`. It is `retained`
    /// if the newest view has dropped the instance, and this process keeps it as a last resort.
    pub status: &'static str,
    /// The capacity relative to the other instances of the group: 1 to 10,000, without a unit.
    pub capacity: u32,
    /// The state of the connection. It is `None` if the instance is draining, or is not in the
    /// subset that this process connects to.
    pub connection: Option<ConnectionState>,
    /// Whether this process ejected the instance because calls to it failed.
    pub ejected: bool,
    /// The number of consecutive calls of this process that failed. When an ejection ends, it is
    /// set to one below the policy's limit. It is 0 if `connection` is `None`.
    pub consecutive_failures: u32,
    /// The number of calls of this process in flight. It is 0 if `connection` is `None`.
    pub in_flight: u32,
    /// The expected time until the response headers: a moving average, which decays while the
    /// instance is idle. It is `None` before the first response, and again after a reconnect.
    ///
    /// It is serialized as `latency_ms`, in milliseconds with up to three decimals.
    #[serde(
        rename = "latency_ms",
        serialize_with = "serde_helpers::milliseconds_or_null"
    )]
    pub latency: Option<Duration>,
    /// Whether the instance takes calls, and if not, why.
    pub verdict: Verdict,
}

/// Whether an instance takes calls. If it does not: the first reason that applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum Verdict {
    /// The instance takes calls of its group.
    Active,
    /// The instance takes calls for which the caller's zone has no capacity.
    Spillover,
    /// The group of the instance gets no calls now.
    GroupHasNoShare,
    /// The instance is STARTING.
    NotReady,
    /// The instance is DRAINING.
    Draining,
    /// The instance is not in the subset that this process connects to.
    NotInSubset,
    /// The instance is being connected.
    Connecting,
    /// The connection broke or failed.
    NotConnected,
    /// The instance has as many calls of this process as the server allows.
    NoFreeStream,
    /// The instance is SUSPECT, and other instances of its group are READY.
    Suspect,
    /// The newest view dropped the instance, and this process keeps it as a last resort.
    Retained,
    /// Outlier detection has ejected the instance.
    Ejected,
    /// Instances of other zones take the calls.
    OtherZone,
    /// The state of the instance has just changed. The next picker will use the instance.
    Changing,
}

impl<C: Connection> Picker<Arc<Endpoint<C>>> {
    /// Reports for each instance whether it takes calls, and why not.
    pub fn explain(&self, service: &str, now: Instant) -> Explanation {
        let source = self.source();
        let endpoints: BTreeMap<&str, &Arc<Endpoint<C>>> = source
            .endpoints
            .iter()
            .map(|endpoint| (&*endpoint.id, endpoint))
            .collect();

        let groups = source.view.groups.iter().map(|group| {
            let position = self.position(&group.name);
            let by_weight = position.map(|position| self.localities(position));
            // A group that only rules send calls to has its own picker, in which it is at position
            // 0.
            let by_rule = || Some(self.rule_picker(&group.name)?.localities(0));
            let localities = by_weight.or_else(by_rule);
            let gets_requests = localities.is_some();
            let localities: BTreeMap<&str, Locality> = localities
                .into_iter()
                .flatten()
                .map(|(endpoint, locality)| (&*endpoint.id, locality))
                .collect();

            let instances = group.instances.iter().map(|instance| {
                let endpoint = endpoints.get(&*instance.id).copied();
                let verdict = verdict(instance, endpoint, gets_requests, &localities);
                explain_instance(instance, endpoint, verdict, now)
            });

            GroupExplanation {
                name: group.name.to_string(),
                weight: group.weight,
                share: position.map_or(0.0, |position| self.share(position) * 100.0),
                note: note(self, group, &localities),
                instances: instances.collect(),
            }
        });

        Explanation {
            service: service.to_owned(),
            revision: source.view.revision,
            level: self.fallback().level,
            policy: source.view.policy,
            groups: groups.collect(),
        }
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
    } else if share * 10_000.0 > f64::from(group.weight) + 1.0 {
        Some(Note::Failover)
    } else {
        None
    }
}

// === impl Explanation ===

/// Writes one line for the service, one line for each group, and a table of the group's instances.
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
        "FAILURES",
        "IN FLIGHT",
        "LATENCY",
        "VERDICT",
    ];

    let rows: Vec<[String; 10]> = instances.iter().map(InstanceExplanation::row).collect();
    if rows.is_empty() {
        return write!(f, "\n  no instance");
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
        let latency = self.latency.map(|latency| format!("{latency:.1?}"));
        [
            self.id.clone(),
            self.address.clone(),
            zone.cloned().unwrap_or_else(dash),
            self.status.to_owned(),
            self.capacity.to_string(),
            self.connection.map_or_else(dash, |state| state.to_string()),
            self.consecutive_failures.to_string(),
            self.in_flight.to_string(),
            latency.unwrap_or_else(dash),
            self.verdict.to_string(),
        ]
    }
}

impl fmt::Display for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Unreachable => "cannot be reached, other groups get its calls",
            Self::Panic => {
                "less than half is READY and not ejected, so all that are connected take calls"
            }
            Self::SuspectsOnly => "no READY instance is connected, so SUSPECT ones take calls",
            Self::Failover => "gets calls of a group that cannot take them",
        })
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Active => "takes calls",
            Self::Spillover => "takes calls that leave the caller's zone",
            Self::GroupHasNoShare => "no: its group has no share",
            Self::NotReady => "no: it is not READY",
            Self::Draining => "no: it is draining",
            Self::NotInSubset => "no: not in this caller's subset",
            Self::Connecting => "no: it is being connected",
            Self::NotConnected => "no: it is not connected",
            Self::NoFreeStream => "no: no free stream",
            Self::Suspect => "no: it is SUSPECT and others are READY",
            Self::Retained => "no: not in the newest view, and others are READY",
            Self::Ejected => "no: ejected, as it failed calls",
            Self::OtherZone => "no: other zones have the capacity",
            Self::Changing => "no: its state just changed",
        })
    }
}

#[cfg(test)]
mod golden;
