//! An axum service that returns item prices.
//!
//! `TRIMTAB_GROUP=v1 cargo run --example prices [ADDRESS]`

use axum::extract::Path;
use axum::routing::get;
use axum::{Json, Router, middleware};
use trimtab_client::Client;

mod telemetry;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    telemetry::init("prices");
    let address = std::env::args().nth(1).unwrap_or("127.0.0.1:0".into());

    let app = Router::new()
        .route("/items/{id}", get(cents))
        .layer(middleware::from_fn(telemetry::trace));

    let client = Client::from_env()?;
    let instance = client.instance("prices").bind(address).await?;
    instance
        .serve(|incoming, stop| axum::serve(incoming, app).with_graceful_shutdown(stop))
        .await?;
    Ok(())
}

async fn cents(Path(item_id): Path<u64>) -> Json<u64> {
    Json(item_id % 100 * 100 + 99)
}
