//! Fuzzes certificate parsing, which any client can reach before signature verification.

use trimtab_tls::Certificate;
use trimtab_tls::credentials::GRACE_MAX;

use crate::Target;

/// Parses a certificate and checks its date arithmetic.
pub const TARGET: Target = Target {
    name: "certificate",
    run,
    seeds: || vec![include_bytes!("certificate.der").to_vec()],
};

fn run(input: &[u8]) -> Option<()> {
    let certificate = Certificate::parse(&input.into()).ok()?;
    let validity = certificate.not_before..=certificate.not_after;
    assert!(validity.contains(&certificate.renewal_due()));
    assert!(certificate.grace_expires_at(GRACE_MAX) >= certificate.not_after);
    // The identity is written to logs and terminals.
    assert!(!certificate.identity.as_str().contains(char::is_control));
    Some(())
}
