//! The threads that start the processes of tasks, so that the event loop need not wait for that.
//!
//! The event loop pushes a [`Job`] for each task. A thread takes the next job whose CPUs are free,
//! starts it, and waits briefly for its exit, so that a short task is followed by the next one at
//! once. The loop collects the results with [`Spawners::take_finished`].
//!
//! A job that needs the lock of a pool, or has to keep to its rate, first waits on a thread of its
//! own.

use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, Condvar, Mutex, PoisonError};

use rustix::buffer::spare_capacity;
use rustix::event::{PollFd, PollFlags, epoll, poll};
use rustix::io::Errno;

use crate::clock;
use crate::cpu_queue::CpuQueue;
use crate::event_loop::{TaskFd, token, watch};
use crate::fork_server::{ForkServer, reap};
use crate::limits::{EXCLUSIVE_MARGIN_US, EXTRA_SPAWN_THREADS, READ_BYTES};
use crate::locks::Lock;
use crate::pacing::{Pace, Pacer};
use crate::procfs::Orphans;
use crate::resident_processes::ResidentJob;
use crate::spawn::{Job, ServerLaunch, SpawnContext, SpawnError, Spawned, abort_spawn};
use crate::sync::lock;
use crate::sys::Reaped;

/// Result of a job.
pub enum JobOutcome {
    /// The process runs; epoll reports its exit.
    Running(Spawned),
    /// The process has ended, its streams are closed, and it left no other process.
    Exited {
        spawned: Spawned,
        reaped: Reaped,
        at_us: u64,
    },
    SpawnFailed(SpawnError),
    /// The deadline of an exclusive task was too close when it reached the front of the queue.
    DeadlineTooClose,
}

/// A job, and what it needs before it may wait for CPUs.
pub(crate) struct PendingJob {
    pub(crate) job: Job,
    pub(crate) lock: Option<Lock>,
    pub(crate) pace: Option<Pace>,
}

pub struct FinishedJob {
    pub(crate) task_index: u32,
    pub(crate) outcome: JobOutcome,
}

pub struct Spawners {
    shared: Arc<Shared>,
    /// To and from the thread that starts fork servers.
    launches: Sender<ServerLaunch>,
    servers: Receiver<Option<ForkServer>>,
}

struct Shared {
    queue: Mutex<Queue>,
    ready: Condvar,
    epoll: Arc<OwnedFd>,
    /// Wakes the main loop when a result may be urgent.
    waker: Arc<OwnedFd>,
    context: SpawnContext,
    orphans: Orphans,
    pacer: Pacer,
}

#[derive(Default)]
struct Queue {
    cpu_queue: CpuQueue,
    /// Jobs that have their CPUs, and need a new resident process.
    new_residents: VecDeque<Job>,
    idle_threads: usize,
    /// Jobs that a thread is starting, and results that the loop has not taken.
    in_flight: usize,
    finished: Vec<FinishedJob>,
    lock_waiters: Vec<LockWaiter>,
    last_waiter_id: u64,
    /// Deadline of exclusive tasks.
    deadline: Option<u64>,
}

/// A job for whose lock or turn a thread of its own is waiting.
struct LockWaiter {
    /// The thread finds its job by this number. The task's index would not do, since another job
    /// gets that index if this one is dequeued.
    id: u64,
    job: Job,
}

impl Queue {
    fn lock_waiter_index(&self, id: u64) -> Option<usize> {
        self.lock_waiters.iter().position(|waiter| waiter.id == id)
    }

    /// The next job, if it is for a resident process. The event loop takes such jobs, since it
    /// owns the idle processes.
    fn next_resident(&self) -> Option<ResidentJob> {
        self.cpu_queue.peek()?.resident
    }

    fn has_job_for_thread(&self) -> bool {
        !self.new_residents.is_empty()
            || self
                .cpu_queue
                .peek()
                .is_some_and(|job| job.resident.is_none())
    }

    fn pop_for_thread(&mut self) -> Option<Job> {
        if !self.has_job_for_thread() {
            return None;
        }
        self.new_residents
            .pop_front()
            .or_else(|| self.cpu_queue.pop())
    }
}

impl Spawners {
    pub fn start(epoll: Arc<OwnedFd>, waker: Arc<OwnedFd>) -> io::Result<Self> {
        let shared = Arc::new(Shared {
            queue: Mutex::default(),
            ready: Condvar::new(),
            context: SpawnContext::new(epoll.clone())?,
            epoll,
            waker,
            orphans: Orphans::current(),
            pacer: Pacer::default(),
        });
        let cpus = std::thread::available_parallelism().map_or(1, usize::from);
        for number in 0..cpus + EXTRA_SPAWN_THREADS {
            let shared = shared.clone();
            std::thread::Builder::new()
                .name(format!("spawn-{number}"))
                .stack_size(128 << 10)
                .spawn(move || shared.serve())?;
        }

        let (launches, requested) = mpsc::channel();
        let (started, servers) = mpsc::channel();
        let for_thread = shared.clone();
        std::thread::Builder::new()
            .name("fork-servers".to_owned())
            .stack_size(128 << 10)
            .spawn(move || {
                for launch in requested {
                    let _ = started.send(for_thread.context.start_fork_server(launch));
                }
            })?;
        Ok(Spawners {
            shared,
            launches,
            servers,
        })
    }

    /// Sets the number of CPUs, which may differ between daemons.
    pub fn resize(&self, capacity_millis: u32) {
        self.update(|queue| queue.cpu_queue.resize(capacity_millis));
    }

    pub fn push(&self, job: Job) {
        self.update(|queue| queue.cpu_queue.push(job));
    }

    /// Queues a job once it has its lock, and its turn if its pool has a rate. It takes no CPU while
    /// it waits.
    pub fn push_when_locked(
        &self,
        mut job: Job,
        mut wanted: Option<Lock>,
        mut pace: Option<Pace>,
    ) -> io::Result<()> {
        if let Some(wanted_lock) = &wanted
            && let Some(file) = wanted_lock.try_acquire()?
        {
            // A task in a shared process holds its lock without a spawn, which would check the limit.
            self.shared.context.file_limit.ensure_capacity(&file);
            job.lock = Some(Arc::new(file));
            pace = Pace::of_lock(wanted_lock);
            wanted = None;
        }
        if wanted.is_none() && pace.is_none() {
            self.push(job);
            return Ok(());
        }

        // The queue stays locked until the job is listed. Otherwise the new thread could miss the
        // job and take it for cancelled.
        let mut queue = lock(&self.shared.queue);
        queue.last_waiter_id += 1;
        let waiter_id = queue.last_waiter_id;
        let shared = self.shared.clone();
        std::thread::Builder::new()
            .name("lock".to_owned())
            .stack_size(64 << 10)
            .spawn(move || shared.wait_for_lock(waiter_id, wanted.as_ref(), pace))?;
        queue.lock_waiters.push(LockWaiter { id: waiter_id, job });
        Ok(())
    }

    /// Takes the next job and its CPUs, if it is for a resident process.
    pub fn pop_resident(&self) -> Option<(Job, ResidentJob)> {
        let mut queue = lock(&self.shared.queue);
        let resident = queue.next_resident()?;
        let job = queue.cpu_queue.pop()?;
        self.shared.wake_thread(&queue);
        Some((job, resident))
    }

    /// Starts a process for a job from [`pop_resident`](Self::pop_resident).
    pub fn start_process(&self, job: Job) {
        self.update(|queue| queue.new_residents.push_back(job));
    }

    pub fn set_residents_exiting(&self, are_exiting: bool) {
        self.update(|queue| queue.cpu_queue.are_residents_exiting = are_exiting);
    }

    /// Returns when the process exists. Another thread starts it, because the children of the event
    /// loop's thread are taken for [`Orphans`].
    pub fn start_fork_server(&self, launch: ServerLaunch) -> Option<ForkServer> {
        self.launches.send(launch).ok()?;
        self.servers.recv().ok()?
    }

    /// Releases the CPUs of a task whose exit the event loop handled.
    pub fn release(&self, cpu_millis: u32) {
        self.update(|queue| queue.cpu_queue.release(cpu_millis));
    }

    /// Gives a running task the CPUs that it had released.
    pub fn take_back(&self, cpu_millis: u32) {
        self.update(|queue| queue.cpu_queue.take_back(cpu_millis));
    }

    /// Removes a queued job; false if it has started.
    pub fn dequeue(&self, task_index: u32) -> bool {
        // The job may have blocked smaller ones, so a thread is woken.
        self.update(|queue| {
            let waiters_before = queue.lock_waiters.len();
            queue
                .lock_waiters
                .retain(|waiter| waiter.job.task_index != task_index);
            let was_waiting_for_lock = queue.lock_waiters.len() < waiters_before;
            was_waiting_for_lock || queue.cpu_queue.remove_task(task_index)
        })
    }

    /// Removes all queued jobs and returns their task indices.
    pub fn dequeue_all(&self) -> Vec<u32> {
        let mut queue = lock(&self.shared.queue);
        let mut task_indices = queue.cpu_queue.dequeue_all();
        task_indices.extend(
            queue
                .lock_waiters
                .drain(..)
                .map(|waiter| waiter.job.task_index),
        );
        while let Some(job) = queue.new_residents.pop_front() {
            queue.cpu_queue.release(job.cpu_millis);
            task_indices.push(job.task_index);
        }
        task_indices
    }

    /// Extends the deadline of exclusive tasks; an earlier one is ignored.
    pub fn extend_deadline(&self, deadline: u64) {
        let mut queue = lock(&self.shared.queue);
        queue.deadline = queue.deadline.max(Some(deadline));
    }

    pub fn deadline(&self) -> Option<u64> {
        lock(&self.shared.queue).deadline
    }

    pub fn take_finished(&self, into: &mut Vec<FinishedJob>) {
        let mut queue = lock(&self.shared.queue);
        queue.in_flight -= queue.finished.len();
        into.append(&mut queue.finished);
    }

    /// Whether a result is available or will be soon.
    pub fn is_busy(&self) -> bool {
        let queue = lock(&self.shared.queue);
        queue.in_flight > 0 || queue.cpu_queue.has_next() || !queue.new_residents.is_empty()
    }

    /// Whether exits can be delayed without leaving a CPU idle.
    pub fn is_saturated(&self) -> bool {
        lock(&self.shared.queue).cpu_queue.is_saturated()
    }

    /// Changes the queue, and wakes a thread if a job can start now.
    fn update<T>(&self, change: impl FnOnce(&mut Queue) -> T) -> T {
        let mut queue = lock(&self.shared.queue);
        let result = change(&mut queue);
        self.shared.wake_thread(&queue);
        result
    }
}

impl Shared {
    fn serve(&self) {
        let mut scratch = Vec::with_capacity(READ_BYTES);
        let mut queue = lock(&self.queue);
        loop {
            let job = queue.pop_for_thread();
            if queue.next_resident().is_some() {
                self.wake_loop();
            }
            let Some(job) = job else {
                queue.idle_threads += 1;
                queue = self
                    .ready
                    .wait(queue)
                    .unwrap_or_else(PoisonError::into_inner);
                queue.idle_threads -= 1;
                continue;
            };

            queue.in_flight += 1;
            // If no thread is idle, waiting for the exit would delay the next job.
            let exit_wait_us = if queue.idle_threads > 0 {
                job.exit_wait_us
            } else {
                0
            };
            self.wake_thread(&queue);
            drop(queue);
            let outcome = self.execute(&job, exit_wait_us, &mut scratch);
            queue = lock(&self.queue);
            self.publish_outcome(&mut queue, &job, outcome);
        }
    }

    /// Blocks until the lock is held, and then queues its job. If the job was dequeued meanwhile,
    /// the lock is released at once. An error in locking is reported as a failed spawn.
    fn wait_for_lock(&self, waiter_id: u64, wanted: Option<&Lock>, pace: Option<Pace>) {
        let is_wanted = || lock(&self.queue).lock_waiter_index(waiter_id).is_some();
        let acquired = self.acquire_in_turn(wanted, pace, &is_wanted);

        let mut queue = lock(&self.queue);
        let Some(index) = queue.lock_waiter_index(waiter_id) else {
            return;
        };
        let mut job = queue.lock_waiters.swap_remove(index).job;
        match acquired {
            Ok(file) => {
                // A job that only waited for its turn may have had its lock from the start.
                job.lock = job.lock.take().or(file.map(Arc::new));
                queue.cpu_queue.push(job);
                self.wake_thread(&queue);
            }
            Err(errno) => {
                queue.in_flight += 1;
                let outcome = JobOutcome::SpawnFailed(SpawnError::lock_failed(errno));
                queue.finished.push(FinishedJob {
                    task_index: job.task_index,
                    outcome,
                });
            }
        }

        // The loop may sleep without a timeout, since nothing else has woken it.
        self.wake_loop();
    }

    /// Waits for the lock, and then for the turn. In the opposite order, the jobs that wait for a
    /// lock could all start at once.
    fn acquire_in_turn(
        &self,
        wanted: Option<&Lock>,
        mut pace: Option<Pace>,
        is_wanted: &impl Fn() -> bool,
    ) -> Result<Option<OwnedFd>, Errno> {
        let mut file = None;
        if let Some(wanted_lock) = wanted {
            file = wanted_lock.acquire(is_wanted)?;
            pace = Pace::of_lock(wanted_lock);
        }
        if let Some(pace) = pace {
            self.pacer.await_turn(&pace, is_wanted)?;
        }
        Ok(file)
    }

    fn wake_loop(&self) {
        let _ = rustix::io::write(&*self.waker, &1_u64.to_ne_bytes());
    }

    /// Wakes one thread if there is a job for it; that thread wakes the next.
    fn wake_thread(&self, queue: &Queue) {
        if queue.idle_threads > 0 && queue.has_job_for_thread() {
            self.ready.notify_one();
        }
    }

    fn execute(&self, job: &Job, exit_wait_us: u64, scratch: &mut Vec<u8>) -> JobOutcome {
        // Checked last, since waiting for CPUs may have used up the time.
        if job.guard_mark.is_some() && !may_start_exclusive(lock(&self.queue).deadline) {
            return JobOutcome::DeadlineTooClose;
        }
        let spawned = match self.context.spawn(job) {
            Ok(spawned) => spawned,
            Err(failure) => return JobOutcome::SpawnFailed(failure),
        };
        match exit_wait_us {
            0 => JobOutcome::Running(spawned),
            _ => self.await_exit(spawned, exit_wait_us, scratch),
        }
    }

    /// Waits briefly for a process to exit. One that leaves another process or an open stream
    /// behind is not reaped here; the event loop cleans it up.
    fn await_exit(
        &self,
        mut spawned: Spawned,
        exit_wait_us: u64,
        scratch: &mut Vec<u8>,
    ) -> JobOutcome {
        if !exits_within(&spawned.pidfd, exit_wait_us) {
            return JobOutcome::Running(spawned);
        }
        let at_us = clock::boot_us();
        let mut closed = true;
        for (pipe, early_output) in spawned.pipes.iter().zip(&mut spawned.early_output) {
            closed &= read_to_end(pipe, early_output, scratch);
        }

        // Processes that it left behind were reparented, so they are in the list of orphans.
        let is_complete = closed && self.orphans.is_empty();
        if !is_complete {
            return JobOutcome::Running(spawned);
        }
        match reap(&spawned.pidfd, spawned.fork.as_ref()) {
            Some(reaped) => JobOutcome::Exited {
                spawned,
                reaped,
                at_us,
            },
            None => JobOutcome::Running(spawned),
        }
    }

    /// Hands the outcome of a job to the event loop. The queue stays locked from the moment that
    /// epoll watches the process until the outcome is listed. Otherwise the loop could learn of the
    /// exit of a process before its start.
    fn publish_outcome(&self, queue: &mut Queue, job: &Job, outcome: JobOutcome) {
        let outcome = match outcome {
            JobOutcome::Running(spawned) => self.watch_exit(spawned, job.task_index),
            other => other,
        };
        let is_running = matches!(outcome, JobOutcome::Running(_));
        if !is_running {
            queue.cpu_queue.release(job.cpu_millis);
        }

        queue.finished.push(FinishedJob {
            task_index: job.task_index,
            outcome,
        });

        // With a saturated queue an exit can wait: the loop's timer fires before a CPU is idle.
        let is_urgent_exit = !is_running && !queue.cpu_queue.is_saturated();
        // The loop must watch the socket of a new resident process to learn that its task ended.
        if job.resident.is_some() || is_urgent_exit {
            self.wake_loop();
        }
    }

    fn watch_exit(&self, spawned: Spawned, task_index: u32) -> JobOutcome {
        let token = token(task_index, TaskFd::Process);
        let once = epoll::EventFlags::IN | epoll::EventFlags::ONESHOT;
        match watch(&self.epoll, &spawned.pidfd, token, once) {
            Ok(()) => JobOutcome::Running(spawned),
            Err(errno) => JobOutcome::SpawnFailed(abort_spawn(
                spawned.pid,
                spawned.fork,
                spawned.guard,
                errno,
            )),
        }
    }
}

/// Whether enough time is left for an exclusive task to be useful and to be stopped.
fn may_start_exclusive(deadline: Option<u64>) -> bool {
    deadline.is_some_and(|at| clock::boot_us().saturating_add(EXCLUSIVE_MARGIN_US) <= at)
}

pub fn exits_within(pidfd: &OwnedFd, wait_us: u64) -> bool {
    let until = clock::boot_us() + wait_us;
    loop {
        let remaining = clock::timespec(until.saturating_sub(clock::boot_us()));
        match poll(&mut [PollFd::new(pidfd, PollFlags::IN)], Some(&remaining)) {
            Err(Errno::INTR) => {}
            ready => return ready.is_ok_and(|ready| ready > 0),
        }
    }
}

/// Reads at most a pipe's capacity; true once all writers have closed it.
fn read_to_end(pipe: &OwnedFd, early_output: &mut Vec<u8>, scratch: &mut Vec<u8>) -> bool {
    while early_output.len() < READ_BYTES {
        scratch.clear();
        match rustix::io::read(pipe.as_fd(), spare_capacity(scratch)) {
            Ok(0) => return true,
            Ok(_) => early_output.extend_from_slice(scratch),
            Err(Errno::INTR) => {}
            Err(_) => return false,
        }
    }
    false
}
