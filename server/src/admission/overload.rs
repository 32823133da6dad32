//! Closes connections before the system kills the replica for lack of memory.
//!
//! `memory_limit` counts requests and responses. The buffers of HTTP/2 and TLS cannot be counted,
//! and a client can make them take 1 MB on each connection. So this check reads the memory of the
//! process, as Envoy's overload manager does.

use std::fs::read_to_string;
use std::path::Path;
use std::time::Duration;

use tokio::time::sleep;
use tracing::warn;

use crate::net::open_connections::OpenConnections;

const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Decides when connections are closed (pure). Sizes are in bytes.
#[derive(Debug)]
struct Overload {
    limit: usize,
    /// The lowest memory of the process since the last overload.
    lowest: usize,
}

impl Overload {
    /// Memory that is high but constant is no overload. The registry may be large, or the allocator
    /// may keep freed memory.
    fn update(&mut self, resident: usize) -> bool {
        let is_overloaded = resident > (self.limit / 100 * 85).max(self.lowest + self.limit / 100);
        if is_overloaded || resident < self.lowest {
            self.lowest = resident;
        }
        is_overloaded
    }
}

/// Closes connections when the process grows beyond 85% of `limit`, in bytes. Returns at once
/// without a limit, and on systems other than Linux.
pub(crate) async fn close_connections(open: OpenConnections, limit: Option<usize>) {
    let status = Path::new("/proc/self/status");
    let Some(limit) = limit.filter(|_| status.exists()) else {
        return;
    };
    let mut overload = Overload { limit, lowest: 0 };
    loop {
        sleep(CHECK_INTERVAL).await;
        let resident = size_in(status, "VmRSS:");
        if !resident.is_some_and(|resident| overload.update(resident)) {
            continue;
        }
        // An identity with less than 5% is not the cause.
        let closed = open.shed_largest_identity(limit / 20, limit / 4);
        let (limit_mib, connections) = (limit >> 20, closed.len());
        match closed.first() {
            Some(client) => warn!(
                limit_mib,
                connections,
                client = client.name(),
                "memory is almost used up, so connections are closed; see `trimtab auth callers`, or give the replica more memory"
            ),
            None => warn!(limit_mib, "memory is almost used up; give the replica more"),
        }
    }
}

/// The memory of the machine in bytes, or the lowest limit of the cgroups of this process.
///
/// The crate `sysinfo` reads these files only from Rust 1.95.
pub(crate) fn system_limit(root: &Path) -> Option<usize> {
    let mut lowest = size_in(&root.join("proc/meminfo"), "MemTotal:")?;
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
fn size_in(file: &Path, key: &str) -> Option<usize> {
    let text = read_to_string(file).ok()?;
    let value = text.lines().find_map(|line| line.strip_prefix(key))?;
    let kib: usize = value.split_whitespace().next()?.parse().ok()?;
    kib.checked_mul(1_024)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use trimtab_tls::{Certificate, Role};

    use super::*;
    use crate::auth::access::Subject;
    use crate::auth::client_connection::ClientConnection;

    #[test]
    fn only_growth_near_the_limit_is_an_overload() {
        let mut overload = Overload {
            limit: 1_000,
            lowest: 0,
        };
        let sizes = [100, 850, 851, 851, 861, 862, 700, 851];
        let overloads: Vec<_> = sizes
            .into_iter()
            .filter(|size| overload.update(*size))
            .collect();
        assert_eq!(overloads, [851, 862, 851]);
    }

    #[test]
    fn largest_identity_loses_some_connections_then_all_and_others_lose_none() {
        let open = OpenConnections::default();
        let connect = |service: &str| {
            let mut client = ClientConnection::plain_text(([127, 0, 0, 1], 1).into());
            client.subject = Subject::Role(Role::Service(service.into()));
            client.certificate = Some(Certificate {
                identity: service.into(),
                not_before: 0,
                not_after: u64::MAX,
            });
            open.add(client)
        };
        let [(web, ..), (cart, ..), ..] = &["web", "cart", "cart", "cart"].map(connect);
        let each = cart.memory.estimate();
        assert!(open.shed_largest_identity(4 * each, each).is_empty());
        let closed = [(); 3].map(|()| open.shed_largest_identity(each, 2 * each).len());
        assert_eq!(closed, [2, 1, 0]);
        assert!(open.is_refused(cart) && !open.is_refused(web));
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
        let of_container = "sys/fs/cgroup/memory/memory.limit_in_bytes";
        assert_eq!(with(of_container, "2000\n"), Some(2_000));
    }
}
