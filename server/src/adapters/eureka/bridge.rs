//! The migration bridge to an existing (upstream) Eureka server.
//!
//! The bridge forwards registrations upstream and imports the instances that are only registered
//! there. It runs in the background and never blocks a client request. If a write is lost, the
//! instance's next keepalive brings the upstream server back in sync.

use std::collections::{BTreeMap, HashSet};
use std::io::{self, Read};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::{ArcSwap, ArcSwapOption};
use axum::body::{Body, to_bytes};
use flate2::read::GzDecoder;
use futures_util::StreamExt;
use http::header::{ACCEPT, ACCEPT_ENCODING, AUTHORIZATION, CONTENT_ENCODING, CONTENT_TYPE};
use http::{HeaderValue, Method, Request, StatusCode, Uri};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::{ClientConfig, RootCertStore};
use serde::Deserialize;
use serde_json::value::RawValue;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tower::BoxError;
use tracing::warn;
use trimtab_proto::v1::{Alarm, AlarmKind};
use trimtab_registry::name::ServiceName;

use super::instance_info::{Envelope, InstanceInfo, InstanceStatus};
use super::mapping;
use super::settings::{ServicePattern, any_matches};
use crate::api::Components;
use crate::long_work;
use crate::monitor::alarms::replica_alarm;

/// Metadata key that marks forwarded registrations, to avoid importing them back.
const FORWARDED_KEY: &str = "trimtab.forwarded";

const POLL_INTERVAL: Duration = Duration::from_secs(10);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Time allowed for instances to re-register after the upstream server restarts (three keepalive
/// intervals).
const REFILL_GRACE: Duration = Duration::from_secs(90);

/// Maximum size of the upstream list, enough for about 60,000 instances.
const LIST_BYTES_MAX: usize = 64 << 20;

/// Maximum number of updates waiting to be forwarded.
const QUEUE_MAX: usize = 4_096;

/// Maximum number of concurrent upstream writes. Kept small because each uses one of the replica's
/// reserved file descriptors.
const CONCURRENT_REQUESTS_MAX: usize = 8;

/// Characters to percent-encode when an instance ID appears in a path.
///
/// Dots must stay unescaped, because Spring Security rejects paths that contain an encoded dot.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'.')
    .remove(b'-')
    .remove(b'_')
    .remove(b':');

/// Each service's imported instances, sorted by ID. Only instances that are UP are imported.
pub(super) type Imported = BTreeMap<ServiceName, Vec<Arc<InstanceInfo>>>;

/// Identifies an instance on the upstream server.
#[derive(Debug, Eq, Hash, PartialEq)]
struct Key {
    service: ServiceName,
    /// The ID as Eureka knows it, before sanitization.
    original_id: String,
}

/// The kind of client request that is being forwarded upstream.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Forward {
    Change,
    Keepalive,
}

#[derive(Debug)]
pub(super) struct Bridge {
    components: Components,
    upstream: Upstream,
    import: Vec<ServicePattern>,
    queue: mpsc::Sender<(Forward, Key)>,
    imported: ArcSwapOption<Imported>,
    /// The forwarded instances that the upstream server listed as UP in the last poll.
    forwarded_up: ArcSwap<HashSet<Key>>,
    /// The most recent write error since the last poll.
    write_error: ArcSwapOption<String>,
}

/// The size and arrival time of the last list accepted from upstream.
struct AcceptedList {
    instances: usize,
    at: Instant,
}

/// An HTTP client for the upstream Eureka server.
#[derive(Debug)]
pub(super) struct Upstream {
    client: Client<HttpsConnector<HttpConnector>, String>,
    /// The base URL, without a trailing slash.
    url: String,
    authorization: Option<HeaderValue>,
}

/// An unexpected response from the upstream server.
#[derive(Debug, thiserror::Error)]
enum UpstreamError {
    #[error("{method} returned {status}")]
    Status { method: Method, status: StatusCode },
    #[error("GET returned 404 Not Found; check the URL, which usually ends with /eureka")]
    ListNotFound,
    #[error("server lists {current} instances, down from {previous}, and may have restarted")]
    ListShrank { current: usize, previous: usize },
    #[error("decompressed response exceeds the limit of {bytes_max} bytes")]
    TooLarge { bytes_max: usize },
}

impl Bridge {
    /// Returns the bridge and a background future that must be polled to drive it.
    pub(super) fn new(
        components: Components,
        upstream: Upstream,
        import: Vec<ServicePattern>,
    ) -> (Arc<Bridge>, impl Future<Output = ()>) {
        let (queue, queued) = mpsc::channel(QUEUE_MAX);
        // With nothing to import, start with an empty result so that callers don't have to wait for
        // the first poll.
        let imported = ArcSwapOption::new(import.is_empty().then(Arc::default));
        let bridge = Arc::new(Bridge {
            components,
            upstream,
            import,
            queue,
            imported,
            forwarded_up: ArcSwap::default(),
            write_error: ArcSwapOption::empty(),
        });

        let handle = Arc::clone(&bridge);
        let task = async move {
            let writer = Arc::clone(&bridge);
            let writes = ReceiverStream::new(queued)
                .for_each_concurrent(CONCURRENT_REQUESTS_MAX, move |(kind, key)| {
                    Arc::clone(&writer).write_or_record_error(kind, key)
                });
            tokio::join!(writes, bridge.poll_loop());
        };
        (handle, task)
    }

    /// Returns the instances imported by the last successful poll.
    pub(super) fn imported(&self) -> Option<Arc<Imported>> {
        self.imported.load_full()
    }

    /// Queues an instance update for the upstream server.
    ///
    /// If the queue is full, the update is dropped and the next poll raises an alarm.
    pub(super) fn forward(&self, kind: Forward, service: &ServiceName, id: &str) {
        let key = Key {
            service: service.clone(),
            original_id: id.to_owned(),
        };
        if self.queue.try_send((kind, key)).is_err() {
            self.write_error.store(Some(Arc::new(
                "write queue is full because the server is responding too slowly".to_owned(),
            )));
        }
    }

    async fn write_or_record_error(self: Arc<Self>, kind: Forward, key: Key) {
        if let Err(error) = self.write(kind, key).await {
            self.write_error.store(Some(Arc::new(error.to_string())));
        }
    }

    /// Sends an instance's state upstream. The state is read at send time, so queue order doesn't
    /// matter.
    async fn write(&self, kind: Forward, key: Key) -> Result<(), BoxError> {
        let Key {
            service,
            original_id,
        } = &key;
        let id = mapping::instance_id(original_id)?;
        let app = service.as_str().to_ascii_uppercase();
        let path = format!("{app}/{}", utf8_percent_encode(original_id, ESCAPED));

        let registered = self
            .components
            .cluster
            .raft
            .registry()
            .service(service)
            .and_then(|service| service.instance(&id).cloned());
        let Some(mut instance) =
            registered.map(|registered| mapping::to_info(service, &registered))
        else {
            self.upstream
                .send(Method::DELETE, &path, String::new())
                .await?;
            return Ok(());
        };

        // Forward a plain keepalive if the upstream server had the instance's correct status at the
        // last poll. If the status was wrong, or if the keepalive returns 404, re-register the
        // instance.
        let is_up = instance.status == InstanceStatus::Up;
        if kind == Forward::Keepalive && is_up == self.forwarded_up.load().contains(&key) {
            let path = format!(
                "{path}?lastDirtyTimestamp={}",
                instance.last_dirty_timestamp
            );
            let response = self
                .upstream
                .send(Method::PUT, &path, String::new())
                .await?;
            if response.is_some() {
                return Ok(());
            }
        }

        // Eureka ignores registrations that switch between UP and OUT_OF_SERVICE, so report every
        // status other than UP as DOWN.
        instance.status = if is_up {
            InstanceStatus::Up
        } else {
            InstanceStatus::Down
        };
        instance
            .metadata
            .insert(FORWARDED_KEY.to_owned(), true.to_string());

        let body = serde_json::to_string(&Envelope { instance })?;
        match self.upstream.send(Method::POST, &app, body).await? {
            Some(_) => Ok(()),
            None => Err(UpstreamError::Status {
                method: Method::POST,
                status: StatusCode::NOT_FOUND,
            }
            .into()),
        }
    }

    async fn poll_loop(&self) {
        let mut last_accepted = AcceptedList {
            instances: 0,
            at: Instant::now(),
        };
        loop {
            let write_error = self.write_error.swap(None).map(|error| error.to_string());
            let error = match self.poll(&mut last_accepted).await {
                Ok(()) => write_error,
                Err(error) => Some(error.to_string()),
            };
            let error = error.map(|error| format!("{}: {error}", self.upstream.url));

            let alarm = error.as_deref().map(|error| self.alarm(error));

            let previous_alarm = std::mem::replace(
                &mut self.components.instances.imported.lock().alarm,
                alarm.clone(),
            );
            if alarm.is_some() && alarm != previous_alarm {
                warn!(error, "failed to sync with the upstream Eureka server");
            }

            sleep(POLL_INTERVAL).await;
        }
    }

    fn alarm(&self, error: &str) -> Alarm {
        let id = self.components.cluster.id;
        let message = format!("replica {id} failed to sync with the Eureka server at {error}");
        Alarm {
            advice: "Check the Eureka server, or remove --eureka-bridge if all applications have \
                 migrated"
                .to_owned(),
            ..replica_alarm(id, AlarmKind::EurekaBridgeFailing, message)
        }
    }

    /// Fetches the upstream list and imports it, unless it looks incomplete.
    async fn poll(&self, last_accepted: &mut AcceptedList) -> Result<(), BoxError> {
        let body = self.upstream.send(Method::GET, "", String::new()).await?;
        let body = body.ok_or(UpstreamError::ListNotFound)?;
        let listed = long_work::run(|| parse_list(&body))?;

        // If the list has shrunk by more than half, the upstream server has probably restarted.
        // Keep the previous list until its instances have had time to re-register.
        if listed.len() * 2 < last_accepted.instances && last_accepted.at.elapsed() < REFILL_GRACE {
            let error = UpstreamError::ListShrank {
                current: listed.len(),
                previous: last_accepted.instances,
            };
            return Err(error.into());
        }
        *last_accepted = AcceptedList {
            instances: listed.len(),
            at: Instant::now(),
        };

        self.import_list(listed);
        Ok(())
    }

    fn can_import(&self, info: &InstanceInfo) -> bool {
        let policy = self.components.instances.addresses;
        let is_forbidden =
            mapping::parse_address(info).is_ok_and(|address| policy.check(&address).is_err());
        mapping::instance_id(info.id()).is_ok() && !is_forbidden
    }

    /// Updates the imported instances and `forwarded_up` from an upstream list.
    fn import_list(&self, listed: Vec<InstanceInfo>) {
        let mut imported = Imported::new();
        let mut forwarded_up = HashSet::new();
        for mut info in listed {
            if info.status != InstanceStatus::Up {
                continue;
            }
            let Ok(service) = mapping::service(&info.app) else {
                continue;
            };

            if info.metadata.contains_key(FORWARDED_KEY) {
                forwarded_up.insert(Key {
                    service,
                    original_id: info.instance_id,
                });
            } else if any_matches(&self.import, &service) && self.can_import(&info) {
                info.metadata.remove(mapping::WEIGHT_KEY);
                // `last_updated_timestamp` varies between the servers in a Eureka cluster.
                // Overwrite it so that the instance doesn't appear to change whenever a different
                // server responds.
                info.last_updated_timestamp = info.last_dirty_timestamp;
                imported.entry(service).or_default().push(Arc::new(info));
            }
        }

        for instances in imported.values_mut() {
            instances.sort_by(|a, b| a.id().cmp(b.id()));
        }

        self.components.instances.imported.lock().warnings = imported
            .iter()
            .map(|(service, instances)| {
                (
                    service.clone(),
                    unmigrated_warning(service, instances.len()),
                )
            })
            .collect();

        self.imported.store(Some(Arc::new(imported)));
        self.forwarded_up.store(Arc::new(forwarded_up));
    }
}

/// Parses the upstream list, skipping invalid instances so that one bad entry can't break the
/// bridge.
fn parse_list(body: &[u8]) -> serde_json::Result<Vec<InstanceInfo>> {
    #[derive(Deserialize)]
    struct Root<T> {
        applications: Applications<T>,
    }
    #[derive(Deserialize)]
    struct Applications<T> {
        application: Vec<Application<T>>,
    }
    #[derive(Deserialize)]
    struct Application<T> {
        instance: Vec<T>,
    }

    let root: Root<&RawValue> = serde_json::from_slice(body)?;
    let instances = root
        .applications
        .application
        .into_iter()
        .flat_map(|application| application.instance);
    Ok(instances
        .flat_map(|instance| serde_json::from_str(instance.get()))
        .collect())
}

impl Upstream {
    /// Creates a client for `url`.
    ///
    /// # Errors
    ///
    /// Fails if the URL uses HTTPS and no system root certificates are found.
    pub(super) fn new(url: &Uri, authorization: Option<HeaderValue>) -> io::Result<Upstream> {
        let scheme = url.scheme_str().unwrap_or_default();
        let builder = HttpsConnectorBuilder::new();
        let builder = if scheme == "https" {
            builder.with_provider_and_native_roots(default_provider())?
        } else {
            // The connector requires a TLS configuration even for plaintext URLs.
            let unused = ClientConfig::builder_with_provider(default_provider().into())
                .with_safe_default_protocol_versions()
                .map_err(io::Error::other)?;
            builder.with_tls_config(
                unused
                    .with_root_certificates(RootCertStore::empty())
                    .with_no_client_auth(),
            )
        };

        let host = url.authority().map_or("", |authority| authority.as_str());
        Ok(Upstream {
            client: Client::builder(TokioExecutor::new())
                .build(builder.https_or_http().enable_http1().build()),
            url: format!("{scheme}://{host}{}", url.path().trim_end_matches('/')),
            authorization,
        })
    }

    /// Sends a request and returns the decompressed response body, or `None` on a 404.
    async fn send(
        &self,
        method: Method,
        path: &str,
        body: String,
    ) -> Result<Option<Vec<u8>>, BoxError> {
        let mut request = Request::builder()
            .method(&method)
            .uri(format!("{}/apps/{path}", self.url))
            .header(ACCEPT, "application/json")
            .header(ACCEPT_ENCODING, "gzip")
            .header(CONTENT_TYPE, "application/json");
        if let Some(value) = &self.authorization {
            request = request.header(AUTHORIZATION, value);
        }

        let request = request.body(body)?;
        let response = timeout(REQUEST_TIMEOUT, self.client.request(request)).await??;
        let (head, body) = response.into_parts();
        let body = timeout(REQUEST_TIMEOUT, to_bytes(Body::new(body), LIST_BYTES_MAX)).await??;

        match head.status {
            StatusCode::NOT_FOUND => Ok(None),
            status if !status.is_success() => Err(UpstreamError::Status { method, status }.into()),
            _ if body.is_empty() || !head.headers.contains_key(CONTENT_ENCODING) => {
                Ok(Some(body.into()))
            }
            _ => {
                let decompressed = long_work::run(|| decompress(&body, LIST_BYTES_MAX))?;
                Ok(Some(decompressed))
            }
        }
    }
}

/// Decompresses a gzip body, failing if the result is larger than `bytes_max`.
fn decompress(body: &[u8], bytes_max: usize) -> Result<Vec<u8>, BoxError> {
    let mut decompressed = Vec::new();
    GzDecoder::new(body)
        .take(bytes_max as u64 + 1)
        .read_to_end(&mut decompressed)?;
    if decompressed.len() > bytes_max {
        return Err(UpstreamError::TooLarge { bytes_max }.into());
    }
    Ok(decompressed)
}

fn unmigrated_warning(service: &ServiceName, count: usize) -> String {
    format!(
        "{service} still has instances on the old Eureka server ({count}); they receive traffic \
         as part of the highest-weighted group"
    )
}

#[cfg(test)]
mod tests {
    use flate2::Compression;
    use flate2::read::GzEncoder;

    use super::*;

    #[test]
    fn oversized_gzip_body_is_rejected() {
        let mut body = Vec::new();
        GzEncoder::new(&b"12345"[..], Compression::fast())
            .read_to_end(&mut body)
            .expect("compressed");
        assert_eq!(decompress(&body, 5).expect("within the limit"), b"12345");
        let error = decompress(&body, 4).expect_err("over the limit");
        assert!(
            matches!(
                error.downcast_ref::<UpstreamError>(),
                Some(UpstreamError::TooLarge { bytes_max: 4 })
            ),
            "{error}"
        );
    }
}
