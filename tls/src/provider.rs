//! The rustls crypto provider used for all connections.

#![allow(
    deprecated,
    reason = "rustls deprecates `ring`, but applications can still opt in to it"
)]

use std::sync::{Arc, LazyLock};

use rustls::crypto::CryptoProvider;
#[cfg(feature = "aws-lc-rs")]
use rustls::crypto::aws_lc_rs::default_provider;
#[cfg(not(feature = "aws-lc-rs"))]
use rustls::crypto::ring::default_provider;
use rustls::{CipherSuite, SupportedCipherSuite};

/// The crypto provider. Always passed explicitly, since the application may install a different
/// default.
pub(crate) static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| {
    let mut provider = default_provider();
    // Prefer AES-128, which uses less CPU and has no known practical attacks.
    let is_slower =
        |suite: &SupportedCipherSuite| suite.suite() != CipherSuite::TLS13_AES_128_GCM_SHA256;
    provider.cipher_suites.sort_by_key(is_slower);
    Arc::new(provider)
});
