//! Random weights, policies and capacities for deploy scripts.

use trimtab_registry::group::GroupState;
use trimtab_registry::name::GroupName;
use trimtab_registry::policy::{
    Balancing, Count, FallbackPolicy, OutlierPolicy, RoutePolicy, Span,
};
use trimtab_registry::route::{WHOLE, Weights};

use crate::packet::RouteRead;
use crate::rng::SimRng;

/// Returns random weights for up to three of the groups in `read`.
pub(crate) fn weights(read: &RouteRead, rng: &mut SimRng) -> Weights {
    let usable = |(_, state): &&(GroupName, GroupState)| *state != GroupState::Retiring;
    let groups: Vec<&GroupName> = (read.groups.iter().filter(usable))
        .map(|(name, _)| name)
        .collect();
    let first = groups[rng.index(groups.len())].clone();
    let second = groups[rng.index(groups.len())].clone();
    if first == second {
        return Weights::single(first);
    }
    let share = rng.between(1, u64::from(WHOLE) - 2) as u32;
    let third = groups[rng.index(groups.len())].clone();
    if third == first || third == second {
        return Weights::new([(first, share), (second, WHOLE - share)]).expect("sum is 100%");
    }
    let rest = rng.between(1, u64::from(WHOLE - share) - 1) as u32;
    let all = [
        (first, share),
        (second, rest),
        (third, WHOLE - share - rest),
    ];
    Weights::new(all).expect("sum is 100%")
}

/// Returns a random policy, with durations short enough to elapse many times in a run.
pub(crate) fn policy(rng: &mut SimRng) -> RoutePolicy {
    let balancings = [
        Balancing::LeastLoaded,
        Balancing::RoundRobin,
        Balancing::ConsistentHash,
    ];
    let fallbacks = [
        FallbackPolicy::None,
        FallbackPolicy::Standby,
        FallbackPolicy::Dark,
        FallbackPolicy::Dark,
    ];
    let subset = if rng.per_mille(350) {
        rng.between(1, 4) as u32
    } else {
        0
    };
    RoutePolicy {
        fallback: fallbacks[rng.index(fallbacks.len())],
        balancing: balancings[rng.index(balancings.len())],
        prefer_zone: rng.per_mille(500),
        subset_size: Count::new("subset", subset).expect("in range"),
        slow_start: Span::default(),
        outliers: outliers(rng),
    }
}

fn outliers(rng: &mut SimRng) -> OutlierPolicy {
    let percent = [1, 10, 35, 50, 100][rng.index(5)];
    let failures = rng.between(1, 5) as u32;
    let base = rng.between(200, 5_000);
    OutlierPolicy {
        disabled: rng.per_mille(150),
        consecutive_failures: Count::new("failures", failures).expect("in range"),
        max_ejected_percent: Count::new("percent", percent).expect("in range"),
        base_ejection: Span::from_millis("ejection", base).expect("in range"),
    }
}
