//! Endpoint selection for first attempts, retries and hedges.

use std::sync::Arc;
use std::time::Instant;

use rand::Rng;

use crate::balance::endpoint::{Endpoint, PickContext};
use crate::balance::picker::Picker;
use crate::sticky::Affinity;

/// The largest traffic share at which a group hands its repeatedly failing requests to other
/// groups.
///
/// Once a request has failed on two endpoints, retrying it in another group lets it survive a bad
/// canary early in a rollout. Groups above this share don't do that, because their retries could
/// overload a small group.
const FAILOVER_SHARE_MAX: f64 = 0.5;

/// The group that a request is assigned to while it waits for an endpoint.
#[derive(Debug)]
pub enum GroupChoice {
    /// Round robin selected this group, but none of its endpoints was available.
    Turn(Arc<str>),
    /// An earlier attempt failed. Retries don't advance the round robin between groups.
    Retry {
        /// The group that handled the previous attempt.
        group: Arc<str>,
        /// Whether the request has failed on at least two endpoints.
        failed_twice: bool,
    },
}

/// Picks an available endpoint for a request's next attempt.
///
/// `choice` starts out as `None`, and `tried` lists the endpoints used by earlier attempts. If no
/// endpoint is available, this returns `None` and saves the selected group in `choice` for the next
/// call.
pub fn pick<'a, C>(
    picker: &'a Picker<Arc<Endpoint<C>>>,
    choice: &mut Option<GroupChoice>,
    tried: &[Arc<Endpoint<C>>],
    affinity: &Affinity,
    now: Instant,
    rng: &mut impl Rng,
) -> Option<(&'a Arc<Endpoint<C>>, PickContext)> {
    let bucket = affinity.bucket();
    let context = |endpoint: &Endpoint<C>| PickContext {
        revision: picker.revision(),
        started: now,
        bucket,
        follows_weights: tried
            .first()
            .is_none_or(|first| first.group == endpoint.group),
        is_hashed: affinity.key.is_some() && picker.hashes_keys(),
    };

    if let Some(GroupChoice::Retry {
        group,
        failed_twice,
    }) = choice
    {
        let preferred_group = match bucket {
            Some(bucket) => picker.group_for_bucket(bucket),
            None => picker.position(group),
        };
        let switch_group = *failed_twice
            && preferred_group
                .is_some_and(|preferred_group| picker.share(preferred_group) <= FAILOVER_SHARE_MAX);
        let endpoint = pick_for_retry(
            picker,
            preferred_group,
            switch_group,
            tried,
            affinity,
            now,
            rng,
        )?;
        return Some((endpoint, context(endpoint)));
    }

    let group = match (bucket, choice.take()) {
        (Some(bucket), _) => picker.group_for_bucket(bucket)?,
        (None, Some(GroupChoice::Turn(group))) => {
            picker.position(&group).or_else(|| picker.next_group())?
        }
        _ => picker.next_group()?,
    };

    let endpoint = picker.pick(group, affinity.key.as_ref(), |_| true, now, rng);
    // If the request has to wait, pin it to this group. Choosing a group again on every wakeup
    // would shift a busy group's traffic to the other groups.
    if endpoint.is_none() {
        *choice = picker.group_name(group).cloned().map(GroupChoice::Turn);
    }
    endpoint.map(|endpoint| (endpoint, context(endpoint)))
}

/// Picks an endpoint for a retry, using the first of these that is available:
///
/// 1. An untried endpoint in `preferred_group`, unless `switch_group` is set.
/// 2. An untried endpoint in another group.
/// 3. An untried endpoint in `preferred_group`.
/// 4. An endpoint that was already tried.
fn pick_for_retry<'a, C>(
    picker: &'a Picker<Arc<Endpoint<C>>>,
    preferred_group: Option<usize>,
    switch_group: bool,
    tried: &[Arc<Endpoint<C>>],
    affinity: &Affinity,
    now: Instant,
    rng: &mut impl Rng,
) -> Option<&'a Arc<Endpoint<C>>> {
    let key = affinity.key.as_ref();
    let is_untried = |endpoint: &Arc<Endpoint<C>>| {
        !tried
            .iter()
            .any(|other| Arc::ptr_eq(&other.connection, &endpoint.connection))
    };

    let first_choice = if switch_group { None } else { preferred_group };
    first_choice
        .and_then(|preferred_group| {
            picker.pick_for_retry(preferred_group, key, is_untried, now, rng)
        })
        .or_else(|| picker.pick_other_group(preferred_group, key, is_untried, now, rng))
        .or_else(|| picker.pick_for_retry(preferred_group?, key, is_untried, now, rng))
        .or_else(|| picker.pick_other_group(None, key, |_| true, now, rng))
}

#[cfg(test)]
mod tests;
