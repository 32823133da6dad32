//! TLS for connections to replicas, to instances, and from callers.

use std::future::pending;
use std::io;
use std::path::Path;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::either::Either;
use trimtab_proto::v1::RevokedIdentities;
pub(crate) use trimtab_tls::Credentials;
pub(crate) use trimtab_tls::accept::ServerStream;
use trimtab_tls::accept::{AcceptOptions, client_chain};
use trimtab_tls::certificate::CertificateChain;
pub(crate) use trimtab_tls::connect::{ClientStream, error_text};
use trimtab_tls::credentials::GRACE_MAX;
use trimtab_tls::roles::TRUST_DOMAIN;
use trimtab_tls::{Expected, Revocations, RoleMapping, connect};

pub(crate) use self::instances::{HandshakeError, InstanceTls};
use crate::error::Error;
use crate::tls::shared::{Accepted, ConnectError};

mod instances;

/// How often to revalidate the peer's certificate on an open connection.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Loads the certificate, key and CA bundle from a directory.
pub(crate) fn load(directory: &Path) -> Result<Credentials, Error> {
    Credentials::load(directory, GRACE_MAX).map_err(Error::invalid)
}

/// Checks that the certificate is valid for server authentication.
pub(crate) fn check_can_serve(credentials: &Credentials) -> Result<(), Error> {
    credentials
        .current_for_server()
        .check_server_auth(credentials.directory())
        .map_err(Error::invalid)
}

/// Returns a service's SPIFFE ID in this process's trust domain.
pub(crate) fn service_identity(credentials: &Credentials, service: &str) -> String {
    let certificate = credentials.current();
    let domain = certificate
        .identity()
        .trust_domain()
        .unwrap_or(TRUST_DOMAIN);
    format!("spiffe://{domain}/service/{service}")
}

/// Replaces the list of revoked peer identities.
pub(crate) fn set_revoked(credentials: &Credentials, revoked: &RevokedIdentities) {
    let identities = revoked.identities.iter();
    let cutoffs = revoked.issued_before.iter();
    credentials.set_revoked(Revocations {
        identities: identities.map(|name| name.as_str().into()).collect(),
        issued_before: cutoffs
            .map(|(name, at)| (name.as_str().into(), *at))
            .collect(),
    });
}

/// Starts TLS on a connection to a replica, if this process has a certificate.
pub(crate) async fn connect_to_replica(
    stream: TcpStream,
    host: &str,
    credentials: Option<&Credentials>,
) -> Result<ClientStream, ConnectError> {
    let Some(credentials) = credentials else {
        return Ok(Either::Right(stream));
    };

    // Clients have no role mappings, and an empty list is always valid.
    let roles = RoleMapping::new(credentials.current().identity(), &[]).unwrap_or_default();
    let expected = Expected::Replica { roles, id: None };

    match connect::connect(stream, host, credentials, expected).await {
        Ok(stream) => Ok(Either::Left(stream)),
        Err(connect::ConnectError::Io(error)) => Err(ConnectError::Io(error)),
        Err(error) => Err(ConnectError::Untrusted(error.to_string())),
    }
}

/// Wraps a connection accepted by a plaintext instance.
pub(crate) fn plaintext(stream: TcpStream) -> ServerStream {
    Either::Right(stream)
}

/// Returns an incoming connection's underlying socket.
pub(crate) fn socket(stream: &ServerStream) -> &TcpStream {
    match stream {
        Either::Left(tls) => tls.get_ref().0.get_ref(),
        Either::Right(socket) => socket,
    }
}

/// Completes the handshake with a caller.
pub(crate) async fn accept(
    stream: TcpStream,
    credentials: Credentials,
    allow_plaintext: bool,
) -> io::Result<Accepted<ServerStream, impl Future<Output = ()>>> {
    // Subscribe before the handshake, so that no revocation is missed.
    let revoked = credentials.revoked();

    let options = AcceptOptions {
        protocols: &["h2", "http/1.1"],
        allow_anonymous: false,
        allow_plaintext,
    };
    let (stream, certificate) = trimtab_tls::accept::accept(stream, &credentials, options).await?;

    Ok(Accepted {
        identity: certificate.map(|certificate| certificate.identity.as_str().into()),
        rejected: wait_until_rejected(client_chain(&stream), credentials, revoked),
        stream,
    })
}

/// Waits until the caller's certificate is no longer valid, because it was revoked, it expired or
/// its CA was removed.
async fn wait_until_rejected(
    chain: Option<CertificateChain>,
    credentials: Credentials,
    mut revoked: watch::Receiver<Revocations>,
) {
    let Some(chain) = chain else {
        return pending().await;
    };

    loop {
        tokio::select! {
            Ok(()) = revoked.changed() => {}
            () = sleep(CHECK_INTERVAL) => {}
        }
        if !credentials.current().accepts(&chain) {
            return;
        }
    }
}
