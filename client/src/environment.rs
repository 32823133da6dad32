//! Environment variables read by this crate. Empty values are treated as unset.

use std::env::{self, VarError};

use crate::error::Error;

pub(crate) const ENDPOINTS: &str = "TRIMTAB_ENDPOINTS";
pub(crate) const TLS: &str = "TRIMTAB_TLS";
pub(crate) const SERVICE: &str = "TRIMTAB_SERVICE";
pub(crate) const GROUP: &str = "TRIMTAB_GROUP";
pub(crate) const HOST: &str = "TRIMTAB_HOST";
pub(crate) const ZONE: &str = "TRIMTAB_ZONE";
pub(crate) const REGISTER: &str = "TRIMTAB_REGISTER";
pub(crate) const SERVES_TLS: &str = "TRIMTAB_SERVES_TLS";
pub(crate) const STATIC_ADDRESSES: &str = "TRIMTAB_STATIC_ADDRESSES";

/// Returns `explicit` if set, falling back to parsing the environment variable `name`.
pub(crate) fn setting<T>(explicit: Option<T>, name: &str) -> Result<Option<T>, Error>
where
    T: std::str::FromStr<Err: std::fmt::Display>,
{
    if explicit.is_some() {
        return Ok(explicit);
    }

    let text = match env::var(name) {
        Ok(text) if !text.is_empty() => text,
        Ok(_) | Err(VarError::NotPresent) => return Ok(None),
        Err(error) => return Err(Error::invalid(format!("{name}: {error}"))),
    };
    match text.parse() {
        Ok(value) => Ok(Some(value)),
        Err(error) => Err(Error::invalid(format!("{name}={text}: {error}"))),
    }
}
