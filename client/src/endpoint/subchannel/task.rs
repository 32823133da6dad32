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
use crate::endpoint::context::Protocol;
use crate::endpoint::error::{ConnectError, Loss};

const BACKOFF_MIN: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_secs(3);

/// A connection has worked if it carried a request or stayed open this long.
const STABLE_AFTER: Duration = Duration::from_secs(1);

/// After this many connections without a response, the server may be refusing every request, so
/// carrying one no longer counts.
const FRUITLESS_MAX: u32 = 3;

/// How long an endpoint whose connection attempts time out is still worth waiting for. Unlike a
/// refusal, a timeout may only mean that it's paused or overloaded. gRPC waits just as long.
const PATIENCE: Duration = Duration::from_secs(20);

/// If a server with requests in flight sends nothing for this long, a new connection probes whether
/// it's hung. The interval then doubles up to the maximum.
const QUIET_SECONDS: u32 = 5;
const QUIET_SECONDS_MAX: u32 = 60;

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

        let upkeep = async {
            match self.context.protocol {
                Protocol::Http2 { .. } => self.detect_hangs().await,
                Protocol::Http1 { .. } => self.http1.close_idle().await,
                Protocol::Tcp => pending().await,
            }
        };

        tokio::select! {
            () = connections => {}
            () = upkeep => {}
        }
    }

    async fn keep_connected(&self) {
        let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
        loop {
            tokio::select! {
                () = self.connect(&mut backoff) => {}
                // A server with a thread per connection may never accept a probe while our pooled
                // connections occupy all of its threads.
                () = self.responded.notified() => {}
            }
            tracing::debug!(address = %self.address, "instance connected");
            self.set_state(ConnectionState::Connected);

            let connected_at = Instant::now();
            let loss = self.until_lost().await;
            let was_stable = connected_at.elapsed() >= STABLE_AFTER;
            let was_used = self.http2.take_was_used();
            let fruitless = self.fruitless_connections.fetch_add(1, Ordering::Relaxed);
            let has_worked = was_stable || (was_used && fruitless < FRUITLESS_MAX);

            let state = match loss {
                Loss::Closed if has_worked => ConnectionState::Connecting,
                Loss::Unreachable => ConnectionState::Reconnecting,
                _ if has_worked || was_used => ConnectionState::Reconnecting,
                _ => ConnectionState::Disconnected,
            };
            self.record_failure(state, loss.into());

            if has_worked {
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
        while let Err(error) = self.connector.limit(self.attempt()).await {
            let is_slow = matches!(error, ConnectError::Timeout(_)) && started.elapsed() < PATIENCE;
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
    async fn attempt(&self) -> Result<(), ConnectError> {
        match self.context.protocol {
            Protocol::Tcp => drop(self.connector.tcp().await?),
            Protocol::Http1 { .. } => drop(self.connector.accepted_stream().await?),
            Protocol::Http2 { keepalive } => {
                let connection = self.connector.http2(keepalive, &self.heard).await?;
                self.http2.add(connection);
            }
        }
        Ok(())
    }

    /// Waits until the endpoint is lost, adding HTTP/2 connections whenever all streams are in use.
    async fn until_lost(&self) -> Loss {
        if !matches!(self.context.protocol, Protocol::Http2 { .. }) {
            while self.stats.is_connected() {
                self.wake.notified().await;
            }
            return Loss::Unreachable;
        }

        let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
        loop {
            if let Some(loss) = self.http2.connection_needed().await {
                return loss;
            }

            if let Err(error) = self.connector.limit(self.attempt()).await {
                tracing::debug!(address = %self.address, %error, "no additional connection");
                let delay = backoff.next(&mut rand::rng());
                let _ = timeout(delay, self.http2.until_disconnected()).await;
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
        tracing::debug!(address = %self.address, %state, reason = %error, "instance not connected");
        *self.context.last_error.lock() = Some((Arc::clone(&self.address), error));
        self.set_state(state);
    }

    /// Waits for a closed subchannel's requests. They're aborted if too many closed subchannels are
    /// waiting, or if the instance's identity is revoked.
    async fn finish_requests(&self) {
        let completed = async {
            self.http2.ended().await;
            self.http1.close().await;
        };
        let identity = self.connector.tls_identity.as_deref();

        let loss = tokio::select! {
            biased;
            () = completed => return,
            _ = async { self.context.closed.add().await } => Loss::Evicted,
            () = self.context.tls.revoked(identity) => Loss::Revoked,
        };
        self.http2.abort(loss);
    }

    /// Aborts the connections if the server process hangs, which TCP can't detect because the
    /// kernel still responds. Never returns.
    ///
    /// It counts ticks rather than elapsed time, so a pause of this process isn't held against the
    /// server.
    async fn detect_hangs(&self) {
        let mut quiet_seconds = 0;
        let mut next_probe = QUIET_SECONDS;

        loop {
            sleep(Duration::from_secs(1)).await;
            let has_requests = self.http2.tick();
            let was_heard = self.heard.swap(false, Ordering::Relaxed);
            // An idle server sends nothing, so the count only starts with a request.
            if was_heard || (quiet_seconds == 0 && !has_requests) {
                quiet_seconds = 0;
                next_probe = QUIET_SECONDS;
                continue;
            }

            quiet_seconds += 1;
            if quiet_seconds <= next_probe {
                continue;
            }

            // The server may respond on an older connection while the probe is running.
            let hangs =
                self.connector.is_unresponsive().await && !self.heard.load(Ordering::Relaxed);
            if hangs {
                self.http2.abort(Loss::Hung);
            }

            if hangs || !has_requests {
                quiet_seconds = 0;
                next_probe = QUIET_SECONDS;
            } else {
                next_probe = quiet_seconds + quiet_seconds.min(QUIET_SECONDS_MAX);
            }
        }
    }
}

#[cfg(test)]
mod tests;
