//! TLS connections for health checks.

use std::io;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, Error, SignatureScheme};
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;

use crate::certificate::Certificate;
use crate::connect::{ConnectError, handshake};
use crate::credentials::Credentials;
use crate::path::Usage;
use crate::provider::PROVIDER;
use crate::verify::Expected;

/// An established health check connection.
#[derive(Debug)]
pub struct Probe {
    pub stream: TlsStream<TcpStream>,
    /// Whether HTTP/2 was negotiated.
    pub is_http2: bool,
    /// The server's certificate, if it was verified.
    pub certificate: Option<Certificate>,
}

/// Performs a health check handshake, offering `protocols` through ALPN.
///
/// The server must present the identity in `credentials`, because the server's callers will expect
/// that identity. Without `credentials`, any certificate is accepted, so don't send secrets over
/// the connection.
pub async fn connect(
    stream: TcpStream,
    host: &str,
    credentials: Option<&Credentials>,
    protocols: &[&str],
) -> Result<Probe, ConnectError> {
    let mut config = match credentials.map(Credentials::current) {
        Some(loaded) => loaded.client_config(Expected::Identity(loaded.identity().clone())),
        None => unverified_config(),
    }
    .map_err(io::Error::other)?;
    config.alpn_protocols = protocols
        .iter()
        .map(|name| name.as_bytes().into())
        .collect();

    let stream = handshake(stream, host, config).await?;
    let (_, session) = stream.get_ref();
    let certificate = match (credentials, session.peer_certificates()) {
        (Some(credentials), Some(chain)) => Some(
            credentials
                .current()
                .peer_certificate(chain, Usage::Server)?,
        ),
        _ => None,
    };

    Ok(Probe {
        is_http2: session.alpn_protocol() == Some(b"h2"),
        certificate,
        stream,
    })
}

fn unverified_config() -> Result<ClientConfig, Error> {
    Ok(ClientConfig::builder_with_provider(Arc::clone(&PROVIDER))
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(NoVerifier))
        .with_no_client_auth())
}

/// Accepts any server certificate.
#[derive(Debug)]
struct NoVerifier;

impl ServerCertVerifier for NoVerifier {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        PROVIDER
            .signature_verification_algorithms
            .supported_schemes()
    }
}
