//! Reruns a test in its own network and mount namespaces.

use std::env;
use std::process::Command;

const MARKER: &str = "DIFFERENTIAL_SANDBOX";

/// Runs `test` in a new process. The shell commands in `setup` run first, in a temporary directory,
/// and can change resource limits, firewall rules and mounts.
pub fn run(setup: &str, test: impl Future<Output = ()>) {
    if env::var_os(MARKER).is_some() {
        tokio::runtime::Runtime::new().unwrap().block_on(test);
        std::fs::write("passed", "").unwrap();
        return;
    }

    // The test harness names each thread after its test.
    let thread = std::thread::current();
    let directory = tempfile::tempdir().unwrap();
    let status = Command::new("unshare")
        .args(["--net", "--mount", "sh", "-ec"])
        .arg(format!("ip link set lo up\n{setup}\nexec \"$0\" \"$@\""))
        .arg(env::current_exe().unwrap())
        .args(["--exact", "--nocapture", thread.name().unwrap()])
        .env(MARKER, "1")
        .current_dir(&directory)
        .status();
    assert!(status.unwrap().success());
    assert!(directory.path().join("passed").exists(), "no test ran");
}
