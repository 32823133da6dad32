//! The id, name and zone of a calling process.

use std::sync::Arc;

use crate::error::Error;

/// Limits of the protocol.
const ID_LENGTH_MAX: usize = 253;
const NAME_BYTES_MAX: usize = 128;

/// Identity and settings of a calling process.
#[derive(Debug, Clone)]
pub struct CallerInfo {
    /// The id of the caller: 1 to 253 characters of `[A-Za-z0-9._-]`, unique among all processes.
    /// It decides the subset of endpoints.
    pub id: Arc<str>,
    /// A random number. The registry does not show it, so no other process can acknowledge a route
    /// for this caller.
    pub secret: u64,
    /// A name for people, at most 128 bytes.
    pub name: String,
    /// The caller's own release: `SERVICE`, `SERVICE/GROUP`, or empty.
    pub part_of: String,
    /// The zone of the caller. Empty if it is not known.
    pub zone: Arc<str>,
    /// The maximum number of instances of a service to connect to, even if its policy allows more.
    /// A process may open only some files. Each group has at least one.
    pub connections_max: usize,
    /// Whether calls are also counted for each instance.
    pub instance_metrics: bool,
    /// Whether the samples for a rollout include the start of each body.
    pub reads_bodies: bool,
}

impl CallerInfo {
    /// Checks the limits of the protocol.
    ///
    /// # Errors
    /// [`Error::Invalid`]: the id or the name is not valid.
    pub fn validate(&self) -> Result<(), Error> {
        let id = self.id.as_bytes();
        let is_allowed = |byte: &u8| byte.is_ascii_alphanumeric() || b"._-".contains(byte);
        if id.is_empty() || id.len() > ID_LENGTH_MAX || !id.iter().all(is_allowed) {
            return Err(Error::Invalid(format!(
                "caller id {:?} must be 1 to {ID_LENGTH_MAX} of [A-Za-z0-9._-]",
                self.id
            )));
        }

        if self.name.len() > NAME_BYTES_MAX {
            return Err(Error::Invalid(format!(
                "name {:?} has {} bytes, at most {NAME_BYTES_MAX} are allowed",
                self.name,
                self.name.len()
            )));
        }

        Ok(())
    }
}
