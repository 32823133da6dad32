//! Opens connections to one endpoint: DNS, TCP, TLS and the HTTP/2 preface.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use http::Uri;
use http::uri::{Authority, Scheme};
use hyper_util::client::legacy::connect::HttpConnector;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep};
use tower::ServiceExt;

use crate::connect_timeout::ConnectTimeout;
use crate::endpoint::context::{ConnectionContext, Protocol};
use crate::endpoint::error::ConnectError;
use crate::endpoint::http2::{self, Http2Connection, Http2Settings};
use crate::endpoint::resolver::Resolver;
use crate::tls::ClientStream;

const CONNECT_TIMEOUT_MAX: Duration = Duration::from_secs(10);

/// When a host has several addresses, how long to wait on one address before also trying the next
/// (RFC 8305, section 5).
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// The idle time before the first TCP keepalive probe, and the interval between probes.
const TCP_KEEPALIVE: Duration = Duration::from_secs(5);

/// `TCP_USER_TIMEOUT` for HTTP/2. It can be short, because a busy server applies flow control and
/// keeps reading from its socket.
#[cfg(target_os = "linux")]
const HTTP2_USER_TIMEOUT: Duration = Duration::from_secs(10);

/// The minimum time that a server gets to respond on a new connection before it counts as hung.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct Connector {
    /// `None` if the address is invalid.
    pub(super) authority: Option<Authority>,
    /// The identity that registered the instance, if it serves TLS.
    pub(super) tls_identity: Option<Arc<str>>,
    context: Arc<ConnectionContext>,
    tcp: HttpConnector<Resolver>,
    timeout: ConnectTimeout,
}

impl Connector {
    pub(super) fn new(
        address: &str,
        tls_identity: Option<Arc<str>>,
        context: Arc<ConnectionContext>,
    ) -> Self {
        let resolver = Resolver::new(Arc::clone(&context.lookup_permits));
        let mut tcp = HttpConnector::new_with_resolver(resolver);
        tcp.set_nodelay(true);
        tcp.set_connection_attempt_delay(Some(ATTEMPT_DELAY));
        tcp.set_keepalive(Some(TCP_KEEPALIVE));
        tcp.set_keepalive_interval(Some(TCP_KEEPALIVE));
        #[cfg(target_os = "linux")]
        tcp.set_tcp_user_timeout(match context.protocol {
            Protocol::Http2(_) => Some(HTTP2_USER_TIMEOUT),
            Protocol::Http1 {
                tcp_user_timeout, ..
            } => tcp_user_timeout,
            Protocol::Tcp => None,
        });

        Self {
            authority: address.parse().ok(),
            tls_identity,
            context,
            tcp,
            timeout: ConnectTimeout::new(CONNECT_TIMEOUT_MAX),
        }
    }

    /// Applies the connect timeout and the service's concurrency limit to an attempt.
    pub(super) async fn with_limits<T>(
        &self,
        attempt: impl Future<Output = Result<T, ConnectError>>,
    ) -> Result<T, ConnectError> {
        let permit = self.context.connect_permits.acquire().await;

        let started = Instant::now();
        let limit = self.timeout.get();
        let timed_out = async {
            sleep_in_steps(ConnectTimeout::INITIAL).await;
            // Once an attempt is slow, release its permit and let the attempt continue. Otherwise,
            // dead endpoints could hold all the permits and delay connections to live endpoints.
            drop(permit);
            sleep(limit - ConnectTimeout::INITIAL).await;
        };
        let result = tokio::select! {
            result = attempt => result,
            () = timed_out => Err(ConnectError::Timeout(limit)),
        };

        self.timeout.record(started.elapsed().min(limit));
        result
    }

    pub(super) async fn connect_tcp(&self) -> Result<TcpStream, ConnectError> {
        let authority = self.authority.clone().ok_or(ConnectError::InvalidAddress)?;
        let uri = Uri::builder()
            .scheme(Scheme::HTTP)
            .authority(authority)
            .path_and_query("/")
            .build()
            .map_err(|_| ConnectError::InvalidAddress)?;

        match self.tcp.clone().oneshot(uri).await {
            Ok(stream) => Ok(stream.into_inner()),
            Err(error) => Err(ConnectError::Tcp(error.into())),
        }
    }

    /// Connects, with TLS if it applies to the instance.
    pub(super) async fn connect_stream(&self) -> Result<ClientStream, ConnectError> {
        let stream = self.connect_tcp().await?;

        let host = self.authority.as_ref().map_or("", Authority::host);
        let identity = self.tls_identity.as_ref();
        let alpn = match self.context.protocol {
            Protocol::Http1 { .. } => "http/1.1",
            Protocol::Http2(_) | Protocol::Tcp => "h2",
        };
        Ok(self
            .context
            .tls
            .secure(stream, host, identity, alpn)
            .await?)
    }

    /// Like [`Self::connect_stream`], but also waits briefly to see whether the server rejects our
    /// certificate.
    pub(super) async fn connect_verified_stream(&self) -> Result<ClientStream, ConnectError> {
        let mut stream = self.connect_stream().await?;
        self.context.tls.check_accepted(&mut stream).await?;
        Ok(stream)
    }

    pub(super) async fn connect_http2(
        &self,
        settings: Http2Settings,
        received_data: &Arc<AtomicBool>,
    ) -> Result<Http2Connection, ConnectError> {
        let stream = self.connect_verified_stream().await?;
        Ok(http2::open(stream, settings, received_data).await?)
    }

    /// Opens a new HTTP/2 connection as a probe. Returns `true` if the server stays silent.
    ///
    /// Returns `false` if the connection is refused or reset, because a server that's shutting down
    /// may still complete its in-flight requests.
    pub(super) async fn is_unresponsive(&self) -> bool {
        let _permit = self.context.connect_permits.acquire().await;
        let received_data = Arc::default();
        tokio::select! {
            _ = self.connect_http2(Http2Settings::default(), &received_data) => false,
            () = sleep_in_steps(PROBE_TIMEOUT.max(self.timeout.get())) => true,
        }
    }
}

/// Sleeps for `duration`, without letting a pause of this process use up the whole time.
///
/// A single timer would fire as soon as the process resumed. With several short sleeps, only the
/// current one expires, and the rest leave time to read data that arrived during the pause.
async fn sleep_in_steps(duration: Duration) {
    const STEPS: u32 = 8;
    for _ in 0..STEPS {
        sleep(duration / STEPS).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn process_pause_does_not_exhaust_the_timeout() {
        let time = Duration::from_secs(2);
        let started = Instant::now();
        sleep_in_steps(time).await;
        assert!(started.elapsed() >= time);

        let waiting = tokio::spawn(sleep_in_steps(time));
        tokio::task::yield_now().await;
        tokio::time::advance(Duration::from_secs(3_600)).await;
        tokio::task::yield_now().await;
        assert!(
            !waiting.is_finished(),
            "the pause used up the whole timeout"
        );
        let started = Instant::now();
        waiting.await.unwrap();
        assert!(started.elapsed() >= time * 3 / 4, "{:?}", started.elapsed());
    }
}
