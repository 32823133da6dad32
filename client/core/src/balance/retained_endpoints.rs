//! Keeps connected endpoints as a last resort for a minute after they disappear from the view.
//!
//! As in Envoy, a healthy endpoint stays routable when discovery stops listing it, which protects
//! callers if the registry drops endpoints by mistake. A retained endpoint only receives traffic
//! while its group is in panic mode or has no ready endpoint connected.
//!
//! To be retained, an endpoint must have been ready when it was dropped, and must have stayed
//! connected since the registry last listed it. This excludes instances that shut down gracefully,
//! since they drain first. An endpoint also isn't retained if:
//!
//! - Its group is retiring or was rolled back.
//! - Its group has no weight and the policy disables fallback.
//! - The view reports address reuse, in which case another process may now own the address.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::policy::FallbackPolicy;
use crate::view::{Group, GroupState, Instance, InstanceStatus, View};

/// How long an endpoint can be retained. Instances dropped by mistake re-register within seconds,
/// but an operator needs longer to fix a broken registry.
pub(crate) const RETENTION: Duration = Duration::from_secs(60);

/// Endpoints that are missing from the latest view.
#[derive(Debug, Default)]
pub(crate) struct RetainedEndpoints {
    by_id: BTreeMap<Arc<str>, Retained>,
}

#[derive(Debug)]
struct Retained {
    group: Arc<str>,
    instance: Instance,
    expires_at: Instant,
}

impl RetainedEndpoints {
    /// Updates the set when `next` replaces `current`, returning the number of newly retained
    /// endpoints.
    ///
    /// `has_address_reuse` indicates that the registry has reported address reuse since `current`.
    pub(crate) fn apply_view(
        &mut self,
        current: &View,
        next: &View,
        has_address_reuse: bool,
        is_healthy: impl Fn(&Instance) -> bool,
        now: Instant,
    ) -> usize {
        self.release(&is_healthy, now);

        let listed: BTreeSet<&str> = next.instances().map(|instance| &*instance.id).collect();
        self.by_id.retain(|id, _| !listed.contains(&**id));

        let is_lost = |instance: &&Instance| {
            instance.status == InstanceStatus::Ready
                && !listed.contains(&*instance.id)
                && is_healthy(instance)
        };
        // Only retain endpoints from groups that were allowed to receive traffic. If the whole
        // service disappears from the view, the balancer treats all retained endpoints as standby,
        // so even a rolled-back group's endpoints would start getting requests.
        let is_routable = |group: &&Group| {
            group.state != GroupState::RolledBack
                && (group.weight > 0 || current.policy.fallback != FallbackPolicy::None)
        };
        for group in current.groups.iter().filter(is_routable) {
            for instance in group.instances.iter().filter(is_lost) {
                let retained = Retained {
                    group: Arc::clone(&group.name),
                    instance: Instance {
                        status: InstanceStatus::Retained,
                        ..instance.clone()
                    },
                    expires_at: now + RETENTION,
                };
                self.by_id.insert(Arc::clone(&instance.id), retained);
            }
        }

        let is_in_use = |name: &Arc<str>| {
            next.groups.iter().any(|group| {
                group.name == *name
                    && !matches!(group.state, GroupState::Retiring | GroupState::RolledBack)
            })
        };
        // Release endpoints whose group is gone, retiring or rolled back. If the view has no groups
        // at all, keep the endpoints, because the registry may have lost the entire service.
        if !next.groups.is_empty() {
            self.by_id.retain(|_, retained| is_in_use(&retained.group));
        }
        if has_address_reuse {
            self.by_id.clear();
        }

        // Previously retained endpoints aren't in `current`, so this counts only the new ones.
        current
            .instances()
            .filter(|instance| self.by_id.contains_key(&instance.id))
            .count()
    }

    /// Releases endpoints that have disconnected or outlived [`RETENTION`], returning `true` if
    /// there were any.
    pub(crate) fn release(&mut self, is_healthy: impl Fn(&Instance) -> bool, now: Instant) -> bool {
        let before = self.by_id.len();
        self.by_id
            .retain(|_, retained| now < retained.expires_at && is_healthy(&retained.instance));
        self.by_id.len() < before
    }

    /// Returns when the next retained endpoint expires.
    pub(crate) fn next_release(&self) -> Option<Instant> {
        self.by_id
            .values()
            .map(|retained| retained.expires_at)
            .min()
    }

    /// Returns the view with the retained endpoints added.
    pub(crate) fn add_to(&self, view: &Arc<View>) -> Arc<View> {
        if self.by_id.is_empty() {
            return Arc::clone(view);
        }

        let mut view = View::clone(view);
        for Retained {
            group, instance, ..
        } in self.by_id.values()
        {
            let position = find_or_insert_group(&mut view.groups, group);
            view.groups[position].instances.push(instance.clone());
        }

        for group in &mut view.groups {
            group.instances.sort_by(|a, b| a.id.cmp(&b.id));
        }
        Arc::new(view)
    }
}

/// Returns the named group's index in the sorted `groups`, adding it as standby if it's missing.
fn find_or_insert_group(groups: &mut Vec<Group>, name: &Arc<str>) -> usize {
    match groups.binary_search_by(|group| group.name.cmp(name)) {
        Ok(position) => position,
        Err(position) => {
            let group = Group {
                name: Arc::clone(name),
                state: GroupState::Standby,
                weight: 0,
                instances: Vec::new(),
            };
            groups.insert(position, group);
            position
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn view(revision: u64, state: GroupState, instances: &[(u32, InstanceStatus)]) -> Arc<View> {
        let instance = |(number, status): &(u32, InstanceStatus)| Instance {
            id: format!("i{number}").into(),
            address: format!("127.0.0.1:{number}").into(),
            zone: "".into(),
            capacity: 100,
            metadata: Arc::default(),
            status: *status,
            tls_identity: None,
        };
        Arc::new(View {
            revision,
            groups: vec![Group {
                name: "v1".into(),
                state,
                weight: 10_000,
                instances: instances.iter().map(instance).collect(),
            }],
            ..View::default()
        })
    }

    fn retained(view: &View) -> Vec<&str> {
        let instances = view.instances();
        let held = instances.filter(|instance| instance.status == InstanceStatus::Retained);
        held.map(|instance| &*instance.id).collect()
    }

    use GroupState::{Active, Retiring};
    use InstanceStatus::{Draining, Ready, Suspect};

    #[test]
    fn healthy_ready_endpoints_are_retained_for_a_minute() {
        let now = Instant::now();
        let current = view(
            1,
            Active,
            &[(1, Ready), (2, Ready), (3, Draining), (4, Suspect)],
        );
        let next = view(2, Active, &[]);
        let mut endpoints = RetainedEndpoints::default();
        let is_healthy = |instance: &Instance| *instance.id != *"i2";
        assert_eq!(
            endpoints.apply_view(&current, &next, false, is_healthy, now),
            1
        );
        let extended = endpoints.add_to(&next);
        assert_eq!((extended.revision, retained(&extended)), (2, vec!["i1"]));
        assert_eq!(endpoints.next_release(), Some(now + RETENTION));
        assert!(!endpoints.release(|_| true, now + RETENTION / 2));
        assert!(endpoints.release(|_| true, now + RETENTION));
        assert!(Arc::ptr_eq(&endpoints.add_to(&next), &next));
    }

    #[test]
    fn broken_connection_releases_an_endpoint() {
        let now = Instant::now();
        let mut endpoints = RetainedEndpoints::default();
        let (current, next) = (view(1, Active, &[(1, Ready)]), view(2, Active, &[]));
        endpoints.apply_view(&current, &next, false, |_| true, now);
        assert!(endpoints.release(|_| false, now));
    }

    #[test]
    fn later_views_end_the_retention() {
        let now = Instant::now();
        let (current, next) = (view(1, Active, &[(1, Ready)]), view(2, Active, &[]));
        for (last, has_address_reuse) in [
            (view(3, Active, &[(1, Draining)]), false),
            (view(3, Retiring, &[]), false),
            (view(3, Active, &[]), true),
        ] {
            let mut endpoints = RetainedEndpoints::default();
            endpoints.apply_view(&current, &next, false, |_| true, now);
            assert_eq!(retained(&endpoints.add_to(&next)), ["i1"]);
            endpoints.apply_view(&next, &last, has_address_reuse, |_| true, now);
            assert!(retained(&endpoints.add_to(&last)).is_empty());
        }
    }

    #[test]
    fn endpoints_of_a_vanished_service_stay_in_a_standby_group() {
        let mut endpoints = RetainedEndpoints::default();
        let (current, gone) = (view(1, Active, &[(1, Ready)]), Arc::new(View::default()));
        endpoints.apply_view(&current, &gone, false, |_| true, Instant::now());
        let extended = endpoints.add_to(&gone);
        assert_eq!(extended.groups[0].state, GroupState::Standby);
        assert_eq!(retained(&extended), ["i1"]);
    }
}
