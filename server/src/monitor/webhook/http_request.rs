//! Sends webhook requests, signed according to the Standard Webhooks specification.

use std::error::Error;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use aws_lc_rs::hmac;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use http::header::{AUTHORIZATION, CONTENT_TYPE, RETRY_AFTER, USER_AGENT};
use http::{HeaderValue, Request, StatusCode, Uri};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::Semaphore;
use tokio::time::timeout;
use trimtab_registry::timestamp::Timestamp;

use crate::net::http_client;

/// Per-attempt timeout.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of concurrent requests. Each uses one of the replica's reserved file descriptors.
const REQUESTS_MAX: usize = 8;

/// Minimum key length allowed by Standard Webhooks.
const KEY_BYTES_MIN: usize = 24;

/// How long to keep reporting a failed request or dropped event, unless the failure is cleared
/// sooner.
const FAILURE_RETENTION: Duration = Duration::from_secs(60 * 60);

/// HTTP statuses meaning that the payload itself was rejected, so retrying can't help.
const PERMANENT_STATUSES: [StatusCode; 3] = [
    StatusCode::BAD_REQUEST,
    StatusCode::PAYLOAD_TOO_LARGE,
    StatusCode::UNPROCESSABLE_ENTITY,
];

/// Webhook configuration.
#[derive(Clone, Debug, Default)]
pub struct WebhookSettings {
    pub url_file: Option<PathBuf>,
    pub key_file: Option<PathBuf>,
    pub authorization_file: Option<PathBuf>,
    pub format: BodyFormat,
    /// The cluster name to include in events. If empty, the cluster ID is used.
    pub cluster_name: String,
}

/// Which fields to include in the request body.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum BodyFormat {
    // The variants are undocumented on purpose: doc comments would double the length of `--help`.
    #[default]
    Full,
    Text,
}

/// A webhook payload. See `docs/guides/webhooks.md` for the fields.
#[derive(Debug)]
pub(crate) struct Message {
    pub(crate) id: String,
    pub(crate) kind: &'static str,
    pub(crate) at: Timestamp,
    pub(crate) text: String,
    pub(crate) data: Value,
}

/// Sends events to the webhook.
///
/// The URL and secret files are reread for every request, so they can be rotated without a restart.
#[derive(Debug)]
pub struct Sender {
    url_file: PathBuf,
    settings: WebhookSettings,
    request_permits: Semaphore,
    /// The latest request's failure, or `None` if it succeeded.
    last_failure: Mutex<Option<Failure>>,
    /// The most recently dropped event. Only a successful test event clears this.
    last_drop: Mutex<Option<Failure>>,
    pub(crate) failures: Counter,
}

/// A failed request or dropped event, ordered by time.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
struct Failure {
    at: Instant,
    reason: String,
}

/// A webhook configuration or delivery error. Messages never include the URL, which is often a
/// secret.
#[derive(Debug, thiserror::Error)]
pub enum WebhookError {
    #[error("failed to read webhook file {path}: {cause}")]
    Read { path: PathBuf, cause: io::Error },
    #[error("{0} must contain a single https:// or http:// URL without credentials")]
    Url(PathBuf),
    #[error(
        "{0} must contain a base64 key of at least 24 bytes. To generate one: echo \
         whsec_$(openssl rand -base64 32)"
    )]
    Key(PathBuf),
    #[error("{0} must contain the Authorization header value on one line, such as `Bearer TOKEN`")]
    Authorization(PathBuf),
    #[error("--webhook-key-file and --webhook-authorization-file require --webhook-url-file")]
    MissingUrl,
    #[error("request failed: {}", http_client::error_chain(.0.as_ref()))]
    Request(#[source] Box<dyn Error + Send + Sync>),
    #[error("receiver responded with {status}")]
    Status {
        status: StatusCode,
        /// The delay requested by the `Retry-After` header.
        retry_after: Option<Duration>,
    },
}

impl WebhookError {
    /// Returns `true` if the receiver rejected the payload itself, so retrying can't succeed.
    pub(crate) fn is_permanent(&self) -> bool {
        matches!(self, Self::Status { status, .. } if PERMANENT_STATUSES.contains(status))
    }

    /// Returns the retry delay that the receiver requested, if any.
    pub(crate) fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::Status { retry_after, .. } => *retry_after,
            _ => None,
        }
    }
}

impl Sender {
    /// Validates the configured files and creates a sender. Returns `None` if no URL is configured.
    pub(crate) async fn new(settings: WebhookSettings) -> Result<Option<Sender>, WebhookError> {
        let Some(url_file) = settings.url_file.clone() else {
            if settings.key_file.is_some() || settings.authorization_file.is_some() {
                return Err(WebhookError::MissingUrl);
            }
            return Ok(None);
        };

        let sender = Sender {
            url_file,
            settings,
            request_permits: Semaphore::new(REQUESTS_MAX),
            last_failure: Mutex::default(),
            last_drop: Mutex::default(),
            failures: Counter::default(),
        };
        // Build a throwaway request, which reads and validates every file.
        sender.build_request("", "").await?;
        Ok(Some(sender))
    }

    /// Makes one delivery attempt, which succeeds if the receiver responds with a 2xx status.
    pub(crate) async fn send(
        &self,
        cluster_id: u64,
        message: &Message,
    ) -> Result<(), WebhookError> {
        let result = self
            .post(&message.id, &self.body(cluster_id, message))
            .await;

        let failure = result.as_ref().err();
        if failure.is_some() {
            self.failures.inc();
        }
        *self.last_failure.lock() = failure.map(|error| Failure {
            at: Instant::now(),
            reason: error.to_string(),
        });
        result
    }

    /// Records that an event was dropped without being delivered.
    pub(crate) fn record_drop(&self, message: &Message, error: &WebhookError) {
        let reason = format!("{} event was dropped: {error}", message.kind);
        *self.last_drop.lock() = Some(Failure {
            at: Instant::now(),
            reason,
        });
    }

    /// Clears the record of the last dropped event after a successful test.
    pub(crate) fn clear_last_drop(&self) {
        *self.last_drop.lock() = None;
    }

    /// Returns the reason for the latest failed request or dropped event, if it was within the last
    /// hour.
    pub(crate) fn failure(&self) -> Option<String> {
        let failure = self.last_failure.lock().clone();
        let dropped = self.last_drop.lock().clone();
        let newest = failure.max(dropped)?;
        (newest.at.elapsed() < FAILURE_RETENTION).then_some(newest.reason)
    }

    fn body(&self, cluster_id: u64, message: &Message) -> String {
        let cluster = match self.settings.cluster_name.as_str() {
            "" => format!("{cluster_id:016x}"),
            name => name.to_owned(),
        };
        let text = escape_mentions(&format!("[{cluster}] {}", message.text));
        let at = SystemTime::from(message.at);

        let body = match self.settings.format {
            BodyFormat::Text => json!({ "text": text }),
            BodyFormat::Full => json!({
                "id": message.id,
                "type": message.kind,
                "timestamp": humantime::format_rfc3339_millis(at).to_string(),
                "cluster": cluster,
                "text": text,
                "data": message.data,
            }),
        };
        body.to_string()
    }

    async fn post(&self, id: &str, body: &str) -> Result<(), WebhookError> {
        let _permit = self.request_permits.acquire().await;
        let request = self.build_request(id, body).await?;
        let response = timeout(TIMEOUT, http_client::send(request))
            .await
            .map_err(request_error)?
            .map_err(request_error)?;

        match response.status() {
            status if status.is_success() => Ok(()),
            status => Err(WebhookError::Status {
                status,
                retry_after: response
                    .headers()
                    .get(RETRY_AFTER)
                    .and_then(parse_retry_after),
            }),
        }
    }

    async fn build_request(&self, id: &str, body: &str) -> Result<Request<String>, WebhookError> {
        let url = read_url(&self.url_file).await?;
        let timestamp = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
        let mut request = Request::post(url)
            .header(CONTENT_TYPE, "application/json")
            .header(USER_AGENT, "trimtab")
            .header("webhook-id", id)
            .header("webhook-timestamp", timestamp);

        if let Some(path) = &self.settings.authorization_file {
            request = request.header(AUTHORIZATION, read_authorization(path).await?);
        }

        if let Some(path) = &self.settings.key_file {
            let key = read_key(path).await?;
            let signed = format!("{id}.{timestamp}.{body}");
            let signature = BASE64_STANDARD.encode(hmac::sign(&key, signed.as_bytes()));
            request = request.header("webhook-signature", format!("v1,{signature}"));
        }

        request.body(body.to_owned()).map_err(request_error)
    }
}

async fn read_url(path: &Path) -> Result<Uri, WebhookError> {
    match read_trimmed(path).await?.parse::<Uri>() {
        Ok(url) if is_valid_url(&url) => Ok(url),
        _ => Err(WebhookError::Url(path.to_owned())),
    }
}

fn is_valid_url(url: &Uri) -> bool {
    let has_user = url
        .authority()
        .is_some_and(|authority| authority.as_str().contains('@'));
    matches!(url.scheme_str(), Some("http" | "https")) && !has_user
}

async fn read_authorization(path: &Path) -> Result<HeaderValue, WebhookError> {
    match HeaderValue::try_from(read_trimmed(path).await?) {
        Ok(value) if !value.is_empty() => Ok(value),
        _ => Err(WebhookError::Authorization(path.to_owned())),
    }
}

async fn read_key(path: &Path) -> Result<hmac::Key, WebhookError> {
    let text = read_trimmed(path).await?;
    match BASE64_STANDARD.decode(text.trim_start_matches("whsec_")) {
        Ok(key) if key.len() >= KEY_BYTES_MIN => Ok(hmac::Key::new(hmac::HMAC_SHA256, &key)),
        _ => Err(WebhookError::Key(path.to_owned())),
    }
}

/// Parses a `Retry-After` header, which is either a number of seconds or an HTTP date.
fn parse_retry_after(value: &HeaderValue) -> Option<Duration> {
    let text = value.to_str().ok()?;
    if let Ok(seconds) = text.parse() {
        return Some(Duration::from_secs(seconds));
    }

    let date = httpdate::parse_http_date(text).ok()?;
    date.duration_since(SystemTime::now()).ok()
}

/// Disables chat mentions by inserting a zero-width space after every `<` and `@`.
///
/// Any deployer's `--reason` can end up in the text, where `<!channel>`, `<users/all>` or `@all`
/// would notify everyone.
fn escape_mentions(text: &str) -> String {
    text.replace('<', "<\u{200b}").replace('@', "@\u{200b}")
}

async fn read_trimmed(path: &Path) -> Result<String, WebhookError> {
    match tokio::fs::read_to_string(path).await {
        Ok(text) => Ok(text.trim().to_owned()),
        Err(cause) => Err(WebhookError::Read {
            path: path.to_owned(),
            cause,
        }),
    }
}

fn request_error(error: impl Error + Send + Sync + 'static) -> WebhookError {
    WebhookError::Request(Box::new(error))
}
