//! The standard Prometheus process metrics, where the platform supports them.

use std::fs;
use std::time::{Duration, SystemTime};

use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;

use crate::net::admission::memory_overload::read_size;

pub(super) fn register(registry: &mut Registry, uptime: Duration) {
    let registry = registry.sub_registry_with_prefix("process");
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    let started = now.saturating_sub(uptime).as_secs_f64().round();
    let resident = read_size("/proc/self/status".as_ref(), "VmRSS:");
    // Since Linux 6.2, this directory's size is the number of open file descriptors. Listing
    // 100,000 entries would be too slow.
    let open_fds = fs::metadata("/proc/self/fd")
        .ok()
        .map(|directory| directory.len())
        .filter(|count| *count > 0);

    for (name, help, value) in [
        (
            "start_time_seconds",
            "Start time of the process since the Unix epoch in seconds",
            Some(started),
        ),
        (
            "resident_memory_bytes",
            "Resident memory size in bytes",
            resident.map(|bytes| bytes as f64),
        ),
        (
            "open_fds",
            "Number of open file descriptors",
            open_fds.map(|count| count as f64),
        ),
    ] {
        if let Some(value) = value {
            registry.register(name, help, ConstGauge::new(value));
        }
    }

    #[cfg(unix)]
    {
        use prometheus_client::metrics::counter::ConstCounter;
        use rustix::process::{Resource, getrlimit};
        use rustix::time::{ClockId, clock_gettime};

        let cpu_time = clock_gettime(ClockId::ProcessCPUTime);
        let seconds = cpu_time.tv_sec as f64 + cpu_time.tv_nsec as f64 / 1e9;
        let help = "Total user and system CPU time in seconds";
        registry.register("cpu_seconds", help, ConstCounter::new(seconds));
        if let Some(limit) = getrlimit(Resource::Nofile).current {
            let help = "Maximum number of open file descriptors";
            registry.register("max_fds", help, ConstGauge::new(limit as f64));
        }
    }
}
