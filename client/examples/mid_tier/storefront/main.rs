//! A mid-tier axum service that calls `inventory` over gRPC and `prices` over HTTP.
//!
//! `TRIMTAB_GROUP=v1 cargo run --example storefront [ADDRESS]`

use trimtab_client::Client;

mod app;
#[path = "../telemetry.rs"]
mod telemetry;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    telemetry::init("storefront");
    let address = std::env::args().nth(1).unwrap_or("127.0.0.1:0".into());

    let client = Client::from_env()?;
    let app = app::router(&client)?.layer(axum::middleware::from_fn(telemetry::trace));

    let instance = client.instance("storefront").bind(address).await?;
    instance
        .serve(|incoming, stop| axum::serve(incoming, app).with_graceful_shutdown(stop))
        .await?;
    Ok(())
}
