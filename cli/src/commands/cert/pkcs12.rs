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
    let [keys, trusted] = encode(issued, directory).map_err(io::Error::other)?;
    replace_files(directory, &[(TRUST_STORE, &trusted), (KEY_STORE, &keys)])
}

fn encode(issued: &IssuedCertificate, directory: &Path) -> Result<[Vec<u8>; 2], BoxError> {
    let [_, (_, key), (_, chain)] = issued.files();

    let mut keys = KeyStore::new();
    let key = PrivateKey::from_der(
        PrivatePkcs8KeyDer::from_pem_slice(key.as_bytes())?.secret_pkcs8_der(),
    )?;
    keys.add_entry(
        "trimtab",
        KeyStoreEntry::PrivateKeyChain(PrivateKeyChain::new("trimtab", key, certificates(chain)?)),
    );

    let mut trusted = KeyStore::new();
    for (index, ca) in certificates(&issued.trusted_in(directory))?
        .into_iter()
        .enumerate()
    {
        trusted.add_entry(
            &format!("trimtab-ca-{index}"),
            KeyStoreEntry::Certificate(ca),
        );
    }

    Ok([
        keys.writer(PASSWORD).write()?,
        trusted.writer(PASSWORD).write()?,
    ])
}

fn certificates(pem: &str) -> Result<Vec<Certificate>, BoxError> {
    CertificateDer::pem_slice_iter(pem.as_bytes())
        .map(|der| Ok(Certificate::from_der(&der?)?))
        .collect()
}
