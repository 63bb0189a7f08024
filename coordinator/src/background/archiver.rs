//! The archiver: persists ended runs, then removes them from the state.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, unbounded};
use dagmar_common::error::{Code, Error};
use dagmar_common::ids::{RunId, RunNo};
use dagmar_common::record::{Folder, RunSummary};
use dagmar_coordinator_core::State;
use dagmar_coordinator_core::command::Command;
use dagmar_coordinator_core::effect::Reply;

use crate::background::announcer;
use crate::background::mirror::Mirror;
use crate::background::run_sinks::RunSinks;
use crate::live_runs::{folded_run_log, summary};
use crate::raft::handle::{Handle, Stopped};
use dagmar_daemon::panics::isolated;
use dagmar_runs::archive::{self, Extras};
use dagmar_runs::{History, index};

/// The initial backoff after a failure to archive a run. It doubles with each failure.
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// Short, because `retry` and `rm` of a run wait for its archive.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(8);
/// The poll interval for archived runs that readers hold in the state. A retry waits for them.
const LEAVES_AFTER: Duration = Duration::from_millis(100);

/// A queue of ended runs, served by a thread that exits when the queue is dropped.
pub struct Archiver {
    ended: Sender<RunNo>,
}

impl Archiver {
    /// `mirror` shares each archive with the other coordinators, if there are any.
    pub fn start(
        (history, mirror): (History, Option<Arc<Mirror>>),
        run_sinks: RunSinks,
        driver: Handle,
    ) -> io::Result<Archiver> {
        let (ended, runs) = unbounded();
        let ended = announcer::start(driver.clone(), run_sinks.clone(), ended)?;
        let written = BTreeSet::new();
        let work = move || Work { history, mirror, driver, run_sinks, written }.serve(&runs);
        std::thread::Builder::new().name("archiver".to_owned()).spawn(work)?;
        Ok(Archiver { ended })
    }

    pub fn archive(&self, run: RunNo) {
        // The thread ends only with the driver.
        let _ = self.ended.send(run);
    }
}

struct Work {
    history: History,
    mirror: Option<Arc<Mirror>>,
    driver: Handle,
    run_sinks: RunSinks,
    /// Archived runs that clients are still reading.
    written: BTreeSet<RunNo>,
}

/// The result of one attempt to archive a run.
enum Attempt {
    /// The run has left the state.
    Done,
    /// The archive is written, and the run is still in the state.
    Held,
    Failed,
}

/// The runs that wait for an attempt, each with its own backoff.
#[derive(Default)]
struct Queue {
    due: BTreeSet<(Instant, RunNo)>,
    /// The pause after the next failure of each run in `due`.
    pauses: BTreeMap<RunNo, Duration>,
}

impl Queue {
    /// Idempotent, since a new term reports runs that are already queued.
    fn add(&mut self, run: RunNo, now: Instant) {
        self.pauses.entry(run).or_insert_with(|| {
            self.due.insert((now, run));
            RETRY_AFTER
        });
    }

    fn pop_due(&mut self, now: Instant) -> Option<RunNo> {
        self.due.first().filter(|(due, _)| *due <= now)?;
        self.due.pop_first().map(|(_, run)| run)
    }

    fn attempted(&mut self, run: RunNo, attempt: Attempt, now: Instant) {
        let pause = self.pauses.remove(&run).unwrap_or(RETRY_AFTER);
        let (wait, next) = match attempt {
            Attempt::Done => return,
            Attempt::Held => (LEAVES_AFTER, pause),
            Attempt::Failed => (pause, RETRY_AFTER_MAX.min(pause * 2)),
        };
        self.due.insert((now + wait, run));
        self.pauses.insert(run, next);
    }
}

impl Work {
    fn serve(mut self, ended: &Receiver<RunNo>) {
        let mut queue = Queue::default();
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
                let Ok(attempt) = self.archive(run) else { return };
                if matches!(attempt, Attempt::Done) {
                    self.written.remove(&run);
                }
                queue.attempted(run, attempt, Instant::now());
            }
        }
    }

    fn archive(&mut self, run: RunNo) -> Result<Attempt, Stopped> {
        let name = move |state: &State| state.run(run).map(|view| view.run_id().clone());
        // A new term may report runs that have already left the state.
        let Some(id) = self.driver.read(name)? else { return Ok(Attempt::Done) };
        if !self.written.contains(&run) {
            if let Err(error) = isolated(|| self.write(&id)) {
                tracing::error!(run = %id, %error, "a run cannot be archived; trying again");
                return Ok(Attempt::Failed);
            }
            self.written.insert(run);
        }
        if self.driver.is_held(run) {
            return Ok(Attempt::Held);
        }
        let reply = self.driver.propose(Command::Archived { run: id })?;
        Ok(if reply == Reply::Dropped { Attempt::Failed } else { Attempt::Done })
    }

    fn write(&self, run: &RunId) -> Result<(), Error> {
        let copied = self.driver.copy_of_run(run);
        let (state, begun) =
            copied.map_err(|stopped| Error::new(Code::Interrupted, stopped.to_string()))?;
        let pipeline = state.find_run(run).map(|view| summary(&view).pipeline);
        let pipeline = &pipeline.unwrap_or_default();
        // Step output is not archived: the last of it may still be in transit.
        let extras = Extras { pipeline, code: Vec::new(), logs: None, sources: None };
        let run_log = folded_run_log(state, begun, run, Some(Folder::default()))?;
        let manifest = archive::write(&self.history, run_log, extras)?;
        let summary = RunSummary::of(&manifest.record, pipeline);
        index::append(&self.history, &summary)?;
        if let Some(mirror) = &self.mirror {
            mirror.send(&summary)?;
        }
        self.run_sinks.deliver(&self.history, &manifest.record);
        Ok(())
    }
}

#[cfg(test)]
mod tests;
