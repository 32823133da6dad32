//! Picks the group and the endpoint of the next call.
//!
//! A picker is built when a view or a connection changes. After that it is read-only, and all calls
//! share it.

use std::sync::Arc;
use std::time::Instant;

use http::request;
use rand::{Rng, RngExt};
use xxhash_rust::xxh3::xxh3_64;

use crate::balance::endpoint_group::{EndpointGroup, Locality};
use crate::balance::fallback::{
    CandidateGroup, Fallback, FallbackLevel, should_wait, weights_by_capacity,
};
use crate::balance::hash_buckets::{HashBuckets, rank};
use crate::balance::picker_config::PickerConfig;
use crate::balance::picker_state::PickerState;
use crate::balance::unreachable::UnreachableCounter;
use crate::balance::weighted_round_robin::{Order, WeightedRoundRobin};
use crate::sticky::{Affinity, Bucket, StickyKey};
use crate::view::View;

/// Selects endpoints for calls. Immutable. `T` is the type of an endpoint.
#[derive(Debug)]
pub struct Picker<T> {
    /// The groups that take calls, in the order of their names.
    groups: Box<[EndpointGroup<T>]>,
    /// Divides the calls that are not sticky between `groups`. `None` before the first view.
    round_robin: Option<Arc<WeightedRoundRobin>>,
    buckets: HashBuckets,
    fallback: Fallback,
    should_wait: bool,
    /// Counts the calls that the weights give to unreachable groups. `None` while all groups with
    /// weight can be reached.
    unreachable: Option<UnreachableCounter>,
    /// Each group that a rule names has a picker with only that group.
    rule_groups: Box<[(Arc<str>, Picker<T>)]>,
    source: PickerSource<T>,
}

/// What a picker was built from, for `explain`.
#[derive(Debug)]
pub(crate) struct PickerSource<T> {
    pub(crate) view: Arc<View>,
    /// All endpoints that this process connects to.
    pub(crate) endpoints: Box<[T]>,
}

/// A group with weight, which owns an interval of the hash buckets.
struct BucketOwner {
    /// The place of the group in the route's order of buckets.
    rank: usize,
    weight: u32,
    accepts_requests: bool,
}

impl<T> Default for Picker<T> {
    fn default() -> Self {
        Self {
            groups: Box::default(),
            round_robin: None,
            buckets: HashBuckets::default(),
            fallback: Fallback::default(),
            should_wait: true,
            unreachable: None,
            rule_groups: Box::default(),
            source: PickerSource::default(),
        }
    }
}

impl<T> Picker<T> {
    /// Builds a picker. `groups` must be sorted by name. `state` carries round robins and hash
    /// tables from one picker to the next, so that they continue if their items are the same.
    pub(crate) fn new(
        groups: Vec<CandidateGroup<T>>,
        config: &PickerConfig<'_>,
        state: &mut PickerState,
        rng: &mut impl Rng,
    ) -> Self {
        let fallback = Fallback::new(&groups, config.fallback);
        let should_wait = should_wait(&groups, config.fallback);

        // Groups that cannot be reached stay in this list. They keep their intervals of buckets, so
        // that the sticky calls of the other groups do not move.
        let route: Vec<BucketOwner> = groups
            .iter()
            .filter(|group| group.weight > 0)
            .map(|group| BucketOwner {
                rank: rank(config.bucket_order, &group.name),
                weight: group.weight,
                accepts_requests: fallback.uses(group),
            })
            .collect();

        let mut active = groups;
        active.retain(|group| fallback.uses(group));
        let (weights, buckets) = match fallback.level {
            FallbackLevel::Weighted => {
                let weights = active.iter().map(|group| group.weight).collect();
                (weights, hash_buckets(route.into_iter()))
            }
            _ => {
                // Fallback groups have no weight in the route, so their capacities divide the
                // calls.
                let weights = weights_by_capacity(&active);
                let buckets = hash_buckets(weights.iter().map(|weight| BucketOwner {
                    rank: 0,
                    weight: *weight,
                    accepts_requests: true,
                }));
                (weights, buckets)
            }
        };

        let ids = active.iter().map(|group| xxh3_64(group.name.as_bytes()));
        let weighted = ids.zip(weights).collect();
        let round_robin =
            WeightedRoundRobin::reuse_or_rebuild(&mut state.groups, weighted, Order::Random, rng);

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
            should_wait,
            unreachable: None,
            rule_groups: Box::default(),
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

    pub(crate) fn with_rule_groups(self, rule_groups: Box<[(Arc<str>, Self)]>) -> Self {
        Self {
            rule_groups,
            ..self
        }
    }

    /// The picker for a call, and the text of the rule that selected it. A rule selects a picker
    /// that has only its group, so retries stay there. Calls without a request match no rule.
    #[inline]
    pub fn for_request(&self, request: Option<&request::Parts>) -> (&Self, Option<&str>) {
        if !self.rule_groups.is_empty()
            && let Some(request) = request
            && let Some((picker, rule)) = self.by_rule(request)
        {
            return (picker, Some(rule));
        }
        (self, None)
    }

    /// The group to which a rule sends this call now.
    pub fn rule_group(&self, request: &request::Parts) -> Option<Arc<str>> {
        self.by_rule(request)?;
        Some(Arc::clone(&self.source.view.rules.find(request)?.group))
    }

    /// The picker and the text of the rule that matches a request. Returns `None` if the call must
    /// follow the weights: no rule matches, or the rule allows a fallback and its group cannot take
    /// calls.
    fn by_rule(&self, request: &request::Parts) -> Option<(&Self, &str)> {
        let rule = self.source.view.rules.find(request)?;
        let picker = self.rule_picker(&rule.group)?;
        let falls_back = rule.fallback && picker.fallback.level == FallbackLevel::Nothing;
        if falls_back {
            return None;
        }
        Some((picker, &rule.text))
    }

    /// The picker for the calls that rules send to a group.
    pub(crate) fn rule_picker(&self, group: &str) -> Option<&Self> {
        let (_, picker) = self.rule_groups.iter().find(|(name, _)| **name == *group)?;
        Some(picker)
    }

    /// Counts a call for the load report, if the weights give it to a group that cannot be reached.
    /// Call it once for each call, before the first pick. `now` is called only while there is such
    /// a group.
    pub fn count_if_unreachable(
        &self,
        request: Option<&request::Parts>,
        affinity: &Affinity,
        now: impl FnOnce() -> Instant,
    ) {
        if let Some(unreachable) = &self.unreachable
            && let (_, None) = self.for_request(request)
        {
            unreachable.count(affinity.bucket(), now());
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

    /// Whether a request that finds no endpoint should wait rather than fail: there's no view yet,
    /// a connection is being opened, or all streams are in use.
    pub fn should_wait(&self) -> bool {
        self.should_wait
    }

    /// All endpoints that this process connects to.
    pub fn endpoints(&self) -> &[T] {
        &self.source.endpoints
    }

    /// Whether an endpoint of this group that satisfies `predicate` takes calls.
    pub fn can_pick(&self, group: &str, predicate: impl Fn(&T) -> bool) -> bool {
        self.position(group).is_some_and(|group| {
            self.localities(group)
                .any(|(endpoint, _)| predicate(endpoint))
        })
    }

    /// The group that has the next turn. `None` if no group takes calls.
    pub(crate) fn next_group(&self) -> Option<usize> {
        self.round_robin.as_ref()?.next()
    }

    /// The group of a sticky call. `None` if no group takes calls.
    pub(crate) fn group_for_bucket(&self, bucket: Bucket) -> Option<usize> {
        self.buckets.group_for_bucket(bucket)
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
        self.round_robin
            .as_ref()
            .map_or(0.0, |round_robin| round_robin.share(group))
    }

    /// The endpoints that take a group's calls.
    pub(crate) fn localities(&self, group: usize) -> impl Iterator<Item = (&T, Locality)> {
        self.groups
            .get(group)
            .into_iter()
            .flat_map(EndpointGroup::localities)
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
        // This is weighted reservoir sampling, which needs no list of the eligible groups.
        let mut picked = None;
        let mut total_share = 0.0;
        for group in (0..self.groups.len()).filter(|group| Some(*group) != except) {
            if let Some(endpoint) = self.pick_for_retry(group, key, &accepts, now, rng) {
                let share = self.share(group);
                total_share += share;
                if rng.random::<f64>() * total_share <= share {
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
        }
    }
}

/// Divides the buckets between `groups` in the order of their ranks. The groups that take calls
/// must come in the order of [`Picker::groups`], because a bucket refers to its group by position.
fn hash_buckets(groups: impl Iterator<Item = BucketOwner>) -> HashBuckets {
    let mut positions = 0..;
    let mut ranked: Vec<(usize, (u32, Option<usize>))> = groups
        .map(|group| {
            let position = if group.accepts_requests {
                positions.next()
            } else {
                None
            };
            (group.rank, (group.weight, position))
        })
        .collect();
    ranked.sort_by_key(|(rank, _)| *rank);

    let groups: Vec<_> = ranked.into_iter().map(|(_, group)| group).collect();
    HashBuckets::new(&groups)
}

#[cfg(test)]
mod tests;
