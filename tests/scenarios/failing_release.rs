//! A release that fails more calls than the others. `status` names it, and a shift that gives it
//! more calls needs `force`.

use trimtab_admin::AdminClient;
use trimtab_admin::change::{ChangeOptions, ServiceShift, ShiftTarget};
use trimtab_client::Error;
use trimtab_proto::v1::discovery_client::DiscoveryClient;
use trimtab_proto::v1::watch_request::Kind as RequestKind;
use trimtab_proto::v1::{AlarmKind, DescribeResponse, GroupLoad, InstanceErrors, LoadReports};
use trimtab_tests::alarms;
use trimtab_tests::cluster::Cluster;
use trimtab_tests::eventually::eventually;
use trimtab_tests::watch_stream::Watch;

/// A report of 600 calls to each group, with the number of failed calls.
fn report(service: &str, failed: [(&str, u64); 2]) -> RequestKind {
    let loads = failed.into_iter().map(|(group, errors)| GroupLoad {
        service: service.to_owned(),
        group: group.to_owned(),
        requests: 600,
        errors,
        ..GroupLoad::default()
    });
    RequestKind::LoadReports(LoadReports {
        loads: loads.collect(),
        ..LoadReports::default()
    })
}

/// The release fails so many calls that the service has a critical alarm too, which comes first.
fn assert_release_alarm(status: &DescribeResponse, beginning: &str) {
    let kinds = Vec::from_iter(status.alarms.iter().map(|alarm| alarm.kind()));
    assert_eq!(
        kinds,
        [AlarmKind::HighErrorRate, AlarmKind::ReleaseHighErrorRate]
    );
    let message = &status.alarms[1].message;
    assert!(message.starts_with(beginning), "{message}");
}

fn even_split() -> ShiftTarget {
    ShiftTarget::Weights([("v1".to_owned(), 5_000), ("v2".to_owned(), 5_000)].into())
}

/// Registers two releases of `catalog`. Each gets half of the calls.
async fn register_releases(cluster: &Cluster, operator: &AdminClient) {
    cluster.register(1, "catalog", "v1", "a").await;
    cluster.register(1, "catalog", "v2", "b").await;
    let shift = [ServiceShift::new("catalog", even_split())];
    let shifted = operator.shift(&shift, &ChangeOptions::default()).await;
    shifted.expect("the shift to half of the calls succeeds");
}

/// The caller reports to one replica. The operator sends requests to another one.
#[tokio::test(flavor = "multi_thread")]
async fn release_that_fails_more_calls_gets_no_more_of_them_without_force() {
    let cluster = Cluster::start(3).await;
    let operator = cluster.operator_for(1);
    let mut watch = Watch::open(&cluster, 2, "web").await;
    let services = [
        ("worse", [("v1", 0), ("v2", 180)]),
        ("alike", [("v1", 180), ("v2", 180)]),
        ("repair", [("v1", 180), ("v2", 0)]),
    ];
    for (service, _) in services {
        cluster.register(1, service, "v1", "a").await;
        cluster.register(1, service, "v2", "b").await;
        let shift = [ServiceShift::new(service, even_split())];
        let shifted = operator.shift(&shift, &ChangeOptions::default()).await;
        shifted.expect("the shift to half of the calls succeeds");
        watch.follow(service, 2).await;
    }
    // A report counts for 10 seconds, so no setup may come after the first one.
    for (service, failed) in services {
        watch.send(report(service, failed)).await;
    }
    let status = eventually(
        "the reported calls",
        async || operator.describe("repair").await.expect("described"),
        |status| {
            status
                .group("v2")
                .is_some_and(|group| group.requests == 600)
        },
    )
    .await;
    let alarm = "v1 fails 30.0% of its 600 calls, v2 0.0%";
    assert_release_alarm(&status, alarm);

    let switch = async |service: &str, options: ChangeOptions| {
        let target = ShiftTarget::SwitchTo("v2".to_owned());
        let shift = [ServiceShift::new(service, target)];
        operator.shift(&shift, &options).await
    };
    for dry_run in [true, false] {
        let options = ChangeOptions {
            dry_run,
            ..ChangeOptions::default()
        };
        let rejected = switch("worse", options).await.expect_err("it fails more");
        let message = rejected.to_string();
        assert!(matches!(rejected, Error::Rejected(_)), "{message}");
        let numbers = "in service worse, v2 fails 30.0% of its 600 calls, v1 0.0%";
        assert!(message.contains(numbers), "{message}");
    }
    for service in ["alike", "repair"] {
        let switched = switch(service, ChangeOptions::default()).await;
        switched.expect("the shift may repair the service");
    }
    let force = ChangeOptions {
        force: true,
        ..ChangeOptions::default()
    };
    let forced = switch("worse", force).await.expect("forced");
    assert_eq!(forced.changes[0].after().weight("v2"), 10_000);
    assert!(
        forced.warnings[0].contains("fails 30.0%"),
        "{:?}",
        forced.warnings
    );
}

/// Reports 600 calls to each release after `change`. Then tries a switch to v2, and returns the
/// warnings.
async fn switch_after(change: impl Fn(&mut LoadReports)) -> Result<Vec<String>, Error> {
    let cluster = Cluster::start(1).await;
    let operator = cluster.operator();
    register_releases(&cluster, &operator).await;
    cluster.register(1, "catalog", "v2", "c").await;
    let mut watch = Watch::open(&cluster, 1, "web").await;
    watch.follow("catalog", 3).await;
    let RequestKind::LoadReports(mut reports) = report("catalog", [("v1", 0), ("v2", 0)]) else {
        unreachable!("it reports");
    };
    change(&mut reports);
    watch.send(RequestKind::LoadReports(reports)).await;
    eventually(
        "the reported calls",
        async || operator.describe("catalog").await.expect("described"),
        |status| {
            status
                .group("v2")
                .is_some_and(|group| group.requests == 600)
        },
    )
    .await;
    let target = ShiftTarget::SwitchTo("v2".to_owned());
    let shift = [ServiceShift::new("catalog", target)];
    let switched = operator.shift(&shift, &ChangeOptions::default()).await;
    switched.map(|switched| switched.warnings)
}

#[tokio::test(flavor = "multi_thread")]
async fn client_errors_and_unreachable_calls_refuse_a_switch() {
    let rejected = switch_after(|reports| reports.loads[1].client_errors = 600).await;
    let message = rejected.expect_err("client errors").to_string();
    assert!(message.contains("has no success in 100.0%"), "{message}");
    let rejected = switch_after(|reports| reports.loads[1].unreachable = 200).await;
    let message = rejected.expect_err("unreachable calls").to_string();
    assert!(
        message.contains("fails 25.0% of its 800 calls"),
        "{message}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn faulty_instance_does_not_refuse_a_switch_and_is_named() {
    let switched = switch_after(|reports| {
        reports.loads[1].errors = 300;
        let instances = [("b", 0), ("c", 300)].map(|(id, errors)| InstanceErrors {
            service: "catalog".to_owned(),
            instance_id: id.to_owned(),
            errors,
            requests: 300,
            ..InstanceErrors::default()
        });
        reports.instance_errors.extend(instances);
    });
    let warnings = switched.await.expect("the release is healthy").join("\n");
    assert!(
        warnings.contains("trimtab instance drain catalog c"),
        "{warnings}"
    );
}

/// The failures are enough to show that v2 is worse than v1, but they are too few to show that
/// the instance is worse than any single other one.
#[tokio::test(flavor = "multi_thread")]
async fn first_failures_of_one_of_many_instances_do_not_accuse_the_release() {
    let cluster = Cluster::start(1).await;
    let operator = cluster.operator();
    register_releases(&cluster, &operator).await;
    for id in ["c", "d", "e", "f", "g", "h", "i", "j", "k"] {
        cluster.register(1, "catalog", "v2", id).await;
    }
    let mut watch = Watch::open(&cluster, 1, "web").await;
    watch.follow("catalog", 11).await;
    let RequestKind::LoadReports(mut reports) = report("catalog", [("v1", 0), ("v2", 12)]) else {
        unreachable!("it reports");
    };
    reports.loads[0].requests = 6_000;
    reports.instance_errors.push(InstanceErrors {
        service: "catalog".to_owned(),
        instance_id: "c".to_owned(),
        errors: 12,
        ..InstanceErrors::default()
    });
    watch.send(RequestKind::LoadReports(reports)).await;
    let status = eventually(
        "the reported calls",
        async || operator.describe("catalog").await.expect("described"),
        |status| {
            status
                .group("v2")
                .is_some_and(|group| group.requests == 600)
        },
    )
    .await;
    let kinds = Vec::from_iter(status.alarms.iter().map(|alarm| alarm.kind()));
    assert!(
        kinds.contains(&AlarmKind::InstanceHighErrorRate)
            && !kinds.contains(&AlarmKind::ReleaseHighErrorRate),
        "{:?}",
        status.alarms
    );
}

/// Callers may have ejected the other instance during an outage, so it is not known to be healthy.
#[tokio::test(flavor = "multi_thread")]
async fn instance_is_no_outlier_if_the_only_other_one_may_have_had_no_calls() {
    let rejected = switch_after(|reports| {
        reports.loads[1].errors = 300;
        reports.instance_errors.push(InstanceErrors {
            service: "catalog".to_owned(),
            instance_id: "c".to_owned(),
            errors: 300,
            ..InstanceErrors::default()
        });
    });
    let message = rejected.await.expect_err("the release fails").to_string();
    assert!(
        message.contains("fails 50.0% of its 600 calls"),
        "{message}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn identity_that_reports_most_failed_calls_is_named() {
    let cluster = Cluster::start_secure(1).await;
    let operator = cluster.operator();
    register_releases(&cluster, &operator).await;
    let mut callers = Vec::new();
    for (role, failed) in [("service/web", 20), ("reader", 600)] {
        let client = DiscoveryClient::new(cluster.channel_as(1, role));
        let (mut watch, _) = Watch::open_with(client, "web").await;
        watch.follow("catalog", 2).await;
        watch
            .send(report("catalog", [("v1", 0), ("v2", failed)]))
            .await;
        callers.push(watch);
    }
    let status = eventually(
        "the reported calls",
        async || operator.describe("catalog").await.expect("described"),
        |status| {
            status
                .group("v2")
                .is_some_and(|group| group.requests == 1_200)
        },
    )
    .await;
    let reporter = "spiffe://trimtab/reader reported 600 of the 620 failed calls";
    assert!(
        status.alarms[0].details[0] == reporter,
        "{:?}",
        status.alarms
    );
    let target = ShiftTarget::SwitchTo("v2".to_owned());
    let shift = [ServiceShift::new("catalog", target)];
    let rejected = operator.shift(&shift, &ChangeOptions::default()).await;
    let message = rejected.expect_err("it fails more").to_string();
    assert!(message.contains(reporter), "{message}");
}

/// The false reports say that both releases answer a million calls.
#[tokio::test(flavor = "multi_thread")]
async fn false_reports_of_one_caller_hide_no_failures_of_another() {
    let cluster = Cluster::start_secure(3).await;
    let operator = cluster.operator();
    register_releases(&cluster, &operator).await;
    let mut callers = Vec::new();
    for (replica, role, requests) in [(2, "service/web", 600), (3, "service/cart", 1_000_000)] {
        let client = DiscoveryClient::new(cluster.channel_as(replica, role));
        let (mut watch, _) = Watch::open_with(client, "web").await;
        watch.follow("catalog", 2).await;
        let failed = [("v1", 0), ("v2", if requests == 600 { 180 } else { 0 })];
        let RequestKind::LoadReports(mut reports) = report("catalog", failed) else {
            unreachable!("it reports");
        };
        reports
            .loads
            .iter_mut()
            .for_each(|load| load.requests = requests);
        watch.send(RequestKind::LoadReports(reports)).await;
        callers.push(watch);
    }
    let status = eventually(
        "the reported calls",
        async || operator.describe("catalog").await.expect("described"),
        |status| {
            status
                .group("v2")
                .is_some_and(|group| group.requests == 1_000_600)
        },
    )
    .await;
    let alarm = "v2 fails 30.0% of its 600 calls, v1 0.0%";
    assert_release_alarm(&status, alarm);
    let shift = [ServiceShift::new(
        "catalog",
        ShiftTarget::SwitchTo("v2".to_owned()),
    )];
    let rejected = operator.shift(&shift, &ChangeOptions::default()).await;
    let message = rejected.expect_err("it fails more").to_string();
    assert!(
        message.contains("spiffe://trimtab/service/web reported 180"),
        "{message}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_that_find_no_instance_count_as_failed() {
    let cluster = Cluster::start(1).await;
    cluster.register(1, "catalog", "v1", "a").await;
    let mut watch = Watch::open(&cluster, 1, "web").await;
    watch.follow("catalog", 1).await;
    watch
        .send(report("catalog", [("", 600), ("v1", 600)]))
        .await;
    let operator = cluster.operator();
    let status = eventually(
        "the reported calls",
        async || operator.describe("catalog").await.expect("described"),
        |status| status.no_instance_requests == 600,
    )
    .await;
    let alarm = "all 1200 calls to catalog fail; 600 found no instance that callers reach";
    assert_eq!(alarms::text(&status.alarms), alarm);
}

#[tokio::test(flavor = "multi_thread")]
async fn instance_id_that_several_processes_use_has_an_alarm() {
    let cluster = Cluster::start(1).await;
    for _ in 0..4 {
        cluster.register(1, "catalog", "v1", "a").await;
    }
    let status = cluster.operator().describe("catalog").await;
    let alarms = status.expect("described").alarms;
    let alarm = "instance id a was registered 3 times within a minute: several processes use it";
    assert!(alarms[0].message.starts_with(alarm), "{alarms:?}");
}
