//! Manages the demo's replica, server and caller processes, none of which outlive the demo.

use std::fs::{self, File};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::net::TcpSocket;
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use trimtab_client::registry::Replicas;
use trimtab_tls::credentials::GRACE_MAX;
use trimtab_tls::issue::Authority;
use trimtab_tls::{Credentials, Role, TlsError};

use super::requests::SharedRequests;
use super::{CART, CATALOG, FRONTEND};
use crate::commands::{cert, console};
use crate::error::{CliError, ErrorReason};

const REPLICAS: usize = 3;

/// Number of caller processes that share the load on a service.
const CALLERS: u32 = 3;

/// Number of instances per release.
const INSTANCES: usize = 3;

/// Startup timeout. Startup normally takes well under a second, but the machine may be busy.
const READY_TIMEOUT: Duration = Duration::from_secs(20);

/// How long a caller has to complete its in-flight requests and exit.
const FINISH_TIMEOUT: Duration = Duration::from_secs(20);

/// Long enough for the certificates to outlast the demo.
const CERTIFICATE_LIFETIME: Duration = Duration::from_secs(86_400);

/// Number of log lines to include in the error when a process fails.
const LOG_TAIL_LINES: usize = 3;

/// A child process that is killed on drop.
///
/// The demo holds the child's stdin open, so the child sees EOF if the demo crashes.
#[derive(Debug)]
pub(super) struct Process {
    name: String,
    child: Child,
    stdin: Option<ChildStdin>,
    stdout: Option<Lines<BufReader<ChildStdout>>>,
    log: PathBuf,
}

#[derive(Debug)]
struct Replica {
    id: u64,
    address: String,
    process: Process,
}

#[derive(Debug)]
struct Caller {
    process: Process,
    reader: JoinHandle<()>,
}

#[derive(Debug)]
pub(super) struct Processes {
    /// Holds data, logs and certificates, and is deleted when the demo exits.
    directory: TempDir,
    replicas: Vec<Replica>,
    servers: Vec<Process>,
    callers: Vec<Caller>,
    /// Bound sockets that stop other processes from taking the replicas' ports.
    reservations: Vec<TcpSocket>,

    /// CA that issues every process's certificate, or `None` if TLS is disabled.
    authority: Option<Authority>,
}

/// Returns a command that runs this binary with `arguments`.
fn self_command<S: AsRef<str>>(arguments: &[S]) -> Result<Command, CliError> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args(arguments.iter().map(AsRef::as_ref));
    Ok(command)
}

impl Process {
    /// Spawns `command`, redirecting its stderr to a log file in `directory`.
    pub(super) fn start(
        name: &str,
        mut command: Command,
        directory: &Path,
    ) -> Result<Self, CliError> {
        let log = directory.join(format!("{name}.log"));
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(File::create(&log)?)
            .kill_on_drop(true);

        // Don't let the user's settings for a real registry leak into the demo.
        for (variable, _) in std::env::vars_os() {
            if variable.to_string_lossy().starts_with("TRIMTAB_") {
                command.env_remove(variable);
            }
        }

        // A separate process group shields the child from Ctrl-C, so that the demo can stop its
        // children in order.
        #[cfg(unix)]
        command.process_group(0);

        let mut child = command.spawn().map_err(|error| {
            CliError::new(
                ErrorReason::Failed,
                format!("failed to start {name}: {error}"),
            )
        })?;
        Ok(Self {
            name: name.to_owned(),
            stdin: child.stdin.take(),
            stdout: child.stdout.take().map(|out| BufReader::new(out).lines()),
            child,
            log,
        })
    }

    /// Waits for the process to signal readiness by printing a line to stdout, and returns that
    /// line.
    async fn wait_until_ready(&mut self) -> Result<String, CliError> {
        let line = async {
            match &mut self.stdout {
                Some(lines) => lines.next_line().await.ok().flatten(),
                None => None,
            }
        };
        match timeout(READY_TIMEOUT, line).await {
            Ok(Some(line)) => Ok(line),
            Ok(None) => Err(self.error("exited before it was ready")),
            Err(_) => Err(self.error("timed out during startup")),
        }
    }

    /// Kills the process with SIGKILL.
    pub(super) async fn kill(&mut self) {
        // `kill` only fails if the process has already exited.
        let _ = self.child.kill().await;
    }

    /// Returns the exit status, or `None` if the process doesn't exit within `limit`.
    async fn wait_for_exit(&mut self, limit: Duration) -> Option<ExitStatus> {
        match timeout(limit, self.child.wait()).await {
            Ok(Ok(status)) => Some(status),
            Ok(Err(_)) | Err(_) => None,
        }
    }

    /// Builds an error that includes the tail of the process's log.
    pub(super) fn error(&self, message: &str) -> CliError {
        let mut error = CliError::new(ErrorReason::Failed, format!("{} {message}", self.name));
        let log = fs::read_to_string(&self.log).unwrap_or_default();
        let lines: Vec<&str> = log.lines().filter(|line| !line.trim().is_empty()).collect();
        for line in lines
            .iter()
            .skip(lines.len().saturating_sub(LOG_TAIL_LINES))
        {
            error = error.hint(format!("log: {line}"));
        }
        error
    }
}

impl Processes {
    pub(super) fn new(has_tls: bool) -> Result<Self, CliError> {
        let authority = has_tls.then(Authority::new).transpose();
        let no_ca = |error| {
            CliError::new(
                ErrorReason::Failed,
                format!("failed to generate a CA: {error}"),
            )
        };
        Ok(Self {
            authority: authority.map_err(no_ca)?,
            directory: tempfile::Builder::new().prefix("trimtab-demo-").tempdir()?,
            replicas: Vec::new(),
            servers: Vec::new(),
            callers: Vec::new(),
            reservations: Vec::new(),
        })
    }

    pub(super) fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// Returns the replicas' addresses as a comma-separated list.
    pub(super) fn endpoints(&self) -> String {
        let addresses = self.replicas.iter().map(|replica| replica.address.as_str());
        addresses.collect::<Vec<_>>().join(",")
    }

    /// Returns a handle to the replicas that authenticates as an operator if TLS is enabled.
    pub(super) fn registry(&self) -> Result<Replicas, CliError> {
        let replicas = Replicas::parse(&self.endpoints())?;
        let Some(directory) = self.ensure_certificate(&Role::Operator("demo".into()))? else {
            return Ok(replicas);
        };
        let credentials = Credentials::load(&directory, GRACE_MAX);
        let invalid = |error: TlsError| CliError::new(ErrorReason::Failed, error.to_string());
        Ok(replicas.with_tls(&credentials.map_err(invalid)?))
    }

    /// Returns the certificate directory for `role`, issuing the certificate on first use. Returns
    /// `None` if TLS is disabled.
    pub(super) fn ensure_certificate(&self, role: &Role) -> Result<Option<PathBuf>, CliError> {
        let Some(authority) = &self.authority else {
            return Ok(None);
        };
        let directory = self.directory().join(role.to_string().replace('/', "-"));
        if !directory.exists() {
            let hosts = [Ipv4Addr::LOCALHOST.to_string()];
            let issued = cert::issue(authority, role, &hosts, CERTIFICATE_LIFETIME)?;
            issued
                .write(&directory)
                .map_err(cert::write_error(&directory))?;
        }
        Ok(Some(directory))
    }

    /// Returns the `--tls` flag for a process with `role`, or `None` if TLS is disabled.
    fn tls_flag(&self, role: &Role) -> Result<Option<String>, CliError> {
        let directory = self.ensure_certificate(role)?;
        Ok(directory.map(|directory| format!("--tls={}", directory.display())))
    }

    /// Starts three replicas, waits until they're all serving, and returns the console URL.
    pub(super) async fn start_replicas(&mut self) -> Result<String, CliError> {
        self.spawn_replicas().await?;
        let (url, serving) =
            console::start(self.registry()?, (Ipv4Addr::LOCALHOST, 0).into()).await?;
        // The console runs until the process exits, so its task can be detached.
        tokio::spawn(serving);
        Ok(url.replacen("/?", "/map?", 1))
    }

    /// Returns a free loopback address. On Linux, the port stays reserved until the demo exits.
    fn reserve_address(&mut self) -> Result<String, CliError> {
        let socket = TcpSocket::new_v4()?;
        socket.set_reuseaddr(true)?;
        socket.bind((Ipv4Addr::LOCALHOST, 0).into())?;
        let address = socket.local_addr()?.to_string();
        // Reserve the port by keeping this socket bound but not listening. This only works on
        // Linux: elsewhere, the replica couldn't bind the same address.
        if cfg!(target_os = "linux") {
            self.reservations.push(socket);
        }
        Ok(address)
    }

    async fn spawn_replicas(&mut self) -> Result<(), CliError> {
        let addresses = (0..REPLICAS)
            .map(|_| self.reserve_address())
            .collect::<Result<Vec<_>, _>>()?;
        let peers: Vec<String> = addresses
            .iter()
            .zip(1..)
            .map(|(address, id)| format!("{id}={address}"))
            .collect();

        for (address, id) in addresses.iter().zip(1_u64..) {
            let data = self.directory().join(format!("replica-{id}"));
            let mut arguments = vec![
                "serve".to_owned(),
                "--until-stdin-closes".to_owned(),
                format!("--id={id}"),
                format!("--listen={address}"),
                format!("--peers={}", peers.join(",")),
                format!("--data-dir={}", data.display()),
            ];

            arguments.extend(self.tls_flag(&Role::Replica(Some(id)))?);
            let name = format!("replica-{id}");
            let process = Process::start(&name, self_command(&arguments)?, self.directory())?;
            self.replicas.push(Replica {
                id,
                address: address.clone(),
                process,
            });
        }

        for replica in &mut self.replicas {
            replica.process.wait_until_ready().await?;
        }
        Ok(())
    }

    fn replica(&mut self, id: u64) -> Result<&mut Replica, CliError> {
        let replica = self.replicas.iter_mut().find(|replica| replica.id == id);
        replica.ok_or_else(|| CliError::new(ErrorReason::Failed, format!("replica {id} not found")))
    }

    /// Kills a replica with SIGKILL.
    pub(super) async fn kill_replica(&mut self, id: u64) -> Result<(), CliError> {
        self.replica(id)?.process.kill().await;
        Ok(())
    }

    /// Starts v1 of all services.
    pub(super) async fn start_shop(&mut self) -> Result<(), CliError> {
        self.start_servers(CATALOG, "v1", &[]).await?;
        self.start_servers(CART, "v1", &["--calls", CATALOG])
            .await?;
        self.start_servers(FRONTEND, "v1", &["--calls", CART]).await
    }

    /// Starts a release's instances and waits for them to register. `flags` are forwarded to
    /// `demo server`.
    pub(super) async fn start_servers(
        &mut self,
        service: &str,
        group: &str,
        flags: &[&str],
    ) -> Result<(), CliError> {
        let mut command =
            self_command(&["demo", "server", service, group, group, "--latency=5ms"])?;
        command.args(flags).args([
            "--endpoints",
            &self.endpoints(),
            "--instances",
            &INSTANCES.to_string(),
        ]);
        command.args(self.tls_flag(&Role::Service(service.into()))?);

        let mut process = Process::start(&format!("{service}-{group}"), command, self.directory())?;
        // The server prints one line per registered instance.
        for _ in 0..INSTANCES {
            process.wait_until_ready().await?;
        }
        self.servers.push(process);
        Ok(())
    }

    /// Starts [`CALLERS`] caller processes, splitting `requests_per_second` between them.
    pub(super) async fn start_callers(
        &mut self,
        service: &str,
        requests_per_second: u32,
        requests: &SharedRequests,
    ) -> Result<(), CliError> {
        let rate = (requests_per_second / CALLERS).max(1).to_string();
        for number in 1..=CALLERS {
            let name = format!("{service}-caller-{number}");
            let endpoints = self.endpoints();
            let caller = ["demo", "caller", service, "--name", &name, "--rate", &rate];
            let mut command = self_command(&caller)?;
            command.args(["--endpoints", &endpoints]);
            command.args(self.tls_flag(&Role::Service("visitors".into()))?);
            self.start_caller(&name, command, requests).await?;
        }
        Ok(())
    }

    /// Spawns a caller and waits for its first request. Every request that the caller reports is
    /// counted in `requests`.
    async fn start_caller(
        &mut self,
        name: &str,
        command: Command,
        requests: &SharedRequests,
    ) -> Result<(), CliError> {
        let mut process = Process::start(name, command, self.directory())?;
        let requests = requests.clone();
        requests.record_line(&process.wait_until_ready().await?);

        let lines = process.stdout.take();
        let reader = tokio::spawn(async move {
            let Some(mut lines) = lines else { return };
            while let Ok(Some(line)) = lines.next_line().await {
                requests.record_line(&line);
            }
        });
        self.callers.push(Caller { process, reader });
        Ok(())
    }

    /// Stops the callers gracefully and waits until all of their requests have been counted.
    pub(super) async fn finish_callers(&mut self) -> Result<(), CliError> {
        // Callers shut down when their stdin closes.
        for caller in &mut self.callers {
            caller.process.stdin = None;
        }
        for caller in &mut self.callers {
            let status = caller.process.wait_for_exit(FINISH_TIMEOUT).await;
            if !status.is_some_and(|status| status.success()) {
                return Err(caller.process.error("did not shut down cleanly"));
            }
            // The process has exited, so the reader finishes once it has counted the remaining
            // lines.
            let _ = (&mut caller.reader).await;
        }
        Ok(())
    }

    /// Kills all processes and deletes the temporary directory.
    pub(super) async fn shutdown(self) -> Result<(), CliError> {
        let callers = self.callers.into_iter().map(|caller| caller.process);
        let servers = self.servers;
        let replicas = self.replicas.into_iter().map(|replica| replica.process);
        for mut process in callers.chain(servers).chain(replicas) {
            process.kill().await;
        }
        Ok(self.directory.close()?)
    }
}
