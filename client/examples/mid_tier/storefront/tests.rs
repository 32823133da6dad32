//! Tests the storefront with a fake registry: `cargo test --test examples storefront`

use axum::body::Body;
use axum::http::{Request, StatusCode};
use tokio::net::TcpListener;
use tower::{BoxError, ServiceExt};
use trimtab_client::Client;
use trimtab_testing::{FakeInstance, FakeRegistry, FakeService};

#[path = "app.rs"]
mod app;

#[tokio::test]
async fn dependencies_that_hang_give_504_at_the_deadline() -> Result<(), BoxError> {
    // This server accepts gRPC and HTTP requests but never responds.
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?.to_string();
    let hanging = axum::Router::new().fallback(std::future::pending::<()>);
    tokio::spawn(axum::serve(listener, hanging).into_future());

    let registry = FakeRegistry::start().await?;
    for service in ["inventory", "prices"] {
        let service = FakeService::new(service).weight("v1", 10_000);
        registry.publish(service.instance(FakeInstance::new("a", "v1", &address)))?;
    }
    let storefront = app::router(&Client::new(&registry.endpoint())?)?;

    let request = Request::get("/items/7");
    let response = storefront.oneshot(request.body(Body::empty())?).await?;
    assert_eq!(response.status(), StatusCode::GATEWAY_TIMEOUT);
    Ok(())
}
