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
    let [key_store, trust_store] = encode(issued, directory).map_err(io::Error::other)?;
    replace_files(
        directory,
        &[(TRUST_STORE, &trust_store), (KEY_STORE, &key_store)],
    )
}

fn encode(issued: &IssuedCertificate, directory: &Path) -> Result<[Vec<u8>; 2], BoxError> {
    let [_, (_, key), (_, chain)] = issued.files();

    let mut key_store = KeyStore::new();
    let key = PrivateKey::from_der(
        PrivatePkcs8KeyDer::from_pem_slice(key.as_bytes())?.secret_pkcs8_der(),
    )?;
    key_store.add_entry(
        "trimtab",
        KeyStoreEntry::PrivateKeyChain(PrivateKeyChain::new(
            "trimtab",
            key,
            parse_certificates(chain)?,
        )),
    );

    let mut trust_store = KeyStore::new();
    for (index, ca) in parse_certificates(&issued.trusted_in(directory))?
        .into_iter()
        .enumerate()
    {
        trust_store.add_entry(
            &format!("trimtab-ca-{index}"),
            KeyStoreEntry::Certificate(ca),
        );
    }

    Ok([
        key_store.writer(PASSWORD).write()?,
        trust_store.writer(PASSWORD).write()?,
    ])
}

fn parse_certificates(pem: &str) -> Result<Vec<Certificate>, BoxError> {
    CertificateDer::pem_slice_iter(pem.as_bytes())
        .map(|der| Ok(Certificate::from_der(&der?)?))
        .collect()
}
