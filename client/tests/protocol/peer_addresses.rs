//! What a tonic handler can learn about its connection, with and without an `Instance`.

use std::future::pending;
use std::net::SocketAddr;

use tokio::net::TcpListener;
use tonic::service::InterceptorLayer;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status};
use trimtab_client::incoming::{Caller, restore_addresses};
use trimtab_client::{Client, Instance};
use trimtab_proto::demo::v1::catalog_client::CatalogClient;
use trimtab_proto::demo::v1::catalog_server::{Catalog, CatalogServer};
use trimtab_proto::demo::v1::{GetItemRequest, GetItemResponse};
use trimtab_tests::address::unused_address;

/// Responds with the local address, and fails unless the request identifies its peer.
struct Addresses {
    expects_caller: bool,
}

#[tonic::async_trait]
impl Catalog for Addresses {
    async fn get_item(
        &self,
        request: Request<GetItemRequest>,
    ) -> Result<Response<GetItemResponse>, Status> {
        let (remote, local) = (
            request.remote_addr().unwrap(),
            request.local_addr().unwrap(),
        );
        assert_ne!(remote, local);

        let caller = request.extensions().get::<Caller>();
        assert_eq!(
            caller.map(Caller::address),
            self.expects_caller.then_some(remote)
        );

        Ok(Response::new(GetItemResponse {
            title: local.to_string(),
            ..GetItemResponse::default()
        }))
    }
}

fn service(expects_caller: bool) -> CatalogServer<Addresses> {
    CatalogServer::new(Addresses { expects_caller })
}

async fn instance() -> Instance {
    let client = Client::new(&unused_address().to_string()).unwrap();
    let instance = client.instance("catalog").register(false);
    let instance = instance.shutdown_on(pending());
    instance.bind(unused_address()).await.unwrap()
}

async fn assert_handler_sees_addresses(address: SocketAddr) {
    let endpoint = tonic::transport::Endpoint::new(format!("http://{address}")).unwrap();
    let mut catalog = CatalogClient::new(endpoint.connect_lazy());

    let response = catalog.get_item(GetItemRequest { item_id: 1 }).await;
    assert_eq!(response.unwrap().into_inner().title, address.to_string());
}

#[tokio::test]
async fn handler_sees_the_same_addresses_as_with_plain_tonic() {
    let listener = TcpListener::bind(unused_address()).await.unwrap();
    let address = listener.local_addr().unwrap();
    let server = Server::builder().add_service(service(false));
    tokio::spawn(server.serve_with_incoming(TcpIncoming::from(listener)));
    assert_handler_sees_addresses(address).await;

    let instance = instance().await;
    let address = instance.local_addr();
    let server = Server::builder().add_service(service(false));
    tokio::spawn(
        instance.serve(|incoming, stop| server.serve_with_incoming_shutdown(incoming, stop)),
    );
    assert_handler_sees_addresses(address).await;
}

#[tokio::test]
async fn handler_can_see_both_the_caller_and_the_addresses() {
    let instance = instance().await;
    let address = instance.local_addr();
    let server = Server::builder()
        .layer(InterceptorLayer::new(restore_addresses))
        .add_service(service(true));

    let serving = instance
        .serve(|incoming, stop| server.serve_with_incoming_shutdown(incoming.with_callers(), stop));
    tokio::select! {
        result = serving => panic!("the server stopped: {result:?}"),
        () = assert_handler_sees_addresses(address) => {}
    }
}
