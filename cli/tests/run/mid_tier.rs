//! Deploys the three example services from `docs/start/rust.md` as real processes.

use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::runtime::Runtime;
use tokio::task::JoinHandle;
use tokio::time::{interval, timeout};
use trimtab_client::http_client::ClientWithMiddleware;
use trimtab_client::{Client, Deadline, RequestError};
use trimtab_tests::address::unused_address;
use trimtab_tests::eventually::{WAIT_TIMEOUT, wait_until};
use trimtab_tests::harness::Harness;
use trimtab_tests::process::{Process, example, user_command};
use trimtab_tests::registry::Registry;

const TRIMTAB: &str = env!("CARGO_BIN_EXE_trimtab");

/// Callers are listed before their dependencies, to verify that startup order doesn't matter.
const SERVICES: [&str; 3] = ["storefront", "inventory", "prices"];

struct Shop {
    registry: Registry,
    has_tls: bool,
    runtime: Runtime,
    http: ClientWithMiddleware,
}

/// Simulated users that send requests to the storefront. Each stops at its first error.
struct Load {
    requests: Arc<AtomicU64>,
    users: Vec<JoinHandle<()>>,
}

impl Shop {
    fn start(replicas: u64, has_tls: bool) -> Self {
        let mut harness = Harness::replicas(replicas);
        if has_tls {
            harness = harness.tls();
        }
        let registry = harness.spawn(TRIMTAB);

        let mut client = Client::builder().endpoints(&registry.endpoints());
        if has_tls {
            client = client.tls_dir(registry.certificates().dir_for("service/visitor"));
        }
        let runtime = Runtime::new().unwrap();
        let http = runtime
            .block_on(async { client.build()?.http().build_reqwest() })
            .unwrap();

        Self {
            registry,
            has_tls,
            runtime,
            http,
        }
    }

    /// Starts an instance, and waits until it is registered.
    fn deploy(&self, service: &str, group: &str) -> Process {
        let mut command = example(service);
        command.arg(unused_address().to_string());
        self.deploy_with(command, service, group)
    }

    fn deploy_with(&self, mut command: Command, service: &str, group: &str) -> Process {
        command
            .env("TRIMTAB_ENDPOINTS", self.registry.endpoints())
            .env("TRIMTAB_GROUP", group);
        if self.has_tls {
            command.env(
                "TRIMTAB_TLS",
                self.registry
                    .certificates()
                    .dir_for(&format!("service/{service}")),
            );
        }

        let process = Process::start_with_lines(service, command);
        self.trimtab(&format!("wait {service} {group} --ready 1"));
        process
    }

    fn trimtab(&self, line: &str) {
        let arguments: Vec<&str> = line.split(' ').chain(["--timeout", "1m"]).collect();
        self.registry.stdout(&arguments);
    }

    fn wait_until_ready(&self) {
        wait_until("an item", || {
            self.runtime.block_on(get_item(&self.http)).ok()
        });
    }

    fn start_load(&self) -> Load {
        let requests = Arc::new(AtomicU64::new(0));
        let visit = |http: ClientWithMiddleware, requests: Arc<AtomicU64>| async move {
            let mut ticks = interval(Duration::from_millis(30));
            loop {
                ticks.tick().await;
                assert_eq!(get_item(&http).await.unwrap(), r#"{"units":2,"cents":799}"#);
                requests.fetch_add(1, Ordering::Relaxed);
            }
        };
        let users = (0..4)
            .map(|_| {
                self.runtime
                    .spawn(visit(self.http.clone(), Arc::clone(&requests)))
            })
            .collect();
        Load { requests, users }
    }
}

impl Load {
    fn assert_continues(&self) {
        let goal = self.requests.load(Ordering::Relaxed) + 50;
        wait_until("more requests", || {
            assert!(
                !self.users.iter().any(JoinHandle::is_finished),
                "a request failed"
            );
            (self.requests.load(Ordering::Relaxed) >= goal).then_some(())
        });
    }
}

async fn get_item(http: &ClientWithMiddleware) -> Result<String, RequestError> {
    let request = http
        .get("http://storefront.trimtab/items/7")
        .with_extension(Deadline::after(WAIT_TIMEOUT));
    Ok(request.send().await?.error_for_status()?.text().await?)
}

fn assert_deploys_drop_no_requests(has_tls: bool) {
    let mut shop = Shop::start(3, has_tls);
    let _old = SERVICES.map(|service| shop.deploy(service, "v1"));
    shop.wait_until_ready();
    let load = shop.start_load();

    let new = SERVICES.map(|service| shop.deploy(service, "v2"));
    let for_each_service = |shop: &Shop, command: &str, flags: &str| {
        for service in SERVICES {
            shop.trimtab(&format!("{command} {service} v2 {flags}"));
            load.assert_continues();
        }
    };
    for_each_service(&shop, "canary", "--share 20% --wait");
    for_each_service(&shop, "switch", "--wait");

    shop.registry.kill(shop.registry.leader());
    load.assert_continues();

    for_each_service(&shop, "rollback", "--wait");
    for_each_service(&shop, "teardown", "--idle-for 1s --wait");
    for mut process in new {
        assert!(process.wait().success());
    }
    load.assert_continues();
}

#[test]
fn releases_drop_no_requests_in_plaintext() {
    assert_deploys_drop_no_requests(false);
}

#[test]
fn releases_drop_no_requests_with_tls() {
    assert_deploys_drop_no_requests(true);
}

#[test]
fn teardown_stops_instance_with_endless_stream() {
    let shop = Shop::start(1, false);
    let [_storefront, mut old, _prices] = SERVICES.map(|service| shop.deploy(service, "v1"));
    shop.wait_until_ready();
    let request = shop.http.get("http://storefront.trimtab/items/7/units");
    let mut stream = shop.runtime.block_on(request.send()).unwrap();
    assert_eq!(
        shop.runtime.block_on(stream.chunk()).unwrap().unwrap(),
        "2\n"
    );

    let _new = shop.deploy("inventory", "v2");
    shop.trimtab("switch inventory v2 --wait");
    shop.trimtab("teardown inventory v1 --end-streams-after 1s --wait");

    assert!(old.wait().success());
    let rest = shop
        .runtime
        .block_on(async { timeout(WAIT_TIMEOUT, stream.bytes()).await });
    rest.expect("stream should end")
        .expect_err("stream should be aborted");
}

#[test]
fn supervised_instance_defers_registration_and_tls_mode_to_trimtab_run() {
    let shop = Shop::start(1, true);
    let _others = ["storefront", "inventory"].map(|service| shop.deploy(service, "v1"));

    for flags in [&[][..], &["--serves-tls"]] {
        let address = unused_address().to_string();
        let mut run = user_command(
            TRIMTAB,
            &[
                "run",
                "--service=prices",
                "--group=v1",
                "--id=a",
                "--address",
                &address,
            ],
        );
        run.args(flags)
            .arg("--")
            .arg(example("prices").get_program())
            .arg(&address);
        let prices = shop.deploy_with(run, "prices", "v1");

        shop.wait_until_ready();
        let status = shop.registry.json(&["status", "prices"]);
        assert_eq!(status["instances"].as_array().unwrap().len(), 1, "{status}");
        assert_eq!(prices.terminate(), Some(0));
    }
}
