//! Tests for parsing certificate identities and validity periods.

#![allow(clippy::expect_used, reason = "a panic is a failed test")]

use rcgen::{CertificateParams, KeyPair, SanType, date_time_ymd};
use trimtab_tls::certificate::{Certificate, CertificateError};

/// Generates a certificate with these SANs and parses its identity.
fn identity(uris: &[&str], dns_names: &[&str]) -> Result<String, CertificateError> {
    let uris = uris
        .iter()
        .map(|uri| SanType::URI((*uri).try_into().expect("ASCII")));
    let dns_names = dns_names
        .iter()
        .map(|name| SanType::DnsName((*name).try_into().expect("ASCII")));
    let mut parameters = CertificateParams::default();
    parameters.subject_alt_names = uris.chain(dns_names).collect();
    let key = KeyPair::generate().expect("a key");
    let certificate = parameters.self_signed(&key).expect("a certificate");
    let parsed = Certificate::parse(certificate.der());
    parsed.map(|certificate| certificate.identity.to_string())
}

#[test]
fn uri_takes_precedence_over_dns_names() {
    let cart = "spiffe://corp/ns/shop/sa/cart";
    assert_eq!(identity(&[cart], &["cart.corp"]).as_deref(), Ok(cart));
    let several = identity(&[cart, "spiffe://corp/other"], &[]);
    assert_eq!(several, Err(CertificateError::MultipleUris));
}

#[test]
fn dns_names_are_normalized() {
    let names = ["web.corp", "Cart.corp", "cart.corp"];
    let expected = Ok("dns:cart.corp,web.corp".to_owned());
    assert_eq!(identity(&[], &names), expected);
}

/// A CA might verify DNS names but copy URIs from the signing request unchecked.
#[test]
fn uri_cannot_look_like_a_dns_name() {
    for uri in [
        "dns:ann.people.corp",
        "DNS:ann.people.corp",
        "dns://ann.people.corp",
        "urn:ann",
        "spiffe://corp/x\u{1b}[2J",
    ] {
        let rejected = identity(&[uri], &["cart.corp"]).expect_err(uri);
        assert_eq!(rejected, CertificateError::InvalidUri, "{uri}");
    }
}

/// X.509 encodes dates as UTCTime before 2050 and GeneralizedTime from then on. This also covers
/// serial numbers longer than RFC 5280's 20 bytes, which some CAs issue.
#[test]
fn parses_both_date_formats() {
    let mut parameters = CertificateParams::new(["cart.corp".to_owned()]).expect("a name");
    parameters.not_before = date_time_ymd(2000, 1, 1);
    parameters.not_after = date_time_ymd(2100, 1, 1);
    parameters.serial_number = Some(vec![1; 32].into());
    let key = KeyPair::generate().expect("a key");
    let certificate = parameters.self_signed(&key).expect("a certificate");
    let parsed = Certificate::parse(certificate.der()).expect("valid");
    assert_eq!(parsed.not_before, 946_684_800);
    assert_eq!(parsed.not_after, 4_102_444_800);
}
