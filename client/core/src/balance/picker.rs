//! Selects a group and an endpoint for each request.
//!
//! Pickers are immutable snapshots shared by all requests. A new one is built whenever the view or
//! a connection changes.

use std::sync::Arc;
use std::time::Instant;

use http::request;
use rand::{Rng, RngExt};
use xxhash_rust::xxh3::xxh3_64;

use crate::balance::endpoint_group::{EndpointGroup, Locality};
use crate::balance::fallback::{
    CandidateGroup, Fallback, FallbackLevel, should_wait, weights_by_capacity,
};
use crate::balance::hash_buckets::{BucketShare, HashBuckets, rank};
use crate::balance::picker_config::PickerConfig;
use crate::balance::picker_state::PickerState;
use crate::balance::unreachable::UnreachableCounter;
use crate::balance::weighted_round_robin::{Order, WeightedItem, WeightedRoundRobin};
use crate::sticky::{Affinity, Bucket, StickyKey};
use crate::view::View;

/// An immutable routing snapshot that selects endpoints of type `T`.
#[derive(Debug)]
pub struct Picker<T> {
    /// The groups that receive traffic, sorted by name.
    groups: Box<[EndpointGroup<T>]>,
    /// Splits non-sticky traffic across `groups`. `None` before the first view.
    round_robin: Option<Arc<WeightedRoundRobin>>,
    buckets: HashBuckets,
    fallback: Fallback,
    should_wait: bool,
    /// Counts requests intended for unreachable groups. `None` while every weighted group is
    /// reachable.
    unreachable: Option<UnreachableCounter>,
    /// A single-group picker for each group targeted by a rule.
    rule_groups: Box<[(Arc<str>, Picker<T>)]>,
    source: PickerSource<T>,
}

/// The inputs that a picker was built from, kept for `explain`.
#[derive(Debug)]
pub(crate) struct PickerSource<T> {
    pub(crate) view: Arc<View>,
    /// All endpoints that this process connects to.
    pub(crate) endpoints: Box<[T]>,
}

/// A weighted group, which owns a range of buckets.
struct BucketOwner {
    /// Position in the route's bucket order.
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
    /// Builds a picker from `groups`, which must be sorted by name.
    ///
    /// `state` carries round-robin schedules and hash tables over from the previous picker. They
    /// are reused if their members haven't changed.
    pub(crate) fn new(
        groups: Vec<CandidateGroup<T>>,
        config: &PickerConfig<'_>,
        state: &mut PickerState,
        rng: &mut impl Rng,
    ) -> Self {
        let fallback = Fallback::new(&groups, config.fallback);
        let should_wait = should_wait(&groups, config.fallback);

        // Unreachable groups keep their bucket ranges, so that sticky requests to other groups
        // aren't remapped.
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
                (weights, assign_buckets(route.into_iter()))
            }
            _ => {
                // Fallback groups have no weight in the route, so split traffic by capacity.
                let weights = weights_by_capacity(&active);
                let buckets = assign_buckets(weights.iter().map(|weight| BucketOwner {
                    rank: 0,
                    weight: *weight,
                    accepts_requests: true,
                }));
                (weights, buckets)
            }
        };

        let items = active
            .iter()
            .zip(weights)
            .map(|(group, weight)| WeightedItem {
                id_hash: xxh3_64(group.name.as_bytes()),
                weight,
            })
            .collect();
        let round_robin =
            WeightedRoundRobin::reuse_or_rebuild(&mut state.groups, items, Order::Random, rng);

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

    /// Returns the picker to use for `request`, and the text of the matching rule, if any.
    ///
    /// A rule's picker contains only the rule's target group, so retries stay in that group. No
    /// rule matches when `request` is `None`.
    #[inline]
    pub fn for_request(&self, request: Option<&request::Parts>) -> (&Self, Option<&str>) {
        if !self.rule_groups.is_empty()
            && let Some(request) = request
            && let Some((picker, rule)) = self.match_rule(request)
        {
            return (picker, Some(rule));
        }
        (self, None)
    }

    /// Returns the group that a rule currently routes `request` to, if any.
    pub fn rule_group(&self, request: &request::Parts) -> Option<Arc<str>> {
        self.match_rule(request)?;
        Some(Arc::clone(&self.source.view.rules.find(request)?.group))
    }

    /// Returns the picker and text for the rule that matches `request`.
    ///
    /// Returns `None` if the request should be routed by weight, either because no rule matches or
    /// because the rule's group is unavailable and the rule allows fallback.
    fn match_rule(&self, request: &request::Parts) -> Option<(&Self, &str)> {
        let rule = self.source.view.rules.find(request)?;
        let picker = self.rule_picker(&rule.group)?;
        let falls_back = rule.fallback && picker.fallback.level == FallbackLevel::Nothing;
        if falls_back {
            return None;
        }
        Some((picker, &rule.text))
    }

    /// Returns the picker for requests that rules route to `group`.
    pub(crate) fn rule_picker(&self, group: &str) -> Option<&Self> {
        let (_, picker) = self.rule_groups.iter().find(|(name, _)| **name == *group)?;
        Some(picker)
    }

    /// Counts the request in the load report if the weights would have routed it to an unreachable
    /// group.
    ///
    /// Call this once per request, before the first pick. `now` is only evaluated while a group is
    /// unreachable.
    pub fn count_if_unreachable(
        &self,
        request: Option<&request::Parts>,
        affinity: &Affinity,
        now: impl FnOnce() -> Instant,
    ) {
        if let Some(unreachable) = &self.unreachable
            && let (_, None) = self.for_request(request)
        {
            unreachable.record_request(affinity.bucket(), now());
        }
    }

    pub(crate) fn source(&self) -> &PickerSource<T> {
        &self.source
    }

    /// Returns the view's revision, or 0 before the first view.
    pub fn revision(&self) -> u64 {
        self.source.view.revision
    }

    pub(crate) fn fallback(&self) -> &Fallback {
        &self.fallback
    }

    /// Returns `true` if a request that finds no endpoint should wait rather than fail.
    ///
    /// Waiting makes sense before the first view, while a connection is being opened, or when all
    /// streams are in use.
    pub fn should_wait(&self) -> bool {
        self.should_wait
    }

    /// Returns every endpoint that this process connects to.
    pub fn endpoints(&self) -> &[T] {
        &self.source.endpoints
    }

    /// Returns `true` if `group` has an endpoint in rotation that satisfies `predicate`.
    pub fn can_pick(&self, group: &str, predicate: impl Fn(&T) -> bool) -> bool {
        self.position(group).is_some_and(|group| {
            self.localities(group)
                .any(|(endpoint, _)| predicate(endpoint))
        })
    }

    /// Returns `true` if a request's sticky key determines its endpoint.
    pub(crate) fn hashes_keys(&self) -> bool {
        self.groups.first().is_some_and(EndpointGroup::hashes_keys)
    }

    /// Returns the next group in round-robin order, or `None` if no group receives traffic.
    pub(crate) fn next_group(&self) -> Option<usize> {
        self.round_robin.as_ref()?.next()
    }

    /// Returns the group that owns `bucket`, or `None` if no group receives traffic.
    pub(crate) fn group_for_bucket(&self, bucket: Bucket) -> Option<usize> {
        self.buckets.group_for_bucket(bucket)
    }

    pub(crate) fn group_name(&self, group: usize) -> Option<&Arc<str>> {
        self.groups.get(group).map(EndpointGroup::name)
    }

    /// Returns the named group's index, or `None` if it doesn't receive traffic.
    pub(crate) fn position(&self, group: &str) -> Option<usize> {
        self.groups
            .iter()
            .position(|other| **other.name() == *group)
    }

    /// Returns the group's share of traffic, from 0 to 1.
    pub(crate) fn share(&self, group: usize) -> f64 {
        self.round_robin
            .as_ref()
            .map_or(0.0, |round_robin| round_robin.share(group))
    }

    /// Returns the group's endpoints in rotation, each with its role in zone-aware routing.
    pub(crate) fn localities(&self, group: usize) -> impl Iterator<Item = (&T, Locality)> {
        self.groups
            .get(group)
            .into_iter()
            .flat_map(EndpointGroup::localities)
    }

    /// Picks an endpoint in `group` that is connected, has a free stream and satisfies `accepts`.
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

    /// Like [`Picker::pick`], but compares more endpoints. Used for retries and hedges.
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

    /// Like [`Picker::pick_for_retry`], but picks from any group other than `except`.
    ///
    /// Groups with an acceptable endpoint are chosen at random, weighted by their share.
    pub(crate) fn pick_other_group(
        &self,
        except: Option<usize>,
        key: Option<&StickyKey>,
        accepts: impl Fn(&T) -> bool,
        now: Instant,
        rng: &mut impl Rng,
    ) -> Option<&T> {
        // Weighted reservoir sampling avoids allocating a list of eligible groups.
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

/// Assigns bucket ranges to `groups` in rank order.
///
/// Each range identifies its owner by an index into [`Picker::groups`]. Groups with
/// `accepts_requests` set must therefore be passed in that list's order.
fn assign_buckets(groups: impl Iterator<Item = BucketOwner>) -> HashBuckets {
    let mut positions = 0..;
    let mut ranked: Vec<(usize, BucketShare)> = groups
        .map(|group| {
            let position = if group.accepts_requests {
                positions.next()
            } else {
                None
            };
            let share = BucketShare {
                weight: group.weight,
                group: position,
            };
            (group.rank, share)
        })
        .collect();
    ranked.sort_by_key(|(rank, _)| *rank);

    let shares: Vec<_> = ranked.into_iter().map(|(_, share)| share).collect();
    HashBuckets::new(&shares)
}

#[cfg(test)]
mod tests;
