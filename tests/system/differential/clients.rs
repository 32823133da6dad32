//! The two clients under comparison, and a load generator.

use std::fmt::Debug;
use std::time::Duration;

use http::Method;
use reqwest_middleware::ClientWithMiddleware;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tower::BoxError;
use trimtab_client::Client;
use trimtab_testing::{FakeInstance, FakeRegistry, FakeService};
use trimtab_tests::eventually::WAIT_TIMEOUT;

#[derive(Clone, Copy, Debug)]
pub enum Kind {
    Plain,
    Trimtab,
}

/// Runs `scenario` with both clients and asserts that no Trimtab request failed. The scenario
/// returns one message per failed request.
pub async fn assert_no_failures(scenario: impl AsyncFn(Kind) -> Vec<String>) {
    let (plain, trimtab) = tokio::join!(scenario(Kind::Plain), scenario(Kind::Trimtab));

    println!("plain: {} failed {:?}", plain.len(), plain.first());
    println!("trimtab: {} failed {:?}", trimtab.len(), trimtab.first());
    assert!(trimtab.is_empty());
}

/// Starts `count` requests, `gap` apart, without waiting for responses. Returns the errors.
pub async fn load<F, T, E>(count: u32, gap: Duration, request: impl Fn() -> F) -> Vec<String>
where
    F: Future<Output = Result<T, E>> + Send + 'static,
    E: Debug,
{
    let mut requests = JoinSet::new();
    for index in 0..count {
        let request = request();
        requests.spawn(async move {
            sleep(gap * index).await;
            let result = timeout(WAIT_TIMEOUT, request).await.expect("a result");
            result.err().map(|error| format!("{error:?}"))
        });
    }

    requests.join_all().await.into_iter().flatten().collect()
}

/// Starts a fake registry with an `app` v1 instance at each address.
pub async fn registry_with(addresses: &[&str]) -> FakeRegistry {
    let mut service = FakeService::new("app").weight("v1", 10_000);
    for address in addresses {
        service.insert_instance(FakeInstance::new(*address, "v1", *address));
    }

    let registry = FakeRegistry::start().await.unwrap();
    registry.publish(service).unwrap();
    registry
}

/// An HTTP client with default settings.
pub struct Http {
    client: ClientWithMiddleware,
    origin: String,
    _registry: Option<FakeRegistry>,
}

impl Http {
    /// Creates a client. The plain client can't load balance, so it only uses the first address.
    pub async fn new(kind: Kind, addresses: &[&str]) -> Self {
        match kind {
            Kind::Plain => Self {
                client: reqwest::Client::builder()
                    .no_proxy()
                    .build()
                    .unwrap()
                    .into(),
                origin: format!("http://{}", addresses[0]),
                _registry: None,
            },
            Kind::Trimtab => {
                let registry = registry_with(addresses).await;
                let client = Client::new(&registry.endpoint()).unwrap();
                Self {
                    _registry: Some(registry),
                    ..Self::through(&client)
                }
            }
        }
    }

    pub fn through(client: &Client) -> Self {
        Self {
            client: client.http().build_reqwest().unwrap(),
            origin: "http://app.trimtab".to_owned(),
            _registry: None,
        }
    }

    pub fn get(&self, path: &str) -> impl Future<Output = Result<String, BoxError>> + use<> {
        self.send(Method::GET, path, String::new())
    }

    pub fn post(
        &self,
        path: &str,
        body: &str,
    ) -> impl Future<Output = Result<String, BoxError>> + use<> {
        self.send(Method::POST, path, body.to_owned())
    }

    fn send(
        &self,
        method: Method,
        path: &str,
        body: String,
    ) -> impl Future<Output = Result<String, BoxError>> + use<> {
        let url = format!("{}{path}", self.origin);
        let request = self.client.request(method, url).body(body);
        async { Ok(request.send().await?.error_for_status()?.text().await?) }
    }
}
