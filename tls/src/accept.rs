//! Accepts a connection over TLS, or without TLS while a cluster moves to it.

use std::io;
use std::sync::Arc;

use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest, copy, sink};
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::either::Either;

use crate::Identity;
use crate::certificate::{Certificate, CertificateChain};
use crate::credentials::Credentials;
use crate::limited_socket::LimitedSocket;
use crate::path::Usage;

/// A connection with TLS, or without.
pub type ServerStream = Either<TlsStream<LimitedSocket>, TcpStream>;

/// First byte of a TLS handshake.
const HANDSHAKE: u8 = 0x16;

/// The maximum number of bytes that are read and discarded from a refused client without TLS.
const REJECTED_READ_MAX: u64 = 64 * 1024;

/// An HTTP/2 GOAWAY frame, after empty SETTINGS. Its text appears in the errors of gRPC clients.
const TLS_REQUIRED_RESPONSE: &[u8] = b"\0\0\0\x04\0\0\0\0\0\
    \0\0\x2c\x07\0\0\0\0\0\0\0\0\0\0\0\0\x0c\
    this port needs TLS: set TRIMTAB_TLS";

/// How a port accepts connections.
#[derive(Clone, Copy, Debug)]
pub struct AcceptOptions {
    /// The protocols for ALPN, the preferred one first: `h2` and `http/1.1`.
    pub protocols: &'static [&'static str],
    /// Whether clients without a certificate are accepted.
    pub allow_anonymous: bool,
    /// Whether connections without TLS are accepted.
    pub allow_plaintext: bool,
}

/// A client whose certificate was valid, but has expired or was revoked. An [`io::Error`] of
/// [`accept`] contains it. The client has proven that it has the key.
#[derive(Debug, thiserror::Error)]
#[error("{error}")]
pub struct RejectedClient {
    pub identity: Identity,
    error: io::Error,
}

/// The certificates that the client has sent. Returns `None` without TLS, or if it has sent none.
pub fn client_chain(stream: &ServerStream) -> Option<CertificateChain> {
    let Either::Left(stream) = stream else {
        return None;
    };
    let sent = stream.get_ref().1.peer_certificates()?;
    let owned = sent
        .iter()
        .map(|certificate| certificate.clone().into_owned());
    Some(CertificateChain(owned.collect()))
}

/// Waits for the first byte of the client, and completes the handshake if it is one. Returns the
/// certificate of the client. The caller sets the time limit.
///
/// # Errors
/// The connection failed, or the client was refused: see [`RejectedClient`].
pub async fn accept(
    mut stream: TcpStream,
    credentials: &Credentials,
    options: AcceptOptions,
) -> io::Result<(ServerStream, Option<Certificate>)> {
    let mut first = [0];
    if stream.peek(&mut first).await? == 0 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }

    if first[0] != HANDSHAKE {
        if options.allow_plaintext {
            return Ok((Either::Right(stream), None));
        }

        stream.write_all(TLS_REQUIRED_RESPONSE).await?;
        stream.shutdown().await?;
        // Unread bytes would reset the connection, and the client would not see the reason.
        copy(&mut stream.take(REJECTED_READ_MAX), &mut sink()).await?;
        return Err(io::Error::other("the client does not use TLS"));
    }

    // In an overloaded server, clients give up while they wait in the accept queue. Handshakes with
    // them would take all CPU time, and the next clients would give up too.
    if stream.ready(Interest::READABLE).await?.is_read_closed() {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }

    let loaded = credentials.current_for_server();
    let rejected_identity = Arc::default();
    let config = loaded.server_config(
        options.protocols,
        options.allow_anonymous,
        &rejected_identity,
    );
    let config = Arc::new(config.map_err(io::Error::other)?);

    let accepted = TlsAcceptor::from(config)
        .accept(LimitedSocket::new(stream))
        .await;
    let mut stream = accepted.map_err(|error| match rejected_identity.get().cloned() {
        Some(identity) => io::Error::other(RejectedClient { identity, error }),
        None => error,
    })?;
    stream.get_mut().0.end_handshake();

    let certificate = match stream.get_ref().1.peer_certificates() {
        Some(chain) => Some(loaded.peer_certificate(chain, Usage::Client)?),
        None => None,
    };
    Ok((Either::Left(stream), certificate))
}
