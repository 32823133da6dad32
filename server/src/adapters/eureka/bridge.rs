//! The bridge to an old Eureka: forwards registrations to it, and imports its other instances.
//!
//! No request of a client waits for the bridge. A lost write is repaired at the next keepalive.

use std::collections::{BTreeMap, HashSet};
use std::io::{self, Read};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::{ArcSwap, ArcSwapOption};
use axum::body::{Body, to_bytes};
use base64::prelude::{BASE64_STANDARD, Engine};
use flate2::read::GzDecoder;
use futures_util::StreamExt;
use http::header::{ACCEPT, ACCEPT_ENCODING, AUTHORIZATION, CONTENT_ENCODING, CONTENT_TYPE};
use http::{Method, Request, StatusCode, Uri};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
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

/// The metadata key that marks forwarded registrations, so that they are not imported again.
const FORWARDED_KEY: &str = "trimtab.forwarded";

const POLL_INTERVAL: Duration = Duration::from_secs(10);
const TIMEOUT: Duration = Duration::from_secs(10);

/// After a restart, Eureka has its instances again within three of their keepalives.
const REFILL_GRACE: Duration = Duration::from_secs(90);

/// Maximum size of the old Eureka's list. It is enough for about 60,000 instances.
const LIST_BYTES_MAX: usize = 64 << 20;

const QUEUE_MAX: usize = 4_096;

/// Maximum number of concurrent writes. It is small, because each takes one of the file descriptors
/// that the replica reserves for its own use.
const CONCURRENT_REQUESTS_MAX: usize = 8;

/// The characters of an instance id that are escaped in a path. The dot must not be among them,
/// because Spring Security refuses a path with an escaped dot.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'.')
    .remove(b'-')
    .remove(b'_')
    .remove(b':');

/// The instances that are UP in the old Eureka, sorted by id.
pub(super) type Imported = BTreeMap<ServiceName, Vec<Arc<InstanceInfo>>>;

/// A service, and the original id of an instance.
type Key = (ServiceName, String);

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
    /// The forwarded instances that were UP at the last poll.
    forwarded_up: ArcSwap<HashSet<Key>>,
    /// Why a write has failed since the last poll.
    write_error: ArcSwapOption<String>,
}

/// The last list of the old Eureka that was used.
struct AcceptedList {
    instances: usize,
    at: Instant,
}

/// The old Eureka.
#[derive(Debug)]
pub(super) struct Upstream {
    client: Client<HttpsConnector<HttpConnector>, String>,
    /// The URL without its user and password.
    url: String,
    authorization: Option<String>,
}

impl Bridge {
    /// Returns the bridge, and the task that it needs.
    pub(super) fn new(
        components: Components,
        upstream: Upstream,
        import: Vec<ServicePattern>,
    ) -> (Arc<Bridge>, impl Future<Output = ()>) {
        let (queue, queued) = mpsc::channel(QUEUE_MAX);
        // If nothing is to be imported, the result is known at once, and no caller has to wait for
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
                    Arc::clone(&writer).write_or_record(kind, key)
                });
            tokio::join!(writes, bridge.poll_loop());
        };
        (handle, task)
    }

    /// The result of the last poll that succeeded.
    pub(super) fn imported(&self) -> Option<Arc<Imported>> {
        self.imported.load_full()
    }

    /// Queues a write about an instance. If the queue is full, the write is dropped, and the next
    /// poll raises an alarm.
    pub(super) fn forward(&self, kind: Forward, service: &ServiceName, id: &str) {
        if self
            .queue
            .try_send((kind, (service.clone(), id.to_owned())))
            .is_err()
        {
            self.write_error
                .store(Some(Arc::new("it is too slow for all writes".to_owned())));
        }
    }

    async fn write_or_record(self: Arc<Self>, kind: Forward, key: Key) {
        if let Err(error) = self.write(kind, key).await {
            self.write_error.store(Some(Arc::new(error.to_string())));
        }
    }

    /// Sends the current state of an instance, so the order of the queue does not matter.
    async fn write(&self, kind: Forward, key: Key) -> Result<(), BoxError> {
        let (service, original_id) = &key;
        let id = mapping::instance_id(original_id)?;
        let app = service.as_str().to_ascii_uppercase();
        let path = format!("{app}/{}", utf8_percent_encode(original_id, ESCAPED));

        let found = self
            .components
            .cluster
            .raft
            .registry()
            .service(service)
            .and_then(|found| found.instance(&id).cloned());
        let Some(mut instance) = found.map(|found| mapping::to_info(service, &found)) else {
            self.upstream
                .send(Method::DELETE, &path, String::new())
                .await?;
            return Ok(());
        };

        // A keepalive is enough if the last poll has shown the right status, and the old Eureka
        // does not answer with 404. In all other cases the instance is registered again.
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

        // Eureka ignores a registration that changes UP to OUT_OF_SERVICE, or back. So each status
        // other than UP is sent as DOWN.
        instance.status = if is_up {
            InstanceStatus::Up
        } else {
            InstanceStatus::Down
        };
        instance
            .metadata
            .insert(FORWARDED_KEY.to_owned(), true.to_string());

        let body = serde_json::to_string(&Envelope { instance })?;
        self.upstream.send(Method::POST, &app, body).await.map(drop)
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

            let before = std::mem::replace(
                &mut self.components.instances.imported.lock().alarm,
                alarm.clone(),
            );
            if alarm.is_some() && alarm != before {
                warn!(error, "the bridge to the old Eureka fails");
            }

            sleep(POLL_INTERVAL).await;
        }
    }

    fn alarm(&self, error: &str) -> Alarm {
        let id = self.components.cluster.id;
        let message = format!("replica {id} cannot use the old Eureka at {error}");
        Alarm {
            advice: "Repair it, or remove --eureka-bridge if all applications have moved"
                .to_owned(),
            ..replica_alarm(id, AlarmKind::EurekaBridgeFailing, message)
        }
    }

    /// Reads the list of the old Eureka, and imports it unless it seems incomplete.
    async fn poll(&self, last_accepted: &mut AcceptedList) -> Result<(), BoxError> {
        let body = self.upstream.send(Method::GET, "", String::new()).await?;
        let body = body.ok_or("it answers with 404. The URL usually ends with /eureka")?;
        let listed = long_work::run(true, || parse_list(&body))?;

        // A list that has shrunk to less than half probably comes from a restarted Eureka. The last
        // list stays in use until the instances have had time to register there again.
        if listed.len() * 2 < last_accepted.instances && last_accepted.at.elapsed() < REFILL_GRACE {
            let message = format!(
                "it lists {} instances, and had {}. It may have restarted",
                listed.len(),
                last_accepted.instances
            );
            return Err(message.into());
        }
        *last_accepted = AcceptedList {
            instances: listed.len(),
            at: Instant::now(),
        };

        self.import_list(listed);
        Ok(())
    }

    /// Stores the instances to import, and which of the forwarded ones are UP.
    fn import_list(&self, listed: Vec<InstanceInfo>) {
        let mut imported = Imported::new();
        let mut up = HashSet::new();
        for mut info in listed {
            if info.status != InstanceStatus::Up {
                continue;
            }
            let Ok(service) = mapping::service(&info.app) else {
                continue;
            };

            if info.metadata.contains_key(FORWARDED_KEY) {
                up.insert((service, info.instance_id));
            } else if any_matches(&self.import, &service) && mapping::instance_id(info.id()).is_ok()
            {
                info.metadata.remove(mapping::WEIGHT_KEY);
                // This timestamp differs between the servers of one Eureka cluster. If it were
                // kept, the instance would seem to change whenever another server answers.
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
        self.forwarded_up.store(Arc::new(up));
    }
}

/// Parses the list of the old Eureka. An invalid instance is skipped, so that it cannot stop the
/// bridge for all others.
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
    /// # Errors
    /// The URL needs TLS, and the system has no CAs.
    pub(super) fn new(url: &Uri) -> io::Result<Upstream> {
        let scheme = url.scheme_str().unwrap_or_default();
        let builder = HttpsConnectorBuilder::new();
        let builder = if scheme == "https" {
            builder.with_provider_and_native_roots(default_provider())?
        } else {
            // The connector needs a TLS configuration, even if the URL makes no use of it.
            let unused = ClientConfig::builder_with_provider(default_provider().into())
                .with_safe_default_protocol_versions()
                .map_err(io::Error::other)?;
            builder.with_tls_config(
                unused
                    .with_root_certificates(RootCertStore::empty())
                    .with_no_client_auth(),
            )
        };

        let authority = url.authority().map_or("", |authority| authority.as_str());
        let (user, host) = match authority.rsplit_once('@') {
            Some((user, host)) => (Some(user), host),
            None => (None, authority),
        };
        let authorization = user.map(|user| {
            let credentials: Vec<u8> = percent_decode_str(user).collect();
            format!("Basic {}", BASE64_STANDARD.encode(credentials))
        });

        Ok(Upstream {
            client: Client::builder(TokioExecutor::new())
                .build(builder.https_or_http().enable_http1().build()),
            url: format!("{scheme}://{host}{}", url.path().trim_end_matches('/')),
            authorization,
        })
    }

    /// Returns the body, or `None` for the status 404.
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
        let response = timeout(TIMEOUT, self.client.request(request)).await??;
        let (head, body) = response.into_parts();
        let body = timeout(TIMEOUT, to_bytes(Body::new(body), LIST_BYTES_MAX)).await??;

        match head.status {
            StatusCode::NOT_FOUND => Ok(None),
            status if !status.is_success() => {
                Err(format!("it answers {method} with {status}").into())
            }
            _ if body.is_empty() || !head.headers.contains_key(CONTENT_ENCODING) => {
                Ok(Some(body.into()))
            }
            _ => {
                let mut decompressed = Vec::new();
                long_work::run(true, || {
                    GzDecoder::new(&body[..])
                        .take(LIST_BYTES_MAX as u64)
                        .read_to_end(&mut decompressed)
                })?;
                Ok(Some(decompressed))
            }
        }
    }
}

fn unmigrated_warning(service: &ServiceName, count: usize) -> String {
    format!(
        "{service} still has instances in the old Eureka ({count}). They get calls as part of the \
         group with most weight"
    )
}
