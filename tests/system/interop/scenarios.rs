//! The list of all scenarios.

mod by_metrics;
mod by_name;
mod conformance;
mod dependencies;
mod edge_hosts;
mod faults;
mod go_and_java;
mod idle_request;
mod nack;
mod older;
mod outcomes;
mod over_tls;
mod plain_http;
mod policy;
mod protos;
mod proxy_loop;
mod public_edge;
mod queries;
mod regions;
mod reports;
mod response_features;
mod rules;
mod sticky;
mod tutorials;
mod under_run;
mod verdicts;
mod without_quorum;

use std::path::Path;

use crate::installs::Installs;

/// A test with third-party clients. `run` panics if a check fails.
pub(crate) struct Scenario {
    pub(crate) name: &'static str,
    pub(crate) run: fn(&Installs, &Path),
}

/// Scenarios whose callers must keep a high rate. Each gets all cores.
pub(crate) const EXCLUSIVE: &[Scenario] = &[
    Scenario {
        name: "go_and_java_lose_no_call",
        run: go_and_java::without_tls,
    },
    Scenario {
        name: "go_and_java_lose_no_call_with_tls",
        run: go_and_java::with_tls,
    },
    Scenario {
        name: "conformance",
        run: conformance::run,
    },
    Scenario {
        name: "xds_clients_leave_release_that_dies_without_quorum",
        run: without_quorum::run,
    },
    Scenario {
        name: "failover_works_in_each_phase_of_an_outage",
        run: regions::outage,
    },
];

/// Scenarios that take minutes, and print figures for the docs. They are ignored by default.
pub(crate) const MEASUREMENTS: &[Scenario] = &[Scenario {
    name: "times_of_a_failover",
    run: regions::measure,
}];

/// Scenarios that wait more than they compute. They start in this order, so long ones come first.
pub(crate) const CONCURRENT: &[Scenario] = &[
    Scenario {
        name: "go_and_java_use_a_renewed_certificate",
        run: over_tls::renewal,
    },
    Scenario {
        name: "tutorial_for_java_and_spring_boot",
        run: tutorials::java,
    },
    Scenario {
        name: "official_protos_know_every_field_of_ours",
        run: protos::run,
    },
    Scenario {
        name: "tutorial_ships_a_release",
        run: tutorials::first_release,
    },
    Scenario {
        name: "call_quiet_for_25_s_to_plain_grpc_server_is_answered",
        run: idle_request::run,
    },
    Scenario {
        name: "edge_and_crate_report_traits_alike_and_change_no_response",
        run: response_features::run,
    },
    Scenario {
        name: "rollout_judges_release_by_a_query_to_prometheus",
        run: queries::run,
    },
    Scenario {
        name: "rollout_takes_back_grpc_release_that_leaves_a_field_empty",
        run: verdicts::empty_field,
    },
    Scenario {
        name: "tutorial_keeps_a_chain_in_the_new_release",
        run: tutorials::chain,
    },
    Scenario {
        name: "expired_certificate_fails_new_connections_of_xds_clients",
        run: over_tls::expiry,
    },
    Scenario {
        name: "java_that_is_slow_to_greet_connects",
        run: go_and_java::slow_start,
    },
    Scenario {
        name: "client_below_run_makes_its_first_call_without_the_registry",
        run: under_run::first_request_without_registry,
    },
    Scenario {
        name: "client_below_run_needs_no_bootstrap_with_tls",
        run: under_run::over_tls,
    },
    Scenario {
        name: "tutorial_for_go",
        run: tutorials::go,
    },
    Scenario {
        name: "tutorial_for_plain_http",
        run: tutorials::http,
    },
    Scenario {
        name: "edge_and_crate_report_outcomes_alike",
        run: outcomes::run,
    },
    Scenario {
        name: "edge_is_safe_on_the_internet",
        run: public_edge::run,
    },
    Scenario {
        name: "dark_release_is_called_by_its_name",
        run: by_name::run,
    },
    Scenario {
        name: "edge_sends_host_to_its_release_or_refuses_it",
        run: edge_hosts::run,
    },
    Scenario {
        name: "gateway_serves_only_its_namespace",
        run: edge_hosts::gateway,
    },
    Scenario {
        name: "calls_fail_over_to_another_region_and_return",
        run: regions::planned,
    },
    Scenario {
        name: "edge_passes_ordinary_http",
        run: plain_http::run,
    },
    Scenario {
        name: "rules_route_calls_of_all_clients_alike",
        run: rules::run,
    },
    Scenario {
        name: "callers_name_their_release",
        run: dependencies::run,
    },
    Scenario {
        name: "users_stay_on_one_release",
        run: sticky::run,
    },
    Scenario {
        name: "policy_ejects_an_instance_but_no_release",
        run: policy::ejection,
    },
    Scenario {
        name: "policy_chooses_the_instance",
        run: policy::balancing,
    },
    Scenario {
        name: "policy_raises_new_groups_and_instances_slowly",
        run: policy::slow_start,
    },
    Scenario {
        name: "a_refusal_is_shown_to_the_operator",
        run: nack::run,
    },
    Scenario {
        name: "rollout_ships_healthy_release_called_by_grpcio",
        run: by_metrics::healthy_with_grpcio,
    },
    Scenario {
        name: "rollout_takes_back_bad_release_by_its_metrics",
        run: by_metrics::with_dns_callers,
    },
    Scenario {
        name: "rollout_takes_back_bad_release_called_by_the_crate",
        run: verdicts::with_client_crate,
    },
    Scenario {
        name: "rollout_takes_back_bad_release_called_by_envoy",
        run: verdicts::through_envoy,
    },
    Scenario {
        name: "rollout_takes_back_bad_release_called_by_grpcio",
        run: verdicts::from_grpcio,
    },
    Scenario {
        name: "xds_clients_report_each_call_once",
        run: reports::run,
    },
    Scenario {
        name: "envoy_reports_calls_that_hang",
        run: faults::through_envoy,
    },
    Scenario {
        name: "grpcio_reports_calls_that_hang",
        run: faults::from_grpcio,
    },
    Scenario {
        name: "request_that_returns_to_envoy_is_refused",
        run: proxy_loop::run,
    },
    Scenario {
        name: "weights_reach_older_clients",
        run: older::run,
    },
    Scenario {
        name: "xds_clients_connect_over_tls",
        run: over_tls::run,
    },
];
