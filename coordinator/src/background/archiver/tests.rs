//! Tests of the archiver: a run that fails is retried and blocks no other.
#![allow(clippy::unwrap_used)]

use dagmar_common::ids::{LogIndex, Term};
use dagmar_common::time::{LogTime, WallTime};
use dagmar_coordinator_core::command::{CommandBatch, LogPosition};
use dagmar_coordinator_core::query::RunningTrials;
use tempfile::TempDir;

use super::*;
use crate::live_runs::LiveRuns;
use crate::live_runs::testing::{NoLogs, stubs, submission};
use crate::raft::handle::DriverInput;

#[test]
fn each_run_has_its_own_backoff() {
    let (mut queue, start) = (RetryQueue::default(), Instant::now());
    let (failing, mut now, mut backoffs) = (RunNo(1), start, Vec::new());
    queue.add(failing, now);
    for other in (2..8).map(RunNo) {
        assert_eq!(queue.pop_due(now), Some(failing));
        queue.record_outcome(failing, ArchiveOutcome::Failed, now);
        // Neither a new run nor a new term shortens the failed run's backoff.
        queue.add(failing, now);
        queue.add(other, now);
        assert_eq!(queue.pop_due(now), Some(other));
        queue.record_outcome(other, ArchiveOutcome::Done, now);
        assert_eq!(queue.pop_due(now), None);
        let due = queue.due.first().unwrap().0;
        backoffs.push((due - now).as_secs());
        now = due;
    }
    assert_eq!(backoffs, [1, 2, 4, 8, 8, 8]);
    assert_eq!(queue.pop_due(now), Some(failing));
    queue.record_outcome(failing, ArchiveOutcome::Done, now);
    assert!(queue.due.is_empty() && queue.backoffs.is_empty());
}

/// Serves a state without a disk, and reports each run that leaves it. The first read that asks for
/// running trials panics.
fn serve(inputs: &Receiver<DriverInput>, archived: &Sender<RunId>) {
    let (mut state, has_panicked) = (State::new(), std::cell::Cell::new(false));
    let running_trials = || {
        assert!(has_panicked.replace(true), "injected panic for one run");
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
                let batch = CommandBatch { term, at: LogTime(0), wall: WallTime(0), commands };
                let mut applied = Default::default();
                state.apply(LogPosition { index, term }, batch, &mut applied);
                proposal.reply_to.unwrap().send(applied.replies.remove(0)).unwrap();
            }
            DriverInput::Read(read) => read(&state, &running_trials),
            DriverInput::CopyRun(run, callback) => callback(state.clone_run(&run)),
            _ => {}
        }
    }
}

#[test]
fn a_run_whose_archiving_panics_stays_in_the_state_and_is_retried() {
    let ((handle, inputs), (report, archived)) = (DriverHandle::new(), unbounded());
    std::thread::spawn(move || serve(&inputs, &report));
    let live = LiveRuns::new(handle.clone(), Arc::new(NoLogs), || None);
    for (request, run) in [(1, "bad"), (2, "good")] {
        live.submit(submission(run, request, stubs(&["a"]))).unwrap();
    }
    let dir = TempDir::new().unwrap();
    let history = RunHistory::at(dir.path());
    let run_sinks = RunSinks::new(Default::default(), Default::default());
    let archiver = Archiver::start(history.clone(), None, run_sinks, handle).unwrap();
    archiver.archive(RunNo(1));
    archiver.archive(RunNo(2));
    let mut archived_runs =
        [(); 2].map(|()| archived.recv_timeout(Duration::from_secs(60)).unwrap());
    archived_runs.sort();
    assert_eq!(archived_runs, ["bad", "good"].map(RunId::new));
    assert!(archived_runs.iter().all(|run| history.contains(run).unwrap()));
}
