//! Per-scenario resources: two namespaces, a TLS-enabled registry and sync controllers.

use std::fmt::Debug;
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use trimtab_proto::v1::sources_client::SourcesClient;
use trimtab_proto::v1::{DescribeResponse, Instance, ListSourcesRequest, SourceStatus};
use trimtab_tests::cluster::Cluster;
use trimtab_tests::eventually::eventually;
use trimtab_tests::process::{Process, command};

use crate::control_plane::ControlPlane;
use crate::link::Link;
use crate::pods::Pods;

pub(crate) const SOURCE: &str = "east";

pub(crate) struct Fixture<'a> {
    pub(crate) registry: Cluster,
    pub(crate) link: Link,
    /// Pods in the namespace named after the fixture.
    pub(crate) pods: Pods,
    /// Pods in a second watched namespace, `NAME-other`.
    pub(crate) other_pods: Pods,
    plane: &'a ControlPlane,
    name: &'static str,
    kubeconfig: PathBuf,
}

/// Like [`eventually`], but polls less often because all scenarios run concurrently.
pub(crate) async fn wait_for<T: Debug>(
    description: &str,
    mut poll: impl AsyncFnMut() -> T,
    is_done: impl Fn(&T) -> bool,
) -> T {
    let throttled_poll = async || {
        tokio::time::sleep(Duration::from_millis(100)).await;
        poll().await
    };
    eventually(description, throttled_poll, is_done).await
}

impl<'a> Fixture<'a> {
    pub(crate) async fn new(plane: &'a ControlPlane, name: &'static str, replicas: u64) -> Self {
        let fixture = Self::without_permissions(plane, name, replicas).await;
        plane.grant_permissions(name);
        fixture
    }

    pub(crate) async fn without_permissions(
        plane: &'a ControlPlane,
        name: &'static str,
        replicas: u64,
    ) -> Self {
        let (client, other) = (plane.client().await, format!("{name}-other"));
        let pods = Pods::in_new_namespace(client.clone(), name).await;
        let other_pods = Pods::in_new_namespace(client, &other).await;
        let link = Link::to(plane.address).await;
        Self {
            kubeconfig: plane.write_kubeconfig(name, link.address, Some(name)),
            registry: Cluster::start_secure(replicas).await,
            link,
            pods,
            other_pods,
            plane,
            name,
        }
    }

    /// Starts a sync controller with the given hostname.
    pub(crate) fn start_sync(&self, host: &str) -> Process {
        self.start_sync_for_namespaces(host, &format!("{0},{0}-other", self.name))
    }

    pub(crate) fn start_sync_for_namespaces(&self, host: &str, namespaces: &str) -> Process {
        self.start(host, SOURCE, &["--namespaces", namespaces])
    }

    /// Starts a sync controller with `--argo-rollouts`, as a source with deployer permissions.
    pub(crate) fn start_sync_for_argo(&self, host: &str) -> Process {
        let namespaces = format!("--namespaces={0},{0}-other", self.name);
        self.start(host, "deploying", &[&namespaces, "--argo-rollouts"])
    }

    fn start(&self, host: &str, source: &str, flags: &[&str]) -> Process {
        let name = self.name;
        let mut sync = command(env!("CARGO_BIN_EXE_trimtab-kubernetes"));
        sync.args(["--source", source])
            .args(flags)
            .args(["--endpoints", &self.registry.endpoints()])
            .arg("--tls")
            .arg(
                self.registry
                    .certificates()
                    .dir_for(&format!("source/{source}")),
            )
            .env("KUBECONFIG", &self.kubeconfig)
            .env("HOSTNAME", host)
            .env("TRIMTAB_LOG", "warn,trimtab_kubernetes=debug");
        Process::start(&format!("{name}-{host}"), sync, &self.plane.directory, drop)
    }

    pub(crate) fn log(&self, host: &str) -> String {
        let file = format!("{}-{host}.log", self.name);
        fs::read_to_string(self.plane.directory.join(file)).expect("a log")
    }

    pub(crate) async fn wait_for_log(&self, host: &str, text: &str) {
        wait_for(text, async || self.log(host), |log| log.contains(text)).await;
    }

    /// Waits until a sync controller has connected to the registry and cached a route.
    pub(crate) async fn wait_for_stream(&self, host: &str) {
        self.wait_for_log(host, "stored the route").await;
    }

    /// Waits until the service has exactly the expected instances, each written as `POD STATUS`.
    ///
    /// Returns the service's description, which is empty if the service doesn't exist.
    pub(crate) async fn wait_for_instances(
        &self,
        service: &str,
        expected: &[&str],
    ) -> DescribeResponse {
        let operator = self.registry.operator();
        let describe = async || match operator.describe(service).await {
            Err(trimtab_client::Error::NotFound(_)) => Ok(DescribeResponse::default()),
            other => other,
        };
        let has_instances = |response: &Result<DescribeResponse, _>| {
            response
                .as_ref()
                .is_ok_and(|one| instances(one) == expected)
        };
        let description = format!("{service} with {expected:?}");
        wait_for(&description, describe, has_instances)
            .await
            .expect("checked")
    }

    pub(crate) async fn wait_for_alarm(&self, service: &str, text: &str) {
        let operator = self.registry.operator();
        let alarms = async || operator.describe(service).await.unwrap_or_default().alarms;
        wait_for(text, alarms, |alarms| {
            alarms.iter().any(|alarm| alarm.to_string().contains(text))
        })
        .await;
    }

    pub(crate) async fn wait_for_source(
        &self,
        description: &str,
        predicate: impl Fn(&SourceStatus) -> bool,
    ) {
        let mut client = self.sources().await;
        let list = async || client.list_sources(ListSourcesRequest {}).await;
        wait_for(description, list, |list| {
            let list = list.as_ref();
            list.is_ok_and(|list| list.get_ref().sources.iter().any(&predicate))
        })
        .await
        .expect("checked");
    }

    /// Returns a `Sources` client authenticated as an operator.
    pub(crate) async fn sources(&self) -> SourcesClient<tonic::transport::Channel> {
        let leader = self.registry.leader().await;
        SourcesClient::new(self.registry.channel_as(leader, "operator/ann"))
    }
}

fn instances(service: &DescribeResponse) -> Vec<String> {
    let line = |instance: &Instance| {
        let (pod, _uid) = instance.id.rsplit_once('-').expect("a name and a UID");
        format!("{pod} {:?}", instance.status())
    };
    let instances = service.instances.iter();
    let mut lines = Vec::from_iter(instances.flat_map(|detail| &detail.instance).map(line));
    lines.sort();
    lines
}
