//! Calls the demo service ten times a second and prints which group responded.
//!
//! `cargo run --example caller`

#![allow(clippy::print_stdout, reason = "this example prints its results")]

use std::error::Error;
use std::time::Duration;

use trimtab_client::Client;
use trimtab_proto::demo::v1::GetItemRequest;
use trimtab_proto::demo::v1::catalog_client::CatalogClient;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let client = Client::from_env()?;
    let mut catalog = CatalogClient::new(client.service("catalog").connect_lazy()?);

    let mut ticks = tokio::time::interval(Duration::from_millis(100));
    for item_id in 0..u64::MAX {
        ticks.tick().await;
        match catalog.get_item(GetItemRequest { item_id }).await {
            Ok(item) => {
                let item = item.into_inner();
                println!("{} from {} ({})", item.title, item.group, item.instance_id);
            }
            Err(status) => println!("failed: {}", status.message()),
        }
    }
    Ok(())
}
