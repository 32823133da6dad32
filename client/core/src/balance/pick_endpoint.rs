//! Picks the endpoint for one attempt of a call.

use std::sync::Arc;
use std::time::Instant;

use rand::Rng;

use crate::balance::endpoint::Endpoint;
use crate::balance::picker::Picker;
use crate::sticky::{Affinity, Bucket};

/// A call that failed at two endpoints of a group leaves the group if the group has at most this
/// share of the calls. So calls survive a bad release in its first stages, and the retries of a
/// large group do not overload a small group.
const FAILOVER_SHARE_MAX: f64 = 0.5;

/// The group of a call for which no endpoint is available yet.
#[derive(Debug)]
pub enum GroupChoice {
    /// The round robin selected the group, but no endpoint was available.
    Turn(Arc<str>),
    /// The call failed in the group. Retries do not take part in the round robin.
    Retry {
        /// The group of the last attempt.
        group: Arc<str>,
        /// Whether the call failed at two endpoints or more.
        failed_twice: bool,
    },
}

/// How an endpoint was picked.
#[derive(Debug, Clone, Copy)]
pub struct PickContext {
    /// The revision of the view that was used.
    pub revision: u64,
    /// When the call starts.
    pub started: Instant,
    /// The bucket of a sticky call.
    pub bucket: Option<Bucket>,
    /// False for a retry or hedge in another group than the first attempt. Such calls are the
    /// difficult calls of another release, so they must not count against this one.
    pub follows_weights: bool,
}

/// Picks an endpoint that is available now. If there is none, it stores the group for the next try
/// in `choice`.
///
/// `choice` is `None` for the first attempt of a call. `tried` has the endpoints of earlier
/// attempts.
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
    // The call keeps its group while it waits. With a new turn for each try, a busy group would
    // lose its share to the others.
    if endpoint.is_none() {
        *choice = picker.group_name(group).cloned().map(GroupChoice::Turn);
    }
    endpoint.map(|endpoint| (endpoint, context(endpoint)))
}

/// Picks the endpoint for a retry. `preferred_group` is the group of the call. The order of preference is: an
/// untried endpoint of `preferred_group` unless `switch_group` is set, an untried endpoint of another group, an
/// untried endpoint of `preferred_group`, and at last an endpoint that was tried before.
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
