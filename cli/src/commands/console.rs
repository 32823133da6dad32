//! `trimtab console`: serves the web console through a local proxy that authenticates with the
//! operator's certificate.

use std::net::SocketAddr;
use std::process::Stdio;
use std::time::Duration;
use std::{env, io};

use axum::serve::ListenerExt as _;
use clap::Args;
use serde::Serialize;
use tempfile::NamedTempFile;
use tokio::net::TcpListener;
use tokio::process::Command;
use tokio::time::sleep;
use trimtab_client::registry::Replicas;

use self::proxy::Proxy;
use crate::args::GlobalArgs;
use crate::context::Context;
use crate::error::{CliError, ErrorReason};
use crate::output::Output;
use crate::signals::shutdown_requested;

mod proxy;

pub(crate) const TIMEOUT_HELP: &str = "Timeout for reaching the registry on startup [default: 5s]";

pub(crate) const EXAMPLES: &str = "\
Runs a local proxy until you press Ctrl-C, so that your browser doesn't need a client certificate.
The proxy connects using --endpoints and --tls, and fails over between replicas. The replicas don't
need --http.

The URL includes a random token that keeps out other users of this machine. Keep it private, because
it grants your permissions.

Examples:
  trimtab console
  trimtab console --endpoints registry-1:7070,registry-2:7070,registry-3:7070 --tls certs/alice
  trimtab console --no-open --listen 127.0.0.1:7099    from a laptop: ssh -L 7099:localhost:7099";

/// How long the browser has to load the redirect file before it's deleted.
const REDIRECT_FILE_LIFETIME: Duration = Duration::from_secs(60);

#[derive(Debug, Args)]
pub(crate) struct ConsoleArgs {
    /// Loopback address for the proxy to listen on. Port 0 selects a free port
    #[arg(long, value_name = "IP:PORT", default_value = "127.0.0.1:0")]
    listen: SocketAddr,

    /// Print the URL without opening a browser
    #[arg(long)]
    no_open: bool,
}

#[derive(Debug, Serialize)]
struct Ready {
    url: String,
}

pub(crate) async fn run(
    args: &ConsoleArgs,
    global: &GlobalArgs,
    output: Output,
) -> Result<(), CliError> {
    let listen = args.listen;
    if !listen.ip().is_loopback() {
        let message = format!(
            "--listen {listen} must be a loopback address, because the proxy does not serve TLS"
        );
        let error = CliError::new(ErrorReason::InvalidArgument, message);
        return Err(error.hint("for remote access, forward the port with ssh -L"));
    }

    // Test the connection first, since endpoint and certificate errors are easier to read in the
    // terminal than in a browser.
    Context::new(global, output)?.admin.cluster_status().await?;

    let (url, serving) = start(global.replicas()?, listen).await?;
    let ready = Ready { url };
    let stop = shutdown_requested()?;
    output.line(&ready, |ready| format!("{}\n", ready.url))?;
    output.note("open this URL in a browser; press Ctrl-C to stop the proxy");
    if !args.no_open && output.is_interactive() {
        tokio::spawn(open_browser(ready.url));
    }

    tokio::select! {
        served = serving => Ok(served?),
        () = stop => Ok(()),
    }
}

/// Binds the proxy. Returns the console URL, including its access token, and a future that runs the
/// proxy.
pub(crate) async fn start(
    replicas: Replicas,
    listen: SocketAddr,
) -> Result<(String, impl Future<Output = io::Result<()>> + Send), CliError> {
    let listener = TcpListener::bind(listen).await.map_err(|error| {
        CliError::new(
            ErrorReason::Failed,
            format!("failed to listen on {listen}: {error}"),
        )
    })?;
    let address = listener.local_addr()?;

    let proxy = Proxy::new(replicas, address.port());
    let url = format!("http://{address}/?token={}", proxy.token());

    let listener = listener.tap_io(|socket| {
        // `set_nodelay` only fails if the connection is already closed.
        let _ = socket.set_nodelay(true);
    });
    Ok((
        url,
        axum::serve(listener, proxy.into_router()).into_future(),
    ))
}

/// Opens `url` in the user's browser. Errors can be ignored, since the URL is also printed.
async fn open_browser(url: String) -> io::Result<()> {
    let has_display = env::var_os("DISPLAY").is_some() || env::var_os("WAYLAND_DISPLAY").is_some();
    let opener = match env::consts::OS {
        "macos" => "open",
        "windows" => "explorer",
        _ if has_display => "xdg-open",
        _ => return Ok(()),
    };

    // The URL contains the access token, and other users can see process arguments. Instead of the
    // URL, pass the browser a private file that redirects there.
    let page = NamedTempFile::with_suffix(".html")?;
    let redirect = format!(r#"<meta http-equiv="refresh" content="0;url={url}">"#);
    tokio::fs::write(&page, redirect).await?;

    let mut command = Command::new(opener);
    command.arg(page.path()).stdin(Stdio::null());
    command
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()?;
    // Dropping `page` deletes the file, so give the browser time to load it.
    sleep(REDIRECT_FILE_LIFETIME).await;
    Ok(())
}
