//! The task that keeps an endpoint connected.
//!
//! | Event | New state |
//! |---|---|
//! | An attempt succeeds, or a pooled HTTP/1.1 connection responds | `Connected` |
//! | The server closes a working connection, for example with GOAWAY | `Connecting` |
//! | A working connection breaks, or a request can't connect | `Reconnecting` |
//! | An attempt times out early in an outage, or the instance becomes ready | `Reconnecting` |
//! | An attempt fails otherwise, or a connection is lost before it was used | `Disconnected` |

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use trimtab_client_core::backoff::Backoff;
use trimtab_client_core::balance::endpoint_stats::ConnectionState;

use super::{NextAttempt, Subchannel};
use crate::endpoint::context::{ConnectFailure, Protocol};
use crate::endpoint::error::{CloseReason, ConnectError};
use crate::error::error_chain;

const BACKOFF_MIN: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_secs(3);

/// A connection counts as healthy if it carried a request or stayed open this long.
const STABLE_AFTER: Duration = Duration::from_secs(1);

/// How many connections in a row may close without a response before we suspect that the server is
/// refusing every request.
///
/// Below this limit, a connection counts as healthy if it carried a request. From then on, it only
/// counts as healthy if it stayed open long enough to be considered stable.
const CONNECTS_WITHOUT_RESPONSE_MAX: u32 = 3;

/// How long requests keep waiting for an endpoint whose connection attempts time out. Unlike a
/// refusal, a timeout may just mean that the instance is paused or overloaded. Matches gRPC.
const SLOW_CONNECT_GRACE: Duration = Duration::from_secs(20);

/// How long a server with requests in flight may stay silent before we open a new connection to
/// check whether it's hung. The interval between these probes then doubles, up to
/// `PROBE_INTERVAL_SECONDS_MAX`.
const PROBE_AFTER_SECONDS: u32 = 5;
const PROBE_INTERVAL_SECONDS_MAX: u32 = 60;

impl Subchannel {
    /// Runs until the subchannel is closed and its last request has completed.
    pub(super) async fn run(self: Arc<Self>) {
        let connections = async {
            self.closing
                .run_until_cancelled(self.keep_connected())
                .await;

            self.set_state(ConnectionState::Disconnected);
            self.http2.close();
            self.finish_requests().await;
        };

        let maintenance = async {
            match self.context.protocol {
                Protocol::Http2(_) => self.detect_hangs().await,
                Protocol::Http1 { .. } => self.http1.close_idle().await,
                Protocol::Tcp => pending().await,
            }
        };

        tokio::select! {
            () = connections => {}
            () = maintenance => {}
        }
    }

    async fn keep_connected(&self) {
        let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
        loop {
            tokio::select! {
                () = self.connect(&mut backoff) => {}
                // A response on a pooled connection also proves that the endpoint is reachable. The
                // probe alone isn't enough: a thread-per-connection server may never accept it
                // while our pooled connections occupy every thread.
                () = self.responded.notified() => {}
            }
            tracing::debug!(address = %self.address, "instance connected");
            self.set_state(ConnectionState::Connected);

            let connected_at = Instant::now();
            let close_reason = self.wait_for_disconnect().await;
            let was_stable = connected_at.elapsed() >= STABLE_AFTER;
            let was_used = self.http2.take_was_used();
            let connects_without_response = self
                .connects_without_response
                .fetch_add(1, Ordering::Relaxed);
            let was_healthy = was_stable
                || (was_used && connects_without_response < CONNECTS_WITHOUT_RESPONSE_MAX);

            let state = match close_reason {
                CloseReason::Closed if was_healthy => ConnectionState::Connecting,
                CloseReason::Unreachable => ConnectionState::Reconnecting,
                _ if was_healthy || was_used => ConnectionState::Reconnecting,
                _ => ConnectionState::Disconnected,
            };
            self.record_failure(state, close_reason.into());

            if was_healthy {
                backoff.reset();
            }
            // A server that breaks every connection mustn't cause a busy loop.
            if !was_stable && state != ConnectionState::Connecting {
                self.back_off(&mut backoff).await;
            }
        }
    }

    /// Retries until an attempt succeeds.
    async fn connect(&self, backoff: &mut Backoff) {
        let started = Instant::now();
        while let Err(error) = self.connector.with_limits(self.try_connect()).await {
            let is_slow =
                matches!(error, ConnectError::Timeout(_)) && started.elapsed() < SLOW_CONNECT_GRACE;
            let state = if is_slow {
                ConnectionState::Reconnecting
            } else {
                ConnectionState::Disconnected
            };

            self.record_failure(state, error);
            self.back_off(backoff).await;
        }
    }

    /// Opens an HTTP/2 connection. For other protocols, it only probes the endpoint.
    async fn try_connect(&self) -> Result<(), ConnectError> {
        match self.context.protocol {
            Protocol::Tcp => drop(self.connector.connect_tcp().await?),
            Protocol::Http1 { .. } => drop(self.connector.connect_verified_stream().await?),
            Protocol::Http2(settings) => {
                let connection = self
                    .connector
                    .connect_http2(settings, &self.received_data)
                    .await?;
                self.http2.add(connection);
            }
        }
        Ok(())
    }

    /// Waits until the endpoint is lost, adding HTTP/2 connections whenever all streams are in use.
    async fn wait_for_disconnect(&self) -> CloseReason {
        if !matches!(self.context.protocol, Protocol::Http2(_)) {
            while self.stats.is_connected() {
                self.wake.notified().await;
            }
            return CloseReason::Unreachable;
        }

        let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
        loop {
            if let Some(close_reason) = self.http2.connection_needed().await {
                return close_reason;
            }

            if let Err(error) = self.connector.with_limits(self.try_connect()).await {
                let error = error_chain(&error);
                tracing::debug!(address = %self.address, %error, "failed to open an additional connection");
                let delay = backoff.next(&mut rand::rng());
                let _ = timeout(delay, self.http2.wait_until_disconnected()).await;
            }
        }
    }

    async fn back_off(&self, backoff: &mut Backoff) {
        let became_ready = async {
            while *self.next_attempt.lock() != NextAttempt::Immediately {
                self.wake.notified().await;
            }
        };

        let delay = backoff.next(&mut rand::rng());
        let _ = timeout(delay, became_ready).await;
        *self.next_attempt.lock() = NextAttempt::AfterBackoff;
    }

    fn record_failure(&self, state: ConnectionState, error: ConnectError) {
        let reason = error_chain(&error);
        tracing::debug!(address = %self.address, %state, %reason, "instance not connected");
        *self.context.last_error.lock() = Some(ConnectFailure {
            address: Arc::clone(&self.address),
            error,
        });
        self.set_state(state);
    }

    /// Waits for in-flight requests to complete after the subchannel is closed. Aborts the requests
    /// if too many subchannels are draining, or if the instance's identity is revoked.
    async fn finish_requests(&self) {
        let completed = async {
            self.http2.wait_until_drained().await;
            self.http1.close().await;
        };
        let identity = self.connector.tls_identity.as_deref();

        let close_reason = tokio::select! {
            biased;
            () = completed => return,
            _ = async { self.context.draining.add().await } => CloseReason::Evicted,
            () = self.context.tls.revoked(identity) => CloseReason::Revoked,
        };
        self.http2.abort(close_reason);
    }

    /// Aborts the connections if the server process hangs. TCP can't detect a hang, because the
    /// server's kernel still responds. Never returns.
    ///
    /// Silence is measured in ticks rather than elapsed time, so pausing this process doesn't make
    /// the server look hung.
    async fn detect_hangs(&self) {
        let mut silent_seconds = 0;
        let mut next_probe = PROBE_AFTER_SECONDS;

        loop {
            sleep(Duration::from_secs(1)).await;
            let has_requests = self.http2.tick();
            let has_received = self.received_data.swap(false, Ordering::Relaxed);
            // An idle server has nothing to send, so only start counting silence once a request is
            // in flight.
            if has_received || (silent_seconds == 0 && !has_requests) {
                silent_seconds = 0;
                next_probe = PROBE_AFTER_SECONDS;
                continue;
            }

            silent_seconds += 1;
            if silent_seconds <= next_probe {
                continue;
            }

            // The server may respond on an older connection while the probe is running.
            let is_hung = self.connector.is_unresponsive().await
                && !self.received_data.load(Ordering::Relaxed);
            if is_hung {
                self.http2.abort(CloseReason::Hung);
            }

            if is_hung || !has_requests {
                silent_seconds = 0;
                next_probe = PROBE_AFTER_SECONDS;
            } else {
                next_probe = silent_seconds + silent_seconds.min(PROBE_INTERVAL_SECONDS_MAX);
            }
        }
    }
}

#[cfg(test)]
mod tests;
