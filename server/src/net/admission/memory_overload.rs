//! The overload manager: reads the memory of the process, and publishes the [`MemoryPressure`].
//!
//! Under pressure the replica stops to grow and keeps its callers. To close their connections would
//! not help: they come back at once. Others act on the pressure too: `response_body`,
//! `net::connection_limit` and `net::slow_clients`.

use std::fs::read_to_string;
use std::path::Path;
use std::sync::Arc;

use tokio::time::sleep;
use tonic::Status;
use tracing::{info, warn};

use crate::callers::connected::Protocol;
use crate::net::admission::connection::{Admission, Connection};
use crate::net::admission::limits::{
    CRITICAL_PRESSURE_PERCENT, HIGH_PRESSURE_PERCENT, MEMORY_CHECK_INTERVAL,
    NORMAL_PRESSURE_PERCENT,
};
use crate::net::admission::methods::{Kind, Method};
use crate::net::admission::pressure_level::MemoryPressure;
use crate::net::admission::rejection::AdmissionError;

/// Keeps the pressure up to date. Returns at once without a memory limit, and on systems other
/// than Linux.
pub(crate) async fn watch_memory(admission: Arc<Admission>) {
    let Some(limit) = admission.memory_limit else {
        return;
    };
    let status = Path::new("/proc/self/status");
    if !status.exists() {
        return;
    }

    let pressure = &admission.pressure;
    loop {
        sleep(MEMORY_CHECK_INTERVAL).await;

        // `RssAnon` leaves out the pages of files, which the system can drop. The read fails while
        // the process has no free file descriptor.
        let Some(used) = read_size(status, "RssAnon:") else {
            continue;
        };

        let before = *pressure.borrow();
        let now = pressure_at(used / (limit / 100).max(1), before);
        if now == before {
            continue;
        }
        pressure.send_replace(now);

        let used_mib = used >> 20;
        let limit_mib = limit >> 20;
        if before == MemoryPressure::Normal {
            warn!(
                used_mib,
                limit_mib,
                "memory is almost used up, so new callers are refused; give the replica more memory"
            );
        } else if now == MemoryPressure::Normal {
            info!(used_mib, limit_mib, "new callers are accepted again");
        }
    }
}

fn pressure_at(percent: usize, before: MemoryPressure) -> MemoryPressure {
    let stays_high = before >= MemoryPressure::High && percent >= NORMAL_PRESSURE_PERCENT;
    if percent >= CRITICAL_PRESSURE_PERCENT {
        MemoryPressure::Critical
    } else if percent >= HIGH_PRESSURE_PERCENT || stays_high {
        MemoryPressure::High
    } else {
        MemoryPressure::Normal
    }
}

/// Refuses new watch and xDS streams under memory pressure. An open stream may add services: to
/// refuse one would end the stream, and with it the old subscriptions.
pub(super) fn shed_new_callers(
    connection: &Connection,
    method: &Method,
    _: &http::Extensions,
) -> Result<(), Status> {
    let Kind::Subscription(protocol) = method.kind else {
        return Ok(());
    };
    if !connection.admission.is_under_pressure() || connection.client.is_privileged() {
        connection.subscribed.get_or_init(|| protocol);
        return Ok(());
    }

    connection.record_shed(protocol);
    // An xDS client would keep the connection, and try only this replica again. So it is made to
    // leave, unless the connection has had a subscription before.
    if matches!(protocol, Protocol::Xds) && connection.subscribed.get().is_none() {
        connection.client.shutdown.cancel();
    }
    Err(AdmissionError::Overload.into())
}

/// The memory of the machine in bytes, or the lowest limit of the cgroups of this process.
///
/// The crate `sysinfo` reads these files only from Rust 1.95.
pub(crate) fn system_limit(root: &Path) -> Option<usize> {
    let mut lowest = read_size(&root.join("proc/meminfo"), "MemTotal:")?;

    let cgroups = read_to_string(root.join("proc/self/cgroup")).unwrap_or_default();
    for line in cgroups.lines() {
        let (mount, cgroup, file) = match line.splitn(3, ':').collect::<Vec<_>>()[..] {
            [_, "", cgroup] => ("sys/fs/cgroup", cgroup, "memory.max"),
            [_, "memory", cgroup] => ("sys/fs/cgroup/memory", cgroup, "memory.limit_in_bytes"),
            _ => continue,
        };

        for cgroup in Path::new(cgroup.trim_start_matches('/')).ancestors() {
            let text = read_to_string(root.join(mount).join(cgroup).join(file));
            // Without a limit, the file is missing or has the word `max`.
            let limit = text.ok().and_then(|text| text.trim().parse().ok());
            lowest = lowest.min(limit.unwrap_or(lowest));
        }
    }

    Some(lowest)
}

/// The bytes of a line such as `MemTotal: 2048 kB`.
pub(crate) fn read_size(file: &Path, key: &str) -> Option<usize> {
    let text = read_to_string(file).ok()?;
    let value = text.lines().find_map(|line| line.strip_prefix(key))?;
    let kib: usize = value.split_whitespace().next()?.parse().ok()?;
    kib.checked_mul(1_024)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn pressure_ends_at_less_memory_than_it_begins() {
        use MemoryPressure::{Critical, High, Normal};
        let mut pressure = Normal;
        let pressures = [79, 80, 90, 89, 75, 74, 79].map(|percent| {
            pressure = pressure_at(percent, pressure);
            pressure
        });
        assert_eq!(
            pressures,
            [Normal, High, Critical, High, High, Normal, Normal]
        );
    }

    #[test]
    fn limit_is_the_lowest_of_machine_and_cgroups() {
        let root = tempfile::tempdir().expect("a directory");
        let with = |file: &str, text: &str| {
            let file = root.path().join(file);
            fs::create_dir_all(file.parent().expect("a parent")).expect("created");
            fs::write(file, text).expect("written");
            system_limit(root.path())
        };
        assert_eq!(with("proc/self/cgroup", "4:memory:/pod\n0::/a/b\n"), None);
        assert_eq!(with("proc/meminfo", "MemTotal:   4 kB\n"), Some(4_096));
        assert_eq!(with("sys/fs/cgroup/a/b/memory.max", "max\n"), Some(4_096));
        assert_eq!(with("sys/fs/cgroup/a/memory.max", "3000\n"), Some(3_000));
        let container_limit = "sys/fs/cgroup/memory/memory.limit_in_bytes";
        assert_eq!(with(container_limit, "2000\n"), Some(2_000));
    }
}
