//! The list of all scenarios.

mod below_run;
mod by_metrics;
mod by_name;
mod conformance;
mod dependencies;
mod edge_hosts;
mod faults;
mod go_and_java;
mod older;
mod outcomes;
mod over_tls;
mod plain_http;
mod policy;
mod protos;
mod proxy_loop;
mod public_edge;
mod queries;
mod quiet_request;
mod refusal;
mod regions;
mod reports;
mod response_features;
mod rules;
mod sticky;
mod tutorials;
mod verdicts;
mod without_quorum;

use std::path::Path;

use crate::installs::Installs;

/// A test with third-party clients. `play` panics if a check fails.
pub(crate) struct Scenario {
    pub(crate) name: &'static str,
    pub(crate) play: fn(&Installs, &Path),
}

/// Scenarios whose callers must keep a high rate. Each gets all cores.
pub(crate) const ALONE: &[Scenario] = &[
    Scenario {
        name: "go_and_java_lose_no_call",
        play: go_and_java::without_tls,
    },
    Scenario {
        name: "go_and_java_lose_no_call_with_tls",
        play: go_and_java::with_tls,
    },
    Scenario {
        name: "conformance",
        play: conformance::play,
    },
    Scenario {
        name: "xds_clients_leave_release_that_dies_without_quorum",
        play: without_quorum::play,
    },
    Scenario {
        name: "failover_works_in_each_phase_of_an_outage",
        play: regions::outage,
    },
];

/// Scenarios that take minutes, and print figures for the docs. They are ignored by default.
pub(crate) const MEASUREMENTS: &[Scenario] = &[Scenario {
    name: "times_of_a_failover",
    play: regions::measure,
}];

/// Scenarios that wait more than they compute. They start in this order, so long ones come first.
pub(crate) const TOGETHER: &[Scenario] = &[
    Scenario {
        name: "go_and_java_use_a_renewed_certificate",
        play: over_tls::renewal,
    },
    Scenario {
        name: "tutorial_for_java_and_spring_boot",
        play: tutorials::java,
    },
    Scenario {
        name: "official_protos_know_every_field_of_ours",
        play: protos::play,
    },
    Scenario {
        name: "tutorial_ships_a_release",
        play: tutorials::first_release,
    },
    Scenario {
        name: "call_quiet_for_25_s_to_plain_grpc_server_is_answered",
        play: quiet_request::play,
    },
    Scenario {
        name: "edge_and_crate_report_traits_alike_and_change_no_response",
        play: response_features::play,
    },
    Scenario {
        name: "rollout_judges_release_by_a_query_to_prometheus",
        play: queries::play,
    },
    Scenario {
        name: "rollout_takes_back_grpc_release_that_leaves_a_field_empty",
        play: verdicts::empty_field,
    },
    Scenario {
        name: "tutorial_keeps_a_chain_in_the_new_release",
        play: tutorials::chain,
    },
    Scenario {
        name: "expired_certificate_fails_new_connections_of_xds_clients",
        play: over_tls::expiry,
    },
    Scenario {
        name: "java_that_is_slow_to_greet_connects",
        play: go_and_java::slow_start,
    },
    Scenario {
        name: "client_below_run_makes_its_first_call_without_the_registry",
        play: below_run::first_request_without_registry,
    },
    Scenario {
        name: "client_below_run_needs_no_bootstrap_with_tls",
        play: below_run::over_tls,
    },
    Scenario {
        name: "tutorial_for_go",
        play: tutorials::go,
    },
    Scenario {
        name: "tutorial_for_plain_http",
        play: tutorials::http,
    },
    Scenario {
        name: "edge_and_crate_report_outcomes_alike",
        play: outcomes::play,
    },
    Scenario {
        name: "edge_is_safe_on_the_internet",
        play: public_edge::play,
    },
    Scenario {
        name: "dark_release_is_called_by_its_name",
        play: by_name::play,
    },
    Scenario {
        name: "edge_sends_host_to_its_release_or_refuses_it",
        play: edge_hosts::play,
    },
    Scenario {
        name: "gateway_serves_only_its_namespace",
        play: edge_hosts::gateway,
    },
    Scenario {
        name: "calls_fail_over_to_another_region_and_return",
        play: regions::planned,
    },
    Scenario {
        name: "edge_passes_ordinary_http",
        play: plain_http::play,
    },
    Scenario {
        name: "rules_route_calls_of_all_clients_alike",
        play: rules::play,
    },
    Scenario {
        name: "callers_name_their_release",
        play: dependencies::play,
    },
    Scenario {
        name: "users_stay_on_one_release",
        play: sticky::play,
    },
    Scenario {
        name: "policy_ejects_an_instance_but_no_release",
        play: policy::ejection,
    },
    Scenario {
        name: "policy_chooses_the_instance",
        play: policy::balancing,
    },
    Scenario {
        name: "policy_raises_new_groups_and_instances_slowly",
        play: policy::slow_start,
    },
    Scenario {
        name: "a_refusal_is_shown_to_the_operator",
        play: refusal::play,
    },
    Scenario {
        name: "rollout_ships_healthy_release_called_by_grpcio",
        play: by_metrics::healthy_with_grpcio,
    },
    Scenario {
        name: "rollout_takes_back_bad_release_by_its_metrics",
        play: by_metrics::with_dns_callers,
    },
    Scenario {
        name: "rollout_takes_back_bad_release_called_by_the_crate",
        play: verdicts::with_the_crate,
    },
    Scenario {
        name: "rollout_takes_back_bad_release_called_by_envoy",
        play: verdicts::through_envoy,
    },
    Scenario {
        name: "rollout_takes_back_bad_release_called_by_grpcio",
        play: verdicts::from_grpcio,
    },
    Scenario {
        name: "xds_clients_report_each_call_once",
        play: reports::play,
    },
    Scenario {
        name: "envoy_reports_calls_that_hang",
        play: faults::through_envoy,
    },
    Scenario {
        name: "grpcio_reports_calls_that_hang",
        play: faults::from_grpcio,
    },
    Scenario {
        name: "request_that_returns_to_envoy_is_refused",
        play: proxy_loop::play,
    },
    Scenario {
        name: "weights_reach_older_clients",
        play: older::play,
    },
    Scenario {
        name: "xds_clients_connect_over_tls",
        play: over_tls::play,
    },
];
