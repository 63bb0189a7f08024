//! The runner's side of resident processes: their process sets at the supervisor, and their GPUs.
//!
//! A process set is a group of interchangeable resident processes. `resident_assignment` makes the
//! decisions, and this file turns them into requests to the supervisor.

use std::sync::{Arc, MutexGuard};

use dagmar_files::Stages;
use dagmar_supervisor::protocol::{Request, RequestBatch, ResidentKind};
use dagmar_supervisor::sync::lock;
use dagmar_types::collections::SortedMap;
use dagmar_types::graph::{GPU_SHARE, GPUS, Task};
use dagmar_types::ids::{Fence, RunNo};
use dagmar_types::lease::StartTrial;

use super::TrialRunner;
use crate::executor::gpus::GpuError;
use crate::executor::resident_assignment::{Admitted, Assignment, Residents};
use crate::executor::trials::Trials;

impl TrialRunner {
    /// Decides which process serves a trial. None if it waits for a resident process, until
    /// [`end_resident_trial`](Self::end_resident_trial) returns it.
    pub fn admit(&self, start: StartTrial, stages: &Stages) -> Option<Admitted> {
        // A debugger's terminal belongs to one attempt, so its process cannot be shared.
        if self.config.terminal.is_some() {
            return Some(Admitted::Fresh(start));
        }
        self.residents().admit(start, stages)
    }

    /// Removes a trial that waits for a resident process. Returns whether it was waiting.
    pub fn withdraw(&self, fence: Fence) -> bool {
        self.residents().withdraw(fence)
    }

    /// Frees the resident process of a trial whose files are stored, or that has no outcome.
    /// Returns the trial that has waited for it.
    pub fn end_resident_trial(&self, fence: Fence, stages: &Stages) -> Option<Assignment> {
        let next = self.residents().end(fence, stages);
        self.send_releases();
        next
    }

    /// Gives the later calls of a trial's function a process each, since it has crashed a shared one.
    pub fn stop_sharing(&self, fence: Fence) {
        self.residents().stop_sharing(fence);
    }

    /// Ends the resident processes of a function in a run: idle ones now, busy ones after their
    /// trials.
    pub fn release_residents(&self, run: RunNo, function: &str) {
        let busy = self.residents().release(run, function);
        self.send_all(
            busy.into_iter()
                .map(|process_set| Request::ReleaseProcessSet { process_set }),
        );
        self.send_releases();
    }

    /// Ends the fork servers that only this run can use, once they have no forks.
    pub fn release_fork_servers(&self, run: RunNo) {
        self.send_all([Request::ReleaseForkServers { run: run.0 }]);
    }

    /// Sets the memory for trials, idle resident processes and idle fork servers together. Only the
    /// servers are ended to keep to it.
    pub fn set_memory_share(&self, bytes: u64) {
        self.send_all([Request::SetMemoryShare { bytes }]);
    }

    /// The resources that the idle resident processes hold.
    pub fn idle_amounts(&self) -> SortedMap<String, u64> {
        self.residents().idle_amounts()
    }

    /// Ends idle resident processes until they hold no more than this of a resource.
    pub fn shrink_idle(&self, resource: &str, amount_max: u64) {
        let mut residents = self.residents();
        while residents
            .idle_amounts()
            .get(resource)
            .is_some_and(|amount| *amount > amount_max)
        {
            residents.release_oldest_holder(resource);
        }
        drop(residents);
        self.send_releases();
    }

    /// The released process sets whose processes still hold their resources, in ascending order.
    pub fn exiting_process_sets(&self) -> Vec<u64> {
        let mut process_sets =
            Vec::from_iter(self.shared.trials().released_process_sets.keys().copied());
        process_sets.sort_unstable();
        process_sets
    }

    pub fn running_task(&self, fence: Fence) -> Option<Arc<Task>> {
        let trials = self.shared.trials();
        Some(trials.running.get(&fence)?.task.clone())
    }

    /// Allocates the GPUs of a trial ahead of [`run`](Self::run). Returns true if they are in use,
    /// so that the caller has to ask again later. `run` reports any other problem.
    pub fn must_await_gpus(&self, start: &StartTrial) -> bool {
        if start.task.placement.gpu_millis() == 0 {
            return false;
        }
        let mut trials = self.shared.trials();
        let allocated = self.allocate(&mut trials, start);
        self.send(&std::mem::take(&mut trials.pending_requests));
        matches!(allocated, Err(GpuError::InUse))
    }

    pub fn has_idle_gpus(&self) -> bool {
        self.shared.trials().gpus.has_idle_holder()
    }

    /// Ends one idle resident process with GPUs, if any trial on this host waits for a GPU.
    pub fn yield_idle_gpus(&self) {
        let trials = self.shared.trials();
        // A process that is already exiting may free enough.
        let should_yield = trials.released_process_sets.is_empty()
            && trials.gpus.has_idle_holder()
            && trials.gpus.is_contended();
        drop(trials);
        if !should_yield {
            return;
        }

        let mut residents = self.residents();
        if !residents.release_oldest_holder(GPU_SHARE) {
            residents.release_oldest_holder(GPUS);
        }
        drop(residents);
        self.send_releases();
    }

    pub fn refresh_gpu_registrations(&self) {
        self.shared.trials().gpus.refresh_registrations();
    }

    /// Releases the idle resident processes that hold resources which this trial needs, and
    /// allocates its GPUs.
    pub(super) fn allocate(&self, trials: &mut Trials, start: &StartTrial) -> Result<(), GpuError> {
        let fence = start.fence;
        let task = &*start.task;
        if task.placement.amounts.is_empty() {
            return Ok(());
        }

        let mut residents = self.residents();
        let running = trials
            .running
            .iter()
            .map(|(fence, trial)| (*fence, &*trial.task));
        residents.make_room(fence, task, running);
        trials.release_process_sets(residents.take_released());
        trials.gpus.allocate(start, residents.process_set_of(fence))
    }

    pub(super) fn residents(&self) -> MutexGuard<'_, Residents> {
        lock(&self.config.residents)
    }

    fn send_releases(&self) {
        let released = self.residents().take_released();
        if !released.is_empty() {
            let mut trials = self.shared.trials();
            trials.release_process_sets(released);
            self.send(&std::mem::take(&mut trials.pending_requests));
        }
    }
}

/// Adds the requests about resident processes that must precede a trial's spawn request.
pub(super) fn push_requests(
    start: &StartTrial,
    resident: Option<(u64, ResidentKind)>,
    spawns: &mut RequestBatch,
) {
    let fence = start.fence.0;
    if let Some((process_set, kind)) = resident {
        spawns.push(&Request::Resident {
            fence,
            process_set,
            kind,
        });
    }
    if !start.task.placement.amounts.is_empty() {
        spawns.push(&Request::AwaitReleased { fence });
    }
}
