//! Serves gRPC and HTTP on one registered port, and probes and metrics on a separate admin port.
//!
//! `TRIMTAB_GROUP=v1 cargo run --example multiple_ports [ADDRESS [ADMIN_ADDRESS]]`

use std::sync::atomic::{AtomicU64, Ordering};

use axum::Router;
use axum::extract::State;
use axum::http::StatusCode;
use axum::routing::get;
use tokio::net::TcpListener;
use tonic::server::NamedService as _;
use tonic::{Request, Response, Status};
use trimtab_client::{Client, ReadinessHandle};
use trimtab_proto::demo::v1::catalog_server::{Catalog, CatalogServer};
use trimtab_proto::demo::v1::{GetItemRequest, GetItemResponse};

static LOOKUPS: AtomicU64 = AtomicU64::new(0);

struct Items;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    tracing_subscriber::fmt::init();
    let address = std::env::args().nth(1).unwrap_or("127.0.0.1:8080".into());
    let admin_address = std::env::args().nth(2).unwrap_or("127.0.0.1:9090".into());

    let grpc_path = format!("/{}/{{method}}", CatalogServer::<Items>::NAME);
    let app = Router::new()
        .route("/hello", get("hello"))
        .route_service(&grpc_path, CatalogServer::new(Items));

    let readiness = ReadinessHandle::ready();
    let admin_listener = TcpListener::bind(admin_address).await?;
    let admin = Router::new()
        .route("/ready", get(ready))
        .route("/metrics", get(metrics))
        .with_state(readiness.clone());

    let instance = Client::from_env()?
        .instance("catalog")
        .readiness(&readiness)
        .metrics(format!(":{}/metrics", admin_listener.local_addr()?.port()))
        .bind(address)
        .await?;

    instance
        .serve(|incoming, stop| async {
            let app = axum::serve(incoming, app).with_graceful_shutdown(stop.clone());
            let admin = axum::serve(admin_listener, admin).with_graceful_shutdown(stop);
            tokio::try_join!(app, admin).map(drop)
        })
        .await?;
    Ok(())
}

async fn ready(State(readiness): State<ReadinessHandle>) -> StatusCode {
    if readiness.is_ready() {
        StatusCode::OK
    } else {
        StatusCode::SERVICE_UNAVAILABLE
    }
}

async fn metrics() -> String {
    format!(
        "catalog_lookups_total {}\n",
        LOOKUPS.load(Ordering::Relaxed)
    )
}

#[tonic::async_trait]
impl Catalog for Items {
    async fn get_item(
        &self,
        request: Request<GetItemRequest>,
    ) -> Result<Response<GetItemResponse>, Status> {
        LOOKUPS.fetch_add(1, Ordering::Relaxed);
        Ok(Response::new(GetItemResponse {
            title: format!("item {}", request.get_ref().item_id),
            ..GetItemResponse::default()
        }))
    }
}
