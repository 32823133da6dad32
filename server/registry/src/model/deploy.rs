//! The deploy record: which release a service deployed last, and where a rollback sends traffic.
//!
//! `docs/reference/deploys.md` lists the rules that are built on it.

use crate::model::name::GroupName;
use crate::model::revision::Revision;
use crate::model::route::Weights;
use crate::model::timestamp::Timestamp;

pub use crate::model::driver::Driver;

/// A service's latest deploy.
///
/// The record stays until the next deploy overwrites it or its release is removed, even after a
/// pass or a rollback. That's what makes a repeated rollback harmless.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Deploy {
    /// The deployed release.
    pub release: GroupName,
    /// The other releases' weights before the deploy, or since an operator last rebalanced them.
    /// Some of these releases may no longer be available.
    pub(crate) previous: Option<Weights>,
    /// The bucket order that goes with `previous`.
    pub(crate) bucket_order: Vec<GroupName>,
    /// The revision at which the deploy started.
    pub(crate) started: Revision,
    /// When the deploy started.
    pub(crate) started_at: Timestamp,
    /// Whether the release is a canary that the next deploy rolls back.
    pub(crate) is_replaceable: bool,
    /// Stored here because finished bakes and rollouts are eventually dropped.
    pub analysis: Analysis,
    /// The route revision that the latest return replaced, if there has been one since the deploy.
    pub(crate) returned_from: Option<Revision>,
    /// See [`Service::driver`](crate::service::Service::driver).
    pub(crate) driver: Option<Driver>,
}

/// What canary analysis has concluded about a deploy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Analysis {
    /// No bake or rollout has started since the release's share was last raised.
    NotStarted,
    /// A bake or rollout is running, paused or held.
    Live,
    /// The release passed.
    Passed,
    /// The release was accepted without a verdict, by an operator or for lack of traffic.
    Skipped,
    /// The latest bake or rollout was rolled back or taken over.
    Stopped,
}

/// The part of a [`Deploy`] that instances keep in case the registry loses its data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KnownDeploy {
    /// The deployed release.
    pub release: GroupName,
    /// The weights that a rollback restores, or `None` if none of those releases is left.
    pub previous: Option<Weights>,
}

impl Deploy {
    /// Returns whether a bake or rollout has started but hasn't accepted the release.
    pub fn awaits_verdict(&self) -> bool {
        matches!(self.analysis, Analysis::Live | Analysis::Stopped)
    }
}
