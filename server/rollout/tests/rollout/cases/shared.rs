//! Scenarios in which the control or the whole service degrades, so comparing the two releases
//! doesn't implicate the canary.

use trimtab_registry::rollout::NotificationKind::ControlDegraded;
use trimtab_registry::rollout::{IfHeld, Plan};
use trimtab_rollout::finding::{Control, Finding, Service};
use trimtab_rollout::reason::Clause;

use super::Verdict::{Held, Shipped};
use super::{Case, Request, case, with_user};
use crate::findings::Expected::{self, Advice, Has, Text};
use crate::findings::{clause, finding};
use crate::run::Summary;

const THIRD_STEP_BACK: Expected = Has(clause!(Clause::SteppedBackTooOften(3)));
const NO_ROLLBACK: Expected = Has(clause!(Clause::RollbackBlocked(_)));
const CONTROL_FAILS: Expected = Has(finding!(Finding::Control(Control::Unsuccessful(_))));
const CONTROL_WAS_WORSE: Expected =
    Has(clause!(Clause::StepBackBlocked(why) if *why == [Clause::ControlWasWorse]));
const SERVICE_FAILS: Expected = Has(
    finding!(Finding::Service(Service::WorseThanBaseline { metric, .. })
        if metric.name == "error rate"),
);

fn fail_tenant(request: &mut Request) {
    request.respond_if(request.is_canary && request.draw < 0.3, 500);
}

fn never_lowers_the_share(summary: &Summary) -> bool {
    summary.shares.is_sorted() && summary.notifications.contains(&ControlDegraded)
}

fn roll_back_if_held(plan: &mut Plan) {
    plan.if_held = IfHeld::RollBack;
}

#[rustfmt::skip]
pub(crate) static CASES: &[Case] = &[
    Case {
        bucket: |draw, other| with_user(2_000, 0.3, draw, other),
        ..case("fails the tenant with bucket 2,000", Held(1), THIRD_STEP_BACK, fail_tenant)
    },
    Case {
        bucket: |draw, other| with_user(7_000, 0.3, draw, other),
        ..case("fails the tenant with bucket 7,000", Held(50), THIRD_STEP_BACK, fail_tenant)
    },
    Case {
        bucket: |draw, other| with_user(9_500, 0.3, draw, other),
        monitored_until: 45.0,
        ..case("fails the tenant with bucket 9,500", Held(90), Has(clause!(Clause::SteppedBackTooOften(4..=6))), fail_tenant)
    },
    Case {
        bucket: |draw, other| with_user(50, 0.3, draw, other),
        ..case("fails the tenant with bucket 50", Held(1), SERVICE_FAILS, fail_tenant)
    },
    case("overloads a shared database", Held(1), THIRD_STEP_BACK, |request| {
        request.respond_if(request.at.share >= 0.5 && request.draw < 0.1, 503);
    }),
    case("overloads a shared database after 5 minutes", Held(1), THIRD_STEP_BACK, |request| {
        request.respond_if(request.at.share >= 0.5 && request.at.at_share_for > 5.0 && request.draw < 0.1, 503);
    }),
    case("makes a shared database slow", Held(1), Text("the overall mean latency"), |request| {
        request.slow_if(request.at.share >= 0.5, 6.0);
    }),
    Case {
        monitored_until: 45.0,
        ..case("overloads a shared database only at 100%", Held(90), THIRD_STEP_BACK, |request| {
            request.respond_if(request.at.share == 1.0 && request.draw < 0.1, 503);
        })
    },
    case("a job makes the service fail for 90 s every 5 minutes", Held(1), Text("the overall "), |request| {
        request.respond_if(request.at.minute.rem_euclid(5.0) > 3.5 && request.at.minute > 0.0 && request.draw < 0.3, 503);
    }),
    Case {
        extra_check: |summary| summary.shares.ends_with(&[100, 90, 100]) && summary.notifications.contains(&ControlDegraded),
        monitored_until: 45.0,
        ..case("ships, then a migration breaks the control and a dependency goes down", Shipped, CONTROL_WAS_WORSE, |request| {
            let minutes = request.at.shipped_for.unwrap_or(0.0);
            let is_unavailable = (3.0..5.0).contains(&minutes) || (7.0..9.0).contains(&minutes);
            request.respond_if(is_unavailable || !request.is_canary && minutes > 1.0, 500);
        })
    },
    Case {
        extra_check: |summary| summary.shares.ends_with(&[100, 90, 100, 90, 100]),
        monitored_until: 45.0,
        ..case("the same, but the dependency's second outage is a separate incident", Shipped, CONTROL_FAILS, |request| {
            let minutes = request.at.shipped_for.unwrap_or(0.0);
            let is_unavailable = (3.0..5.0).contains(&minutes) || (12.0..14.0).contains(&minutes);
            request.respond_if(is_unavailable || !request.is_canary && minutes > 1.0, 500);
        })
    },
    Case {
        extra_check: never_lowers_the_share,
        plan: roll_back_if_held,
        ..case("the control starts failing every request at 50%", Shipped, Advice("Rolling back may be unsafe"), |request| {
            request.respond_if(!request.is_canary && request.at.minute > 6.0, 500);
        })
    },
    Case {
        extra_check: never_lowers_the_share,
        plan: roll_back_if_held,
        ..case("the control cannot read what the canary has cached", Shipped, Advice("Rolling back may be unsafe"), |request| {
            request.respond_if(!request.is_canary && request.draw < request.at.share / 2.0 && request.at.share > 0.1, 500);
        })
    },
    Case {
        extra_check: never_lowers_the_share,
        plan: roll_back_if_held,
        ..case("the control returns 404 after a migration, and the canary fails 20%", Held(50), NO_ROLLBACK, |request| {
            let is_migrated = request.at.minute > 6.0;
            request.respond_if(is_migrated && request.draw < 0.2, 500);
            request.respond_if(is_migrated && !request.is_canary, 404);
        })
    },
    Case {
        extra_check: never_lowers_the_share,
        ..case("overloads a shared database, and the control suffers more", Held(50), CONTROL_FAILS, |request| {
            request.respond_if(request.at.share >= 0.5 && request.draw < if request.is_canary { 0.1 } else { 0.5 }, 503);
        })
    },
];
