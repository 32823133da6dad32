//! Scrapes instance metrics, with limits on connections and bandwidth.
//!
//! Normal, expensive and on-demand scrapes use separate pools, so that slow or large endpoints only
//! delay each other.

mod request;

use std::sync::Arc;
use std::time::Duration;

use http_body_util::BodyExt as _;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::task::yield_now;
use tokio::time::{Instant, sleep_until, timeout};
use trimtab_load::scrape::Scrape;
use trimtab_load::scrape::error::ScrapeError;
use trimtab_load::scrape::parser::Parser;
use trimtab_registry::instance::Instance;
use trimtab_rollout::ScrapeTarget;
use trimtab_tls::Credentials;

pub(crate) use self::request::Endpoint;
use self::request::{Connector, request_error};
use crate::instances::address_policy::AddressPolicy;

/// Scrape timeout. A scrape may also spend up to this long queued before it starts.
pub(crate) const SCRAPE_TIMEOUT: Duration = Duration::from_secs(4);

/// An instance moves to the `expensive` pool when a scrape exceeds this duration or `LARGE_BYTES`.
const SLOW_THRESHOLD: Duration = Duration::from_millis(500);
const LARGE_BYTES: usize = 1 << 20;

/// Maximum number of concurrent large scrapes per pool. Any more are skipped.
const LARGE_SCRAPES_MAX: usize = 2;

/// Connection limits for each pool. They're small because every connection uses one of the
/// replica's reserved file descriptors.
const NORMAL_CONNECTIONS_MAX: usize = 48;
const EXPENSIVE_CONNECTIONS_MAX: usize = 24;
const ON_DEMAND_CONNECTIONS_MAX: usize = 20;

/// Refill rate of each pool's token bucket.
const BYTES_PER_SECOND: f64 = (16 << 20) as f64;
/// Capacity of each token bucket, expressed as the time it takes to refill.
const BURST: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub struct Scraper {
    connector: Connector,
    normal: Pool,
    /// The pool for instances whose previous scrape was slow or large.
    expensive: Pool,
    /// The pool for metric inspections and teardown checks.
    on_demand: Pool,
}

#[derive(Debug)]
struct Pool {
    connections: Semaphore,
    /// Limits concurrent scrapes that have exceeded [`LARGE_BYTES`].
    large: Semaphore,
    /// When the token bucket will be full again, refilling at [`BYTES_PER_SECOND`].
    refilled_at: Mutex<Instant>,
}

impl Scraper {
    /// Creates a scraper.
    ///
    pub(crate) fn new(credentials: Option<Credentials>, addresses: AddressPolicy) -> Arc<Scraper> {
        Arc::new(Scraper {
            connector: Connector::new(credentials, addresses),
            normal: Pool::new(NORMAL_CONNECTIONS_MAX),
            expensive: Pool::new(EXPENSIVE_CONNECTIONS_MAX),
            on_demand: Pool::new(ON_DEMAND_CONNECTIONS_MAX),
        })
    }

    /// Scrapes an instance for a rollout and updates `target.is_expensive`.
    pub(crate) async fn scrape_for_rollout(
        &self,
        target: &mut ScrapeTarget,
    ) -> Result<Scrape, ScrapeError> {
        let pool = if target.is_expensive {
            &self.expensive
        } else {
            &self.normal
        };
        let _permit = pool.acquire(SCRAPE_TIMEOUT).await?;

        let started = Instant::now();
        let mut bytes_read = 0;
        let result = timeout(
            SCRAPE_TIMEOUT,
            self.fetch_and_parse(pool, &target.instance, &mut bytes_read),
        )
        .await;

        target.is_expensive = started.elapsed() > SLOW_THRESHOLD || bytes_read > LARGE_BYTES;
        result.unwrap_or(Err(ScrapeError::Timeout))
    }

    /// Scrapes an instance using the on-demand pool. `max_wait` applies separately to queueing and
    /// to the scrape itself.
    pub(crate) async fn scrape_on_demand(
        &self,
        instance: &Instance,

        max_wait: Duration,
    ) -> Result<Scrape, ScrapeError> {
        let _permit = self.on_demand.acquire(max_wait).await?;
        timeout(
            max_wait,
            self.fetch_and_parse(&self.on_demand, instance, &mut 0),
        )
        .await
        .unwrap_or(Err(ScrapeError::Timeout))
    }

    /// Scrapes an instance, updating `bytes_read` as it goes so that the count survives a timeout.
    async fn fetch_and_parse(
        &self,
        pool: &Pool,
        instance: &Instance,

        bytes_read: &mut usize,
    ) -> Result<Scrape, ScrapeError> {
        let endpoint = Endpoint::from_instance(instance)?;
        let (mut body, _connection) = self.connector.get(&endpoint).await?;

        let mut parser = Parser::new(endpoint.probes);
        let mut large_permit = None;
        while let Some(frame) = body.frame().await {
            let data = frame
                .map_err(request_error)?
                .into_data()
                .unwrap_or_default();
            *bytes_read += data.len();
            pool.charge(data.len());
            if *bytes_read > LARGE_BYTES && large_permit.is_none() {
                large_permit = Some(pool.large.try_acquire().map_err(|_| ScrapeError::Skipped)?);
            }

            parser.feed(&data)?;
            yield_now().await;
        }
        parser.finish()
    }
}

impl Pool {
    fn new(connections: usize) -> Pool {
        Pool {
            connections: Semaphore::new(connections),
            large: Semaphore::new(LARGE_SCRAPES_MAX),
            refilled_at: Mutex::new(Instant::now()),
        }
    }

    /// Waits up to `max_wait` for a connection slot and available bandwidth.
    async fn acquire(&self, max_wait: Duration) -> Result<SemaphorePermit<'_>, ScrapeError> {
        let acquire = async {
            let permit = self.connections.acquire().await.ok();
            let refilled_at = *self.refilled_at.lock();
            if refilled_at > Instant::now() + BURST {
                sleep_until(refilled_at - BURST).await;
            }
            permit
        };
        match timeout(max_wait, acquire).await {
            Ok(Some(permit)) => Ok(permit),
            Ok(None) | Err(_) => Err(ScrapeError::Skipped),
        }
    }

    fn charge(&self, bytes_read: usize) {
        let mut refilled_at = self.refilled_at.lock();
        *refilled_at = Instant::now().max(*refilled_at)
            + Duration::from_secs_f64(bytes_read as f64 / BYTES_PER_SECOND);
    }
}
