//! The cryptography of all connections.

#![allow(
    deprecated,
    reason = "rustls advises against `ring`, but the program has chosen it"
)]

use std::sync::{Arc, LazyLock};

use rustls::crypto::CryptoProvider;
#[cfg(feature = "aws-lc-rs")]
use rustls::crypto::aws_lc_rs::default_provider;
#[cfg(not(feature = "aws-lc-rs"))]
use rustls::crypto::ring::default_provider;
use rustls::{CipherSuite, SupportedCipherSuite};

/// The provider of this crate. It is passed to rustls each time, because the program may have
/// installed another default provider.
pub(crate) static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| {
    let mut provider = default_provider();
    // The first cipher suite is the preferred one. AES-128 is moved there, because it takes less
    // CPU time, and no known attack breaks it.
    let is_slower =
        |suite: &SupportedCipherSuite| suite.suite() != CipherSuite::TLS13_AES_128_GCM_SHA256;
    provider.cipher_suites.sort_by_key(is_slower);
    Arc::new(provider)
});
