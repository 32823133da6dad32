//! Generates a team's deploy history, and runs it through the real registry and canary analysis.
//!
//! Builds are good or bad and may reuse a name. Jobs run the README's script concurrently, and are
//! canceled and re-run at any line. An operator intervenes and follows our advice, and instances
//! and the registry restart.

mod job;
mod operator;
mod team;

use proptest::prelude::*;
use proptest::sample::{Index, select};
use trimtab_registry::deploy::Deploy;
use trimtab_registry::group::GroupState;
use trimtab_registry::rollout::State;

use self::job::{Job, Line};
use self::operator::Intervention;
use self::team::{Build, Team};
use crate::registry::rollback;

const NAMES: [&str; 4] = ["blue", "green", "v3", "v4"];

#[derive(Clone, Debug)]
enum Event {
    /// Installs a build under an idle name, and starts its job with or without `--redeploy`.
    Deploy(&'static str, Build, bool),
    /// Runs some lines of a job. If it stops within a bake, the bake keeps running.
    Run(Index, usize),
    Cancel(Index),
    /// Starts an earlier job again from the top, whether or not it has exited.
    Rerun(Index),
    Intervene(Intervention),
    FollowAdvice(Index),
    Wait(u32),
    /// Restarts one instance, or revives it after a teardown.
    RestartInstance(&'static str),
    RestartRegistry,
}

fn events() -> impl Strategy<Value = Event> {
    let build = select(&[Build::Good, Build::Good, Build::Bad, Build::BadAfterSwitch]);
    let name = || select(&NAMES);
    let intervention = prop_oneof![
        proptest::option::of(name()).prop_map(Intervention::Rollback),
        name().prop_map(Intervention::Switch),
        (name(), name()).prop_map(|(first, second)| Intervention::Shift(first, second)),
    ];
    prop_oneof![
        4 => (name(), build, any::<bool>()).prop_map(|(name, build, redeploy)| Event::Deploy(name, build, redeploy)),
        4 => intervention.prop_map(Event::Intervene),
        2 => any::<Index>().prop_map(Event::FollowAdvice),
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
    let mut jobs = vec![Job::new("blue", false)];

    for event in events {
        let mut running: Vec<_> = jobs.iter_mut().filter(|job| job.is_running()).collect();
        match event {
            Event::Run(..) | Event::Cancel(_) if running.is_empty() => {}
            Event::Run(job, lines) => job.get_mut(&mut running).run(&mut team, *lines),
            Event::Cancel(job) => job.get_mut(&mut running).line = Line::Failed,
            Event::Deploy(name, build, redeploy) => {
                // A name isn't reused while a job for its previous build is still running.
                if team.is_idle(name) && running.iter().all(|job| job.group != *name) {
                    team.install(name, *build);
                    jobs.push(Job::new(name, *redeploy));
                }
            }
            Event::Rerun(job) => jobs.push(Job::new(job.get(&jobs).group, false)),
            Event::Intervene(intervention) => {
                team.apply(&intervention.command());
            }
            Event::FollowAdvice(choice) => team.follow_advice(*choice),
            Event::Wait(intervals) => team.wait(*intervals),
            Event::RestartInstance(name) => team.restart_instance(name),
            Event::RestartRegistry => team.restart_registry(),
        }
    }

    // Whatever state that history left behind, the team can still ship. At worst, it has to roll
    // back a release whose bake was interrupted.
    team.finish_bake();
    let deploy_record = team.service().deploy().cloned();
    if let Some(unproven) = deploy_record.filter(Deploy::awaits_verdict) {
        team.apply(&rollback(Some(unproven.release.as_str())));
    }

    assert_eq!(
        deploy(&mut team, "final", Build::Good, false),
        Line::Succeeded
    );
}

fn run_script(team: &mut Team, name: &'static str, redeploy: bool) -> Line {
    let mut job = Job::new(name, redeploy);
    job.run(team, 7);
    job.line
}

fn deploy(team: &mut Team, name: &'static str, build: Build, redeploy: bool) -> Line {
    team.install(name, build);
    run_script(team, name, redeploy)
}

/// Returns a team whose job for green was canceled after `lines` lines.
fn canceled_after(lines: usize) -> Team {
    let mut team = Team::new("blue");
    team.install("green", Build::Good);
    Job::new("green", false).run(&mut team, lines);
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
            run_script(&mut team, "green", false),
            Line::Succeeded,
            "{lines}"
        );
        assert_eq!(team.log.rollout().state(), State::Passed);
        assert_eq!(team.state("blue"), None);
    }
}

#[test]
fn withdrawn_name_can_be_reused_once_the_next_deploy_has_cleaned_it_up() {
    let mut team = canceled_after(1);
    team.apply(&Intervention::Switch("blue").command());
    assert_eq!(team.state("green"), Some(GroupState::Withdrawn));

    assert_eq!(deploy(&mut team, "v3", Build::Good, false), Line::Succeeded);
    assert_eq!(
        deploy(&mut team, "green", Build::Good, false),
        Line::Succeeded
    );
}

#[test]
fn first_deploy_succeeds_without_analysis() {
    let mut team = Team::new("blue");
    assert_eq!(run_script(&mut team, "blue", false), Line::Succeeded);
    assert_eq!(team.log.rollout().state(), State::NotAnalyzed);
}

#[test]
fn next_commit_replaces_a_canceled_canary_and_cleans_up() {
    for lines in 1..=3 {
        let mut team = canceled_after(lines);
        assert_eq!(deploy(&mut team, "v3", Build::Good, false), Line::Succeeded);
        assert_eq!([team.state("blue"), team.state("green")], [None, None]);
    }
}

#[test]
fn next_commit_waits_for_the_second_bake() {
    let mut team = canceled_after(5);
    assert_eq!(deploy(&mut team, "v3", Build::Good, false), Line::Failed);
    assert_eq!(team.weight("v3"), 0);

    team.finish_bake();
    assert_eq!(run_script(&mut team, "v3", false), Line::Succeeded);
}

#[test]
fn previous_job_can_be_rerun_after_a_rollback() {
    let mut team = Team::new("blue");
    assert_eq!(deploy(&mut team, "green", Build::Bad, false), Line::Failed);

    assert_eq!(run_script(&mut team, "blue", false), Line::Succeeded);
    assert_eq!(team.state("green"), None);
}

#[test]
fn standby_name_needs_redeploy() {
    let mut team = canceled_after(6);
    team.restart_instance("blue");
    assert_eq!(run_script(&mut team, "blue", false), Line::Failed);
    assert_eq!(team.state("blue"), Some(GroupState::Standby));

    assert_eq!(run_script(&mut team, "blue", true), Line::Succeeded);
}

#[test]
fn bad_build_under_a_reused_name_is_rolled_back() {
    for build in [Build::Bad, Build::BadAfterSwitch] {
        let mut team = canceled_after(6);
        deploy(&mut team, "blue", build, true);
        assert_eq!(team.state("blue"), Some(GroupState::RolledBack));
    }
}

#[test]
fn teardown_skips_the_next_build() {
    let mut team = canceled_after(6);
    team.install("v3", Build::Good);

    assert_eq!(run_script(&mut team, "green", false), Line::Succeeded);
    assert_eq!(team.state("v3"), Some(GroupState::Dark));
}

#[test]
fn revived_release_stays_torn_down_until_it_is_deployed() {
    let mut team = canceled_after(7);
    team.restart_instance("blue");
    assert_eq!(team.state("blue"), Some(GroupState::TornDown));

    assert_eq!(
        deploy(&mut team, "blue", Build::Good, false),
        Line::Succeeded
    );
}

#[test]
fn stale_job_that_switches_back_fails_and_keeps_the_newer_release() {
    let mut team = canceled_after(6);
    let mut stale = Job::new("blue", false);
    stale.line = Line::Switch;
    stale.run(&mut team, 4);

    assert_eq!(stale.line, Line::Failed);
    assert_eq!(team.log.group("green").len(), 2);
}
