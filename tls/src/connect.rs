//! Outbound TLS connections, both standalone and for gRPC channels.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use http::Uri;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use rustls::{AlertDescription, CertificateError, ClientConfig};
use tokio::io::AsyncBufReadExt;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_util::either::Either;
use tower::Service;

use crate::credentials::{CA_FILE, CERTIFICATE_FILE, Credentials, server_name};
use crate::verify::Expected;

/// An outbound TLS or plaintext connection.
pub type ClientStream = Either<TlsStream<TcpStream>, TcpStream>;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// An error establishing a TLS connection. No application data has been sent.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    #[error(transparent)]
    Io(io::Error),
    #[error("the server does not use TLS")]
    NoTls,
    /// One side rejected the other's certificate.
    #[error("{0}")]
    Rejected(String),
}

impl From<io::Error> for ConnectError {
    fn from(error: io::Error) -> Self {
        let cause = error.get_ref().and_then(|inner| inner.downcast_ref());
        let reason = match cause {
            Some(rustls::Error::InvalidMessage(_)) => return ConnectError::NoTls,
            Some(rustls::Error::InvalidCertificate(error)) => describe_certificate_error(error),
            Some(rustls::Error::AlertReceived(alert)) => describe_alert(alert),
            _ => return ConnectError::Io(error),
        };
        ConnectError::Rejected(reason)
    }
}

/// Explains why we rejected the server's certificate.
fn describe_certificate_error(error: &CertificateError) -> String {
    match error {
        CertificateError::Other(error) => error.0.to_string(),
        CertificateError::ExpiredContext { .. } => {
            "the server's certificate has expired".to_owned()
        }
        CertificateError::NotValidYetContext { .. } => {
            "the server's certificate is not valid yet, or the local clock is wrong".to_owned()
        }
        CertificateError::InvalidPurposeContext { .. } => {
            "the server's certificate lacks serverAuth in its extended key usage".to_owned()
        }
        CertificateError::Revoked => "the server's identity was revoked".to_owned(),
        // An unknown CA with the same name as a trusted one shows up as a bad signature.
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            format!(
                "the server's certificate is not signed by a CA in {CA_FILE}, or its CA has \
                 expired"
            )
        }
        error => format!("invalid server certificate: {error}"),
    }
}

/// Explains why the server rejected our certificate.
fn describe_alert(alert: &AlertDescription) -> String {
    match alert {
        AlertDescription::CertificateExpired => format!(
            "the server rejected {CERTIFICATE_FILE} as expired or not valid yet; check the \
             certificate's dates and the server's clock"
        ),
        AlertDescription::UnknownCA | AlertDescription::DecryptError => format!(
            "the server rejected {CERTIFICATE_FILE} because its CA is unknown or has expired"
        ),
        AlertDescription::CertificateRevoked => {
            format!("the server rejected {CERTIFICATE_FILE} because it was revoked")
        }
        AlertDescription::CertificateRequired => {
            "the server requires a client certificate, but none was sent".to_owned()
        }
        alert => format!("the server rejected {CERTIFICATE_FILE}: {alert:?}"),
    }
}

/// Performs a TLS handshake and waits for the server to send data.
///
/// `host` is the server's hostname or IP address.
pub async fn connect(
    stream: TcpStream,
    host: &str,
    credentials: &Credentials,
    expected: Expected,
) -> Result<TlsStream<TcpStream>, ConnectError> {
    let config = credentials
        .current()
        .client_config(expected)
        .map_err(io::Error::other)?;
    let mut stream = handshake(stream, host, config).await?;
    wait_for_data(&mut stream).await?;
    Ok(stream)
}

/// Performs a TLS handshake.
///
/// In TLS 1.3, the server can still reject the client's certificate after this returns.
pub async fn handshake(
    stream: TcpStream,
    host: &str,
    config: ClientConfig,
) -> Result<TlsStream<TcpStream>, ConnectError> {
    let connector = TlsConnector::from(Arc::new(config));
    Ok(connector.connect(server_name(host), stream).await?)
}

/// Waits for data from the server, which confirms that it accepted the client's certificate.
///
/// Most HTTP/2 servers send their settings immediately.
///
/// # Cancel safety
///
/// This function is cancel safe, because it doesn't consume any data.
pub async fn wait_for_data(stream: &mut TlsStream<TcpStream>) -> Result<(), ConnectError> {
    if stream.fill_buf().await?.is_empty() {
        Err(io::Error::from(io::ErrorKind::UnexpectedEof).into())
    } else {
        Ok(())
    }
}

/// A connector for gRPC channels that uses the latest certificate for each new connection.
#[derive(Clone, Debug)]
pub struct Connector {
    http: HttpConnector,
    credentials: Credentials,
    expected: Expected,
    allow_plaintext: bool,
}

impl Connector {
    /// Creates a connector. With `allow_plaintext`, it falls back to plaintext for non-TLS servers.
    pub fn new(credentials: Credentials, expected: Expected, allow_plaintext: bool) -> Connector {
        let mut http = HttpConnector::new();
        // Nagle's algorithm would add 40 ms to every handshake.
        http.set_nodelay(true);
        Connector {
            http,
            credentials,
            expected,
            allow_plaintext,
        }
    }
}

impl Service<Uri> for Connector {
    type Response = TokioIo<ClientStream>;
    type Error = BoxError;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, BoxError>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        ready!(self.http.poll_ready(context))?;
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let tcp = self.http.call(uri.clone());
        let mut fallback = self.http.clone();
        let credentials = self.credentials.clone();
        let expected = self.expected.clone();
        let allow_plaintext = self.allow_plaintext;

        Box::pin(async move {
            let host = uri.host().unwrap_or_default();
            let stream = tcp.await?.into_inner();
            let stream = match connect(stream, host, &credentials, expected).await {
                Ok(stream) => Either::Left(stream),
                Err(error) if allow_plaintext && is_plaintext_server(&error) => {
                    Either::Right(fallback.call(uri).await?.into_inner())
                }
                Err(error) => return Err(error.into()),
            };
            Ok(TokioIo::new(stream))
        })
    }
}

/// Formats an error without the documentation link that rustls appends.
pub fn error_text(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    text.truncate(text.find(": https://").unwrap_or(text.len()));
    text
}

/// Returns whether the server sent a non-TLS response or closed the connection.
fn is_plaintext_server(error: &ConnectError) -> bool {
    match error {
        ConnectError::NoTls => true,
        ConnectError::Rejected(_) => false,
        ConnectError::Io(error) => matches!(
            error.kind(),
            io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset
        ),
    }
}
