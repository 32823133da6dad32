//! Plays a year of deploys, abandoned previews and certificate renewals on an accelerated clock.
//!
//! libfaketime gives this process and its children one wall clock, which the test moves forward a
//! week at a time. Run it with `.ci/nightly year`.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};
use std::{env, fs};

use futures_util::{StreamExt as _, stream};
use serde_json::Value;
use tokio::runtime::Runtime;
use tonic::transport::{Channel, Endpoint};
use trimtab_proto::v1::registration_client::RegistrationClient;
use trimtab_proto::v1::rollouts_client::RolloutsClient;
use trimtab_proto::v1::{
    DeregisterRequest, GroupRef, Instance, InstanceStatus, LeaseRef, RegisterRequest,
    RolloutAction, StartRolloutRequest, UpdateRolloutRequest,
};
use trimtab_tests::eventually::wait_until;
use trimtab_tests::harness::Harness;

use super::caller::{Caller, Faults};
use super::{ROLLED_BACK, Releases, only};
use crate::process::TRIMTAB;

const DAY: Duration = Duration::from_secs(86_400);
const WEEKS: u32 = 52;

/// Each of these services is deployed four times a week, which makes over 20,000 deploys.
const SERVICES: u32 = 97;
const DEPLOYS_PER_WEEK: u32 = 4;

/// Just over 5,000 in a year.
const PREVIEWS_PER_WEEK: u32 = 97;

const CONCURRENCY: usize = 16;
const BACKUP: &str = "backup/cron";
const PLAN: &str = "--steps 10%,50% --step-time 2s --bake 5s --redeploy --wait";

#[test]
#[ignore = "takes about 10 minutes, and needs libfaketime"]
fn busy_service_keeps_working_and_memory_levels_off() {
    let mut year = Year::start();
    let mut memory = Vec::new();
    let mut renewals = 0;

    for week in 0..WEEKS {
        year.deploy_services(week);
        year.abandon_previews(week);
        year.assert_busy_service_has_metrics();
        if week % 4 == 0 {
            year.deploy_busy_service();
        }

        year.skip_a_week();
        if week % 8 == 7 {
            year.issue("replica/1");
            year.issue("operator/ann");
        }
        renewals += u32::from(year.renew_backup_if_warned());
        year.back_up_and_clean_up();

        memory.push(year.memory_mib());
        println!("week {week}: {} MiB", year.memory_mib());
    }

    assert!(renewals >= 4, "{renewals} renewals");
    let quarters: Vec<u64> = memory
        .chunks(13)
        .map(|weeks| *weeks.iter().max().unwrap())
        .collect();
    assert!(
        quarters[3] * 10 <= quarters[2] * 11,
        "MiB by quarter: {quarters:?}"
    );
}

struct Year {
    _caller: Caller,
    releases: Releases,
    clock: PathBuf,
    days: u32,
    channel: Channel,
    runtime: Runtime,
    /// The current instance of each ordinary service.
    leases: Vec<Option<LeaseRef>>,
}

impl Year {
    fn start() -> Self {
        let clock = env::var_os("FAKETIME_TIMESTAMP_FILE").expect("run with `.ci/nightly year`");

        // Plaintext is only for the bulk of the traffic. Commands and instances use TLS.
        let harness = Harness::replicas(1).tls().ports(&["http"]);
        let mut registry = harness.flags(&["--allow-plaintext"]).prepare(TRIMTAB);
        for role in ["replica/1", "operator/ann", BACKUP] {
            let certificates = registry.certificates();
            certificates.issue(
                role,
                SystemTime::now(),
                DAY * 90,
                &certificates.dir_for(role),
            );
        }
        registry.start(&[1]);

        let groups = ["v1", "v2", "v3"].into_iter().zip(9_001..);
        let instances = groups.map(|(group, port)| {
            registry.register("catalog", group, group, &format!("127.0.0.1:{port}"))
        });
        let releases = Releases {
            instances: instances.collect(),
            registry,
        };
        let faults = Faults {
            failed_percent: 50,
            ..Faults::default()
        };

        let runtime = Runtime::new().unwrap();
        let endpoint = Endpoint::from_shared(format!("http://{}", releases.registry.address(1)));
        Self {
            _caller: Caller::start(&releases, &["catalog"], faults),
            releases,
            clock: clock.into(),
            days: 0,
            channel: runtime.block_on(endpoint.unwrap().connect()).unwrap(),
            runtime,
            leases: vec![None; SERVICES as usize],
        }
    }

    fn issue(&self, role: &str) {
        let certificates = self.releases.registry.certificates();
        certificates.issue(
            role,
            SystemTime::now(),
            DAY * 90,
            &certificates.dir_for(role),
        );
    }

    fn deploy_services(&mut self, week: u32) {
        let channel = &self.channel;
        let deploy = async |(number, lease): (usize, &mut Option<LeaseRef>)| {
            let service = format!("service-{number}");
            for build in week * DEPLOYS_PER_WEEK..(week + 1) * DEPLOYS_PER_WEEK {
                let new = register(channel, &service, &format!("b{build}")).await;
                start_rollout(channel, &new).await;
                if let Some(old) = lease.replace(new) {
                    promote(channel, &service).await;
                    deregister(channel, old).await;
                }
            }
        };
        let services = stream::iter(self.leases.iter_mut().enumerate());
        self.runtime
            .block_on(services.for_each_concurrent(CONCURRENCY, deploy));
    }

    /// Deletes each preview in the middle of its rollout.
    fn abandon_previews(&self, week: u32) {
        let channel = &self.channel;
        let abandon = async |number| {
            let service = format!("preview-{week}-{number}");
            let old = register(channel, &service, "v1").await;
            let new = register(channel, &service, "v2").await;
            start_rollout(channel, &new).await;
            deregister(channel, old).await;
            deregister(channel, new).await;
        };
        let previews = stream::iter(0..PREVIEWS_PER_WEEK);
        self.runtime
            .block_on(previews.for_each_concurrent(CONCURRENCY, abandon));

        let last = format!("preview-{week}-{}", PREVIEWS_PER_WEEK - 1);
        self.releases.registry.until(&["status", &last], |status| {
            status["alarms"]
                .to_string()
                .contains(&format!("trimtab forget {last}"))
        });
    }

    /// Checks that a bad release raises an alarm and is rolled back, and that a good one ships.
    fn deploy_busy_service(&self) {
        let releases = &self.releases;
        let (current, next) = match releases.weights("catalog") {
            weights if weights == only("v1") => ("v1", "v3"),
            _ => ("v3", "v1"),
        };

        releases.expect(0, "switch catalog v2 --force --redeploy");
        releases.registry.until(&["status", "catalog"], |status| {
            status["alarms"].to_string().contains("high_error_rate")
        });
        releases.expect(0, "rollback catalog v2");
        releases.registry.until(&["status", "catalog"], |status| {
            status["totals"]["errors"] == 0
        });

        releases.expect(0, &format!("rollout start catalog {next} {PLAN}"));
        assert_ne!(releases.weights("catalog"), only(current));
        releases.expect(ROLLED_BACK, &format!("rollout start catalog v2 {PLAN}"));
        assert_eq!(releases.weights("catalog"), only(next));
    }

    fn metrics(&self) -> String {
        let mut stream = TcpStream::connect(self.releases.registry.port(1, "http")).unwrap();
        stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").unwrap();
        let mut metrics = String::new();
        stream.read_to_string(&mut metrics).unwrap();
        metrics
    }

    fn assert_busy_service_has_metrics(&self) {
        wait_until("the busy service's metrics", || {
            let series = "trimtab_group_requests_total{service=\"catalog\"";
            self.metrics().contains(series).then_some(())
        });
    }

    /// Moves the clock forward, and waits for the previews to become dormant.
    fn skip_a_week(&mut self) {
        // The replica only starts timing a preview at its next load poll. If that comes after the
        // first jump, the second one is still enough.
        for days in [3, 4] {
            let load = || self.get("/api/v1/services/catalog/load")["until"].clone();
            let before = load();
            wait_until("a load poll", || (load() != before).then_some(()));

            let target = SystemTime::now() + DAY * (days - 1);
            let temporary = self.clock.with_extension("new");
            fs::write(&temporary, format!("+{}d", self.days + days)).unwrap();
            fs::rename(temporary, &self.clock).unwrap();
            wait_until("the clock to jump", || {
                (SystemTime::now() > target).then_some(())
            });
            self.days += days;
        }

        wait_until("the previews to become dormant", || {
            (!self.metrics().contains("service=\"preview-")).then_some(())
        });
    }

    fn get(&self, path: &str) -> Value {
        let mut stream = TcpStream::connect(self.releases.registry.port(1, "http")).unwrap();
        write!(stream, "GET {path} HTTP/1.0\r\n\r\n").unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap()
    }

    /// The backup job's certificate is only ever renewed because an alarm asks for it.
    fn renew_backup_if_warned(&self) -> bool {
        let status = self.releases.json("cluster status");
        let is_warned = status["alarms"].to_string().contains(BACKUP);
        if is_warned {
            self.issue(BACKUP);
        }
        is_warned
    }

    fn back_up_and_clean_up(&self) {
        let registry = &self.releases.registry;
        let file = registry.temp_path("weekly.snap");
        let saved = registry.run_as(BACKUP, &["snapshot", "save", &file, "--force"]);
        assert_eq!(saved.code, Some(0), "{}", saved.stderr);

        self.releases.expect(0, "forget --unused-for 30d");
    }

    fn memory_mib(&self) -> u64 {
        let id = self.releases.registry.process(1).id();
        let status = fs::read_to_string(format!("/proc/{id}/status")).unwrap();
        let mut words = status
            .split_whitespace()
            .skip_while(|word| *word != "RssAnon:");
        words.nth(1).unwrap().parse::<u64>().unwrap() >> 10
    }
}

async fn register(channel: &Channel, service: &str, group: &str) -> LeaseRef {
    let request = RegisterRequest {
        service: service.to_owned(),
        instance: Some(Instance {
            id: group.to_owned(),
            group: group.to_owned(),
            address: format!("{group}.{service}.localhost:80"),
            status: InstanceStatus::Ready.into(),
            ..Instance::default()
        }),
        ttl: Duration::from_secs(600).try_into().ok(),
        ..RegisterRequest::default()
    };
    let registered = RegistrationClient::new(channel.clone())
        .register(request)
        .await;
    LeaseRef {
        service: service.to_owned(),
        instance_id: group.to_owned(),
        lease: registered.unwrap().into_inner().lease,
    }
}

async fn deregister(channel: &Channel, lease: LeaseRef) {
    let request = DeregisterRequest {
        lease: Some(lease),
        ..DeregisterRequest::default()
    };
    RegistrationClient::new(channel.clone())
        .deregister(request)
        .await
        .unwrap();
}

/// Starts a rollout of an instance's group, which has the same name as the instance.
async fn start_rollout(channel: &Channel, instance: &LeaseRef) {
    let request = StartRolloutRequest {
        canaries: vec![GroupRef {
            service: instance.service.clone(),
            group: instance.instance_id.clone(),
        }],
        ..StartRolloutRequest::default()
    };
    RolloutsClient::new(channel.clone())
        .start_rollout(request)
        .await
        .unwrap();
}

async fn promote(channel: &Channel, service: &str) {
    let request = UpdateRolloutRequest {
        service: service.to_owned(),
        action: RolloutAction::PromoteAll.into(),
        ..UpdateRolloutRequest::default()
    };
    RolloutsClient::new(channel.clone())
        .update_rollout(request)
        .await
        .unwrap();
}
