//! The order of steps, which decides whether one can have got something from another.
//!
//! The times of their runs do not tell. Runs overlap, and a retry submits a run again although most
//! of its steps have run long before.

use dagmar_diff::recorded_run::RecordedRun;
use dagmar_run_log::{AttemptStatus, NodeRecord, RunRecord};
use dagmar_types::error::Error;
use dagmar_types::ids::RunId;
use dagmar_types::time::WallTime;

use super::END_OF_TIME;

/// When a step has run, within its run and among all runs.
#[derive(Clone)]
pub(super) struct StepTime {
    pub(super) run: RunId,
    /// Its position in the steps of the run, which are in causal order.
    index: usize,
    /// The earliest time at which its outputs can have existed. A retry that has repeated the step
    /// may have written the same ones again.
    pub(super) wrote_from: WallTime,
    /// The latest time at which it can have read its inputs.
    pub(super) read_until: WallTime,
}

impl StepTime {
    pub fn of(run: &RecordedRun<'_>, index: usize) -> Result<StepTime, Error> {
        let step = &run.steps()?[index];
        let mut attempts = step.attempts.iter();
        let first_success = attempts.find(|attempt| attempt.status == AttemptStatus::Succeeded);

        let read_until = match step.attempts.last() {
            Some(last) if last.status != AttemptStatus::Running && last.status.has_duration() => {
                last.started_at.plus(last.duration)
            }
            Some(_) => run.record.ended_at.unwrap_or(END_OF_TIME),
            None => run.record.first_submitted_at(),
        };
        Ok(StepTime {
            run: run.record.run_id.clone(),
            index,
            wrote_from: match first_success {
                Some(attempt) => attempt.started_at,
                None => last_start(&run.record, step),
            },
            read_until,
        })
    }

    /// Whether `reader` can have read an output of this step.
    pub fn precedes(&self, reader: &StepTime) -> bool {
        if self.run == reader.run {
            self.index < reader.index
        } else {
            self.wrote_from <= reader.read_until
        }
    }
}

/// When the last attempt started. A result of `--use-cached` has none, and is as old as its run.
pub(super) fn last_start(run: &RunRecord, step: &NodeRecord) -> WallTime {
    match step.attempts.last() {
        Some(attempt) => attempt.started_at,
        None => run.first_submitted_at(),
    }
}
