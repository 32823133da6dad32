//! A property test checking that rounds are atomic under disk failures and power loss.

use proptest::prelude::*;
use proptest::sample::Index;

use super::*;

#[derive(Debug, Clone)]
enum Action {
    /// Overwrites some uncommitted entries and appends new ones.
    Append { replaced: u64, count: u64 },
    /// Takes a local snapshot.
    Compact { trailing: u64, length: usize },
    /// Installs a snapshot from the leader.
    Install { ahead: u64, count: u64 },
}

#[derive(Debug, Clone)]
struct Step {
    action: Action,
    /// Number of operations before the disk fails or loses power.
    fails_after: Option<u64>,
    is_power_loss: bool,
    is_kept: Vec<bool>,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let action = prop_oneof![
        6 => (0..4_u64, 0..40_u64).prop_map(|(replaced, count)| Action::Append { replaced, count }),
        1 => (0..9_u64, 0..2_000_usize)
            .prop_map(|(trailing, length)| Action::Compact { trailing, length }),
        1 => (1..9_u64, 0..3_u64).prop_map(|(ahead, count)| Action::Install { ahead, count }),
    ];
    let fails_after = prop::option::of(0..14_u64);
    let is_kept = prop_oneof![
        Just(vec![false]),
        Just(vec![true]),
        prop::collection::vec(any::<bool>(), 60),
    ];
    let step = (action, fails_after, any::<bool>(), is_kept);
    let step = step.prop_map(|(action, fails_after, is_power_loss, is_kept)| Step {
        action,
        fails_after,
        is_power_loss,
        is_kept,
    });
    prop::collection::vec(step, 1..40)
}

fn last_index(saved: &PersistedState) -> u64 {
    saved.base.index + saved.entries.len() as u64
}

/// Returns the expected state after an action.
fn after(action: &Action, before: &PersistedState) -> PersistedState {
    let mut saved = before.clone();
    let last = last_index(before);
    match *action {
        Action::Append { replaced, count } => {
            let first = (last + 1 - replaced.min(last)).max(before.hard_state.commit + 1);
            let term = before.hard_state.term + u64::from(first <= last);
            saved
                .entries
                .truncate((first - 1 - before.base.index) as usize);
            saved.entries.extend(entries(first..=first + count, term));
            saved.hard_state = hard_state(term, first - 1);
        }
        Action::Compact { trailing, length } => {
            let index = before.hard_state.commit;
            let term_at = |index: u64| {
                let entry = before.entries.iter().find(|entry| entry.index == index);
                entry.map_or(before.base.term, |entry| entry.term)
            };
            let base = index.saturating_sub(trailing).max(before.base.index);
            saved.snapshot = snapshot(index, term_at(index), length);
            saved.base = LogPosition {
                index: base,
                term: term_at(base),
            };
            saved.entries.retain(|entry| entry.index > base);
        }
        Action::Install { ahead, count } => {
            let (index, term) = (last + ahead, before.hard_state.term + 1);
            saved.snapshot = snapshot(index, term, 700);
            saved.base = LogPosition { index, term };
            saved.entries = entries(index + 1..=index + count, term);
            saved.hard_state = hard_state(term, index + count);
        }
    }
    saved
}

fn act(storage: &mut Storage, action: &Action, after: &PersistedState) -> Result<(), StorageError> {
    let state = &after.hard_state;
    match action {
        Action::Append { count, .. } => {
            let first = after.entries.len() - 1 - *count as usize;
            append(storage, &after.entries[first..], *state)
        }
        Action::Compact { .. } => {
            let file = storage.snapshot_files().write(&after.snapshot)?;
            storage.compact(file, after.base, state)
        }
        Action::Install { .. } => storage.save(Round {
            installed: Some(&after.snapshot),
            entries: &after.entries,
            hard_state: state,
        }),
    }
}

proptest! {
    #[test]
    fn saved_round_is_complete_or_absent_after_a_crash(steps in steps(), at in any::<Index>()) {
        let disk = Disk::default();
        let mut storage = populate(open_on(&disk).expect("opens"));
        let mut saved = loaded(&storage);
        for step in &steps {
            // The replica never takes the same snapshot twice.
            let taken = saved.snapshot.metadata.as_ref().map_or(0, |metadata| metadata.index);
            if matches!(step.action, Action::Compact { .. }) && saved.hard_state.commit <= taken {
                continue;
            }
            let after = after(&step.action, &saved);
            if let Some(operations) = step.fails_after {
                disk.fail_after(operations);
            }
            let done = act(&mut storage, &step.action, &after);
            if step.fails_after.is_some() && step.is_power_loss {
                let mut kept = step.is_kept.iter().cycle().skip(at.index(step.is_kept.len()));
                disk.crash(|| kept.next().copied().unwrap_or_default());
                disk.heal();
                storage = open_on(&disk).expect("is not damaged");
            } else if done.is_err() {
                disk.heal();
                storage.reopen().expect("is not damaged");
            }
            disk.heal();
            let found = loaded(&storage);
            prop_assert!(found == after || found == saved && done.is_err(), "{:?}", step);
            saved = found;
        }
        drop(storage);
        disk.crash(|| false);
        prop_assert_eq!(loaded(&open_on(&disk).expect("opens")), saved);
    }
}
