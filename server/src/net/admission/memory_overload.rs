//! The overload manager, which samples the process's memory use and publishes a [`MemoryPressure`].
//!
//! Under pressure, the replica rejects new callers but keeps existing ones, which would only
//! reconnect immediately if dropped. `response_body`, `net::connection_limit` and
//! `net::slow_clients` also react to the pressure level.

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

/// Periodically updates the pressure level.
///
/// Returns immediately if there is no memory limit or the system isn't Linux.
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

        // `RssAnon` excludes file-backed pages, which the kernel can reclaim. The read can fail
        // temporarily if the process runs out of file descriptors.
        let Some(used_bytes) = read_size(status, "RssAnon:") else {
            continue;
        };

        let previous = *pressure.borrow();
        let current = pressure_at(used_bytes / (limit / 100).max(1), previous);
        if current == previous {
            continue;
        }
        pressure.send_replace(current);

        let used_mib = used_bytes >> 20;
        let limit_mib = limit >> 20;
        if previous == MemoryPressure::Normal {
            warn!(
                used_mib,
                limit_mib,
                "memory use is near the limit; rejecting new callers. Increase the replica's \
                 memory"
            );
        } else if current == MemoryPressure::Normal {
            info!(
                used_mib,
                limit_mib, "memory use is back to normal; accepting new callers"
            );
        }
    }
}

fn pressure_at(percent: usize, previous: MemoryPressure) -> MemoryPressure {
    let stays_high = previous >= MemoryPressure::High && percent >= NORMAL_PRESSURE_PERCENT;
    if percent >= CRITICAL_PRESSURE_PERCENT {
        MemoryPressure::Critical
    } else if percent >= HIGH_PRESSURE_PERCENT || stays_high {
        MemoryPressure::High
    } else {
        MemoryPressure::Normal
    }
}

/// Rejects new watch and xDS streams under memory pressure.
///
/// Existing streams may still add services, because rejecting a subscription would terminate the
/// stream and all of its other subscriptions.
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
    // Close the connection to make the xDS client try another replica, since it would otherwise
    // keep retrying here. If an earlier stream on this connection was admitted, leave the
    // connection open so that the stream isn't cut off.
    if matches!(protocol, Protocol::Xds) && connection.subscribed.get().is_none() {
        connection.client.shutdown.cancel();
    }
    Err(AdmissionError::Overload.into())
}

/// Returns the machine's total memory or the process's lowest cgroup limit, whichever is smaller,
/// in bytes.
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
            // If the cgroup is unlimited, the file is missing or contains `max`.
            let limit = text.ok().and_then(|text| text.trim().parse().ok());
            lowest = lowest.min(limit.unwrap_or(lowest));
        }
    }

    Some(lowest)
}

/// Reads a line such as `MemTotal: 2048 kB` from `file` and returns its value in bytes.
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
    fn pressure_has_hysteresis() {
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
