//! Tests of a watcher's changes, whose times must come from the log and not from the watcher's
//! clock.
#![allow(clippy::unwrap_used)]

use dagmar_fixtures::submissions::{stubs, submission};
use dagmar_raft_io::handle::{DriverHandle, DriverInput};
use dagmar_scheduler::query::LeaderView;
use dagmar_state_machine::State;
use dagmar_state_machine::command::Command;
use dagmar_state_types::effect::Effect;
use dagmar_state_types::reply::Reply;

use super::*;
use crate::engine::live_runs::testing::{NoLogs, apply_entry, wall};

fn apply(state: &mut State, command: Command, watcher: Option<&Sender<WatchItem>>) -> Reply {
    let mut applied = apply_entry(state, command);
    for effect in &applied.effects {
        if let (Effect::Event(event), Some(watcher)) = (effect, watcher) {
            watcher.send(WatchItem::Event(event.clone())).unwrap();
        }
    }
    applied.replies.remove(0)
}

/// A coordinator without a disk or a worker, which lives as long as its handle.
fn serve() -> LiveRuns {
    let (handle, inputs) = DriverHandle::new();
    std::thread::spawn(move || {
        let mut state = State::new();
        let mut watcher = None;
        while let Ok(input) = inputs.recv() {
            match input {
                DriverInput::Propose(proposals) => {
                    for proposal in proposals {
                        let reply = apply(&mut state, proposal.command, watcher.as_ref());
                        while state.has_agenda() {
                            apply(&mut state, Command::Continue, watcher.as_ref());
                        }
                        proposal.reply_to.unwrap().send(reply).unwrap();
                    }
                }
                DriverInput::Read(read, _) => read(&state, LeaderView::default()),
                DriverInput::Watch(_, events, _) => watcher = Some(events),
                _ => {}
            }
        }
    });
    LiveRuns::new(handle, Arc::new(NoLogs))
}

#[test]
fn steps_without_a_process_end_at_the_wall_time_of_the_log() {
    let live = serve();
    let changes = live.follow(WatchDetail::Steps).unwrap();
    live.submit(submission("r", 1, stubs(&["a", "b"]))).unwrap();
    let received: Vec<RunChange> = changes.iter().collect();
    let times: Vec<(String, i64)> = received
        .iter()
        .map(|change| match change {
            RunChange::Started { at } => ("started".to_owned(), at.0),
            RunChange::Step(step) => (step.path.to_string(), step.at.0),
            RunChange::Ended { at, .. } => ("ended".to_owned(), at.0),
            RunChange::Warning { at, .. } => ("warning".to_owned(), at.0),
            RunChange::Missed { .. } => panic!("nothing is missed"),
        })
        .collect();
    let first = |name: &str| (name.to_owned(), wall(LogIndex(1)).0);
    assert_eq!(
        times,
        [first("started"), first("a"), first("b"), first("ended")]
    );
}

#[test]
fn a_failure_is_reported_once_after_the_first_attempt_has_waited() {
    let (changes, _receiver) = bounded(1);
    let run = RunId::new("r");
    let mut watcher = Watcher::new(serve(), run, RunNo(1), WatchDetail::Steps, changes);
    for (status, attempt, is_sent) in [
        (NodeStatus::Waiting, 1, true),
        (NodeStatus::Ready, 1, false),
        (NodeStatus::Leased, 1, false),
        (NodeStatus::Waiting, 2, true),
        (NodeStatus::Ready, 2, false),
    ] {
        let change = NodeChange {
            key: NodeKey {
                section: SectionNo(0),
                node: NodeNo(0),
                indices: Vec::new().into(),
            },
            status,
            attempt,
            earlier_attempts: 0,
            at: WallTime(0),
        };
        assert_eq!(watcher.admit(&change), is_sent, "{status:?} {attempt}");
    }
}
