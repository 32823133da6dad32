//! Simulates users of the demo service, keeping each user on one release during a rollout.
//!
//! `cargo run --example sticky_canary`
//!
//! While it runs, try `trimtab shift catalog v1=90 v2=10` and then `v1=50 v2=50`. Users move to v2
//! as its weight grows, and none of them move back.

#![allow(clippy::print_stdout, reason = "this example prints its results")]

use std::error::Error;
use std::time::Duration;

use tonic::Request;
use trimtab_client::Client;
use trimtab_client::sticky::StickyKey;
use trimtab_proto::demo::v1::GetItemRequest;
use trimtab_proto::demo::v1::catalog_client::CatalogClient;

const USERS: usize = 20;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let client = Client::from_env()?;
    let mut catalog = CatalogClient::new(client.service("catalog").connect_lazy()?);

    let mut groups = vec![String::new(); USERS];
    let mut ticks = tokio::time::interval(Duration::from_millis(200));
    loop {
        ticks.tick().await;
        for (user, group) in groups.iter_mut().enumerate() {
            let mut request = Request::new(GetItemRequest {
                item_id: user as u64,
            });
            // The key's bucket is sent in the `trimtab-bucket` header, so the server can propagate
            // it to its own dependencies.
            request
                .extensions_mut()
                .insert(StickyKey::new(format!("user {user}")));
            match catalog.get_item(request).await {
                Ok(item) => *group = item.into_inner().group,
                Err(status) => println!("failed: {}", status.message()),
            }
        }
        let on = |release: &str| groups.iter().filter(|group| **group == release).count();
        println!("users on v1: {}, on v2: {}", on("v1"), on("v2"));
    }
}
