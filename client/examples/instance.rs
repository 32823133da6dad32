//! Runs one instance of the demo service until SIGTERM, Ctrl-C or its group's teardown.
//!
//! `TRIMTAB_GROUP=v1 cargo run --example instance`

use std::error::Error;

use tonic::transport::Server;
use tonic::{Request, Response, Status};
use trimtab_client::Client;
use trimtab_proto::demo::v1::catalog_server::{Catalog, CatalogServer};
use trimtab_proto::demo::v1::{GetItemRequest, GetItemResponse};

struct Items {
    group: String,
    instance_id: String,
}

#[tonic::async_trait]
impl Catalog for Items {
    async fn get_item(
        &self,
        request: Request<GetItemRequest>,
    ) -> Result<Response<GetItemResponse>, Status> {
        Ok(Response::new(GetItemResponse {
            title: format!("item {}", request.get_ref().item_id),
            group: self.group.clone(),
            instance_id: self.instance_id.clone(),
        }))
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    tracing_subscriber::fmt::init();

    let client = Client::from_env()?;
    let instance = client.instance("catalog").bind("127.0.0.1:0").await?;

    let items = Items {
        group: std::env::var("TRIMTAB_GROUP")?,
        instance_id: instance.local_addr().to_string(),
    };
    let server = Server::builder().add_service(CatalogServer::new(items));
    instance
        .serve(|incoming, stop| server.serve_with_incoming_shutdown(incoming, stop))
        .await?;
    Ok(())
}
