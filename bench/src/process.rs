//! Starts server processes, measures them through /proc, and kills them on drop.

use std::fs::{self, File};
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Resource, Rlimit, Signal, getrlimit, kill_process, setrlimit};
use tokio::net::TcpSocket;

use crate::error::{Error, Result};

/// Maximum size of the log excerpt in the error message of a failed server.
const LOG_TAIL_BYTES: usize = 2_000;

/// A server process. It is killed on drop.
#[derive(Debug)]
pub(crate) struct Process {
    name: String,
    child: Child,
    log: PathBuf,
}

impl Process {
    /// Starts a server. Appends its output to a log file in `directory`.
    pub(crate) fn start(name: &str, command: &mut Command, directory: &Path) -> Result<Self> {
        let log = directory.join(format!("{name}.log"));
        let mut spawn = || {
            let file = File::options().create(true).append(true).open(&log)?;
            command
                .stdin(Stdio::piped())
                .stdout(file.try_clone()?)
                .stderr(file)
                .spawn()
        };
        let child = spawn().map_err(Error::io(format!("starting {name}")))?;
        Ok(Self {
            name: name.to_owned(),
            child,
            log,
        })
    }

    fn id(&self) -> u32 {
        self.child.id()
    }

    /// The CPU time of all running threads. The kernel reports the time of a thread with a
    /// precision of 1 ns, and the time of a process with a precision of only 10 ms.
    pub(crate) fn cpu(&self) -> Duration {
        let threads = fs::read_dir(format!("/proc/{}/task", self.child.id()));
        let used = |thread: fs::DirEntry| -> Option<u64> {
            let stat = fs::read_to_string(thread.path().join("schedstat")).ok()?;
            stat.split(' ').next()?.parse().ok()
        };
        let threads = threads.into_iter().flatten().flatten();
        Duration::from_nanos(threads.filter_map(used).sum())
    }

    /// The CPU time of the process, with a precision of 10 ms. It includes threads that have ended.
    pub(crate) fn total_cpu(&self) -> Result<Duration> {
        let path = format!("/proc/{}/stat", self.child.id());
        let stat = fs::read_to_string(&path).map_err(Error::io(format!("reading {path}")))?;
        // The name of the program is field 2, and may have spaces. Fields 14 and 15 are the times.
        let (_, fields) = stat.rsplit_once(')').unwrap_or_default();
        let times = fields.split_whitespace().skip(11).take(2);
        let ticks: std::result::Result<u64, _> = times.map(str::parse::<u64>).sum();
        let ticks = ticks.map_err(Error::other("reading the CPU time"))?;
        Ok(Duration::from_millis(10 * ticks))
    }

    /// The resident memory in bytes. 0 if the process has ended.
    pub(crate) fn memory(&self) -> u64 {
        let status = fs::read_to_string(format!("/proc/{}/status", self.child.id()));
        let status = status.unwrap_or_default();
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
        let kibibytes = line.and_then(|rest| rest.split_whitespace().next()?.parse::<u64>().ok());
        kibibytes.unwrap_or(0) * 1024
    }

    /// Returns an error with the end of the log if the process has ended.
    pub(crate) fn check(&mut self) -> Result<()> {
        let status = self.child.try_wait();
        match status.map_err(Error::io(format!("waiting for {}", self.name)))? {
            None => Ok(()),
            Some(status) => {
                let log = fs::read(&self.log).unwrap_or_default();
                let end = &log[log.len().saturating_sub(LOG_TAIL_BYTES)..];
                let end = String::from_utf8_lossy(end);
                let message = format!("{} ended ({status}): {}", self.name, end.trim());
                Err(Error::Other(message))
            }
        }
    }

    /// Sends SIGKILL, and waits until the process has ended.
    pub(crate) fn kill(&mut self) {
        // The process may have ended already.
        let _gone = self.child.kill();
        let _status = self.child.wait();
    }

    /// Sends SIGSTOP. The process pauses, and its connections stay open.
    pub(crate) fn freeze(&self) -> Result<()> {
        self.signal(Signal::STOP)
    }

    pub(crate) fn resume(&self) -> Result<()> {
        self.signal(Signal::CONT)
    }

    fn signal(&self, signal: Signal) -> Result<()> {
        let id = i32::try_from(self.id()).ok().and_then(Pid::from_raw);
        let id = id.ok_or_else(|| Error::Other(format!("{} has no process id", self.name)))?;
        let sent = kill_process(id, signal).map_err(io::Error::from);
        sent.map_err(Error::io(format!("sending a signal to {}", self.name)))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Free ports on loopback. While this value lives, Linux assigns them to no other socket. A server
/// that sets `SO_REUSEADDR` can listen on them.
#[derive(Debug, Default)]
pub(crate) struct ReservedPorts(Vec<TcpSocket>);

impl ReservedPorts {
    pub(crate) fn reserve(&mut self, count: usize) -> Result<Vec<SocketAddr>> {
        let reserve = |_| {
            let socket = TcpSocket::new_v4()?;
            socket.set_reuseaddr(true)?;
            socket.bind((Ipv4Addr::LOCALHOST, 0).into())?;
            let address = socket.local_addr();
            self.0.push(socket);
            address
        };
        let addresses: io::Result<Vec<_>> = (0..count).map(reserve).collect();
        addresses.map_err(Error::io("looking for free ports"))
    }
}

/// Raises the limit of open files to the hard limit. Processes that this process starts inherit the
/// limit.
pub(crate) fn raise_file_limit() {
    let maximum = getrlimit(Resource::Nofile).maximum;
    let current = maximum;
    // If this fails, the old limit stays in effect.
    let _refused = setrlimit(Resource::Nofile, Rlimit { current, maximum });
}
