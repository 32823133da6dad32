//! TLS for connections to replicas, to instances, and from callers.

use std::collections::HashSet;
use std::future::pending;
use std::io;
use std::path::Path;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::either::Either;
pub(crate) use trimtab_tls::Credentials;
pub(crate) use trimtab_tls::accept::ServerStream;
use trimtab_tls::accept::{AcceptOptions, client_chain};
use trimtab_tls::certificate::CertificateChain;
pub(crate) use trimtab_tls::connect::{ClientStream, error_text};
use trimtab_tls::credentials::GRACE_MAX;
use trimtab_tls::roles::TRUST_DOMAIN;
use trimtab_tls::{Expected, Identity, RoleMapping, connect};

pub(crate) use self::instances::{HandshakeError, InstanceTls};
use crate::error::Error;
use crate::tls::shared::{Accepted, ConnectError};

mod instances;

/// How often the certificate of an open connection is checked again.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Reads the certificate, the key and the CAs in a directory.
pub(crate) fn load(directory: &Path) -> Result<Credentials, Error> {
    Credentials::load(directory, GRACE_MAX).map_err(Error::invalid)
}

/// Checks that callers accept this certificate as that of a server.
pub(crate) fn check_can_serve(credentials: &Credentials) -> Result<(), Error> {
    credentials
        .current_for_server()
        .check_server_auth(credentials.directory())
        .map_err(Error::invalid)
}

/// The identity of a service in this process's trust domain.
pub(crate) fn service_identity(credentials: &Credentials, service: &str) -> String {
    let own = credentials.current();
    let domain = own.identity().trust_domain().unwrap_or(TRUST_DOMAIN);
    format!("spiffe://{domain}/service/{service}")
}

/// Refuses peers with these identities from now on, and no others.
pub(crate) fn set_revoked(credentials: &Credentials, identities: &[String]) {
    credentials.set_revoked(identities.iter().map(|name| name.as_str().into()).collect());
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

    // Only replicas have mappings of roles, and an empty list of them is always valid.
    let roles = RoleMapping::new(credentials.current().identity(), &[]).unwrap_or_default();
    let expected = Expected::Replica { roles, id: None };

    match connect::connect(stream, host, credentials, expected).await {
        Ok(stream) => Ok(Either::Left(stream)),
        Err(connect::ConnectError::Io(error)) => Err(ConnectError::Io(error)),
        Err(error) => Err(ConnectError::Untrusted(error.to_string())),
    }
}

/// Wraps a connection to an instance that serves no TLS.
pub(crate) fn plaintext(stream: TcpStream) -> ServerStream {
    Either::Right(stream)
}

/// The socket of a connection from a caller.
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
    // Subscribed before the handshake, so that no revocation is missed.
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

/// Returns when the caller could not connect again. A certificate can be revoked, expire, or lose
/// its CA while the connection is open.
async fn wait_until_rejected(
    chain: Option<CertificateChain>,
    credentials: Credentials,
    mut revoked: watch::Receiver<HashSet<Identity>>,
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
