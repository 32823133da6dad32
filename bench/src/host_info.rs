//! Describes the benchmark machine's hardware, kernel and load.

use std::fmt;
use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::time::{Duration, Instant};

use serde::Serialize;

use crate::error::{Error, Result};

/// How long to measure the disk's sync rate.
const DISK_TEST_DURATION: Duration = Duration::from_millis(300);
/// Size of each append in the disk test, comparable to a small log entry.
const WRITE_BYTES: usize = 256;
/// Per-core load average above which the machine is reported as busy.
const IDLE_LOAD_PER_CORE: f64 = 0.25;

#[derive(Clone, Debug, Serialize)]
pub(crate) struct HostInfo {
    pub(crate) processor: String,
    pub(crate) cores: usize,
    pub(crate) memory_gib: f64,
    pub(crate) kernel: String,
    /// Rate of 256-byte appends, each followed by `fdatasync`.
    pub(crate) syncs_per_second: f64,
    /// The one-minute load average before the run.
    pub(crate) load_average: f64,
}

impl HostInfo {
    /// Collects host details and measures the sync rate of the disk containing `directory`.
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
            syncs_per_second: measure_sync_rate(directory)
                .map_err(Error::io("measure disk speed"))?,
            load_average: read_load_average(),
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
                "; machine was busy (load average {:.1} at startup)",
                self.load_average
            )
        }
    }
}

fn read_load_average() -> f64 {
    let text = fs::read_to_string("/proc/loadavg").unwrap_or_default();
    let first = text.split(' ').next().and_then(|text| text.parse().ok());
    first.unwrap_or(0.0)
}

fn measure_sync_rate(directory: &Path) -> std::io::Result<f64> {
    let path = directory.join("disk-test");
    let mut file = File::create(&path)?;
    let started_at = Instant::now();
    let mut sync_count = 0.0;
    while started_at.elapsed() < DISK_TEST_DURATION {
        file.write_all(&[0xa5; WRITE_BYTES])?;
        file.sync_data()?;
        sync_count += 1.0;
    }
    let rate = sync_count / started_at.elapsed().as_secs_f64();
    fs::remove_file(path)?;
    Ok(rate)
}
