//! The hardware, the kernel and the load of the machine.

use std::fmt;
use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::time::{Duration, Instant};

use serde::Serialize;

use crate::error::{Error, Result};

/// The duration of the disk measurement.
const DISK_TIME: Duration = Duration::from_millis(300);
/// The size of each append in the disk measurement, which is the size of a small log entry.
const WRITE_BYTES: usize = 256;
/// Maximum load average per core on a quiet machine. A higher value shows that other programs run.
const IDLE_LOAD_PER_CORE: f64 = 0.25;

#[derive(Clone, Debug, Serialize)]
pub(crate) struct HostInfo {
    pub(crate) processor: String,
    pub(crate) cores: usize,
    pub(crate) memory_gib: f64,
    pub(crate) kernel: String,
    /// Number of appends per second, each with 256 bytes and an fdatasync.
    pub(crate) syncs_per_second: f64,
    /// The load average of the last minute before the run.
    pub(crate) load_average: f64,
}

impl HostInfo {
    /// Collects the data of the host. Measures the disk of `directory`.
    pub(crate) fn read(directory: &Path) -> Result<Self> {
        let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
        let cpuinfo = read("/proc/cpuinfo");
        let field = |text: &str, key: &str| {
            let line = text.lines().find(|line| line.starts_with(key));
            let value = line.and_then(|line| line.split_once(':'));
            value.map_or_else(String::new, |(_, value)| value.trim().to_owned())
        };
        let kibibytes: f64 = field(&read("/proc/meminfo"), "MemTotal")
            .trim_end_matches(" kB")
            .parse()
            .unwrap_or(0.0);
        Ok(Self {
            processor: field(&cpuinfo, "model name"),
            cores: std::thread::available_parallelism().map_or(1, usize::from),
            memory_gib: kibibytes / f64::from(1 << 20),
            kernel: read("/proc/sys/kernel/osrelease").trim().to_owned(),
            syncs_per_second: syncs(directory).map_err(Error::io("measuring the disk"))?,
            load_average: load(),
        })
    }
}

impl fmt::Display for HostInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} cores of {}, {:.0} GiB, Linux {}, {:.0} synced appends/s",
            self.cores, self.processor, self.memory_gib, self.kernel, self.syncs_per_second
        )?;
        if self.load_average <= IDLE_LOAD_PER_CORE * self.cores as f64 {
            Ok(())
        } else {
            write!(
                f,
                "; NOT quiet: the load average was {:.1} at the start",
                self.load_average
            )
        }
    }
}

fn load() -> f64 {
    let text = fs::read_to_string("/proc/loadavg").unwrap_or_default();
    let first = text.split(' ').next().and_then(|text| text.parse().ok());
    first.unwrap_or(0.0)
}

fn syncs(directory: &Path) -> std::io::Result<f64> {
    let path = directory.join("disk-test");
    let mut file = File::create(&path)?;
    let started_at = Instant::now();
    let mut synced = 0.0;
    while started_at.elapsed() < DISK_TIME {
        file.write_all(&[0xa5; WRITE_BYTES])?;
        file.sync_data()?;
        synced += 1.0;
    }
    let rate = synced / started_at.elapsed().as_secs_f64();
    fs::remove_file(path)?;
    Ok(rate)
}
