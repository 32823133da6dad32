//! Performs the TLS handshake and authenticates the client.

use std::net::SocketAddr;

use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_util::either::Either;
use tracing::debug;
use trimtab_tls::accept::{AcceptOptions, RejectedClient, ServerStream, accept, client_chain};

use crate::audit::{Audit, ClientRequest};
use crate::auth::access::Subject;
use crate::auth::client_connection::ClientConnection;
use crate::auth::tls_settings::{AnonymousPort, TlsSettings};
use crate::net::admission::limits::HANDSHAKE_TIMEOUT;
use crate::net::port::Port;

/// Returns the established stream and its client, or `None` if the handshake fails or times out.
pub(super) async fn handshake(
    socket: TcpStream,
    from: SocketAddr,
    port: Port,
    tls: &TlsSettings,
    audit: &Audit,
) -> Option<(ServerStream, ClientConnection)> {
    let port_allows_plaintext = match port {
        Port::Eureka { allows_plaintext } => allows_plaintext,
        Port::Main | Port::Xds | Port::Http => false,
    };
    let allows_anonymous = match port {
        Port::Main | Port::Eureka { .. } => false,
        Port::Xds => tls.allow_anonymous.contains(&AnonymousPort::Xds),
        Port::Http => tls.allow_anonymous.contains(&AnonymousPort::Http),
    };
    let options = AcceptOptions {
        protocols: match port {
            Port::Main | Port::Xds => &["h2"],
            Port::Http | Port::Eureka { .. } => &["http/1.1"],
        },
        // Probes never have a certificate.
        allow_anonymous: allows_anonymous || port == Port::Http,
        allow_plaintext: tls.allow_plaintext || port_allows_plaintext,
    };

    let accepted = timeout(HANDSHAKE_TIMEOUT, accept(socket, &tls.credentials, options));
    match accepted.await.ok()? {
        Ok((socket @ Either::Left(_), certificate)) => {
            let chain = client_chain(&socket);
            let mut client =
                ClientConnection::over_tls(from, certificate, chain, tls, audit.clone());
            if allows_anonymous && client.subject == Subject::Unauthenticated {
                client.subject = Subject::Anonymous;
            }
            Some((socket, client))
        }
        Ok((socket, _)) if tls.allow_plaintext => Some((socket, ClientConnection::plaintext(from))),
        Ok((socket, _)) => Some((
            socket,
            ClientConnection::eureka_plaintext(from, audit.clone()),
        )),
        Err(error) => {
            debug!(%from, %error, "TLS handshake failed");
            // Only write an audit record if the rejected client's identity is known.
            let rejected = error.get_ref()?.downcast_ref::<RejectedClient>()?;
            audit.log_request(|| ClientRequest {
                identity: rejected.identity.to_string(),
                is_denied: true,
                request: "connection".to_owned(),
                service: None,
                address: from,
            });
            None
        }
    }
}
