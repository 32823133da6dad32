//! Routes: the weights of a service's groups, their validation and their
//! arithmetic.

use std::ops::Range;

use crate::model::limits::GROUPS_MAX;
use crate::model::name::GroupName;
use crate::model::policy::RoutePolicy;
use crate::model::rejection::percent;
use crate::model::rule::Rules;
use crate::model::validation_error::Invalid;

/// All of the traffic. Weights are in parts per 10,000.
pub const WHOLE: u32 = 10_000;

/// A share of the traffic in parts per 10,000: 1 to [`WHOLE`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BasisPoints(u16);

impl BasisPoints {
    /// Checks the range.
    ///
    /// # Errors
    /// Outside of 1 to 10,000.
    pub fn new(basis_points: u32) -> Result<Self, Invalid> {
        match u16::try_from(basis_points) {
            Ok(short) if (1..=WHOLE).contains(&basis_points) => Ok(Self(short)),
            _ => Err(Invalid::new(
                "basis_points",
                basis_points,
                "must be 1 to 10,000",
            )),
        }
    }

    /// The share as a number.
    pub fn get(self) -> u32 {
        u32::from(self.0)
    }
}

/// The shares of groups, sorted by name. They sum to [`WHOLE`]. A group that is
/// not listed has no weight.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Weights(Vec<(GroupName, BasisPoints)>);

impl Weights {
    /// Sorts and checks the weights.
    ///
    /// # Errors
    /// No group or more than 100, a group named twice, a weight out of range,
    /// or a sum other than 10,000.
    pub fn new(weights: impl IntoIterator<Item = (GroupName, u32)>) -> Result<Self, Invalid> {
        let mut checked = Vec::new();
        for (group, weight) in weights {
            let weight = BasisPoints::new(weight).map_err(|e| e.at(format!("weights[{group}]")))?;
            checked.push((group, weight));
        }

        let count = checked.len();
        if count == 0 || count > GROUPS_MAX {
            let value = format_args!("{count} groups");
            return Err(Invalid::new("weights", value, "must name 1 to 100 groups"));
        }

        checked.sort_by(|a, b| a.0.cmp(&b.0));
        if let Some(duplicate) = checked.windows(2).find(|pair| pair[0].0 == pair[1].0) {
            let rule = "must name each group once";
            return Err(Invalid::new("weights", &duplicate[0].0, rule));
        }

        let sum: u32 = checked.iter().map(|(_, weight)| weight.get()).sum();
        if sum != WHOLE {
            let value = format_args!("a sum of {sum}");
            return Err(Invalid::new("weights", value, "must sum to 10,000"));
        }
        Ok(Self(checked))
    }

    /// Gives all traffic to one group.
    pub fn single(group: GroupName) -> Self {
        Self(vec![(group, BasisPoints(WHOLE as u16))])
    }

    /// The group's share in parts per 10,000. 0 if the group is not listed.
    pub fn get(&self, group: &GroupName) -> u32 {
        match self.0.binary_search_by(|(name, _)| name.cmp(group)) {
            Ok(at) => self.0[at].1.get(),
            Err(_) => 0,
        }
    }

    /// The group that has all traffic, if there is one.
    pub fn only(&self) -> Option<&GroupName> {
        match self.0.as_slice() {
            [(group, _)] => Some(group),
            _ => None,
        }
    }

    /// These weights with another share for one group. The other groups share
    /// the rest in their current proportion. The shares are rounded to basis
    /// points by the largest remainder; ties go to the first group by name. A
    /// group whose share rounds to 0 loses its weight. `None` if there is a
    /// rest and no other group to take it.
    #[must_use]
    pub fn with_share(&self, group: &GroupName, share: BasisPoints) -> Option<Self> {
        let rest = WHOLE - share.get();
        let mut weights = self.scaled(|name| name != group, rest);
        if weights.is_empty() && rest > 0 {
            return None;
        }

        weights.push((group.clone(), share));
        weights.sort_by(|a, b| a.0.cmp(&b.0));
        Some(Self(weights))
    }

    /// These weights without the groups for which `should_keep` is false. Their shares go to the other
    /// groups in proportion. `None` if no group is left.
    pub(crate) fn keep(&self, should_keep: impl Fn(&GroupName) -> bool) -> Option<Self> {
        let kept = self.scaled(should_keep, WHOLE);
        (!kept.is_empty()).then_some(Self(kept))
    }

    /// These weights, but with the weight from `earlier` for each group that `is_fixed` selects.
    /// The other groups share the rest in proportion. `None` if there is no other group.
    pub(crate) fn with_fixed(
        &self,
        earlier: &Self,
        is_fixed: impl Fn(&GroupName) -> bool,
    ) -> Option<Self> {
        let fixed = earlier.0.iter().filter(|(name, _)| is_fixed(name));
        let rest = WHOLE - fixed.clone().map(|(_, weight)| weight.get()).sum::<u32>();
        let mut weights = self.scaled(|name| !is_fixed(name), rest);
        if weights.is_empty() {
            return None;
        }

        weights.extend(fixed.cloned());
        weights.sort_by(|a, b| a.0.cmp(&b.0));
        Some(Self(weights))
    }

    /// The groups in the order of `earlier`. Groups that are not in it come first, the one with
    /// the least weight at the start.
    pub(crate) fn bucket_order(&self, earlier: &[GroupName]) -> Vec<GroupName> {
        let position = |name: &GroupName| earlier.iter().position(|other| other == name);
        let mut groups: Vec<_> = self.iter().collect();
        groups.sort_by_cached_key(|(name, weight)| (position(name), *weight));
        groups.into_iter().map(|(name, _)| name.clone()).collect()
    }

    /// The weights of some groups, scaled so that they sum to `sum`.
    fn scaled(
        &self,
        should_keep: impl Fn(&GroupName) -> bool,
        sum: u32,
    ) -> Vec<(GroupName, BasisPoints)> {
        let mut kept: Vec<(GroupName, u32)> = self
            .iter()
            .filter(|(name, _)| should_keep(name))
            .map(|(name, weight)| (name.clone(), weight))
            .collect();
        apportion(&mut kept, sum);

        kept.into_iter()
            .filter_map(|(name, weight)| Some((name, BasisPoints::new(weight).ok()?)))
            .collect()
    }

    /// The groups with weight and their shares in parts per 10,000, sorted by
    /// name.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (&GroupName, u32)> {
        self.0.iter().map(|(group, weight)| (group, weight.get()))
    }
}

/// The weights of a service's groups, the rules and the policy. Equal routes have equal
/// bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Route {
    /// The share of each group.
    pub weights: Weights,
    /// The policy.
    pub policy: RoutePolicy,
    /// The rules. They have priority over the weights.
    pub rules: Rules,
    /// The groups with weight, in the order in which they get the buckets of sticky calls. The
    /// group whose weight last rose from 0 is first.
    pub bucket_order: Vec<GroupName>,
}

impl Route {
    /// A route that gives all calls to one group, without rules.
    pub fn single(group: GroupName, policy: RoutePolicy) -> Self {
        Self {
            bucket_order: vec![group.clone()],
            weights: Weights::single(group),
            policy,
            rules: Rules::default(),
        }
    }

    /// Each group with weight and its buckets, from 0 to [`WHOLE`].
    pub fn buckets(&self) -> impl Iterator<Item = (&GroupName, Range<u32>)> {
        self.bucket_order.iter().scan(0, |end, group| {
            let start = *end;
            *end += self.weights.get(group);
            Some((group, start..*end))
        })
    }

    /// The route after a change to these weights.
    pub(crate) fn next(&self, weights: Weights) -> Self {
        self.with_weights(weights, &self.bucket_order)
    }

    /// This route with weights that return from `earlier`. It has the bucket order of
    /// `earlier`, so that keys select the same groups as then.
    pub(crate) fn restored(&self, weights: Weights, earlier: &Self) -> Self {
        self.with_weights(weights, &earlier.bucket_order)
    }

    fn with_weights(&self, weights: Weights, order: &[GroupName]) -> Self {
        Self {
            bucket_order: weights.bucket_order(order),
            weights,
            policy: self.policy,
            rules: self.rules.clone(),
        }
    }

    /// This route without the rules to the groups for which `should_keep` is false.
    pub(crate) fn keep_rules(&self, should_keep: impl Fn(&GroupName) -> bool) -> Self {
        Self {
            rules: self.rules.keep(should_keep),
            ..self.clone()
        }
    }

    /// The groups with weight, and then the group of each rule.
    pub(crate) fn groups(&self) -> impl Iterator<Item = &GroupName> {
        let weighted = self.weights.iter().map(|(name, _)| name);
        weighted.chain(self.rules.groups())
    }

    /// The groups that have weight here and none in `other`.
    pub(crate) fn gained<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = &'a GroupName> {
        let weighted = self.weights.iter().map(|(name, _)| name);
        weighted.filter(move |name| other.weights.get(name) == 0)
    }

    /// Whether `bucket_order` has each group with weight once, and no other group.
    pub(crate) fn has_valid_bucket_order(&self) -> bool {
        self.weights.bucket_order(&self.bucket_order) == self.bucket_order
    }

    /// Whether the weights, the rules and the policy are equal. The bucket order may differ.
    pub(crate) fn is_equivalent(&self, other: &Self) -> bool {
        self.weights == other.weights && self.rules == other.rules && self.policy == other.policy
    }
}

/// A group's share of the traffic in proportion to its ready capacity. Rounded
/// to the nearest basis point. It is at least one basis point, and at most 10 %,
/// because a canary with as many instances as its control would get half of the calls.
pub(crate) fn even_share(ready_capacity: u64, others: u64) -> BasisPoints {
    let total = u128::from(ready_capacity) + u128::from(others);
    // Half of the divisor is added before the division, which rounds to the nearest number. Both
    // sides are doubled, so that this half is a whole number.
    let doubled = u128::from(ready_capacity) * u128::from(WHOLE) * 2;
    let nearest = (doubled + total).checked_div(2 * total).unwrap_or(0);
    BasisPoints(nearest.clamp(1, u128::from(WHOLE / 10)) as u16)
}

/// Scales weights so that they sum to `rest`. This is Hamilton's method: it
/// rounds all weights down, and then adds one to those with the largest
/// remainders.
fn apportion(weights: &mut [(GroupName, u32)], rest: u32) {
    let sum: u64 = weights.iter().map(|(_, weight)| u64::from(*weight)).sum();
    if sum == 0 {
        return;
    }

    let mut by_remainder = Vec::with_capacity(weights.len());
    let mut left = rest;
    for (at, (_, weight)) in weights.iter_mut().enumerate() {
        let quota = u64::from(*weight) * u64::from(rest);
        by_remainder.push((quota % sum, at));
        *weight = (quota / sum) as u32;
        left -= *weight;
    }

    // The sort is stable, so equal remainders keep the order of names.
    by_remainder.sort_by_key(|(remainder, _)| std::cmp::Reverse(*remainder));
    for (_, at) in by_remainder.into_iter().take(left as usize) {
        weights[at].1 += 1;
    }
}

/// Weights as operators write them: "v41 90%, v42 10%".
pub fn shares(weights: &Weights) -> String {
    let shares = weights
        .iter()
        .map(|(group, weight)| format!("{group} {}%", percent(weight)));
    shares.collect::<Vec<_>>().join(", ")
}
