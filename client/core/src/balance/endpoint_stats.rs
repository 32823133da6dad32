//! Per-endpoint statistics, updated by connections and requests and read by the picker.

use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU32, Ordering};
use std::time::{Duration, Instant};

use crate::balance::error_rate::ErrorRate;
use crate::balance::latency::LatencyAverage;
use crate::balance::outlier_counters::OutlierCounters;

/// The state of this process's connection to an instance.
///
/// Requests are only sent in the `Connected` state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum ConnectionState {
    /// Opening the first connection, or replacing one that the server closed gracefully. The
    /// instance's group keeps its traffic in the meantime.
    Connecting,
    /// Ready for requests.
    Connected,
    /// The instance is unreachable, but likely to recover. Traffic fails over to other instances.
    /// If there are none, requests wait for the reconnection.
    Reconnecting,
    /// The instance is unreachable, and requests don't wait for a reconnection. Connection attempts
    /// continue with backoff.
    Disconnected,
}

/// An endpoint's connection state, load and request outcomes.
#[derive(Debug)]
pub struct EndpointStats {
    /// A [`ConnectionState`] discriminant.
    state: AtomicU8,
    free_streams: AtomicU32,
    in_flight: AtomicU32,
    latency: LatencyAverage,
    pub(crate) error_rate: ErrorRate,
    pub(crate) outliers: OutlierCounters,
    is_verified: AtomicBool,
}

const CONNECTING: u8 = ConnectionState::Connecting as u8;
const CONNECTED: u8 = ConnectionState::Connected as u8;
const RECONNECTING: u8 = ConnectionState::Reconnecting as u8;

impl ConnectionState {
    /// Returns `true` if the instance counts toward its group's capacity.
    pub(crate) fn is_reachable(self) -> bool {
        match self {
            Self::Connecting | Self::Connected => true,
            Self::Reconnecting | Self::Disconnected => false,
        }
    }
}

impl fmt::Display for ConnectionState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Connecting => "connecting",
            Self::Connected => "connected",
            Self::Reconnecting => "reconnecting",
            Self::Disconnected => "disconnected",
        })
    }
}

// === impl EndpointStats ===

impl Default for EndpointStats {
    /// Starts in the `Connecting` state, with no stream limit.
    fn default() -> Self {
        Self {
            state: AtomicU8::new(CONNECTING),
            free_streams: AtomicU32::new(u32::MAX),
            in_flight: AtomicU32::new(0),
            latency: LatencyAverage::default(),
            error_rate: ErrorRate::default(),
            outliers: OutlierCounters::default(),
            is_verified: AtomicBool::new(true),
        }
    }
}

impl EndpointStats {
    /// Returns the connection state.
    pub fn state(&self) -> ConnectionState {
        match self.state.load(Ordering::Acquire) {
            CONNECTING => ConnectionState::Connecting,
            CONNECTED => ConnectionState::Connected,
            RECONNECTING => ConnectionState::Reconnecting,
            _ => ConnectionState::Disconnected,
        }
    }

    /// Sets the connection state.
    ///
    /// Entering `Connected` resets the latency estimate, since a different process may now be
    /// listening at the address.
    pub fn set_state(&self, state: ConnectionState) {
        if state == ConnectionState::Connected {
            self.latency.reset();
        } else {
            self.is_verified.store(false, Ordering::Release);
        }
        self.state.store(state as u8, Ordering::Release);
    }

    /// Returns `true` if the endpoint is connected.
    pub fn is_connected(&self) -> bool {
        self.state() == ConnectionState::Connected
    }

    /// Returns `true` if the endpoint is connected and has a free stream for another request.
    pub fn is_available(&self) -> bool {
        self.is_connected() && self.free_streams.load(Ordering::Relaxed) > 0
    }

    /// Sets how many more concurrent requests the connection can carry, returning the old value.
    pub fn set_free_streams(&self, free: u32) -> u32 {
        self.free_streams.swap(free, Ordering::Relaxed)
    }

    /// Returns `true` if the registry has listed the instance since the last disconnect.
    ///
    /// After a disconnect, an unrelated process could take over the address. A new connection is
    /// therefore unverified until the registry lists the instance again.
    pub(crate) fn is_verified(&self) -> bool {
        self.is_verified.load(Ordering::Acquire)
    }

    /// Records that a view lists the instance. `by_registry` is false for a view loaded from the
    /// disk cache.
    pub(crate) fn set_listed(&self, by_registry: bool) {
        let is_verified = by_registry && self.state().is_reachable();
        self.is_verified.store(is_verified, Ordering::Release);
    }

    /// Returns the number of in-flight requests from this process.
    pub(crate) fn in_flight(&self) -> u32 {
        self.in_flight.load(Ordering::Relaxed)
    }

    pub(crate) fn record_request_start(&self) {
        self.in_flight.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn record_request_end(&self) {
        self.in_flight.fetch_sub(1, Ordering::Relaxed);
    }

    pub(crate) fn latency(&self) -> &LatencyAverage {
        &self.latency
    }

    /// Returns the expected latency, or `None` before the first response.
    pub(crate) fn expected_latency(&self, now: Instant) -> Option<Duration> {
        if self.in_flight() == 0 {
            self.latency.get_decayed(now)
        } else {
            self.latency.get()
        }
    }
}
