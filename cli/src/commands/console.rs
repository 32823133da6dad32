//! `trimtab console`: opens the web console through a proxy that has the operator's certificate.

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

pub(crate) const EXAMPLES: &str = "\
A browser has no client certificate. So this command runs a proxy on this machine, until Ctrl-C. The
proxy uses --endpoints and --tls like the other commands, and changes to another replica if one
fails. The replicas do not need --http. The address has a random token, because other users of this
machine can reach the proxy too. With the token, they would have your rights.

Examples:
  trimtab console
  trimtab console --endpoints registry-1:7070,registry-2:7070,registry-3:7070 --tls certs/alice
  trimtab console --no-open --listen 127.0.0.1:7099    from a laptop: ssh -L 7099:localhost:7099";

/// The time that a browser has to read the file with the address.
const REDIRECT_FILE_LIFETIME: Duration = Duration::from_secs(60);

#[derive(Debug, Args)]
pub(crate) struct ConsoleArgs {
    /// The address of the proxy. It must be a loopback address; port 0 selects a free port
    #[arg(long, value_name = "IP:PORT", default_value = "127.0.0.1:0")]
    listen: SocketAddr,

    /// Only print the address, and do not start a browser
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
        let message = format!("--listen {listen} is no loopback address, and the proxy has no TLS");
        let error = CliError::new(ErrorReason::InvalidArgument, message);
        return Err(error.hint("to use it from another machine, forward the port with ssh -L"));
    }

    // Try the connection first. The error about a wrong endpoint or certificate is easier to read
    // in the terminal than in a browser.
    Context::new(global, output)?.admin.cluster_status().await?;

    let (url, serving) = start(global.replicas()?, listen).await?;
    let ready = Ready { url };
    let stop = shutdown_requested()?;
    output.line(&ready, |ready| format!("{}\n", ready.url))?;
    output.note("open this address in a browser. Ctrl-C ends the proxy");
    if !args.no_open && output.is_interactive() {
        tokio::spawn(open_browser(ready.url));
    }

    tokio::select! {
        served = serving => Ok(served?),
        () = stop => Ok(()),
    }
}

/// Binds the proxy. Returns its address with the token, and the future that serves it.
pub(crate) async fn start(
    replicas: Replicas,
    listen: SocketAddr,
) -> Result<(String, impl Future<Output = io::Result<()>> + Send), CliError> {
    let listener = TcpListener::bind(listen).await.map_err(|error| {
        CliError::new(
            ErrorReason::Failed,
            format!("cannot listen on {listen}: {error}"),
        )
    })?;
    let address = listener.local_addr()?;

    let proxy = Proxy::new(replicas, address.port());
    let url = format!("http://{address}/?token={}", proxy.token());

    let listener = listener.tap_io(|socket| {
        // This fails only for a connection that is closed already.
        let _ = socket.set_nodelay(true);
    });
    Ok((
        url,
        axum::serve(listener, proxy.into_router()).into_future(),
    ))
}

/// Opens `url` in the user's browser. The caller ignores errors, because the address was also
/// printed.
async fn open_browser(url: String) -> io::Result<()> {
    let has_display = ["DISPLAY", "WAYLAND_DISPLAY"].map(env::var_os) != [None, None];
    let opener = match env::consts::OS {
        "macos" => "open",
        "windows" => "explorer",
        _ if has_display => "xdg-open",
        _ => return Ok(()),
    };

    // The URL has the token, and other users can see the arguments of a process. So the browser
    // gets a private file that redirects to the URL.
    let page = NamedTempFile::with_suffix(".html")?;
    let redirect = format!(r#"<meta http-equiv="refresh" content="0;url={url}">"#);
    tokio::fs::write(&page, redirect).await?;

    let mut command = Command::new(opener);
    command.arg(page.path()).stdin(Stdio::null());
    command
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()?;
    // The file is removed when `page` is dropped, so the browser needs time to read it.
    sleep(REDIRECT_FILE_LIFETIME).await;
    Ok(())
}
