//! How this crate identifies itself to instances and the registry.

use http::HeaderValue;

pub(crate) const AGENT: HeaderValue =
    HeaderValue::from_static(concat!("trimtab-client/", env!("CARGO_PKG_VERSION")));
