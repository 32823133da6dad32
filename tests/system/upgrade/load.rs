//! Background load for the upgrade test.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::task::JoinHandle;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use trimtab_admin::AdminClient;
use trimtab_admin::change::{ChangeOptions, ServiceShift, ShiftTarget};
use trimtab_client::{Balancer, Client, Registration};
use trimtab_proto::demo::v1::catalog_client::CatalogClient;
use trimtab_tests::cluster::address_of;
use trimtab_tests::eventually::eventually;
use trimtab_tests::instance::Instance;
use trimtab_tests::traffic::Traffic;

use crate::replicas::{IDS, Replicas};

/// A service that receives traffic while its weights keep shifting.
const CALLED: &str = "catalog";
/// A service that keeps gaining instances but receives no traffic.
const GROWING: &str = "jobs";
/// A service that the load leaves alone, with v1 ready and v2 starting.
pub(crate) const IDLE: &str = "cart";

const WRITE_INTERVAL: Duration = Duration::from_millis(100);
const READ_INTERVAL: Duration = Duration::from_millis(50);
/// Lease TTL. An instance becomes suspect after two thirds of it pass without a keepalive.
const TTL: Duration = Duration::from_secs(6);

/// Instances, callers, an operator and one reader per replica.
pub(crate) struct Load {
    _instances: Vec<(Instance, Registration)>,
    _idle: [Registration; 2],
    balancer: Balancer,
    traffic: Traffic,
    /// Locked during each write, so holding the lock pauses the writer.
    written: Arc<Mutex<AckedWrites>>,
    stop: CancellationToken,
    tasks: Vec<JoinHandle<()>>,
}

#[derive(Default)]
struct AckedWrites {
    /// Each shift's revision.
    shifts: BTreeSet<u64>,
    registrations: Vec<Registration>,
}

impl Load {
    pub(crate) async fn start(replicas: &Replicas) -> Self {
        let client = Client::new(&replicas.endpoints()).expect("valid addresses");
        let mut instances = Vec::new();
        for id in ["v1-a", "v1-b", "v2-a", "v2-b"] {
            let instance = Instance::start(&id[..2], id);
            let registration = client.register(CALLED, &id[..2], instance.address());
            let registration = registration.id(id).ttl(TTL).start().await;
            instances.push((instance, registration.expect("registered")));
        }
        let ready = client.register(IDLE, "v1", address_of("cart-1"));
        let starting = client.register(IDLE, "v2", address_of("cart-2")).starting();
        let idle = [
            ready.start().await.expect("registered"),
            starting.start().await.expect("registered"),
        ];
        let balancer = client.service(CALLED).connect().await.expect("a balancer");
        let traffic = Traffic::start(&CatalogClient::new(balancer.clone()), 4);
        let written = Arc::new(Mutex::new(AckedWrites::default()));
        let stop = CancellationToken::new();
        let operator = replicas.operator();
        let writer = write(operator, client, Arc::clone(&written), stop.clone());
        let mut tasks = vec![tokio::spawn(writer)];
        for id in IDS {
            tasks.push(tokio::spawn(read(
                replicas.operator_for(id),
                id,
                stop.clone(),
            )));
        }
        Self {
            _instances: instances,
            _idle: idle,
            balancer,
            traffic,
            written,
            stop,
            tasks,
        }
    }

    /// Checks that traffic and writes are progressing, no acknowledged write was lost, the
    /// replicas' state is identical and callers have the latest view.
    pub(crate) async fn check(&self, replicas: &Replicas) {
        let shifts = self.written.lock().await.shifts.len();
        let more = async || self.written.lock().await.shifts.len();
        eventually("more shifts", more, |now| *now >= shifts + 3).await;
        self.traffic.wait_for_progress(100).await;

        let written = self.written.lock().await;
        replicas.check_equal().await;
        let operator = replicas.operator();
        let history = operator.history(CALLED, None).await.expect("a history");
        let kept: BTreeSet<u64> = history
            .changes
            .iter()
            .map(|change| change.revision)
            .collect();
        let oldest = *kept.first().expect("there were shifts");
        let lost: Vec<_> = written
            .shifts
            .range(oldest..)
            .filter(|revision| !kept.contains(revision))
            .collect();
        assert!(lost.is_empty(), "lost shifts: {lost:?}");

        let jobs = operator.resolve(GROWING, true).await.expect("a view");
        let jobs: BTreeSet<&str> = jobs
            .instances
            .iter()
            .map(|instance| instance.id.as_str())
            .collect();
        let mut registered = written.registrations.iter().map(Registration::id);
        assert!(registered.all(|id| jobs.contains(id)), "lost registrations");

        let newest = operator
            .resolve(CALLED, true)
            .await
            .expect("a view")
            .revision;
        let used = async || self.balancer.revision();
        eventually("callers that use the newest view", used, |used| {
            *used == newest
        })
        .await;
    }

    /// Stops the load and checks that no request, write or read check failed.
    pub(crate) async fn end(self) {
        self.stop.cancel();
        for task in self.tasks {
            task.await.expect("no check failed");
        }
        self.traffic.stop_and_assert_no_failures().await;
    }
}

/// Alternates between shifting weights and registering instances until `stop` is canceled.
async fn write(
    operator: AdminClient,
    client: Client,
    written: Arc<Mutex<AckedWrites>>,
    stop: CancellationToken,
) {
    for turn in 0_u32.. {
        let mut written = written.lock().await;
        let weight = 1_000 + turn % 9 * 1_000;
        let weights = [
            ("v1".to_owned(), weight),
            ("v2".to_owned(), 10_000 - weight),
        ];
        let shift = ServiceShift::new(CALLED, ShiftTarget::Weights(BTreeMap::from(weights)));
        let shifted = operator.shift(&[shift], &ChangeOptions::default()).await;
        written
            .shifts
            .insert(shifted.expect("a shift succeeds").revision);

        let id = format!("job-{turn}");
        let registration = client.register(GROWING, "v1", address_of(&id)).id(id);
        let registration = registration.ttl(TTL).start().await;
        written
            .registrations
            .push(registration.expect("a registration succeeds"));
        drop(written);
        if stop
            .run_until_cancelled(sleep(WRITE_INTERVAL))
            .await
            .is_none()
        {
            return;
        }
    }
}

/// Polls one replica, checking that revisions never decrease and instances never disappear.
async fn read(operator: AdminClient, id: u64, stop: CancellationToken) {
    let mut last: BTreeMap<&str, (u64, BTreeSet<String>)> = BTreeMap::new();
    while !stop.is_cancelled() {
        for service in [CALLED, GROWING] {
            // Reads fail while the replica is restarting.
            let Ok(view) = operator.resolve(service, false).await else {
                continue;
            };
            let instances = view
                .instances
                .iter()
                .map(|instance| instance.id.clone())
                .collect();
            let (revision, earlier) = last.entry(service).or_default();
            assert!(
                view.revision >= *revision,
                "{service} revision decreased on replica {id}"
            );
            let lost: Vec<_> = earlier.difference(&instances).collect();
            assert!(lost.is_empty(), "replica {id} removed {lost:?}");
            (*revision, *earlier) = (view.revision, instances);
        }
        sleep(READ_INTERVAL).await;
    }
}
