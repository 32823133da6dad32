//! The processes of a demo: replicas, servers and callers. All of them end with the demo.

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

/// The number of callers with this client library.
const CALLERS: u32 = 3;

/// The instances of each release.
const INSTANCES: usize = 3;

/// The time limit for a process to become ready. This normally takes much less than a second, but
/// the machine may be busy.
const READY_TIMEOUT: Duration = Duration::from_secs(20);

/// The time limit for the last calls of a caller.
const FINISH_TIMEOUT: Duration = Duration::from_secs(20);

/// The lifetime of the certificates, which must outlast the demo.
const CERTIFICATE_LIFETIME: Duration = Duration::from_secs(86_400);

/// The number of log lines that are quoted if a process fails.
const LOG_TAIL_LINES: usize = 3;

/// A running program. The program is killed when this value is dropped. The demo holds the
/// program's stdin, so the program sees the end of its input if the demo dies.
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
    /// The directory for data, logs and certificates. It is removed at the end of the demo.
    directory: TempDir,
    replicas: Vec<Replica>,
    servers: Vec<Process>,
    callers: Vec<Caller>,
    /// Bound sockets that keep other programs from getting the ports of the replicas.
    reservations: Vec<TcpSocket>,

    /// Signs the certificates of all processes. `None` if the demo runs without TLS.
    authority: Option<Authority>,
}

/// Returns a command that runs this program with other arguments.
fn self_command<S: AsRef<str>>(arguments: &[S]) -> Result<Command, CliError> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args(arguments.iter().map(AsRef::as_ref));
    Ok(command)
}

impl Process {
    /// Starts a program. Its stderr goes to a file in `directory`.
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

        // The user's settings for other replicas must not apply to the demo.
        for (variable, _) in std::env::vars_os() {
            if variable.to_string_lossy().starts_with("TRIMTAB_") {
                command.env_remove(variable);
            }
        }

        // In a process group of its own, the program does not get the Ctrl-C of the terminal. Only
        // the demo gets it, and then ends the other processes in order.
        #[cfg(unix)]
        command.process_group(0);

        let mut child = command.spawn().map_err(|error| {
            CliError::new(ErrorReason::Failed, format!("cannot start {name}: {error}"))
        })?;
        Ok(Self {
            name: name.to_owned(),
            stdin: child.stdin.take(),
            stdout: child.stdout.take().map(|out| BufReader::new(out).lines()),
            child,
            log,
        })
    }

    /// Waits for the next line of the program's output, and returns the line.
    async fn ready(&mut self) -> Result<String, CliError> {
        let line = async {
            match &mut self.stdout {
                Some(lines) => lines.next_line().await.ok().flatten(),
                None => None,
            }
        };
        match timeout(READY_TIMEOUT, line).await {
            Ok(Some(line)) => Ok(line),
            Ok(None) => Err(self.error("ended before it was ready")),
            Err(_) => Err(self.error("was not ready in time")),
        }
    }

    /// Kills the process with SIGKILL.
    pub(super) async fn kill(&mut self) {
        // This fails only if the process has already ended.
        let _ = self.child.kill().await;
    }

    /// Returns the exit status, or `None` if the process has not ended within `limit`.
    async fn wait_for_exit(&mut self, limit: Duration) -> Option<ExitStatus> {
        match timeout(limit, self.child.wait()).await {
            Ok(Ok(status)) => Some(status),
            Ok(Err(_)) | Err(_) => None,
        }
    }

    /// Creates an error that quotes the end of the process's log.
    pub(super) fn error(&self, message: &str) -> CliError {
        let mut error = CliError::new(ErrorReason::Failed, format!("{} {message}", self.name));
        let log = fs::read_to_string(&self.log).unwrap_or_default();
        let lines: Vec<&str> = log.lines().filter(|line| !line.trim().is_empty()).collect();
        for line in lines
            .iter()
            .skip(lines.len().saturating_sub(LOG_TAIL_LINES))
        {
            error = error.hint(format!("its log says: {line}"));
        }
        error
    }
}

impl Processes {
    pub(super) fn new(has_tls: bool) -> Result<Self, CliError> {
        let authority = has_tls.then(Authority::new).transpose();
        let no_ca = |error| CliError::new(ErrorReason::Failed, format!("no CA: {error}"));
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

    /// The replicas' addresses, separated by commas.
    pub(super) fn endpoints(&self) -> String {
        let addresses = self.replicas.iter().map(|replica| replica.address.as_str());
        addresses.collect::<Vec<_>>().join(",")
    }

    /// The replicas, for an admin client.
    pub(super) fn registry(&self) -> Result<Replicas, CliError> {
        let replicas = Replicas::parse(&self.endpoints())?;
        let Some(directory) = self.certificate(&Role::Operator("demo".into()))? else {
            return Ok(replicas);
        };
        let credentials = Credentials::load(&directory, GRACE_MAX);
        let invalid = |error: TlsError| CliError::new(ErrorReason::Failed, error.to_string());
        Ok(replicas.with_tls(&credentials.map_err(invalid)?))
    }

    /// The directory with the certificate of a role. `None`: the demo has no TLS.
    pub(super) fn certificate(&self, role: &Role) -> Result<Option<PathBuf>, CliError> {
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

    /// The flag with which a process of the demo uses TLS, if it does.
    fn tls_flag(&self, role: &Role) -> Result<Option<String>, CliError> {
        let directory = self.certificate(role)?;
        Ok(directory.map(|directory| format!("--tls={}", directory.display())))
    }

    /// Starts three replicas, and waits until all of them serve. Returns the address of the
    /// console.
    pub(super) async fn start_replicas(&mut self) -> Result<String, CliError> {
        self.spawn_replicas().await?;
        let (url, serving) =
            console::start(self.registry()?, (Ipv4Addr::LOCALHOST, 0).into()).await?;
        // The console serves until this process ends, so its task needs no handle.
        tokio::spawn(serving);
        Ok(url.replacen("/?", "/map?", 1))
    }

    /// Returns a free address on loopback. On Linux, the kernel assigns its port to no other socket
    /// until the demo ends.
    fn reserve_address(&mut self) -> Result<String, CliError> {
        let socket = TcpSocket::new_v4()?;
        socket.set_reuseaddr(true)?;
        socket.bind((Ipv4Addr::LOCALHOST, 0).into())?;
        let address = socket.local_addr()?.to_string();
        // Only Linux lets a listener share its address with a socket that does not listen.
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
            replica.process.ready().await?;
        }
        Ok(())
    }

    fn replica(&mut self, id: u64) -> Result<&mut Replica, CliError> {
        let found = self.replicas.iter_mut().find(|replica| replica.id == id);
        found.ok_or_else(|| CliError::new(ErrorReason::Failed, format!("there is no replica {id}")))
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

    /// Starts the instances of a release, and waits until they are registered. `flags` are passed
    /// on to `demo server`.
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
        // The server prints one line for each instance that it has registered.
        for _ in 0..INSTANCES {
            process.ready().await?;
        }
        self.servers.push(process);
        Ok(())
    }

    /// Starts callers with this client library. They share the load.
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

    /// Starts a program that prints its calls and ends when its stdin closes. Waits for the first
    /// call.
    async fn start_caller(
        &mut self,
        name: &str,
        command: Command,
        requests: &SharedRequests,
    ) -> Result<(), CliError> {
        let mut process = Process::start(name, command, self.directory())?;
        let requests = requests.clone();
        requests.add(&process.ready().await?);

        let lines = process.stdout.take();
        let reader = tokio::spawn(async move {
            let Some(mut lines) = lines else { return };
            while let Ok(Some(line)) = lines.next_line().await {
                requests.add(&line);
            }
        });
        self.callers.push(Caller { process, reader });
        Ok(())
    }

    /// Waits until each caller has ended its last calls, and counts them.
    pub(super) async fn finish_callers(&mut self) -> Result<(), CliError> {
        // Closing its stdin tells a caller to stop.
        for caller in &mut self.callers {
            caller.process.stdin = None;
        }
        for caller in &mut self.callers {
            let status = caller.process.wait_for_exit(FINISH_TIMEOUT).await;
            if !status.is_some_and(|status| status.success()) {
                return Err(caller.process.error("did not end its calls"));
            }
            // The process has ended, so its reader ends after it has counted the last lines.
            let _ = (&mut caller.reader).await;
        }
        Ok(())
    }

    /// Ends all processes, and removes the directory.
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
