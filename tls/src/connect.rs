//! Connects to a server over TLS, for gRPC channels and for single connections.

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

/// A connection with TLS, or without.
pub type ClientStream = Either<TlsStream<TcpStream>, TcpStream>;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Why there is no TLS connection. Nothing was sent.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    #[error(transparent)]
    Io(io::Error),
    #[error("the server does not use TLS")]
    NoTls,
    /// One side refused the certificate of the other.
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

/// Explains why this process does not accept the certificate of the server.
fn describe_certificate_error(error: &CertificateError) -> String {
    match error {
        CertificateError::Other(error) => error.0.to_string(),
        CertificateError::ExpiredContext { .. } => {
            "the certificate of the server has expired".to_owned()
        }
        CertificateError::NotValidYetContext { .. } => {
            "the certificate of the server is not valid yet, or the clock of this machine is wrong"
                .to_owned()
        }
        CertificateError::InvalidPurposeContext { .. } => {
            "the extended key usage of the server's certificate lacks serverAuth".to_owned()
        }
        CertificateError::Revoked => "the identity of the server was revoked".to_owned(),
        // The signature is bad if an unknown CA has the same name as a trusted one.
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            format!(
                "no CA of {CA_FILE} has signed the certificate of the server, or its CA has expired"
            )
        }
        error => format!("the certificate of the server is not accepted: {error}"),
    }
}

/// Explains why the server does not accept the certificate of this process.
fn describe_alert(alert: &AlertDescription) -> String {
    match alert {
        AlertDescription::CertificateExpired => format!(
            "the server does not accept {CERTIFICATE_FILE}, because it has expired or is not valid yet, or the clock of the server is wrong"
        ),
        AlertDescription::UnknownCA | AlertDescription::DecryptError => format!(
            "the server does not accept {CERTIFICATE_FILE}, because it does not know the CA, or the CA has expired"
        ),
        AlertDescription::CertificateRevoked => format!(
            "the server does not accept {CERTIFICATE_FILE}, because its identity was revoked"
        ),
        alert => format!("the server does not accept {CERTIFICATE_FILE}: {alert:?}"),
    }
}

/// Connects over TLS, and waits for the first data of the server. `host` is the host name or IP
/// address of the server.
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

/// Completes the handshake. In TLS 1.3 the server may still refuse the certificate of the client
/// after that.
pub async fn handshake(
    stream: TcpStream,
    host: &str,
    config: ClientConfig,
) -> Result<TlsStream<TcpStream>, ConnectError> {
    let connector = TlsConnector::from(Arc::new(config));
    Ok(connector.connect(server_name(host), stream).await?)
}

/// Waits until the server has sent data, and so has accepted the certificate of the client. Most
/// HTTP/2 servers send data at once.
pub async fn wait_for_data(stream: &mut TlsStream<TcpStream>) -> Result<(), ConnectError> {
    if stream.fill_buf().await?.is_empty() {
        Err(io::Error::from(io::ErrorKind::UnexpectedEof).into())
    } else {
        Ok(())
    }
}

/// Opens connections for a gRPC channel. Each connection uses the newest certificate.
#[derive(Clone, Debug)]
pub struct Connector {
    http: HttpConnector,
    credentials: Credentials,
    expected: Expected,
    allow_plaintext: bool,
}

impl Connector {
    /// `allow_plaintext`: connects without TLS if the server does not speak TLS.
    pub fn new(credentials: Credentials, expected: Expected, allow_plaintext: bool) -> Connector {
        let mut http = HttpConnector::new();
        // With Nagle's algorithm, each handshake takes 40 ms longer.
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

/// The text of an error, without the link to its explanation that rustls adds.
pub fn error_text(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    text.truncate(text.find(": https://").unwrap_or(text.len()));
    text
}

/// Whether the server answered with something other than TLS, or closed the connection.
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
