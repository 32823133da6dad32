//! Records the certificate expiry of clients that only connect to run a command.
//!
//! The record is replicated, because a job may use another replica once it has renewed, and may not
//! connect again until it's needed for a rollback.

use std::sync::Arc;
use std::time::Duration;

use tracing::debug;
use trimtab_registry::cluster_changes::CertificateExpiry;
use trimtab_registry::command::{Command, RecordCertificate};
use trimtab_registry::state::Registry;
use trimtab_registry::text::Identity;
use trimtab_registry::timestamp::Timestamp;
use trimtab_tls::Certificate;

use crate::operations::Operations;
use crate::tasks::ticks;
use crate::wall_clock;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Certificates with a shorter lifetime are issued for one job, and are meant to expire.
const LIFETIME_MIN: Duration = Duration::from_secs(7 * 86_400);

/// Records new certificates until canceled.
pub(super) async fn run(operations: Arc<Operations>) {
    let raft = &operations.cluster.raft;
    let mut ticks = ticks(CHECK_INTERVAL);
    loop {
        ticks.tick().await;

        for certificate in operations.net.connections.take_command_certificates() {
            let Some(record) = new_record(&raft.registry(), &certificate, wall_clock::now()) else {
                continue;
            };
            // The client's next connection tries again.
            if let Err(error) = raft.propose(Command::RecordCertificate(record)).await {
                debug!(identity = %certificate.identity, %error, "failed to record a certificate");
            }
        }
    }
}

/// Returns the command that records `certificate`, or `None` if it tells us nothing new.
fn new_record(
    registry: &Registry,
    certificate: &Certificate,
    now: Timestamp,
) -> Option<RecordCertificate> {
    let identity = Identity::parse(certificate.identity.as_str()).ok()?;
    let recorded = registry.certificate(&identity);

    if certificate.lifetime() < LIFETIME_MIN.as_secs() {
        // The job has switched to short-lived certificates instead of renewing its old one.
        let is_replaced = recorded.is_some_and(|recorded| recorded.renewal_due <= now);
        return is_replaced.then_some(RecordCertificate {
            identity,
            expiry: None,
        });
    }

    let expiry = CertificateExpiry {
        issued_at: Timestamp::from_secs(certificate.issued_at),
        renewal_due: Timestamp::from_secs(certificate.renewal_due()),
        expires_at: Timestamp::from_secs(certificate.not_after),
    };
    let is_newer = recorded.is_none_or(|recorded| recorded.issued_at < expiry.issued_at);
    is_newer.then_some(RecordCertificate {
        identity,
        expiry: Some(expiry),
    })
}
