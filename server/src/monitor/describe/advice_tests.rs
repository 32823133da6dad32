//! Generates random incidents and checks that following an alarm's advice never raises the error
//! rate.

mod system;

use std::collections::BTreeMap;

use trimtab_proto::v1::ActionKind;

use self::system::{Fault, System};

/// Number of 10-second periods for which each incident is observed.
const PERIODS: usize = 4;

#[derive(Debug, Default)]
struct Counts {
    systems: u32,
    /// Number of suggested actions that were tried.
    actions: u32,
    /// Seeds for which an action raised the error rate.
    harmful: Vec<u64>,
    /// Number of systems that raised an alarm and whose only fault was a bad release.
    bad_releases: u32,
    /// Number of bad releases whose first alarms didn't suggest a rollback, by reason.
    not_advised: BTreeMap<&'static str, u32>,
}

fn run(seeds: std::ops::Range<u64>) -> Counts {
    let mut counts = Counts::default();
    for seed in seeds {
        counts.systems += 1;
        let mut system = System::generate(seed);
        let mut had_alarm = false;

        for _ in 0..PERIODS {
            let alarms = system.next_period();
            let actions: Vec<_> = alarms
                .iter()
                .filter_map(|alarm| alarm.action.as_ref())
                .collect();
            for action in &actions {
                counts.actions += 1;
                let is_harmful = system.failures_after(action) > system.failures() + 1e-9;
                if is_harmful && !system.has_hidden_fault(&action.service) {
                    counts.harmful.push(seed);
                }
            }

            if !alarms.is_empty()
                && !had_alarm
                && let Some((service, fault)) = system.bad_release()
            {
                counts.bad_releases += 1;
                let is_advised = actions.iter().any(|action| {
                    action.kind() == ActionKind::Rollback
                        && action.service == service
                        && action.target == "v2"
                });
                if !is_advised {
                    let has_own_alarm = alarms.iter().any(|alarm| alarm.service == service);
                    let kind = match fault {
                        _ if system.has_small_old_release(&service) => {
                            "the old release was scaled down"
                        }
                        Fault::OverloadsDependencies => "the release overloads a dependency",
                        _ if !has_own_alarm => "only its callers have alarms so far",
                        _ => "other",
                    };
                    *counts.not_advised.entry(kind).or_default() += 1;
                }
            }
            had_alarm |= !alarms.is_empty();
        }
    }
    counts
}

#[track_caller]
fn assert_advice_is_safe(counts: &Counts) {
    assert!(counts.harmful.is_empty(), "{counts:?}");
    assert!(counts.actions > counts.systems / 2, "{counts:?}");
    assert!(counts.bad_releases > counts.systems / 5, "{counts:?}");

    // Sampling noise can hide the difference between releases in the first 10 seconds.
    let others = counts.not_advised.get("other").copied().unwrap_or_default();
    assert!(others * 20 <= counts.bad_releases, "{counts:?}");
}

#[test]
fn advice_never_raises_error_rate() {
    assert_advice_is_safe(&run(0..300));
}

#[test]
#[ignore = "takes several minutes"]
fn advice_never_raises_error_rate_in_ten_thousand_systems() {
    let counts = run(1_000..11_000);
    assert_advice_is_safe(&counts);
    eprintln!("{counts:#?}");
}
