//! Tests of a watcher's changes, whose times must come from the log and not from the watcher's
//! clock.
#![allow(clippy::unwrap_used)]

use dagmar_common::ids::Term;
use dagmar_common::time::LogTime;
use dagmar_coordinator_core::State;
use dagmar_coordinator_core::ask::RunningTrials;
use dagmar_coordinator_core::command::{Batch, Command, Position};
use dagmar_coordinator_core::effect::{Applied, Effect, Reply};

use super::*;
use crate::live_runs::testing::{NoLogs, stubs, submission};
use crate::raft::handle::{DriverInput, Handle};

/// The wall clock of the entry with this index.
fn wall(index: LogIndex) -> WallTime {
    WallTime(index.0 as i64 * 1_000_000)
}

fn apply(state: &mut State, command: Command, watcher: Option<&Sender<Watched>>) -> Reply {
    let index = LogIndex(state.last_applied().0 + 1);
    let batch = Batch { term: Term(1), at: LogTime(0), wall: wall(index), commands: vec![command] };
    let mut applied = Applied::default();
    state.apply(Position { index, term: Term(1) }, batch, &mut applied);
    for effect in &applied.effects {
        if let (Effect::Event(event), Some(watcher)) = (effect, watcher) {
            watcher.send(Watched::Event(event.clone())).unwrap();
        }
    }
    applied.replies.remove(0)
}

/// A coordinator without a disk or a worker, which lives as long as its handle.
fn serve() -> LiveRuns {
    let (handle, inputs) = Handle::new();
    std::thread::spawn(move || {
        let (mut state, mut watcher) = (State::new(), None);
        while let Ok(input) = inputs.recv() {
            match input {
                DriverInput::Propose(proposals) => {
                    for proposal in proposals {
                        let reply = apply(&mut state, proposal.command, watcher.as_ref());
                        while state.has_agenda() {
                            apply(&mut state, Command::Continue, watcher.as_ref());
                        }
                        proposal.answer.unwrap().send(reply).unwrap();
                    }
                }
                DriverInput::Read(look) => look(&state, &RunningTrials::default),
                DriverInput::Watch(_, events, _) => watcher = Some(events),
                _ => {}
            }
        }
    });
    LiveRuns::new(handle, Arc::new(NoLogs), || None)
}

#[test]
fn steps_without_a_process_end_at_the_wall_time_of_the_log() {
    let here = serve();
    let changes = here.follow(Detail::Steps).unwrap();
    here.submit(submission("r", 1, stubs(&["a", "b"]))).unwrap();
    let told: Vec<Change> = changes.iter().collect();
    let times: Vec<(String, i64)> = told
        .iter()
        .map(|change| match change {
            Change::Started { at } => ("started".to_owned(), at.0),
            Change::Step(step) => (step.path.to_string(), step.at.0),
            Change::Ended { at, .. } => ("ended".to_owned(), at.0),
            Change::Missed { .. } => panic!("nothing is missed"),
        })
        .collect();
    let first = |name: &str| (name.to_owned(), wall(LogIndex(1)).0);
    assert_eq!(times, [first("started"), first("a"), first("b"), first("ended")]);
}
