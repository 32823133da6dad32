//! Shows a result again and again, for `--watch`.

use std::time::Duration;

use serde::Serialize;
use tokio::time::sleep;
use trimtab_admin::AdminClient;
use trimtab_client::Error;

use crate::context::Context;
use crate::error::CliError;
use crate::output::live::LiveRegion;
use crate::output::table::{BAD, wrapped};

/// The interval between requests.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Shows the result of `fetch` every second. While the registry is unavailable, the last known
/// result stays.
pub(crate) async fn every_second<T: Serialize>(
    context: &Context,
    fetch: impl AsyncFn(&AdminClient) -> Result<T, Error>,
    text: impl Fn(&T) -> String,
) -> Result<(), CliError> {
    let output = context.output;
    let mut live = LiveRegion::default();
    let mut last = String::new();

    loop {
        // Each request has the whole time of `--timeout`.
        let mut admin = context.admin.clone();
        if let Some(timeout) = context.timeout() {
            admin = admin.with_total_timeout(timeout);
        }

        match fetch(&admin).await {
            Ok(value) if output.is_json() => output.line(&value, |_| String::new())?,
            Ok(value) => {
                last = text(&value);
                output.redraw(&mut live, &last)?;
            }
            Err(error) if error.is_transient() && output.is_json() => {
                output.warn(&error.to_string());
            }
            Err(error) if error.is_transient() => {
                let alarm = wrapped("alarm:", BAD, &format!("this may be old: {error}"));
                output.redraw(&mut live, &(alarm + &last))?;
            }
            Err(error) => return Err(error.into()),
        }

        sleep(POLL_INTERVAL).await;
    }
}
