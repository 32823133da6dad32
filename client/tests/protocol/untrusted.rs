//! Callers that can't authenticate with the registry fail with an actionable error.

use tokio::time::timeout;
use tower::ServiceExt;
use trimtab_client::{Client, Error};
use trimtab_tests::cluster::Cluster;
use trimtab_tests::eventually::WAIT_TIMEOUT;

#[tokio::test(flavor = "multi_thread")]
async fn caller_without_tls_is_told_that_the_registry_needs_tls() {
    let cluster = Cluster::start_secure(1).await;
    let client = Client::new(&cluster.endpoints()).unwrap();
    let built = timeout(WAIT_TIMEOUT, client.service("catalog").connect()).await;
    let error = built.expect("it does not wait").unwrap_err();
    assert!(matches!(error, Error::Unauthenticated { .. }), "{error}");
    assert!(error.to_string().contains("TRIMTAB_TLS"), "{error}");

    let lazy = client.service("catalog").connect_lazy().unwrap();
    let request = http::Request::new(tonic::body::Body::empty());
    let status = lazy.oneshot(request).await.unwrap_err();
    assert!(status.message().contains("TRIMTAB_TLS"), "{status}");
}
