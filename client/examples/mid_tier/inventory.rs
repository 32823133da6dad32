//! A tonic service that reports stock levels, with one unary and one streaming method.
//!
//! `TRIMTAB_GROUP=v1 cargo run --example inventory [ADDRESS]`

use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use tokio_stream::wrappers::IntervalStream;
use tonic::transport::Server;
use tonic::{Request, Response, Status};
use trimtab_client::Client;
use trimtab_proto::demo::v1::inventory_server::{Inventory, InventoryServer};
use trimtab_proto::demo::v1::{
    GetUnitsRequest, GetUnitsResponse, WatchUnitsRequest, WatchUnitsResponse,
};

mod telemetry;

struct Warehouse;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    telemetry::init("inventory");
    let address = std::env::args().nth(1).unwrap_or("127.0.0.1:0".into());

    let server = Server::builder()
        .trace_fn(telemetry::server_span)
        .add_service(InventoryServer::new(Warehouse));

    let client = Client::from_env()?;
    let instance = client.instance("inventory").bind(address).await?;
    instance
        .serve(|incoming, stop| server.serve_with_incoming_shutdown(incoming, stop))
        .await?;
    Ok(())
}

#[tonic::async_trait]
impl Inventory for Warehouse {
    async fn get_units(
        &self,
        request: Request<GetUnitsRequest>,
    ) -> Result<Response<GetUnitsResponse>, Status> {
        let units = units(request.get_ref().item_id);
        Ok(Response::new(GetUnitsResponse { units }))
    }

    type WatchUnitsStream = BoxStream<'static, Result<WatchUnitsResponse, Status>>;

    /// This stream never completes, so on shutdown it's closed when the grace period expires.
    async fn watch_units(
        &self,
        request: Request<WatchUnitsRequest>,
    ) -> Result<Response<Self::WatchUnitsStream>, Status> {
        let units = units(request.get_ref().item_id);
        let ticks = IntervalStream::new(tokio::time::interval(Duration::from_secs(1)));
        let updates = ticks.map(move |_| WatchUnitsResponse { units }).map(Ok);
        Ok(Response::new(updates.boxed()))
    }
}

fn units(item_id: u64) -> u64 {
    item_id % 5
}
