//! Routes, and the validation and arithmetic for their weights.

use std::ops::Range;

use crate::model::limits::GROUPS_MAX;
use crate::model::name::GroupName;
use crate::model::policy::RoutePolicy;
use crate::model::rejection::percent;
use crate::model::rule::Rules;
use crate::model::validation_error::Invalid;

/// 100% of traffic, in basis points.
pub const WHOLE: u32 = 10_000;

/// Upper limit on a canary share that is derived from capacity: 10%.
const PROPORTIONAL_SHARE_MAX: u32 = WHOLE / 10;

/// A nonzero share of traffic in hundredths of a percent, up to [`WHOLE`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BasisPoints(u16);

impl BasisPoints {
    /// Creates a share.
    ///
    /// # Errors
    ///
    /// Fails unless `basis_points` is between 1 and 10,000.
    pub fn new(basis_points: u32) -> Result<Self, Invalid> {
        match u16::try_from(basis_points) {
            Ok(short) if (1..=WHOLE).contains(&basis_points) => Ok(Self(short)),
            _ => Err(Invalid::new(
                "basis_points",
                basis_points,
                "must be between 1 and 10,000",
            )),
        }
    }

    /// Returns the share as an integer.
    pub fn get(self) -> u32 {
        u32::from(self.0)
    }
}

/// Each group's share of traffic, sorted by group name.
///
/// The shares always sum to [`WHOLE`]. Groups with no weight are omitted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Weights(Vec<(GroupName, BasisPoints)>);

impl Weights {
    /// Validates and sorts `weights`.
    ///
    /// # Errors
    ///
    /// Fails unless there are 1 to 100 distinct groups with nonzero weights that sum to 10,000.
    pub fn new(weights: impl IntoIterator<Item = (GroupName, u32)>) -> Result<Self, Invalid> {
        let mut shares = Vec::new();
        for (group, weight) in weights {
            let weight = BasisPoints::new(weight).map_err(|e| e.at(format!("weights[{group}]")))?;
            shares.push((group, weight));
        }

        let count = shares.len();
        if count == 0 || count > GROUPS_MAX {
            let value = format_args!("{count} groups");
            return Err(Invalid::new("weights", value, "must list 1 to 100 groups"));
        }

        sort_by_name(&mut shares);
        for pair in shares.windows(2) {
            if let [(group, _), (next_group, _)] = pair
                && group == next_group
            {
                let rule = "must not contain duplicate groups";
                return Err(Invalid::new("weights", group, rule));
            }
        }

        let sum: u32 = shares.iter().map(|(_, weight)| weight.get()).sum();
        if sum != WHOLE {
            let value = format_args!("a sum of {sum}");
            return Err(Invalid::new("weights", value, "must sum to 10,000"));
        }
        Ok(Self(shares))
    }

    /// Creates weights that send all traffic to `group`.
    pub fn single(group: GroupName) -> Self {
        Self(vec![(group, BasisPoints(WHOLE as u16))])
    }

    /// Returns a group's share in basis points, or 0 if it isn't listed.
    pub fn get(&self, group: &GroupName) -> u32 {
        let Ok(index) = self.0.binary_search_by(|(name, _)| name.cmp(group)) else {
            return 0;
        };
        let (_, share) = &self.0[index];
        share.get()
    }

    /// Returns the group that receives 100% of traffic, if any.
    pub fn only(&self) -> Option<&GroupName> {
        match self.0.as_slice() {
            [(group, _)] => Some(group),
            _ => None,
        }
    }

    /// Returns a copy with `group` set to `share` and the other groups scaled proportionally.
    ///
    /// Rounding uses the largest remainder method, with ties broken by name. Groups that round to 0
    /// are dropped. Returns `None` if `share` is below 100% and there are no other groups.
    #[must_use]
    pub fn with_share(&self, group: &GroupName, share: BasisPoints) -> Option<Self> {
        let rest = WHOLE - share.get();
        let mut weights = self.scale_matching(|name| name != group, rest);
        if weights.is_empty() && rest > 0 {
            return None;
        }

        weights.push((group.clone(), share));
        sort_by_name(&mut weights);
        Some(Self(weights))
    }

    /// Returns the groups matching `should_keep`, scaled up to 100%, or `None` if none match.
    pub(crate) fn filter_groups(&self, should_keep: impl Fn(&GroupName) -> bool) -> Option<Self> {
        let shares = self.scale_matching(should_keep, WHOLE);
        (!shares.is_empty()).then_some(Self(shares))
    }

    /// Returns the other groups, scaled up to 100%, or `None` if there aren't any.
    pub(crate) fn without(&self, group: &GroupName) -> Option<Self> {
        self.filter_groups(|name| name != group)
    }

    /// Returns the bucket order for these weights, preserving the order in `earlier`.
    ///
    /// New groups come first, in order of increasing weight.
    pub(crate) fn bucket_order(&self, earlier: &[GroupName]) -> Vec<GroupName> {
        let position = |name: &GroupName| earlier.iter().position(|other| other == name);
        let mut groups: Vec<_> = self.iter().collect();
        groups.sort_by_cached_key(|(name, weight)| (position(name), *weight));
        groups.into_iter().map(|(name, _)| name.clone()).collect()
    }

    /// Returns the groups matching `should_keep`, scaled so that their weights add up to `sum`.
    fn scale_matching(
        &self,
        should_keep: impl Fn(&GroupName) -> bool,
        sum: u32,
    ) -> Vec<(GroupName, BasisPoints)> {
        let mut shares: Vec<(GroupName, u32)> = self
            .iter()
            .filter(|(name, _)| should_keep(name))
            .map(|(name, weight)| (name.clone(), weight))
            .collect();
        apportion(&mut shares, sum);

        shares
            .into_iter()
            .filter_map(|(name, weight)| Some((name, BasisPoints::new(weight).ok()?)))
            .collect()
    }

    /// Iterates over the weighted groups and their shares in basis points, sorted by name.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (&GroupName, u32)> {
        self.0.iter().map(|(group, weight)| (group, weight.get()))
    }
}

/// A service's weights, rules and policy. Equal routes have identical encodings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Route {
    /// Each group's share of traffic.
    pub weights: Weights,
    /// The load balancing policy.
    pub policy: RoutePolicy,
    /// The routing rules, which take precedence over the weights.
    pub rules: Rules,
    /// The order in which weighted groups are assigned sticky routing buckets. The group most
    /// recently raised from 0 comes first.
    pub bucket_order: Vec<GroupName>,
}

impl Route {
    /// Creates a route with no rules that sends all traffic to `group`.
    pub fn single(group: GroupName, policy: RoutePolicy) -> Self {
        Self {
            bucket_order: vec![group.clone()],
            weights: Weights::single(group),
            policy,
            rules: Rules::default(),
        }
    }

    /// Returns each weighted group's bucket range. Together, the ranges cover `0..WHOLE`.
    pub fn buckets(&self) -> impl Iterator<Item = (&GroupName, Range<u32>)> {
        self.bucket_order.iter().scan(0, |end, group| {
            let start = *end;
            *end += self.weights.get(group);
            Some((group, start..*end))
        })
    }

    /// Returns a copy with new weights, preserving the order of existing groups' buckets.
    pub(crate) fn with_weights(&self, weights: Weights) -> Self {
        self.with_weights_in_order(weights, &self.bucket_order)
    }

    /// Returns a copy with new weights, whose buckets follow `order`.
    pub(crate) fn with_weights_in_order(&self, weights: Weights, order: &[GroupName]) -> Self {
        Self {
            bucket_order: weights.bucket_order(order),
            weights,
            policy: self.policy,
            rules: self.rules.clone(),
        }
    }

    /// Returns a copy with only the rules whose target group matches `should_keep`.
    pub(crate) fn filter_rules(&self, should_keep: impl Fn(&GroupName) -> bool) -> Self {
        Self {
            rules: self.rules.filter_groups(should_keep),
            ..self.clone()
        }
    }

    /// Returns the weighted groups followed by the rule targets, possibly with duplicates.
    pub(crate) fn groups(&self) -> impl Iterator<Item = &GroupName> {
        let weighted = self.weights.iter().map(|(name, _)| name);
        weighted.chain(self.rules.groups())
    }

    /// Returns the groups that have weight in this route but not in `other`.
    pub(crate) fn weighted_groups_not_in<'a>(
        &'a self,
        other: &'a Self,
    ) -> impl Iterator<Item = &'a GroupName> {
        let weighted = self.weights.iter().map(|(name, _)| name);
        weighted.filter(move |name| other.weights.get(name) == 0)
    }

    /// Returns whether `bucket_order` is a permutation of the weighted groups.
    pub(crate) fn has_valid_bucket_order(&self) -> bool {
        self.weights.bucket_order(&self.bucket_order) == self.bucket_order
    }

    /// Returns whether two routes are equal, ignoring bucket order.
    pub(crate) fn is_equivalent(&self, other: &Self) -> bool {
        self.weights == other.weights && self.rules == other.rules && self.policy == other.policy
    }
}

/// Returns a share proportional to a group's ready capacity, rounded to the nearest basis point.
///
/// The result is clamped between 0.01% and 10%. Without the cap, a canary as large as its control
/// would start with half the traffic.
pub(crate) fn capped_proportional_share(ready_capacity: u64, other_capacity: u64) -> BasisPoints {
    let total = u128::from(ready_capacity) + u128::from(other_capacity);
    // Integer division rounds down, so add half the divisor first to round to the nearest value.
    // The dividend and divisor are both doubled so that half the divisor is a whole number.
    let doubled = u128::from(ready_capacity) * u128::from(WHOLE) * 2;
    let nearest = (doubled + total).checked_div(2 * total).unwrap_or(0);
    BasisPoints(nearest.clamp(1, u128::from(PROPORTIONAL_SHARE_MAX)) as u16)
}

fn sort_by_name(weights: &mut [(GroupName, BasisPoints)]) {
    weights.sort_by(|(a, _), (b, _)| a.cmp(b));
}

/// Scales `weights` to sum to `target_sum`, using the largest remainder (Hamilton) method.
fn apportion(weights: &mut [(GroupName, u32)], target_sum: u32) {
    let current_sum: u64 = weights.iter().map(|(_, weight)| u64::from(*weight)).sum();
    if current_sum == 0 {
        return;
    }

    let mut remainders = Vec::with_capacity(weights.len());
    let mut unassigned = target_sum;
    for (index, (_, weight)) in weights.iter_mut().enumerate() {
        let quota = u64::from(*weight) * u64::from(target_sum);
        remainders.push((quota % current_sum, index));
        *weight = (quota / current_sum) as u32;
        unassigned -= *weight;
    }

    // The sort is stable, so ties are broken by name.
    remainders.sort_by_key(|(remainder, _)| std::cmp::Reverse(*remainder));
    for (_, index) in remainders.into_iter().take(unassigned as usize) {
        let (_, weight) = &mut weights[index];
        *weight += 1;
    }
}

/// Formats weights for display, as in "v41 90%, v42 10%".
pub fn format_weights(weights: &Weights) -> String {
    let shares = weights
        .iter()
        .map(|(group, weight)| format!("{group} {}%", percent(weight)));
    shares.collect::<Vec<_>>().join(", ")
}
