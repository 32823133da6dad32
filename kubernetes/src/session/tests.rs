//! Tests for request ordering and timing.

use trimtab_proto::v1::InstanceStatus::{Ready, Starting};
use trimtab_proto::v1::{Instance, RejectedInstance, SourceInstance};

use super::*;
use crate::inventory::Member;
use crate::route_cache::tests::known_service;

const CLUSTER: u64 = 2;

/// A session and its inputs.
struct Stream {
    session: Session,
    route_cache: RouteCache,
    sets: Sets,
    now: Instant,
}

impl Stream {
    fn active(services: &[&str]) -> Self {
        let with_set = |service: &&str| (service.to_string(), set(&[("a", Ready)]));
        let mut stream = Self {
            session: Session::default(),
            route_cache: RouteCache::default(),
            sets: Ok(Snapshot {
                services: services.iter().map(with_set).collect(),
                namespaces: BTreeMap::new(),
            }),
            now: Instant::now(),
        };
        assert_eq!(stream.take_due_requests(), ["heartbeat"]);
        assert_eq!(stream.receive(state(true)), Outcome::Active);
        stream
    }

    fn send(&mut self) -> Vec<Request> {
        self.session
            .take_due_requests(&self.sets, &self.route_cache, self.now)
    }

    fn take_due_requests(&mut self) -> Vec<String> {
        self.send().iter().map(text).collect()
    }

    fn receive(&mut self, response: Response) -> Outcome {
        let outcome = self
            .session
            .receive(response, &mut self.route_cache, self.now);
        outcome.unwrap()
    }

    /// Advances the clock, then sends all due requests and responds to each with success.
    fn exchange_after(&mut self, seconds: u64) -> Vec<String> {
        self.now += Duration::from_secs(seconds);
        let requests = self.send();
        for request in &requests {
            self.receive(match request {
                Request::Instances(set) => result(&set.service, &[]),
                _ => state(true),
            });
        }
        requests.iter().map(text).collect()
    }

    fn change(&mut self, service: &str, pods: &[(&str, InstanceStatus)]) {
        let sets = self.sets.as_mut().unwrap();
        sets.services.insert(service.to_owned(), set(pods));
    }
}

fn text(request: &Request) -> String {
    match request {
        Request::Heartbeat(heartbeat) if heartbeat.problem.is_empty() => "heartbeat".to_owned(),
        Request::Heartbeat(heartbeat) => heartbeat.problem.clone(),
        Request::Instances(set) if set.known.is_some() => format!("{} known", set.service),
        Request::Instances(set) => set.service.clone(),
        Request::Services(all) => format!("[{}]", all.services.join(" ")),
        Request::Open(_) => "open".to_owned(),
    }
}

fn pod(name: &str) -> PodRef {
    PodRef {
        namespace: "shop".to_owned(),
        name: name.to_owned(),
        uid: name.to_owned(),
    }
}

fn set(pods: &[(&str, InstanceStatus)]) -> Set {
    let member = |&(name, status): &(&str, InstanceStatus)| Member {
        pod: pod(name),
        is_gate_closed: true,
        instance: SourceInstance {
            instance: Some(Instance {
                id: name.to_owned(),
                status: status.into(),
                ..Instance::default()
            }),
            ..SourceInstance::default()
        },
    };
    pods.iter().map(member).collect()
}

fn state(active: bool) -> Response {
    let cluster_id = CLUSTER;
    Response::State(SyncState { active, cluster_id })
}

fn result(service: &str, rejected: &[&str]) -> Response {
    let reject = |id: &&str| RejectedInstance {
        instance_id: id.to_string(),
        reason: "no".to_owned(),
    };
    Response::Result(SyncResult {
        service: service.to_owned(),
        revision: 1,
        rejected: rejected.iter().map(reject).collect(),
    })
}

#[test]
fn sets_are_sent_initially_on_change_and_every_minute() {
    let mut stream = Stream::active(&["cart", "shop"]);
    assert_eq!(stream.exchange_after(0), ["cart", "shop", "[cart shop]"]);
    assert_eq!(stream.exchange_after(59), ["heartbeat"]);
    let all = ["heartbeat", "cart", "shop", "[cart shop]"];
    assert_eq!(stream.exchange_after(1), all);
    stream.change("shop", &[("b", Ready)]);
    assert_eq!(stream.exchange_after(0), ["shop"]);
    stream.sets.as_mut().unwrap().services.remove("cart");
    assert_eq!(stream.exchange_after(0), ["[shop]"]);
}

#[test]
fn watch_failure_is_reported_immediately_and_suspends_sync() {
    let mut stream = Stream::active(&["cart"]);
    let sets = std::mem::replace(&mut stream.sets, Err("€".repeat(200)));
    assert_eq!(stream.exchange_after(0), ["€".repeat(170)]);
    assert_eq!(stream.exchange_after(60), ["€".repeat(170)]);
    stream.sets = sets;
    assert_eq!(stream.exchange_after(0), ["heartbeat", "cart", "[cart]"]);
}

#[test]
fn standby_only_heartbeats_and_resyncs_on_activation() {
    let mut stream = Stream::active(&["cart"]);
    stream.exchange_after(0);
    stream.now += HEARTBEAT_INTERVAL;
    assert_eq!(stream.take_due_requests(), ["heartbeat"]);
    assert_eq!(stream.receive(state(false)), Outcome::Standby);
    assert_eq!(stream.exchange_after(1), ["heartbeat"]);
    assert_eq!(stream.exchange_after(0), ["cart", "[cart]"]);
}

#[test]
fn in_flight_limit_does_not_block_heartbeats() {
    let names = Vec::from_iter((10..20).map(|number| number.to_string()));
    let mut stream = Stream::active(&Vec::from_iter(names.iter().map(String::as_str)));
    assert_eq!(stream.take_due_requests(), names[..IN_FLIGHT_MAX]);
    stream.now += HEARTBEAT_INTERVAL;
    assert_eq!(stream.take_due_requests(), ["heartbeat"]);
    stream.change("10", &[("b", Ready)]);
    stream.receive(result("10", &[]));
    stream.receive(result("11", &[]));
    assert_eq!(stream.take_due_requests(), ["18"]);
}

#[test]
fn gate_opens_only_for_a_pod_that_was_committed_as_ready() {
    let mut stream = Stream::active(&[]);
    stream.change("cart", &[("a", Ready), ("b", Starting), ("c", Ready)]);
    stream.send();
    stream.change("cart", &[("a", Ready), ("b", Ready), ("c", Ready)]);
    assert!(stream.send().is_empty());
    let expected = Outcome::Committed {
        service: "cart".to_owned(),
        gates: vec![pod("a")],
        rejected: vec![(pod("c"), "no".to_owned())],
    };
    assert_eq!(stream.receive(result("cart", &["c"])), expected);
}

#[test]
fn rejected_set_is_retried_with_the_cached_route() {
    let mut stream = Stream::active(&["catalog"]);
    stream.receive(Response::Known(known_service(1, 7)));
    stream.receive(Response::Known(known_service(CLUSTER, 3)));
    assert_eq!(stream.take_due_requests(), ["catalog known", "[catalog]"]);
    stream.receive(result("catalog", &["a"]));
    stream.receive(state(true));
    assert_eq!(stream.exchange_after(4), ["heartbeat"]);
    assert_eq!(stream.exchange_after(1), ["heartbeat", "catalog known"]);
    assert_eq!(stream.exchange_after(60)[1], "catalog");
}

#[test]
fn result_for_another_service_is_an_error() {
    let mut stream = Stream::active(&["cart"]);
    stream.send();
    let (session, route_cache) = (&mut stream.session, &mut stream.route_cache);
    let outcome = session.receive(result("shop", &[]), route_cache, stream.now);
    assert_eq!(outcome, Err(UnexpectedResponse));
}
