//! Generates a team's deploy history, and runs it through the real registry and canary analysis.
//!
//! Builds are good or bad and may reuse a name. Jobs run the README's script concurrently, and are
//! canceled and re-run at any line. Instances and the registry restart.

mod job;
mod team;

use proptest::prelude::*;
use proptest::sample::{Index, select};
use trimtab_registry::group::GroupState;
use trimtab_registry::rollout::State;

use self::job::{Flags, Job, Line};
use self::team::{Build, Team};

const NAMES: [&str; 4] = ["blue", "green", "v3", "v4"];

#[derive(Clone, Debug)]
enum Event {
    /// Installs a build under an idle name, and starts its job.
    Deploy(&'static str, Build, Flags),
    /// Runs some lines of a job. If it stops within a bake, the bake keeps running.
    Run(Index, usize),
    Cancel(Index),
    /// Starts an earlier job again from the top, whether or not it has exited.
    Rerun(Index),
    Wait(u32),
    /// Restarts one instance, or revives it after a teardown.
    RestartInstance(&'static str),
    RestartRegistry,
}

fn events() -> impl Strategy<Value = Event> {
    let build = select(&[Build::Good, Build::Good, Build::Bad, Build::BadAfterSwitch]);
    let flags = any::<(bool, bool)>().prop_map(|(replace, retry)| Flags { replace, retry });
    prop_oneof![
        3 => (select(&NAMES), build, flags).prop_map(|(name, build, flags)| Event::Deploy(name, build, flags)),
        8 => (any::<Index>(), 1..8_usize).prop_map(|(job, lines)| Event::Run(job, lines)),
        1 => any::<Index>().prop_map(Event::Cancel),
        3 => any::<Index>().prop_map(Event::Rerun),
        2 => (1..60_u32).prop_map(Event::Wait),
        1 => select(&NAMES).prop_map(Event::RestartInstance),
        1 => Just(Event::RestartRegistry),
    ]
}

fn run_history(events: &[Event]) {
    let mut team = Team::new("blue");
    let mut jobs = vec![Job::new("blue", Flags::default())];

    for event in events {
        let mut running: Vec<_> = jobs.iter_mut().filter(|job| job.is_running()).collect();
        match event {
            Event::Run(..) | Event::Cancel(_) if running.is_empty() => {}
            Event::Run(job, lines) => job.get_mut(&mut running).run(&mut team, *lines),
            Event::Cancel(job) => job.get_mut(&mut running).line = Line::Failed,
            Event::Deploy(name, build, flags) => {
                // A name isn't reused while a job for its previous build is still running.
                if team.is_idle(name) && running.iter().all(|job| job.group != *name) {
                    team.install(name, *build);
                    jobs.push(Job::new(name, *flags));
                }
            }
            Event::Rerun(job) => jobs.push(Job::new(job.get(&jobs).group, Flags::default())),
            Event::Wait(intervals) => team.wait(*intervals),
            Event::RestartInstance(name) => team.restart_instance(name),
            Event::RestartRegistry => team.restart_registry(),
        }
    }

    // Whatever state that history left behind, the team can still ship.
    team.finish_bake();
    let flags = Flags {
        replace: true,
        retry: false,
    };
    assert_eq!(
        deploy(&mut team, "final", Build::Good, flags),
        Line::Succeeded
    );
}

fn run_script(team: &mut Team, name: &'static str, flags: Flags) -> Line {
    let mut job = Job::new(name, flags);
    job.run(team, 7);
    job.line
}

fn deploy(team: &mut Team, name: &'static str, build: Build, flags: Flags) -> Line {
    team.install(name, build);
    run_script(team, name, flags)
}

/// Returns a team whose job for green was canceled after `lines` lines.
fn canceled_after(lines: usize) -> Team {
    let mut team = Team::new("blue");
    team.install("green", Build::Good);
    Job::new("green", Flags::default()).run(&mut team, lines);
    team
}

proptest! {
    /// [`Team`] checks the invariants after every command.
    #[test]
    fn any_deploy_history_is_safe(events in prop::collection::vec(events(), 1..50)) {
        run_history(&events);
    }
}

#[test]
fn rerun_finishes_a_job_canceled_at_any_line() {
    for lines in 0..=7 {
        let mut team = canceled_after(lines);
        assert_eq!(
            run_script(&mut team, "green", Flags::default()),
            Line::Succeeded,
            "{lines}"
        );
        assert_eq!(team.log.rollout().state, State::Passed);
        assert_eq!(team.state("blue"), None);
    }
}

#[test]
fn first_deploy_succeeds_without_analysis() {
    let mut team = Team::new("blue");
    assert_eq!(
        run_script(&mut team, "blue", Flags::default()),
        Line::Succeeded
    );
    assert_eq!(team.log.rollout().state, State::NotAnalyzed);
}

#[test]
fn second_canary_needs_replace() {
    for (lines, green) in [
        (1, Some(GroupState::RolledBack)),
        (2, Some(GroupState::RolledBack)),
        (5, Some(GroupState::Active)),
    ] {
        let mut team = canceled_after(lines);
        assert_eq!(
            deploy(&mut team, "v3", Build::Good, Flags::default()),
            Line::Failed
        );

        Job::new(
            "v3",
            Flags {
                replace: true,
                retry: false,
            },
        )
        .run(&mut team, 2);
        assert_eq!(team.state("green"), green);
        assert_eq!(team.log.rollout().canaries[0].controls.len(), 1);
    }
}

#[test]
fn stale_job_needs_retry_until_every_process_is_new() {
    let mut team = canceled_after(6);
    team.restart_instance("blue");
    assert_eq!(
        run_script(&mut team, "blue", Flags::default()),
        Line::Failed
    );
    assert_eq!(team.state("blue"), Some(GroupState::Standby));

    let retry = Flags {
        replace: false,
        retry: true,
    };
    assert_eq!(run_script(&mut team, "blue", retry), Line::Succeeded);
}

#[test]
fn bad_build_under_a_reused_name_is_rolled_back() {
    for build in [Build::Bad, Build::BadAfterSwitch] {
        let mut team = canceled_after(6);
        deploy(&mut team, "blue", build, Flags::default());
        assert_eq!(team.state("blue"), Some(GroupState::RolledBack));
    }
}

#[test]
fn teardown_skips_the_next_build() {
    let mut team = canceled_after(6);
    team.install("blue", Build::Good);

    assert_eq!(
        run_script(&mut team, "green", Flags::default()),
        Line::Succeeded
    );
    assert_eq!(team.state("blue"), Some(GroupState::Standby));
}

#[test]
fn revived_release_stays_torn_down_until_it_is_deployed() {
    let mut team = canceled_after(7);
    team.restart_instance("blue");
    assert_eq!(team.state("blue"), Some(GroupState::TornDown));

    assert_eq!(
        deploy(&mut team, "blue", Build::Good, Flags::default()),
        Line::Succeeded
    );
}

#[test]
fn stale_job_that_switches_back_fails_and_keeps_the_newer_release() {
    let mut team = canceled_after(6);
    let mut stale = Job::new("blue", Flags::default());
    stale.line = Line::Switch;
    stale.run(&mut team, 4);

    assert_eq!(stale.line, Line::Failed);
    assert_eq!(team.log.group("green").len(), 2);
}
