//! The settings with which a picker and its groups are built.

use std::sync::Arc;

use crate::policy::{Balancing, FallbackPolicy};

/// The route's policy, as it applies to this caller.
#[derive(Debug)]
pub(crate) struct PickerConfig<'a> {
    pub(crate) fallback: FallbackPolicy,
    pub(crate) balancing: Balancing,
    /// The caller's zone, if endpoints there are preferred.
    pub(crate) zone: Option<&'a str>,
    /// See [`crate::view::View::bucket_order`].
    pub(crate) bucket_order: &'a [Arc<str>],
}
