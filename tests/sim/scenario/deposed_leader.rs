//! A leader that loses its term between forming a batch and its entry; the batch has no effect.

use dagmar_state_machine::State;
use dagmar_state_machine::command::{Command, CommandBatch, LogPosition};
use dagmar_state_types::effect::ApplyOutput;
use dagmar_state_types::reply::Reply;
use dagmar_types::ids::{LogIndex, Term};
use dagmar_types::time::{LogTime, Span, WallTime};

use crate::worker::Worker;

#[test]
fn the_batch_of_a_deposed_leader_is_dropped() {
    let mut state = State::new();
    let mut applied = ApplyOutput::default();
    let hello = Worker::new(0, 1_000).hello(Span::from_secs(60));
    let batch = CommandBatch {
        term: Term(1),
        at: LogTime(500),
        wall: WallTime(0),
        commands: vec![Command::leader_up(), Command::Hello(hello)],
    };
    let position = LogPosition {
        index: LogIndex(2),
        term: Term(2),
    };
    state.apply(position, batch, &mut applied);
    assert_eq!(
        applied.replies,
        [Reply::Dropped, Reply::Dropped],
        "the commands are dropped"
    );
    assert_eq!(state.workers().count(), 0, "the hello has no effect");
    assert_eq!(state.log_time(), LogTime(0), "log time does not advance");
}
