//! A caller's identity and settings.

use std::sync::Arc;

use crate::error::Error;

/// Length limits imposed by the protocol.
const ID_LENGTH_MAX: usize = 253;
const NAME_BYTES_MAX: usize = 128;

/// Identity and settings of a calling process.
#[derive(Debug, Clone)]
pub struct CallerInfo {
    /// A globally unique caller ID of 1 to 253 characters from `[A-Za-z0-9._-]`. Also seeds subset
    /// selection.
    pub id: Arc<str>,
    /// A random value that prevents other processes from sending acks on this caller's behalf. The
    /// registry never reveals it.
    pub secret: u64,
    /// A human-readable name of at most 128 bytes.
    pub name: String,
    /// The caller's own release: `SERVICE`, `SERVICE/GROUP`, or empty.
    pub part_of: String,
    /// The caller's zone, or empty if unknown.
    pub zone: Arc<str>,
    /// Maximum instances to connect to per service, even if the policy allows more. This bounds
    /// file descriptor use. Every group still gets at least one connection.
    pub connections_max: usize,
    /// Whether to record per-instance request metrics.
    pub instance_metrics: bool,
    /// Whether response sampling during a rollout inspects the start of the body.
    pub reads_bodies: bool,
}

impl CallerInfo {
    /// Checks the ID and name against the protocol's limits.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Invalid`] if either is invalid.
    pub fn validate(&self) -> Result<(), Error> {
        let id = self.id.as_bytes();
        let is_allowed = |byte: &u8| byte.is_ascii_alphanumeric() || b"._-".contains(byte);
        if id.is_empty() || id.len() > ID_LENGTH_MAX || !id.iter().all(is_allowed) {
            return Err(Error::Invalid(format!(
                "invalid caller ID {:?}: must be 1 to {ID_LENGTH_MAX} characters from \
                 [A-Za-z0-9._-]",
                self.id
            )));
        }

        if self.name.len() > NAME_BYTES_MAX {
            return Err(Error::Invalid(format!(
                "caller name {:?} is too long: {} bytes (maximum {NAME_BYTES_MAX})",
                self.name,
                self.name.len()
            )));
        }

        Ok(())
    }
}
