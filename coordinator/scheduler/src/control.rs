//! How the other parts of the state machine act on runs, and learn what happens to them.
//!
//! They hold a [`RunControl`], through which they can query the scheduler, send a [`RunCommand`], and
//! take each [`SchedulerEvent`]. The start and the end of a run are among the effects of the entry.
//! All of this happens within one entry, so it is atomic with the command that has caused it.

use std::ops::Deref;

use dagmar_types::context::RunContext;
use dagmar_types::ids::RunNo;
use dagmar_types::namespace::Namespace;

use crate::event::SchedulerEvent;
use crate::query::RunView;
use crate::state::SchedulerState;

/// What may be asked of one run. It takes effect at once.
#[derive(Debug)]
pub enum RunCommand<'a> {
    /// Queues a held run for the quota of its namespace. Every new run is held.
    Enqueue,
    /// Admits a queued run although the quota has no room.
    AdmitBeyondQuota,
    /// Lets an admitted run work.
    Start,
    /// Holds an admitted run again, instead of starting it.
    Hold,
    /// Does nothing if the run is stopping already.
    Cancel { reason: &'a str },
    /// Replaces the context, which becomes part of the run's record.
    SetContext(Box<RunContext>),
    /// Makes a retry that has not started run all of its steps again. If that would repeat a step
    /// with `idempotent: false`, the run is cancelled instead, and its reason starts with `cause`.
    DiscardKeptSteps { cause: &'a str },
}

/// Read access to the scheduler, and the only ways in which others may change it.
pub struct RunControl<'a>(&'a mut SchedulerState);

impl SchedulerState {
    pub fn control(&mut self) -> RunControl<'_> {
        RunControl(self)
    }

    pub fn has_events(&self) -> bool {
        !self.events.is_empty()
    }
}

impl RunControl<'_> {
    /// Does nothing if the run has left the state.
    pub fn send(&mut self, run: RunNo, command: RunCommand<'_>) {
        let state = &mut *self.0;
        let Some(run_index) = state.runs.index_of(run) else {
            return;
        };
        match command {
            RunCommand::Enqueue => state.queue_for_quota(run_index),
            RunCommand::AdmitBeyondQuota => state.admit(run_index),
            RunCommand::Start => state.start(run_index),
            RunCommand::Hold => state.hold(run_index),
            RunCommand::Cancel { reason } => state.cancel_unless_stopping(run, reason),
            RunCommand::SetContext(context) => state.set_context(run_index, *context),
            RunCommand::DiscardKeptSteps { cause } => state.discard_kept_steps(run_index, cause),
        }
    }

    pub fn next_event(&mut self) -> Option<SchedulerEvent> {
        self.0.events.pop_front()
    }

    /// Reports the memory that the caller keeps for a namespace, which shares the state limit with
    /// the runs.
    pub fn set_external_footprint(&mut self, namespace: &Namespace, bytes: u64) {
        self.0.external_footprints[namespace] = bytes;
    }

    /// A run that is known to be in the state.
    pub fn get(&self, run: RunNo) -> RunView<'_> {
        match self.0.run(run) {
            Some(run) => run,
            None => unreachable!("run {run} has left the state"),
        }
    }
}

impl Deref for RunControl<'_> {
    type Target = SchedulerState;

    fn deref(&self) -> &SchedulerState {
        self.0
    }
}
