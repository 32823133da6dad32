//! Picks the group and the endpoint of the next call.
//!
//! A picker is built when a view or a connection changes. After that it is read-only, and all calls
//! share it.

use std::sync::Arc;
use std::time::Instant;

use rand::{Rng, RngExt};
use xxhash_rust::xxh3::xxh3_64;

use crate::balance::endpoint_group::{EndpointGroup, Locality};
use crate::balance::fallback::{CandidateGroup, Fallback, FallbackLevel, weights_by_capacity};
use crate::balance::hash_buckets::HashBuckets;
use crate::balance::picker_state::PickerState;
use crate::balance::unreachable::UnreachableCounter;
use crate::balance::weighted_round_robin::{Order, WeightedRoundRobin};
use crate::policy::{Balancing, FallbackPolicy};
use crate::sticky::{Affinity, Bucket, StickyKey};
use crate::view::View;

/// Selects endpoints for calls. Immutable. `T` is the type of an endpoint.
#[derive(Debug)]
pub struct Picker<T> {
    /// The groups that take calls, in the order of their names.
    groups: Box<[EndpointGroup<T>]>,
    /// `None` before the first view.
    round_robin: Option<Arc<WeightedRoundRobin>>,
    buckets: HashBuckets,
    fallback: Fallback,
    /// `None` while all groups with weight can be reached.
    unreachable: Option<UnreachableCounter>,
    source: PickerSource<T>,
}

/// What a picker was built from, for `explain`.
#[derive(Debug)]
pub(crate) struct PickerSource<T> {
    pub(crate) view: Arc<View>,
    /// All endpoints that this process connects to.
    pub(crate) endpoints: Box<[T]>,
    /// Groups whose share is being raised slowly.
    pub(crate) warming_up: Vec<Arc<str>>,
}

/// The route's policy, as it applies to this caller.
#[derive(Debug)]
pub(crate) struct PickerConfig<'a> {
    pub(crate) fallback: FallbackPolicy,
    pub(crate) balancing: Balancing,
    /// The caller's zone, if endpoints there are preferred.
    pub(crate) zone: Option<&'a str>,
}

impl<T> Default for Picker<T> {
    fn default() -> Self {
        Self {
            groups: Box::default(),
            round_robin: None,
            buckets: HashBuckets::default(),
            fallback: Fallback::default(),
            unreachable: None,
            source: PickerSource::default(),
        }
    }
}

impl<T> Picker<T> {
    /// `groups` are in the order of their names.
    pub(crate) fn new(
        groups: Vec<CandidateGroup<T>>,
        config: &PickerConfig<'_>,
        state: &mut PickerState,
        rng: &mut impl Rng,
    ) -> Self {
        let fallback = Fallback::new(&groups, config.fallback);
        let route: Vec<(u32, bool)> = groups
            .iter()
            .filter(|group| group.weight > 0)
            .map(|group| (group.weight, fallback.uses(group)))
            .collect();
        let mut active = groups;
        active.retain(|group| fallback.uses(group));
        let (weights, buckets) = match fallback.level {
            FallbackLevel::Weighted => {
                let weights = active.iter().map(|group| group.weight).collect();
                (weights, hash_buckets(route.into_iter()))
            }
            _ => {
                let weights = weights_by_capacity(&active);
                let buckets = hash_buckets(weights.iter().map(|weight| (*weight, true)));
                (weights, buckets)
            }
        };
        let ids = active.iter().map(|group| xxh3_64(group.name.as_bytes()));
        let weighted = ids.zip(weights).collect();
        let round_robin =
            WeightedRoundRobin::renew(&mut state.groups, weighted, Order::Random, rng);
        let is_active = |name: &Arc<str>| active.iter().any(|group| group.name == *name);
        state.endpoints.retain(|name, _| is_active(name));
        let groups = active.into_iter().map(|group| {
            let state = state.endpoints.entry(Arc::clone(&group.name));
            EndpointGroup::new(group, config, state.or_default(), rng)
        });
        Self {
            groups: groups.collect(),
            round_robin: Some(round_robin),
            buckets,
            fallback,
            unreachable: None,
            source: PickerSource::default(),
        }
    }

    pub(crate) fn with_source(self, source: PickerSource<T>) -> Self {
        Self { source, ..self }
    }

    pub(crate) fn with_unreachable(self, unreachable: Option<UnreachableCounter>) -> Self {
        Self {
            unreachable,
            ..self
        }
    }

    /// Counts a call for the load report, if the weights give it to a group that cannot be reached.
    /// Call it once for each call, before the first pick. `now` is called only while there is such
    /// a group.
    pub fn count_if_unreachable(&self, affinity: &Affinity, now: impl FnOnce() -> Instant) {
        if let Some(unreachable) = &self.unreachable {
            unreachable.count(self.bucket(affinity), now());
        }
    }

    pub(crate) fn source(&self) -> &PickerSource<T> {
        &self.source
    }

    /// The revision of the view; 0 before the first.
    pub fn revision(&self) -> u64 {
        self.source.view.revision
    }

    pub(crate) fn fallback(&self) -> &Fallback {
        &self.fallback
    }

    /// Which kind of groups takes calls.
    pub fn fallback_level(&self) -> FallbackLevel {
        self.fallback.level
    }

    /// All endpoints that this process connects to.
    pub fn endpoints(&self) -> &[T] {
        &self.source.endpoints
    }

    /// Whether an endpoint of this group that satisfies `is_meant` takes calls.
    pub fn can_pick(&self, group: &str, is_meant: impl Fn(&T) -> bool) -> bool {
        let group = self.position(group);
        group.is_some_and(|group| {
            self.localities(group)
                .any(|(endpoint, _)| is_meant(endpoint))
        })
    }

    /// The group that has the next turn. `None` if no group takes calls.
    pub(crate) fn next_group(&self) -> Option<usize> {
        self.round_robin.as_ref()?.next()
    }

    /// The bucket of a sticky call.
    pub(crate) fn bucket(&self, affinity: &Affinity) -> Option<Bucket> {
        affinity.bucket(self.source.view.salt)
    }

    /// The group of a sticky call. `None` if no group takes calls.
    pub(crate) fn group_of(&self, bucket: Bucket) -> Option<usize> {
        self.buckets.group_of(bucket)
    }

    pub(crate) fn group_name(&self, group: usize) -> Option<&Arc<str>> {
        self.groups.get(group).map(EndpointGroup::name)
    }

    /// The position of a group that takes calls.
    pub(crate) fn position(&self, group: &str) -> Option<usize> {
        self.groups
            .iter()
            .position(|other| **other.name() == *group)
    }

    /// The group's share of calls, from 0 to 1.
    pub(crate) fn share(&self, group: usize) -> f64 {
        let round_robin = self.round_robin.as_ref();
        round_robin.map_or(0.0, |round_robin| round_robin.share(group))
    }

    /// The endpoints that take a group's calls.
    pub(crate) fn localities(&self, group: usize) -> impl Iterator<Item = (&T, Locality)> {
        let group = self.groups.get(group).into_iter();
        group.flat_map(EndpointGroup::localities)
    }

    /// Picks an endpoint of the group that is connected, has a free stream and satisfies `accepts`.
    pub(crate) fn pick(
        &self,
        group: usize,
        key: Option<&StickyKey>,
        accepts: impl Fn(&T) -> bool,
        now: Instant,
        rng: &mut impl Rng,
    ) -> Option<&T> {
        self.groups.get(group)?.pick(key, accepts, now, rng)
    }

    /// Like [`Picker::pick`], for a call that failed or waits at another endpoint.
    pub(crate) fn pick_for_retry(
        &self,
        group: usize,
        key: Option<&StickyKey>,
        accepts: impl Fn(&T) -> bool,
        now: Instant,
        rng: &mut impl Rng,
    ) -> Option<&T> {
        let group = self.groups.get(group)?;
        group.pick_for_retry(key, accepts, now, rng)
    }

    /// Like [`Picker::pick_for_retry`], but in any group except `except`. The group is drawn by
    /// share, among the groups that have such an endpoint.
    pub(crate) fn pick_other_group(
        &self,
        except: Option<usize>,
        key: Option<&StickyKey>,
        accepts: impl Fn(&T) -> bool,
        now: Instant,
        rng: &mut impl Rng,
    ) -> Option<&T> {
        let (mut picked, mut whole) = (None, 0.0);
        for group in (0..self.groups.len()).filter(|group| Some(*group) != except) {
            if let Some(endpoint) = self.pick_for_retry(group, key, &accepts, now, rng) {
                let share = self.share(group);
                whole += share;
                if rng.random::<f64>() * whole <= share {
                    picked = Some(endpoint);
                }
            }
        }
        picked
    }
}

impl<T> Default for PickerSource<T> {
    fn default() -> Self {
        Self {
            view: Arc::default(),
            endpoints: Box::default(),
            warming_up: Vec::new(),
        }
    }
}

/// `groups` has the weight of each group, and whether it takes calls.
fn hash_buckets(groups: impl Iterator<Item = (u32, bool)>) -> HashBuckets {
    let mut positions = 0..;
    let groups: Vec<(u32, Option<usize>)> = groups
        .map(|(weight, takes_calls)| {
            let position = takes_calls.then(|| positions.next());
            (weight, position.flatten())
        })
        .collect();
    HashBuckets::new(&groups)
}

#[cfg(test)]
mod tests;
