//! The CPUs of this supervisor and the queue of jobs that wait for them, first come, first served.
//!
//! A job that does not fit blocks all later ones that need CPUs, so that many small jobs never
//! starve a big one.

use std::collections::VecDeque;

use crate::limits::SATURATED_ROUNDS;
use crate::spawn::Job;

#[derive(Default)]
pub struct CpuQueue {
    capacity_millis: u32,
    used_millis: u64,
    waiting: VecDeque<Job>,
    waiting_millis: u64,
    /// Whether released resident processes still hold their resources.
    pub(crate) are_residents_exiting: bool,
}

impl CpuQueue {
    /// Sets the number of CPUs, which may differ between daemons.
    pub fn resize(&mut self, capacity_millis: u32) {
        self.capacity_millis = capacity_millis;
    }

    pub fn push(&mut self, job: Job) {
        self.waiting_millis += u64::from(job.cpu_millis);
        self.waiting.push_back(job);
    }

    /// Takes the next job that can start, and its CPUs.
    pub fn pop(&mut self) -> Option<Job> {
        let job = self.remove_at(self.first_that_fits()?)?;
        self.used_millis += u64::from(job.cpu_millis);
        Some(job)
    }

    /// The job that [`pop`](Self::pop) would take.
    pub fn peek(&self) -> Option<&Job> {
        self.waiting.get(self.first_that_fits()?)
    }

    pub fn has_next(&self) -> bool {
        self.peek().is_some()
    }

    /// The index of the job that can start now: the oldest one, or else one that needs no CPU.
    fn first_that_fits(&self) -> Option<usize> {
        let oldest = self.waiting.front()?;
        if self.has_cpus_for(oldest) && !self.waits_for_residents(oldest) {
            return Some(0);
        }
        self.waiting
            .iter()
            .position(|job| job.cpu_millis == 0 && !self.waits_for_residents(job))
    }

    /// A job can need more CPUs than there are, if it was granted when the worker offered more.
    /// Such a job runs alone.
    fn has_cpus_for(&self, job: &Job) -> bool {
        let total_millis = self.used_millis + u64::from(job.cpu_millis);
        self.used_millis == 0 || total_millis <= u64::from(self.capacity_millis)
    }

    fn waits_for_residents(&self, job: &Job) -> bool {
        job.awaits_released && self.are_residents_exiting
    }

    pub fn release(&mut self, cpu_millis: u32) {
        self.used_millis -= u64::from(cpu_millis);
    }

    /// Undoes [`release`](Self::release), whether or not the CPUs are free.
    pub fn take_back(&mut self, cpu_millis: u32) {
        self.used_millis += u64::from(cpu_millis);
    }

    /// Removes a queued job; false if it has started.
    pub fn remove_task(&mut self, task_index: u32) -> bool {
        let index = self
            .waiting
            .iter()
            .position(|job| job.task_index == task_index);
        index.and_then(|index| self.remove_at(index)).is_some()
    }

    /// Removes all queued jobs and returns their task indices.
    pub fn dequeue_all(&mut self) -> Vec<u32> {
        self.waiting_millis = 0;
        self.waiting.drain(..).map(|job| job.task_index).collect()
    }

    /// Whether so many jobs wait that every CPU stays busy even if the daemon learns of exits late,
    /// and therefore sends new jobs late.
    pub fn is_saturated(&self) -> bool {
        let threshold = SATURATED_ROUNDS * u64::from(self.capacity_millis);
        self.waiting_millis > 0 && self.waiting_millis >= threshold
    }

    fn remove_at(&mut self, index: usize) -> Option<Job> {
        let job = self.waiting.remove(index)?;
        self.waiting_millis -= u64::from(job.cpu_millis);
        Some(job)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::environment::Environments;
    use crate::packed::{PackedStrings, PackedView};

    /// Two CPUs and a queue of jobs with these needs; task indices count from 0.
    fn queue_with(requests: &[u32]) -> CpuQueue {
        let mut environments = Environments::default();
        environments.define(1, None, PackedView::default());
        let mut cpu_queue = CpuQueue::default();
        cpu_queue.resize(2_000);
        for (task_index, cpu_millis) in requests.iter().enumerate() {
            let environment = Arc::clone(environments.get(1).unwrap());
            let packed = PackedStrings::new;
            cpu_queue.push(Job {
                task_index: task_index as u32,
                cpu_millis: *cpu_millis,
                exit_wait_us: 0,
                fence: 0,
                guard_mark: None,
                environment,
                additions: packed(),
                directory: packed(),
                argv: packed(),
                server: None,
                limits: Default::default(),
                resident: None,
                awaits_released: false,
                cgroup_parents: None,
                lock: None,
            });
        }
        cpu_queue
    }

    #[track_caller]
    fn assert_starts(cpu_queue: &mut CpuQueue, expected: &[u32]) {
        let spawned: Vec<u32> = std::iter::from_fn(|| cpu_queue.pop())
            .map(|job| job.task_index)
            .collect();
        assert_eq!(spawned, expected);
    }

    #[test]
    fn a_job_that_does_not_fit_blocks_all_that_need_cpus() {
        let mut cpu_queue = queue_with(&[1_000, 500, 1_000, 0, 250, 9_000]);
        assert_starts(&mut cpu_queue, &[0, 1, 3]);
        cpu_queue.release(500);
        assert_starts(&mut cpu_queue, &[2]);
        cpu_queue.release(1_000);
        assert_starts(&mut cpu_queue, &[4]);
        cpu_queue.release(1_000);
        assert_starts(&mut cpu_queue, &[]);
        cpu_queue.release(250);
        assert_starts(&mut cpu_queue, &[5]);
        cpu_queue.release(9_000);
        assert_eq!((cpu_queue.used_millis, cpu_queue.waiting_millis), (0, 0));
    }

    #[test]
    fn a_changed_number_of_cpus_applies_to_later_starts() {
        let mut cpu_queue = queue_with(&[2_000, 9_000, 1_000, 1_000]);
        assert_starts(&mut cpu_queue, &[0]);
        cpu_queue.resize(1_000);
        cpu_queue.release(2_000);
        assert_starts(&mut cpu_queue, &[1]);
        cpu_queue.resize(10_000);
        assert_starts(&mut cpu_queue, &[2]);
        cpu_queue.release(9_000);
        assert_starts(&mut cpu_queue, &[3]);
    }

    #[test]
    fn a_dequeued_job_never_starts_and_blocks_no_other() {
        let mut cpu_queue = queue_with(&[1_000, 2_000, 1_000, 1_000]);
        assert_starts(&mut cpu_queue, &[0]);
        assert!(!cpu_queue.is_saturated(), "two rounds wait");

        cpu_queue.resize(1_000);
        assert!(cpu_queue.is_saturated(), "four rounds wait");
        cpu_queue.resize(2_000);
        assert!(!cpu_queue.remove_task(0), "it has started");
        assert!(cpu_queue.remove_task(1));
        assert!(!cpu_queue.remove_task(1));
        assert_starts(&mut cpu_queue, &[2]);
        assert_eq!(cpu_queue.dequeue_all(), [3]);

        cpu_queue.release(1_000);
        assert_starts(&mut cpu_queue, &[]);
    }
}
