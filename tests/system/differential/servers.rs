//! Starts the third-party servers, which `.ci/install` installs.

use std::fs;
use std::path::Path;
use std::process::Command;

use tempfile::TempDir;
use tokio::net::TcpStream;
use trimtab_tests::address::unused_address;
use trimtab_tests::eventually::eventually;
use trimtab_tests::process::{Process, command};

const SOURCES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/system/differential");
const PYTHON: &str = concat!(
    env!("CARGO_TARGET_TMPDIR"),
    "/../clients/python/bin/python3"
);

/// A server process, which is killed on drop.
pub struct Server {
    pub address: String,
    pub process: Process,
    _directory: TempDir,
}

impl Server {
    /// Runs `server.js`.
    pub async fn node() -> Self {
        Self::start("node", |command, address, _| {
            command.args(["server.js", address]);
        })
        .await
    }

    /// Runs `orders.py`, with TLS if there's a certificate directory.
    pub async fn fastapi(tls: Option<&Path>) -> Self {
        Self::start(PYTHON, |command, address, _| {
            let (host, port) = address.split_once(':').unwrap();
            command.args(["-B", "-m", "uvicorn", "orders:app"]);
            command.args(["--host", host, "--port", port]);
            if let Some(tls) = tls {
                command.arg("--ssl-certfile").arg(tls.join("tls.crt"));
                command.arg("--ssl-keyfile").arg(tls.join("tls.key"));
            }
        })
        .await
    }

    /// Runs `uploads.py` with one synchronous worker.
    pub async fn gunicorn() -> Self {
        Self::start(PYTHON, |command, address, directory| {
            command.args(["-B", "-m", "gunicorn", "uploads:app", "--bind", address]);
            command.env("HOME", directory);
        })
        .await
    }

    /// Runs nginx with one `server` block, appending `parameters` to its `listen` directive.
    pub async fn nginx(parameters: &str, directives: &str) -> Self {
        Self::start("nginx", |command, address, directory| {
            let config = format!(
                "daemon off; master_process off; pid nginx.pid; error_log stderr; events {{}}
                 http {{ access_log off; server {{ listen {address} {parameters}; {directives} }} }}"
            );
            fs::write(directory.join("nginx.conf"), config).unwrap();
            command.args(["-c", "nginx.conf", "-p"]).arg(directory);
        })
        .await
    }

    async fn start(program: &str, configure: impl FnOnce(&mut Command, &str, &Path)) -> Self {
        let address = unused_address().to_string();
        let directory = TempDir::new().unwrap();
        let mut command = command(program);
        configure(command.current_dir(SOURCES), &address, directory.path());

        let process = Process::start_with_lines(program, command);
        let connect = async || TcpStream::connect(&address).await;
        eventually("an open port", connect, Result::is_ok)
            .await
            .unwrap();

        Self {
            address,
            process,
            _directory: directory,
        }
    }
}
