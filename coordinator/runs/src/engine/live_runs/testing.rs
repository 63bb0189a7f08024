//! Test doubles and fixtures.

pub(crate) use dagmar_history::logs::NoLogs;
use dagmar_state_machine::State;
use dagmar_state_machine::command::{Command, CommandBatch, LogPosition};
use dagmar_state_types::effect::ApplyOutput;
use dagmar_state_types::reply::Reply;
use dagmar_types::ids::{LogIndex, Term};
use dagmar_types::time::{LogTime, WallTime};

/// The wall clock of the entry with this index.
pub(crate) fn wall(index: LogIndex) -> WallTime {
    WallTime(index.0 as i64 * 1_000_000)
}

/// Applies a command as the next entry of the log.
pub(crate) fn apply_entry(state: &mut State, command: Command) -> ApplyOutput {
    let index = LogIndex(state.last_applied().0 + 1);
    let batch = CommandBatch {
        term: Term(1),
        at: LogTime(0),
        wall: wall(index),
        commands: vec![command],
    };
    let mut applied = ApplyOutput::default();
    state.apply(
        LogPosition {
            index,
            term: Term(1),
        },
        batch,
        &mut applied,
    );
    applied
}

pub(crate) fn apply(state: &mut State, command: Command) -> Reply {
    apply_entry(state, command).replies.remove(0)
}
