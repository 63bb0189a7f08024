//! Tests of the archiver: a run that fails is retried and blocks no other.
#![allow(clippy::unwrap_used)]

use dagmar_common::ids::{LogIndex, Term};
use dagmar_common::time::{LogTime, WallTime};
use dagmar_coordinator_core::ask::RunningTrials;
use dagmar_coordinator_core::command::{Batch, Position};
use tempfile::TempDir;

use super::*;
use crate::live_runs::LiveRuns;
use crate::live_runs::testing::{NoLogs, stubs, submission};
use crate::raft::handle::DriverInput;

#[test]
fn each_run_has_its_own_backoff() {
    let (mut queue, start) = (Queue::default(), Instant::now());
    let (bad, mut now, mut pauses) = (RunNo(1), start, Vec::new());
    queue.add(bad, now);
    for other in (2..8).map(RunNo) {
        assert_eq!(queue.pop_due(now), Some(bad));
        queue.attempted(bad, Attempt::Failed, now);
        // Neither a new run nor a new term shortens the failed run's backoff.
        queue.add(bad, now);
        queue.add(other, now);
        assert_eq!(queue.pop_due(now), Some(other));
        queue.attempted(other, Attempt::Done, now);
        assert_eq!(queue.pop_due(now), None);
        let due = queue.due.first().unwrap().0;
        pauses.push((due - now).as_secs());
        now = due;
    }
    assert_eq!(pauses, [1, 2, 4, 8, 8, 8]);
    assert_eq!(queue.pop_due(now), Some(bad));
    queue.attempted(bad, Attempt::Done, now);
    assert!(queue.due.is_empty() && queue.pauses.is_empty());
}

/// Serves a state without a disk, and reports each run that leaves it. The first read that asks for
/// running trials panics.
fn serve(inputs: &Receiver<DriverInput>, archived: &Sender<RunId>) {
    let (mut state, has_panicked) = (State::new(), std::cell::Cell::new(false));
    let begun = || {
        assert!(has_panicked.replace(true), "a bug in the work for one run");
        RunningTrials::default()
    };
    for input in inputs {
        match input {
            DriverInput::Propose(mut proposals) => {
                let proposal = proposals.remove(0);
                if let Command::Archived { run } = &proposal.command {
                    archived.send(run.clone()).unwrap();
                }
                let (index, term) = (LogIndex(state.last_applied().0 + 1), Term(1));
                let commands = vec![proposal.command];
                let batch = Batch { term, at: LogTime(0), wall: WallTime(0), commands };
                let mut applied = Default::default();
                state.apply(Position { index, term }, batch, &mut applied);
                proposal.answer.unwrap().send(applied.replies.remove(0)).unwrap();
            }
            DriverInput::Read(look) => look(&state, &begun),
            DriverInput::CopyRun(run, take) => take(state.copy_of_run(&run)),
            _ => {}
        }
    }
}

#[test]
fn a_run_whose_archiving_panics_stays_in_the_state_and_is_tried_again() {
    let ((handle, inputs), (report, archived)) = (Handle::new(), unbounded());
    std::thread::spawn(move || serve(&inputs, &report));
    let live = LiveRuns::new(handle.clone(), Arc::new(NoLogs), || None);
    for (request, run) in [(1, "bad"), (2, "good")] {
        live.submit(submission(run, request, stubs(&["a"]))).unwrap();
    }
    let scratch = TempDir::new().unwrap();
    let history = History::at(scratch.path());
    let run_sinks = RunSinks::new(Default::default(), Default::default());
    let archiver = Archiver::start((history.clone(), None), run_sinks, handle).unwrap();
    archiver.archive(RunNo(1));
    archiver.archive(RunNo(2));
    let mut left = [(); 2].map(|()| archived.recv_timeout(Duration::from_secs(60)).unwrap());
    left.sort();
    assert_eq!(left, ["bad", "good"].map(RunId::new));
    assert!(left.iter().all(|run| history.contains(run).unwrap()));
}
