//! Assigns different cores to the servers and to the load generator, so that they do not compete
//! for CPU time.

use std::fs;
use std::io;
use std::time::{Duration, Instant};

use rustix::process::Pid;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use rustix::time::{ClockId, clock_gettime};

use crate::backends::Cluster;
use crate::error::{Error, Result};

/// Separate cores for the servers and for this process. On drop, this process can use all its cores
/// again.
#[derive(Debug)]
pub(crate) struct Separated {
    cores: CpuSet,
}

/// Moves the servers to one core, and this process to the other cores. Returns `None` if there is
/// only one core.
pub(crate) fn separate(cluster: &Cluster<'_>) -> Result<Option<Separated>> {
    let all = sched_getaffinity(None).map_err(refused)?;
    let mut cores = (0..CpuSet::MAX_CPU).filter(|&core| all.is_set(core));
    let (mut servers, mut generator) = (CpuSet::new(), CpuSet::new());
    cores.by_ref().take(1).for_each(|core| servers.set(core));
    cores.for_each(|core| generator.set(core));
    if generator.count() == 0 {
        return Ok(None);
    }
    for server in &cluster.servers {
        set(server.id(), &servers)?;
    }
    set(std::process::id(), &generator)?;
    Ok(Some(Separated { cores: all }))
}

impl Drop for Separated {
    fn drop(&mut self) {
        // This process had these cores before, so the call does not fail.
        let _refused = set(std::process::id(), &self.cores);
    }
}

/// Sets the allowed cores of all threads of a process. New threads inherit them.
fn set(process: u32, cores: &CpuSet) -> Result<()> {
    let threads = fs::read_dir(format!("/proc/{process}/task"));
    for thread in threads.map_err(Error::io("listing threads"))? {
        let name = thread.map_err(Error::io("listing threads"))?.file_name();
        let id = name.to_str().and_then(|id| id.parse().ok());
        let Some(id) = id.and_then(Pid::from_raw) else {
            continue;
        };
        match sched_setaffinity(Some(id), cores) {
            // `SRCH`: the thread has ended.
            Ok(()) | Err(rustix::io::Errno::SRCH) => {}
            Err(error) => return Err(refused(error)),
        }
    }
    Ok(())
}

fn refused(error: rustix::io::Errno) -> Error {
    Error::io("choosing cores")(io::Error::from(error))
}

/// Measures the CPU usage of this process. If the usage is near 100 %, the load generator limits
/// the result.
#[derive(Debug)]
pub(crate) struct CpuUsage {
    used: Duration,
    at: Instant,
}

impl CpuUsage {
    pub(crate) fn start() -> Self {
        let time = clock_gettime(ClockId::ProcessCPUTime);
        let seconds = u64::try_from(time.tv_sec).unwrap_or(0);
        Self {
            used: Duration::new(seconds, u32::try_from(time.tv_nsec).unwrap_or(0)),
            at: Instant::now(),
        }
    }

    /// The CPU usage since the start, in percent of the capacity of all allowed cores.
    pub(crate) fn percent(&self) -> Result<f64> {
        let now = Self::start();
        let cores = f64::from(sched_getaffinity(None).map_err(refused)?.count());
        let available = (now.at - self.at).as_secs_f64() * cores;
        Ok((now.used - self.used).as_secs_f64() * 100.0 / available)
    }
}
