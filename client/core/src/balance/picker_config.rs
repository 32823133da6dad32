//! Settings for building a picker.

use std::sync::Arc;

use crate::policy::{Balancing, FallbackPolicy};

/// The route's policy, as it applies to this caller.
#[derive(Debug)]
pub(crate) struct PickerConfig<'a> {
    pub(crate) fallback: FallbackPolicy,
    pub(crate) balancing: Balancing,
    /// The caller's zone, if zone-aware routing is enabled.
    pub(crate) zone: Option<&'a str>,
    /// See [`crate::view::View::bucket_order`].
    pub(crate) bucket_order: &'a [Arc<str>],
}
