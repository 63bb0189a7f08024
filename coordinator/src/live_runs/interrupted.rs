//! The runs of an inactive log, replayed without a leader and without starting anything.

use std::sync::{Arc, Mutex, PoisonError};

use crossbeam_channel::Receiver;
use dagmar_common::error::{Code, Error};
use dagmar_common::ids::{Fence, RequestId, RunId};
use dagmar_common::record::RunHold;
use dagmar_common::record::follow::{Change, Detail, LogFragment, LogQuery, Progress, Reason};
use dagmar_common::record::retry::RetrySelection;
use dagmar_coordinator_core::State;
use dagmar_coordinator_core::ask::{self, RunView, RunningTrials};
use dagmar_coordinator_core::effect::Applied;
use dagmar_replica::LogEntry;

use super::why::{self, Pace};
use crate::live_runs::{no_such_run, progress_of, story_of};
use crate::raft::panic_context;
use crate::raft::replay;
use dagmar_api::{Approval, RunAccess, RunLog, interrupted};
use dagmar_runs::logs;
use dagmar_runs::logs::Logs;

/// A replayed state that does not change.
pub struct InterruptedRuns {
    /// The state; a mutex, because freezing needs `&mut`.
    state: Mutex<State>,
    /// The attempts that had started, according to the worker's records.
    begun: RunningTrials,
    logs: Arc<dyn Logs>,
}

impl InterruptedRuns {
    /// Replays entries onto a snapshot's state. The log has a single replica, so every durable
    /// entry counts as committed, as it will when that replica leads again. Exclusive and
    /// non-idempotent attempts that were `asked` for may have begun, whether a record says so or
    /// not.
    pub fn replay(
        mut state: State,
        log: Vec<LogEntry>,
        mut begun: RunningTrials,
        asked: impl Fn(Fence) -> bool,
        logs: Arc<dyn Logs>,
    ) -> Result<Self, Error> {
        let mut applied = Applied::default();
        for (position, batch) in replay::decoded(&log, state.last_applied()) {
            let batch = batch.map_err(|error| {
                let message =
                    format!("entry {} of the log cannot be read: {error}", position.index);
                Error::new(Code::Damaged, message)
            })?;
            let _mark = panic_context::applying(position.index);
            state.apply(position, batch, &mut applied);
        }
        for fence in state.guarded_leases().into_iter().filter(|fence| asked(*fence)) {
            begun.insert(fence, None);
        }
        Ok(InterruptedRuns { state: Mutex::new(state), begun, logs })
    }

    /// The leases of non-idempotent and exclusive attempts.
    pub fn guarded_leases(&self) -> Vec<Fence> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner).guarded_leases()
    }

    pub fn contains(&self, run: &RunId) -> bool {
        self.look(run, |_| ()).is_ok()
    }

    fn look<T>(&self, run: &RunId, look: impl FnOnce(&RunView<'_>) -> T) -> Result<T, Error> {
        let state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let view = state.find_run(run).ok_or_else(|| no_such_run(run))?;
        Ok(look(&view.with(&self.begun)))
    }
}

impl RunAccess for InterruptedRuns {
    fn run_log(&self, run: &RunId) -> Result<RunLog, Error> {
        let copy = self.state.lock().unwrap_or_else(PoisonError::into_inner).copy_of_run(run);
        let mut run_log = story_of(copy, self.begun.clone(), run)?;
        run_log.record.hold = Some(RunHold::Interrupted);
        Ok(run_log)
    }

    fn progress(&self, run: &RunId, most: usize) -> Result<Progress, Error> {
        let mut progress = self.look(run, |view| progress_of(view, most))?;
        progress.summary.hold = Some(RunHold::Interrupted);
        Ok(progress)
    }

    fn watch(&self, run: &RunId, _detail: Detail) -> Result<Receiver<Change>, Error> {
        Err(interrupted(run))
    }

    fn logs(
        &self,
        run: &RunId,
        question: LogQuery,
    ) -> Result<Receiver<Result<LogFragment, Error>>, Error> {
        logs::stored(self.run_log(run)?.entries, self.logs.clone(), question)
    }

    fn cancel(&self, run: &RunId, _request: RequestId, _reason: &str) -> Result<(), Error> {
        Err(interrupted(run))
    }

    fn pause(&self, run: &RunId, _request: RequestId, _by: Option<&str>) -> Result<(), Error> {
        Err(interrupted(run))
    }

    fn approve(&self, run: &RunId, _answer: &Approval) -> Result<Arc<str>, Error> {
        Err(interrupted(run))
    }

    fn retry_steps(&self, run: &RunId, _: RequestId, _: RetrySelection) -> Result<(), Error> {
        Err(interrupted(run))
    }

    fn why(&self, run: &RunId, path: Option<&str>) -> Result<Vec<Reason>, Error> {
        let number = self.look(run, |view| view.number())?;
        let state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let reasons = ask::why(&state, &self.begun, number, path);
        Ok(why::sentences(path, reasons, state.log_time(), Pace::AtRest, why::Holders::NONE))
    }
}
