//! Sends one request to the webhook, signed as in the specification Standard Webhooks.

use std::error::Error;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use aws_lc_rs::hmac;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use http::header::{CONTENT_TYPE, USER_AGENT};
use http::{Request, StatusCode, Uri};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::controllers::http_client;

/// The time limit of one attempt.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Each takes one of the files that the replica keeps for itself.
const REQUESTS_MAX: usize = 8;

/// The shortest key that the specification allows.
const KEY_BYTES_MIN: usize = 24;

/// Reads its files for each request, so that they can be replaced.
#[derive(Clone, Debug)]
pub(crate) struct Sender {
    url_file: PathBuf,
    key_file: Option<PathBuf>,
    requests: Arc<Semaphore>,
}

/// Why the webhook cannot be used. No message has the URL, because it is often a secret.
#[derive(Debug, thiserror::Error)]
pub enum WebhookError {
    #[error("cannot read {path} for the webhook: {cause}")]
    Read { path: PathBuf, cause: io::Error },
    #[error("{0} must have one URL that begins with https:// or http://, without a user name")]
    Url(PathBuf),
    #[error(
        "{0} must have a key of 24 bytes or more. To make one: echo whsec_$(openssl rand -base64 32)"
    )]
    Key(PathBuf),
    #[error("--webhook-key-file needs --webhook-url-file")]
    KeyWithoutUrl,
    #[error("the request failed: {0}")]
    Request(String),
    #[error("the receiver answered with {0}")]
    Status(StatusCode),
}

impl Sender {
    /// Checks the files. `None` without a URL.
    pub(crate) async fn new(
        url_file: Option<PathBuf>,
        key_file: Option<PathBuf>,
    ) -> Result<Option<Sender>, WebhookError> {
        let Some(url_file) = url_file else {
            return key_file.map_or(Ok(None), |_| Err(WebhookError::KeyWithoutUrl));
        };
        let sender = Sender {
            url_file,
            key_file,
            requests: Arc::new(Semaphore::new(REQUESTS_MAX)),
        };
        sender.request("", "").await?;
        Ok(Some(sender))
    }

    /// Succeeds if the receiver answers with a status of 2xx.
    pub(super) async fn send(&self, id: &str, body: &str) -> Result<(), WebhookError> {
        let _permit = self.requests.acquire().await;
        let request = self.request(id, body).await?;
        let response = timeout(TIMEOUT, http_client::send(request)).await;
        let status = response
            .map_err(failed)?
            .map_err(WebhookError::Request)?
            .status();
        status
            .is_success()
            .then_some(())
            .ok_or(WebhookError::Status(status))
    }

    async fn request(&self, id: &str, body: &str) -> Result<Request<String>, WebhookError> {
        let url = read(&self.url_file)
            .await?
            .parse::<Uri>()
            .ok()
            .filter(|url| {
                let has_user = url
                    .authority()
                    .is_some_and(|authority| authority.as_str().contains('@'));
                matches!(url.scheme_str(), Some("http" | "https")) && !has_user
            });
        let timestamp = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
        let mut request =
            Request::post(url.ok_or_else(|| WebhookError::Url(self.url_file.clone()))?)
                .header(CONTENT_TYPE, "application/json")
                .header(USER_AGENT, "trimtab")
                .header("webhook-id", id)
                .header("webhook-timestamp", timestamp);
        if let Some(path) = &self.key_file {
            let key = BASE64_STANDARD
                .decode(read(path).await?.trim_start_matches("whsec_"))
                .ok();
            let key = key
                .filter(|key| key.len() >= KEY_BYTES_MIN)
                .ok_or_else(|| WebhookError::Key(path.clone()))?;
            let signed = format!("{id}.{timestamp}.{body}");
            let signature = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), signed.as_bytes());
            request = request.header(
                "webhook-signature",
                format!("v1,{}", BASE64_STANDARD.encode(signature)),
            );
        }
        request.body(body.to_owned()).map_err(failed)
    }
}

async fn read(path: &Path) -> Result<String, WebhookError> {
    match tokio::fs::read_to_string(path).await {
        Ok(text) => Ok(text.trim().to_owned()),
        Err(cause) => Err(WebhookError::Read {
            path: path.to_owned(),
            cause,
        }),
    }
}

fn failed(error: impl Error) -> WebhookError {
    WebhookError::Request(http_client::with_causes(error))
}
