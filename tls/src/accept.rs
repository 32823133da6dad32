//! Accepts TLS connections, and optionally plaintext ones while a cluster migrates to TLS.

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

/// An accepted TLS or plaintext connection.
pub type ServerStream = Either<TlsStream<LimitedSocket>, TcpStream>;

/// First byte of a TLS handshake.
const HANDSHAKE_RECORD_TYPE: u8 = 0x16;

/// Maximum number of bytes to drain from a rejected plaintext client.
const REJECTED_READ_MAX: u64 = 64 * 1024;

/// An empty HTTP/2 SETTINGS frame followed by a GOAWAY, whose text appears in gRPC client errors.
const TLS_REQUIRED_RESPONSE: &[u8] = b"\0\0\0\x04\0\0\0\0\0\
    \0\0\x2c\x07\0\0\0\0\0\0\0\0\0\0\0\0\x0c\
    this port needs TLS: set TRIMTAB_TLS";

/// Per-listener connection settings.
#[derive(Clone, Copy, Debug)]
pub struct AcceptOptions {
    /// ALPN protocols in order of preference, such as `h2` and `http/1.1`.
    pub protocols: &'static [&'static str],
    /// Whether to accept clients that don't present a certificate.
    pub allow_anonymous: bool,
    /// Whether to accept plaintext connections.
    pub allow_plaintext: bool,
}

/// The error for a client whose certificate has expired or been revoked. The certificate is
/// otherwise valid, and the client has proven that it holds the private key.
///
/// [`accept`] returns this wrapped in an [`io::Error`].
#[derive(Debug, thiserror::Error)]
#[error("{error}")]
pub struct RejectedClient {
    pub identity: Identity,
    error: io::Error,
}

/// Returns the client's certificate chain, or `None` for a plaintext or anonymous client.
pub fn client_chain(stream: &ServerStream) -> Option<CertificateChain> {
    let Either::Left(stream) = stream else {
        return None;
    };
    let (_, session) = stream.get_ref();
    let certificates = session
        .peer_certificates()?
        .iter()
        .map(|certificate| certificate.clone().into_owned());
    Some(CertificateChain(certificates.collect()))
}

/// Detects whether the client is using TLS and, if so, completes the handshake.
///
/// Returns the stream and the client's certificate. The caller is responsible for applying a
/// timeout.
///
/// # Errors
///
/// Fails on I/O errors or if the client is rejected. See also [`RejectedClient`].
pub async fn accept(
    mut stream: TcpStream,
    credentials: &Credentials,
    options: AcceptOptions,
) -> io::Result<(ServerStream, Option<Certificate>)> {
    let mut first_byte = [0];
    if stream.peek(&mut first_byte).await? == 0 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }

    if first_byte[0] != HANDSHAKE_RECORD_TYPE {
        if options.allow_plaintext {
            return Ok((Either::Right(stream), None));
        }

        stream.write_all(TLS_REQUIRED_RESPONSE).await?;
        stream.shutdown().await?;
        // Discard the client's input first. Closing a socket with unread data resets the
        // connection, and the client wouldn't see our error message.
        copy(&mut stream.take(REJECTED_READ_MAX), &mut sink()).await?;
        return Err(io::Error::other("the client does not use TLS"));
    }

    // Skip clients that gave up while in the accept queue. Under overload, their handshakes would
    // use up the CPU and cause the clients behind them to time out too.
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
    let (socket, session) = stream.get_mut();
    socket.end_handshake();

    let certificate = match session.peer_certificates() {
        Some(chain) => Some(loaded.peer_certificate(chain, Usage::Client)?),
        None => None,
    };
    Ok((Either::Left(stream), certificate))
}
