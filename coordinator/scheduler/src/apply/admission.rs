//! The way of a new run to its first step.
//!
//! 1. A new run is held, so that whoever has limits of their own can keep it back.
//! 2. [`RunCommand::Enqueue`] queues it for the quota of live runs in its namespace.
//! 3. Once the quota has room, the run is admitted, in the order of submission, and
//!    [`SchedulerEvent::Admitted`] says so.
//! 4. [`RunCommand::Start`] lets it work on its agenda.
//!
//! Unless something makes the run wait, all of that happens within the command that submits it.
//!
//! [`RunCommand::Enqueue`]: crate::control::RunCommand::Enqueue
//! [`RunCommand::Start`]: crate::control::RunCommand::Start

use dagmar_interpreter::state::run::{RunQuotaStatus, parent_of};

use crate::event::SchedulerEvent;
use crate::state::SchedulerState;

impl SchedulerState {
    pub(crate) fn queue_for_quota(&mut self, run_index: u32) {
        let run = self.runs.get_mut(run_index);
        // Children are exempt from the quota: a parent counts towards it while it waits, so a child
        // that also had to fit might never start.
        if parent_of(&run.context.fields, run.generation).is_some()
            || run.stop.is_some()
            || !run.is_live()
        {
            self.events.push_back(SchedulerEvent::Admitted(run.number));
            return;
        }
        run.await_admission();
        self.runs
            .set_quota_status(run_index, RunQuotaStatus::Queued);
        self.admit_up_to_quotas();
    }

    /// Admits the queued runs for which their namespaces have room.
    pub fn admit_up_to_quotas(&mut self) {
        let mut admitted = Vec::new();
        for namespace in &std::mem::take(&mut self.runs.changed_quotas) {
            let Some(runs) = self.runs.quotas.get(namespace) else {
                continue;
            };
            let queued = runs.queued.len() as u64;
            let count = match self.namespaces.quota(namespace).live_runs {
                Some(limit) => queued.min(limit.saturating_sub(runs.counted.len() as u64)),
                None => queued,
            };
            admitted.extend(runs.queued.iter().take(count as usize));
        }
        for run in admitted {
            if let Some(run_index) = self.runs.index_of(run) {
                self.admit(run_index);
            }
        }
    }

    /// Counts a run towards the quota, without checking that it fits.
    pub(crate) fn admit(&mut self, run_index: u32) {
        self.runs
            .set_quota_status(run_index, RunQuotaStatus::Counted);
        let run = self.runs.get(run_index).number;
        self.events.push_back(SchedulerEvent::Admitted(run));
    }

    pub(crate) fn start(&mut self, run_index: u32) {
        let run = self.runs.get_mut(run_index);
        run.start(self.time, &mut self.timers);
        self.enqueue_run(run_index);
    }

    /// Gives the place of an admitted run back to the quota.
    pub(crate) fn hold(&mut self, run_index: u32) {
        self.runs
            .set_quota_status(run_index, RunQuotaStatus::Uncounted);
        self.runs.get_mut(run_index).await_admission();
    }
}
