//! Releases the CPUs of a task while it waits for other tasks.
//!
//! A function can wait for the tasks that it has called, and a generator for its consumers. Those
//! may need its CPUs. The task takes them back at once when it continues, even if that exceeds the
//! capacity for a while. CPUs are counted in thousandths (`millis`).

use crate::event_loop::Supervisor;
use crate::protocol::Wait;

impl Supervisor {
    /// Handles the daemon's notice that a task waits or, if `wait` is None, continues.
    pub(crate) fn set_waiting(&mut self, fence: u64, wait: Option<Wait>, now: u64) {
        if let Some(task_index) = self.tasks.index_of(fence)
            && let Some(task) = self.tasks.get_mut(task_index)
            && !task.is_idle
        {
            task.wait = wait;
            self.apply_wait(task_index, now);
        }
    }

    /// Makes the CPUs and the timer of a task agree with its `wait`.
    pub(crate) fn apply_wait(&mut self, task_index: u32, now: u64) {
        let Some(task) = self.tasks.get_mut(task_index) else {
            return;
        };
        // A new process belongs to a spawn thread at first, which releases its CPUs if it exits
        // early. `track_running` calls this function again when that thread hands it over.
        let Some(process) = &mut task.process else {
            return;
        };
        // Once the main process has exited, `clean_up` owns the timer and releases the CPUs.
        if process.leader_exit().is_some() {
            return;
        }

        let is_paused = task.wait.is_some_and(|wait| wait.pauses_time_limit);
        process.time_limit.set_paused(is_paused, now);

        if task.wait.is_some() {
            let cpu_millis = std::mem::take(&mut task.cpu_millis);
            task.released_millis += cpu_millis;
            self.spawners.release(cpu_millis);
        } else {
            let cpu_millis = std::mem::take(&mut task.released_millis);
            task.cpu_millis += cpu_millis;
            self.spawners.take_back(cpu_millis);
        }

        self.tasks.update_timer(task_index);
    }
}
