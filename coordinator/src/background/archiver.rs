//! The archiver: persists ended runs, then removes them from the state.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, unbounded};
use dagmar_common::error::Error;
use dagmar_common::ids::{RunId, RunNo};
use dagmar_common::record::{FrameFolder, RunSummary};
use dagmar_coordinator_core::State;
use dagmar_coordinator_core::command::Command;
use dagmar_coordinator_core::effect::Reply;
use dagmar_daemon::panics::isolated;
use dagmar_runs::archive::{self, ArchiveExtras};
use dagmar_runs::{RunHistory, index};

use crate::background::archive_mirror::ArchiveMirror;
use crate::background::run_sinks::RunSinks;
use crate::live_runs::{folded_run_log, summary};
use crate::raft::handle::{DriverHandle, DriverStopped};

/// The initial backoff after a failure to archive a run. It doubles with each failure.
const BACKOFF_INITIAL: Duration = Duration::from_secs(1);
/// Short, because `retry` and `rm` of a run wait for its archive.
const BACKOFF_MAX: Duration = Duration::from_secs(8);
/// The poll interval for archived runs that readers hold in the state. A retry waits for them.
const HELD_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A queue of ended runs, served by a thread that exits when the queue is dropped.
pub struct Archiver {
    ended: Sender<RunNo>,
}

impl Archiver {
    /// `mirror` shares each archive with the other coordinators, if there are any.
    pub fn start(
        history: RunHistory,
        mirror: Option<Arc<ArchiveMirror>>,
        run_sinks: RunSinks,
        driver: DriverHandle,
    ) -> io::Result<Archiver> {
        let (ended, runs) = unbounded();
        let written = BTreeSet::new();
        let work =
            move || ArchiverThread { history, mirror, driver, run_sinks, written }.serve(&runs);
        std::thread::Builder::new().name("archiver".to_owned()).spawn(work)?;
        Ok(Archiver { ended })
    }

    pub fn archive(&self, run: RunNo) {
        // The thread ends only with the driver.
        let _ = self.ended.send(run);
    }
}

struct ArchiverThread {
    history: RunHistory,
    mirror: Option<Arc<ArchiveMirror>>,
    driver: DriverHandle,
    run_sinks: RunSinks,
    /// Archived runs that clients are still reading.
    written: BTreeSet<RunNo>,
}

/// The result of one attempt to archive a run.
enum ArchiveOutcome {
    /// The run has left the state.
    Done,
    /// The archive is written, and the run is still in the state.
    Held,
    Failed,
}

/// The runs that wait for an attempt, each with its own backoff.
#[derive(Default)]
struct RetryQueue {
    due: BTreeSet<(Instant, RunNo)>,
    /// The backoff after the next failure of each run in `due`.
    backoffs: BTreeMap<RunNo, Duration>,
}

impl RetryQueue {
    /// Idempotent, since a new term reports runs that are already queued.
    fn add(&mut self, run: RunNo, now: Instant) {
        self.backoffs.entry(run).or_insert_with(|| {
            self.due.insert((now, run));
            BACKOFF_INITIAL
        });
    }

    fn pop_due(&mut self, now: Instant) -> Option<RunNo> {
        self.due.first().filter(|(due, _)| *due <= now)?;
        self.due.pop_first().map(|(_, run)| run)
    }

    fn record_outcome(&mut self, run: RunNo, outcome: ArchiveOutcome, now: Instant) {
        let backoff = self.backoffs.remove(&run).unwrap_or(BACKOFF_INITIAL);
        let (wait, next) = match outcome {
            ArchiveOutcome::Done => return,
            ArchiveOutcome::Held => (HELD_POLL_INTERVAL, backoff),
            ArchiveOutcome::Failed => (backoff, BACKOFF_MAX.min(backoff * 2)),
        };
        self.due.insert((now + wait, run));
        self.backoffs.insert(run, next);
    }
}

impl ArchiverThread {
    fn serve(mut self, ended: &Receiver<RunNo>) {
        let mut queue = RetryQueue::default();
        loop {
            let next = match queue.due.first() {
                Some((due, _)) => ended.recv_deadline(*due),
                None => ended.recv().map_err(RecvTimeoutError::from),
            };
            match next {
                Ok(run) => queue.add(run, Instant::now()),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
            if let Some(run) = queue.pop_due(Instant::now()) {
                let Ok(outcome) = self.archive(run) else { return };
                if matches!(outcome, ArchiveOutcome::Done) {
                    self.written.remove(&run);
                }
                queue.record_outcome(run, outcome, Instant::now());
            }
        }
    }

    fn archive(&mut self, run: RunNo) -> Result<ArchiveOutcome, DriverStopped> {
        let read_id = move |state: &State| state.run(run).map(|view| view.run_id().clone());
        // A new term may report runs that have already left the state.
        let Some(id) = self.driver.read(read_id)? else { return Ok(ArchiveOutcome::Done) };
        if !self.written.contains(&run) {
            if let Err(error) = isolated(|| self.write(&id)) {
                tracing::error!(run = %id, %error, "cannot archive the run, will retry");
                return Ok(ArchiveOutcome::Failed);
            }
            self.written.insert(run);
        }
        if self.driver.is_held(run) {
            return Ok(ArchiveOutcome::Held);
        }
        let reply = self.driver.propose(Command::Archived { run: id })?;
        Ok(if reply == Reply::Dropped { ArchiveOutcome::Failed } else { ArchiveOutcome::Done })
    }

    fn write(&self, run: &RunId) -> Result<(), Error> {
        let (state, running_trials) = self.driver.copy_of_run(run)?;
        let pipeline = state.find_run(run).map(|view| summary(&view).pipeline);
        let pipeline = &pipeline.unwrap_or_default();
        // Step output is not archived: the last of it may still be in transit.
        let extras = ArchiveExtras { pipeline, logs: None };
        let run_log = folded_run_log(state, running_trials, run, Some(FrameFolder::default()))?;
        let manifest = archive::write(&self.history, run_log, extras)?;
        let summary = RunSummary::of(&manifest.record, pipeline);
        index::append(&self.history, &summary)?;
        if let Some(mirror) = &self.mirror {
            mirror.upload(&summary)?;
        }
        self.run_sinks.deliver(&self.history, &manifest.record);
        Ok(())
    }
}

#[cfg(test)]
mod tests;
