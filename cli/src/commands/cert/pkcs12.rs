//! Exports a certificate as a PKCS #12 keystore and truststore for Java.

use std::io;
use std::path::Path;

use p12_keystore::{Certificate, KeyStore, KeyStoreEntry, PrivateKey, PrivateKeyChain};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use tower::BoxError;
use trimtab_tls::issue::{IssuedCertificate, replace_files};

pub(super) const KEY_STORE: &str = "keystore.p12";
const TRUST_STORE: &str = "truststore.p12";

/// Java's conventional store password. The key is protected only by file permissions.
const PASSWORD: &str = "changeit";

pub(super) fn write(issued: &IssuedCertificate, directory: &Path) -> io::Result<()> {
    let key_store = encode_key_store(issued).map_err(io::Error::other)?;
    let trust_store =
        encode_trust_store(&issued.trusted_in(directory)).map_err(io::Error::other)?;
    replace_files(
        directory,
        &[(TRUST_STORE, &trust_store), (KEY_STORE, &key_store)],
    )
}

fn encode_key_store(issued: &IssuedCertificate) -> Result<Vec<u8>, BoxError> {
    let [_ca, (_, key_pem), (_, chain_pem)] = issued.files();
    let key_der = PrivatePkcs8KeyDer::from_pem_slice(key_pem.as_bytes())?;
    let key = PrivateKey::from_der(key_der.secret_pkcs8_der())?;
    let chain = PrivateKeyChain::new("trimtab", key, parse_certificates(chain_pem)?);

    let mut store = KeyStore::new();
    store.add_entry("trimtab", KeyStoreEntry::PrivateKeyChain(chain));
    Ok(store.writer(PASSWORD).write()?)
}

fn encode_trust_store(ca_pem: &str) -> Result<Vec<u8>, BoxError> {
    let mut store = KeyStore::new();
    for (index, ca) in parse_certificates(ca_pem)?.into_iter().enumerate() {
        let alias = format!("trimtab-ca-{index}");
        store.add_entry(&alias, KeyStoreEntry::Certificate(ca));
    }
    Ok(store.writer(PASSWORD).write()?)
}

fn parse_certificates(pem: &str) -> Result<Vec<Certificate>, BoxError> {
    CertificateDer::pem_slice_iter(pem.as_bytes())
        .map(|der| Ok(Certificate::from_der(&der?)?))
        .collect()
}
