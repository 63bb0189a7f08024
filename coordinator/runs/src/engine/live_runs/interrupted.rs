//! The runs of an inactive log, replayed without a leader and without starting anything.
//!
//! When the process of a local run dies, it leaves its Raft log behind. Commands such as
//! `dagmar show` read it through this type, which refuses every change.

use std::sync::Arc;

use crossbeam_channel::Receiver;
use dagmar_api::steps::scan;
use dagmar_api::{
    ApprovalRequest, Cancellation, MetricPages, RunAccess, RunLog, interrupted_error,
};
use dagmar_history::logs::{self, LogReader};
use dagmar_interpreter::query::RunningTrials;
use dagmar_interpreter::retry::UnsyncedResults;
use dagmar_proto::v1;
use dagmar_raft::replica::LogEntry;
use dagmar_raft_io::refusals::no_such_run;
use dagmar_raft_io::{panic_context, replay};
use dagmar_run_log::RunHold;
use dagmar_run_log::retry::RetrySelection;
use dagmar_run_log::watch::{
    Explanation, LogFragment, LogQuery, RunChange, RunProgress, WatchDetail,
};
use dagmar_scheduler::query::RunView;
use dagmar_state_machine::{State, query};
use dagmar_state_types::effect::ApplyOutput;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::{Fence, LogIndex, RequestId, RunId, check_run_id};
use dagmar_types::namespace::Namespace;
use parking_lot::Mutex;

use super::wait_messages::{self, Liveness};
use crate::engine::live_runs::{progress_of, run_log_of};

/// A replayed state that does not change.
pub struct InterruptedRuns {
    /// In a mutex only because [`State::clone_runs`] needs `&mut`.
    state: Mutex<State>,
    /// The attempts that had started, according to the worker's records.
    running_trials: RunningTrials,
    logs: Arc<dyn LogReader>,
}

impl InterruptedRuns {
    /// Replays entries onto a snapshot's state. The log has a single replica, so every durable
    /// entry counts as committed, as it will when that replica leads again.
    ///
    /// `running_trials` has the attempts whose start the worker has recorded. `was_requested` tells
    /// whether the worker got as far as requesting the start of an attempt. If so, an exclusive or
    /// non-idempotent attempt counts as started too, at an unknown time.
    pub fn replay(
        mut state: State,
        log: Vec<LogEntry>,
        mut running_trials: RunningTrials,
        was_requested: impl Fn(Fence) -> bool,
        logs: Arc<dyn LogReader>,
    ) -> Result<Self, Error> {
        let mut applied = ApplyOutput::default();
        for (position, batch) in replay::decode_batches(&log, state.last_applied()) {
            let batch = batch.map_err(|error| {
                let message = format!("cannot read log entry {}: {error}", position.index);
                Error::new(Code::Damaged, message)
            })?;
            let _guard = panic_context::applying(position.index);
            state.apply(position, batch, &mut applied);
        }

        for fence in state.guarded_leases() {
            if was_requested(fence) {
                running_trials.insert(fence, None);
            }
        }
        // The worker's records may still list an attempt whose outcome is in the log.
        running_trials.retain_leased(&*state);

        Ok(InterruptedRuns {
            state: Mutex::new(state),
            running_trials,
            logs,
        })
    }

    /// The leases of non-idempotent and exclusive attempts.
    pub fn guarded_leases(&self) -> Vec<Fence> {
        self.state.lock().guarded_leases()
    }

    /// The results that are in doubt if files were last synced at the entry `synced`.
    pub fn unsynced_results(
        &self,
        run: &RunId,
        synced: LogIndex,
    ) -> Result<Option<UnsyncedResults>, Error> {
        let number = self.read_run(run, |view| view.number())?;
        let state = self.state.lock();
        Ok(state
            .run(number)
            .and_then(|run| run.unsynced_results(synced)))
    }

    pub fn contains(&self, run: &RunId) -> bool {
        self.read_run(run, |_| ()).is_ok()
    }

    fn read_run<T>(&self, run: &RunId, read: impl FnOnce(&RunView<'_>) -> T) -> Result<T, Error> {
        let state = self.state.lock();
        let view = state
            .within_default()
            .find_run(run)
            .ok_or_else(|| no_such_run(run))?;
        Ok(read(&view.with_running(&self.running_trials)))
    }
}

impl RunAccess for InterruptedRuns {
    fn run_log(&self, run: &RunId) -> Result<RunLog, Error> {
        let runs = std::slice::from_ref(run);
        let copy = self.state.lock().clone_runs(&Namespace::DEFAULT, runs);
        let mut run_log = run_log_of(copy, self.running_trials.clone(), run, None)?;
        run_log.record.hold = Some(RunHold::Interrupted);
        Ok(run_log)
    }

    fn progress(&self, run: &RunId, max_steps: usize) -> Result<RunProgress, Error> {
        let mut progress = self.read_run(run, |view| progress_of(view, max_steps))?;
        progress.summary.hold = Some(RunHold::Interrupted);
        Ok(progress)
    }

    fn watch(&self, run: &RunId, _detail: WatchDetail) -> Result<Receiver<RunChange>, Error> {
        Err(interrupted_error(run))
    }

    fn logs(
        &self,
        run: &RunId,
        query: LogQuery,
    ) -> Result<Receiver<Result<LogFragment, Error>>, Error> {
        logs::stream_stored(self.run_log(run)?.entries, self.logs.clone(), query)
    }

    fn diagram(&self, request: &v1::GetDiagramRequest) -> Result<v1::GetDiagramResponse, Error> {
        scan(self.run_log(&check_run_id(&request.run_id)?)?, |run| {
            crate::views::diagram::lay_out(run, request)
        })
    }

    fn failures(
        &self,
        request: &v1::ListFailuresRequest,
    ) -> Result<v1::ListFailuresResponse, Error> {
        scan(self.run_log(&check_run_id(&request.run_id)?)?, |run| {
            crate::views::failures::list(run, request)
        })
    }

    fn items(&self, request: &v1::ListItemsRequest) -> Result<v1::ListItemsResponse, Error> {
        scan(self.run_log(&check_run_id(&request.run_id)?)?, |run| {
            crate::views::items::list(run, &*self.logs, request)
        })
    }

    fn metrics(&self, request: &v1::GetMetricsRequest) -> Result<MetricPages, Error> {
        let run_log = self.run_log(&check_run_id(&request.run_id)?)?;
        crate::views::metrics::stream(run_log, self.logs.clone(), request)
    }

    fn cancel(
        &self,
        run: &RunId,
        _request: RequestId,
        _reason: &Cancellation,
    ) -> Result<(), Error> {
        Err(interrupted_error(run))
    }

    fn pause(&self, run: &RunId, _request: RequestId, _by: Option<&str>) -> Result<(), Error> {
        Err(interrupted_error(run))
    }

    fn approve(&self, run: &RunId, _approval: &ApprovalRequest) -> Result<Arc<str>, Error> {
        Err(interrupted_error(run))
    }

    fn retry_steps(
        &self,
        run: &RunId,
        _: RequestId,
        _: RetrySelection,
        _by: Option<&str>,
    ) -> Result<(), Error> {
        Err(interrupted_error(run))
    }

    fn explain(&self, run: &RunId, path: Option<&str>) -> Result<Vec<Explanation>, Error> {
        let number = self.read_run(run, |view| view.number())?;
        let state = self.state.lock();
        let reasons = query::wait_reasons(&state, &self.running_trials, number, path);
        Ok(wait_messages::render_reasons(
            path,
            reasons,
            state.log_time(),
            Liveness::Interrupted,
            wait_messages::LockHolders::NONE,
        ))
    }
}
