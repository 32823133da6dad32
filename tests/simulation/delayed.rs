//! A delayed or replayed command never undoes a newer one.
//!
//! The table runs in full against the state machine, and every simulated run ends with one random
//! row, sent through random replicas.

mod commands;
mod table;

use trimtab_registry::command::Command;
use trimtab_registry::revision::Position;
use trimtab_registry::state::Registry;
use trimtab_server::raft::entry::encode_command;

use self::commands::Action;
use self::table::{ROWS, Row};
use crate::packet::{Node, Outbox, Request};
use crate::world::World;

/// A command log, backed by either a bare state machine or a simulated cluster.
trait Log {
    fn registry(&self) -> &Registry;

    /// Applies a command, and returns the registry as it was just before.
    fn submit(&mut self, command: &Command) -> Result<Registry, String>;

    fn elect(&mut self) -> Result<(), String>;
}

/// Checks that the row's delayed command has no effect once newer ones have been applied.
///
/// If `is_replay` is set, a first copy of the command also arrives on time.
fn check(log: &mut impl Log, row: &Row, is_replay: bool) -> Result<(), String> {
    perform(log, row.setup)?;

    let delayed = row.delayed.command(log.registry());
    if is_replay {
        log.submit(&delayed)?;
    }
    if row.has_election {
        log.elect()?;
    }
    perform(log, row.newer)?;

    if has_effect(&log.submit(&delayed)?, &delayed) {
        return Err(format!(
            "a delayed command took effect (replay: {is_replay}): {row:?}"
        ));
    }
    Ok(())
}

fn perform(log: &mut impl Log, actions: &[Action]) -> Result<(), String> {
    for action in actions {
        log.submit(&action.command(log.registry()))?;
    }
    Ok(())
}

fn has_effect(before: &Registry, command: &Command) -> bool {
    let mut after = before.clone();
    let applied = after.apply(next(before), command);
    !applied.events.is_empty()
        || after.rollouts() != before.rollouts()
        || after.cluster_version() != before.cluster_version()
}

fn next(registry: &Registry) -> Position {
    let Position { index, term } = registry.applied();
    Position {
        index: index + 1,
        term,
    }
}

impl World {
    pub(crate) fn check_delayed_commands(&mut self) -> Result<(), String> {
        self.ledger.is_scripted = true;

        let row = &ROWS[self.rng.index(ROWS.len())];
        let is_replay = self.rng.per_mille(500);
        check(self, row, is_replay)
    }
}

impl Log for World {
    fn registry(&self) -> &Registry {
        self.ledger.registry()
    }

    fn submit(&mut self, command: &Command) -> Result<Registry, String> {
        let bytes = encode_command(command);
        let since = self.registry().applied().index;

        // Retry on random replicas, as a client would, since one may be slow or removed.
        for _ in 0..300 {
            let replica = self.rng.replica(self.replicas());
            let mut out = Outbox::default();
            out.call(Node::Operator, replica, 0, Request::Propose(bytes.clone()));
            self.dispatch(Node::Operator, out, 0);

            self.run_until(self.now + 100)?;
            if let Some(before) = self.ledger.state_before(&bytes, since) {
                return Ok(before.clone());
            }
        }
        Err(format!("a healthy cluster never applied {command:?}"))
    }

    fn elect(&mut self) -> Result<(), String> {
        let term = self.registry().applied().term;
        self.crash_if_up(self.current_leader().ok_or("no leader")?);

        for _ in 0..300 {
            self.run_until(self.now + 100)?;
            if self.registry().applied().term > term {
                return Ok(());
            }
        }
        Err("no new leader was elected".to_owned())
    }
}

impl Log for Registry {
    fn registry(&self) -> &Registry {
        self
    }

    fn submit(&mut self, command: &Command) -> Result<Registry, String> {
        let before = self.clone();
        let _ = self.apply(next(self), command);
        Ok(before)
    }

    fn elect(&mut self) -> Result<(), String> {
        let mut first = next(self);
        first.term += 1;
        self.skip(first);
        Ok(())
    }
}

#[test]
fn no_delayed_command_undoes_a_newer_one() {
    for row in ROWS {
        for is_replay in [false, true] {
            check(&mut Registry::new(), row, is_replay).unwrap();
        }
    }
}

#[test]
fn table_has_every_command_type_and_each_would_take_effect_on_time() {
    let mut types = std::collections::HashSet::new();
    for row in ROWS {
        let mut registry = Registry::new();
        perform(&mut registry, row.setup).unwrap();

        let command = row.delayed.command(&registry);
        // There's only one cluster version so far.
        let is_version = matches!(command, Command::SetClusterVersion(_));
        assert!(has_effect(&registry, &command) || is_version, "{row:?}");
        types.insert(std::mem::discriminant(&command));
    }
    assert_eq!(types.len(), 18);
}

#[test]
fn process_can_always_register_again() {
    for row in ROWS {
        let mut registry = Registry::new();
        check(&mut registry, row, true).unwrap();

        let restart = Action::Register("v1").command(&registry);
        assert!(has_effect(&registry, &restart), "{row:?}");
    }
}
