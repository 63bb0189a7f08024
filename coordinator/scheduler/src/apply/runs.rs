//! Commands that control a run: cancel, pause, resume and archive.

use dagmar_interpreter::state::run::{RunQuotaStatus, StopReason};
use dagmar_state_types::effect::ApplyOutput;
use dagmar_state_types::reply::{Refusal, Reply};
use dagmar_types::context::RunContext;
use dagmar_types::ids::{RunId, RunNo};
use dagmar_types::lease::truncate_reason;
use dagmar_types::namespace::Namespace;
use dagmar_types::step_path::format_step_path;

use crate::run_table::RunLocation;
use crate::state::SchedulerState;

impl SchedulerState {
    pub fn on_cancel(
        &mut self,
        namespace: &Namespace,
        run: &RunId,
        reason: &str,
    ) -> Result<Reply, Refusal> {
        let run_index = self.live_run_index(namespace, run)?;
        let row = self.runs.get_mut(run_index);
        if row.stop.is_none() {
            let reason = truncate_reason(reason).into();
            self.stop(run_index, StopReason::Cancelled { reason });
        } else if row.force_cancel() {
            self.touch(run_index);
            self.enqueue_run(run_index);
        }
        Ok(Reply::Done)
    }

    /// Pauses a run in the name of the user `by`, or resumes it if `by` is `None`.
    pub fn on_pause(
        &mut self,
        namespace: &Namespace,
        run: &RunId,
        by: Option<String>,
        out: &mut ApplyOutput,
    ) -> Result<Reply, Refusal> {
        let run_index = self.live_run_index(namespace, run)?;
        if by.is_some() {
            self.recall_from_processes_of(run_index, out);
        }
        self.runs.get_mut(run_index).on_pause_request(by);
        self.request_children(run_index, out);
        self.touch(run_index);
        Ok(Reply::Done)
    }

    pub(super) fn live_run_index(
        &self,
        namespace: &Namespace,
        run: &RunId,
    ) -> Result<u32, Refusal> {
        let status = match self.runs.by_id[namespace].get(run) {
            None => return Err(Refusal::NoSuchRun { run: run.clone() }),
            Some(RunLocation::Archived(row)) => self.runs.archived[namespace].summary(*row).status,
            Some(RunLocation::Live(run_index)) => match self.runs.get(*run_index) {
                row if row.is_live() => return Ok(*run_index),
                row => row.status,
            },
        };
        Err(Refusal::RunEnded {
            run: run.clone(),
            status,
        })
    }

    pub(super) fn stop(&mut self, run_index: u32, stop: StopReason) {
        let run = self.runs.get_mut(run_index);
        run.request_stop(stop);
        if run.quota_status == RunQuotaStatus::Queued {
            self.runs
                .set_quota_status(run_index, RunQuotaStatus::Uncounted);
        }
        self.touch(run_index);
        self.enqueue_run(run_index);
    }

    pub(super) fn stop_unless_stopping(&mut self, run_index: u32, stop: StopReason) {
        let run = self.runs.get(run_index);
        if run.is_live() && run.stop.is_none() {
            self.stop(run_index, stop);
        }
    }

    /// Cancels a run on behalf of the state machine, unless it is stopping already.
    pub(crate) fn cancel_unless_stopping(&mut self, run: RunNo, reason: &str) {
        if let Some(run_index) = self.runs.index_of(run) {
            let reason = reason.into();
            self.stop_unless_stopping(run_index, StopReason::Cancelled { reason });
        }
    }

    pub(crate) fn discard_kept_steps(&mut self, run_index: u32, cause: &str) {
        let (run, usage) = self.runs.get_with_usage(run_index);
        if let Err(path) = run.discard_kept_steps(usage) {
            let step = format_step_path(&path);
            let reason = format!("{cause}, and {step} must not run twice; retry it again").into();
            self.stop_unless_stopping(run_index, StopReason::Cancelled { reason });
        }
    }

    pub(crate) fn set_context(&mut self, run_index: u32, fields: RunContext) {
        let (run, usage) = self.runs.get_with_usage(run_index);
        run.replace_context(fields, usage);
    }

    /// Lets the steps of a run add no more work, because its submitter has lost the right to.
    pub fn on_submitter_lost(&mut self, run: RunNo) {
        if let Some(run_index) = self.runs.index_of(run) {
            self.runs.get_mut(run_index).on_submitter_lost();
        }
    }

    /// Makes the scheduler re-examine the run's queues.
    pub(crate) fn touch(&mut self, run_index: u32) {
        let run = self.runs.get_mut(run_index);
        run.touch(run_index, &mut self.touched);
    }

    pub fn on_archived(&mut self, namespace: &Namespace, runs: &[RunNo]) -> Reply {
        self.runs.archived[namespace].position.0 += 1;
        for run in runs {
            let Some(run_index) = self.runs.index_of(*run) else {
                continue;
            };
            let run = self.runs.get(run_index);
            if !run.is_live() && run.namespace == *namespace {
                // The run is about to leave the table, so the scheduler must not visit it again.
                self.touched.retain(|touched| *touched != run_index);
                self.remove_from_classes(run_index);
                self.runs.archive(run_index);
            }
        }

        self.runs
            .forget_archived(namespace, self.ruleset.archived_summaries);
        Reply::Created(self.runs.archived[namespace].position.0)
    }
}
