//! Periodically refreshes a command's output for `--watch`.

use std::time::Duration;

use serde::Serialize;
use tokio::time::sleep;
use trimtab_admin::AdminClient;
use trimtab_client::Error;

use crate::context::Context;
use crate::error::CliError;
use crate::output::live::LiveRegion;
use crate::output::table::{BAD, wrapped};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Displays the result of `fetch` every second, keeping the last result on screen while the
/// registry is unavailable.
pub(crate) async fn every_second<T: Serialize>(
    context: &Context,
    fetch: impl AsyncFn(&AdminClient) -> Result<T, Error>,
    text: impl Fn(&T) -> String,
) -> Result<(), CliError> {
    let output = context.output;
    let mut live = LiveRegion::default();
    let mut last_screen = String::new();

    loop {
        // `--timeout` applies to each refresh rather than to the whole command.
        let mut admin = context.admin.clone();
        if let Some(timeout) = context.timeout() {
            admin = admin.with_total_timeout(timeout);
        }

        match fetch(&admin).await {
            Ok(value) if output.is_json() => output.line(&value, |_| String::new())?,
            Ok(value) => {
                last_screen = text(&value);
                output.redraw(&mut live, &last_screen)?;
            }
            Err(error) if error.is_transient() && output.is_json() => {
                output.warn(&error.to_string());
            }
            Err(error) if error.is_transient() => {
                let alarm = wrapped("alarm:", BAD, &format!("this data may be stale: {error}"));
                output.redraw(&mut live, &(alarm + &last_screen))?;
            }
            Err(error) => return Err(error.into()),
        }

        sleep(POLL_INTERVAL).await;
    }
}
