//! The etcd and kube-apiserver processes shared by all scenarios.

use std::fs;
use std::io::Write;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use kube::config::{KubeConfigOptions, Kubeconfig};
use serde_json::json;
use trimtab_tests::address::unused_address;
use trimtab_tests::certificates::Certificates;
use trimtab_tests::eventually::{WAIT_TIMEOUT, wait_at_most};
use trimtab_tests::process::{Process, command};

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
const ADMIN_TOKEN: &str = "admin-token";

/// Placeholder for a scenario's namespace in the rendered chart.
const NAMESPACE: &str = "namespace-of-the-scenario";

pub(crate) struct ControlPlane {
    pub(crate) address: SocketAddr,
    /// Directory for logs and kubeconfig files.
    pub(crate) directory: PathBuf,
    /// The chart's RBAC objects.
    rbac: String,
    processes: [Process; 2],
    certificates: Certificates,
}

fn binary_path(name: &str) -> PathBuf {
    let path = Path::new(ROOT).join("target/kubernetes/bin").join(name);
    assert!(path.exists(), "{path:?} not found; run .ci/install");
    path
}

impl ControlPlane {
    /// Starts the control plane and waits until it's ready, wiping `directory` first.
    pub(crate) fn start(directory: &Path) -> Self {
        let _absent = fs::remove_dir_all(directory);
        fs::create_dir_all(directory).expect("a directory");
        let tokens = format!("{ADMIN_TOKEN},admin,admin,system:masters");
        fs::write(directory.join("tokens"), tokens).expect("written");
        let certificates = Certificates::default();
        let tls = certificates.dir_for("service/apiserver");
        let tls = tls.display();
        let [address, clients, peers] = [(); 3].map(|()| unused_address());
        let etcd = [
            format!("--data-dir={tls}/etcd"),
            format!("--listen-client-urls=http://{clients}"),
            format!("--advertise-client-urls=http://{clients}"),
            format!("--listen-peer-urls=http://{peers}"),
            "--unsafe-no-fsync".to_owned(),
        ];
        let apiserver = [
            format!("--etcd-servers=http://{clients}"),
            format!("--bind-address={}", address.ip()),
            format!("--secure-port={}", address.port()),
            format!("--tls-cert-file={tls}/tls.crt"),
            format!("--tls-private-key-file={tls}/tls.key"),
            format!("--service-account-key-file={tls}/tls.crt"),
            format!("--service-account-signing-key-file={tls}/tls.key"),
            "--service-account-issuer=https://kubernetes.default.svc".to_owned(),
            "--service-cluster-ip-range=10.96.0.0/24".to_owned(),
            "--token-auth-file=tokens".to_owned(),
            "--authorization-mode=RBAC".to_owned(),
            // Without this flag, the API server needs an interface with a default route.
            "--advertise-address=127.0.0.1".to_owned(),
            "--endpoint-reconciler-type=none".to_owned(),
            // There's no controller manager to create default service accounts.
            "--disable-admission-plugins=ServiceAccount".to_owned(),
        ];
        let start = |name: &str, arguments: &[String]| {
            let mut command = command(binary_path(name));
            command.args(arguments).current_dir(directory);
            Process::start(name, command, directory, drop)
        };
        let mut plane = Self {
            address,
            directory: directory.to_owned(),
            rbac: String::new(),
            processes: [start("etcd", &etcd), start("kube-apiserver", &apiserver)],
            certificates,
        };
        plane.write_kubeconfig("admin", address, None);
        plane.rbac = plane.render_rbac();
        let is_ready = || {
            let ended = plane.processes.iter_mut().find_map(Process::status);
            assert_eq!(ended, None, "control plane exited; logs: {directory:?}");
            // Poll slowly, because kubectl competes with the API server for CPU.
            std::thread::sleep(Duration::from_millis(500));
            let output = plane.tool("kubectl", "get --raw /readyz").output();
            output.expect("kubectl runs").status.success().then_some(())
        };
        let ready = wait_at_most(WAIT_TIMEOUT * 2, is_ready);
        assert!(ready.is_some(), "API server not ready; logs: {directory:?}");
        plane
    }

    fn render_rbac(&self) -> String {
        let arguments = format!(
            "template trimtab --namespace {NAMESPACE} --kube-version 1.34.0 \
             --set sync.namespaces={{{NAMESPACE},{NAMESPACE}-other}} \
             --set sync.argoRollouts=true --show-only templates/sync-rbac.yaml"
        );
        let mut helm = self.tool("helm", &arguments);
        helm.arg(Path::new(ROOT).join("deploy/kubernetes/chart"));
        run(helm, "")
    }

    /// Writes `NAME.kubeconfig` and returns its path. If `namespace` is set, the client
    /// impersonates the sync controller's service account in that namespace.
    pub(crate) fn write_kubeconfig(
        &self,
        name: &str,
        server: SocketAddr,
        namespace: Option<&str>,
    ) -> PathBuf {
        let account = namespace.map(|name| format!("system:serviceaccount:{name}:trimtab-sync"));
        let config = json!({
            "current-context": "test",
            "contexts": [{ "name": "test", "context": { "cluster": "test", "user": "test" } }],
            "users": [{ "name": "test", "user": { "token": ADMIN_TOKEN, "as": account } }],
            "clusters": [{ "name": "test", "cluster": {
                "server": format!("https://{server}"),
                "tls-server-name": "localhost",
                "certificate-authority": self.certificates.dir_for("service/apiserver").join("ca.crt"),
            } }],
        });
        let path = self.directory.join(format!("{name}.kubeconfig"));
        fs::write(&path, config.to_string()).expect("written");
        path
    }

    /// Returns a client with cluster admin permissions.
    pub(crate) async fn client(&self) -> kube::Client {
        let file = Kubeconfig::read_from(self.directory.join("admin.kubeconfig"));
        let options = KubeConfigOptions::default();
        let config = kube::Config::from_custom_kubeconfig(file.expect("read"), &options).await;
        config.expect("valid").try_into().expect("a client")
    }

    /// Applies the chart's RBAC objects for `NAMESPACE` and `NAMESPACE-other`.
    pub(crate) fn grant_permissions(&self, namespace: &str) {
        self.apply(&self.rbac.replace(NAMESPACE, namespace));
    }

    pub(crate) fn apply(&self, manifests: &str) {
        run(
            self.tool("kubectl", "apply --server-side --validate=false -f -"),
            manifests,
        );
    }

    /// Runs kubectl as a cluster admin, splitting `arguments` on spaces.
    pub(crate) fn kubectl(&self, arguments: &str) -> String {
        run(self.tool("kubectl", arguments), "")
    }

    fn tool(&self, name: &str, arguments: &str) -> Command {
        let mut command = command(binary_path(name));
        command.args(arguments.split(' '));
        command.env("KUBECONFIG", self.directory.join("admin.kubeconfig"));
        // Keep the tools' caches out of the real home directory.
        command.env("HOME", &self.directory);
        command
    }
}

fn run(mut command: Command, input: &str) -> String {
    command.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = command.spawn().expect("it starts");
    let stdin = child.stdin.as_mut().expect("piped");
    stdin.write_all(input.as_bytes()).expect("written");
    let output = child.wait_with_output().expect("it ends");
    assert!(output.status.success(), "{command:?} failed");
    String::from_utf8(output.stdout).expect("text")
}
