//! The spawn threads: each takes the next job whose cpus are free, starts it, and waits shortly for
//! its exit, so that a short task is followed by the next one at once.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

use rustix::buffer::spare_capacity;
use rustix::event::{PollFd, PollFlags, Timespec, epoll, poll};
use rustix::io::Errno;

use crate::bounds::{EXCLUSIVE_LEFT_US, READ_BYTES, SPAWN_THREADS_SPARE};
use crate::clock;
use crate::family::Orphans;
use crate::locks::Lock;
use crate::parents::{Parents, reap};
use crate::places::Places;
use crate::protocol::Exit;
use crate::spawn::{Begun, Job, NotStarted, Spawning, give_up};

/// Result of a job.
pub enum Outcome {
    /// The process runs; epoll reports its exit.
    Running(Begun),
    /// The process has ended, its streams are closed, and it left no other process.
    Exited {
        begun: Begun,
        exit: Exit,
        at_us: u64,
    },
    NotStarted(NotStarted),
    /// The deadline of an exclusive task was too close when its turn came.
    TooLate,
}

pub struct Finished {
    pub slot: u32,
    pub outcome: Outcome,
}

pub struct Spawners {
    shared: Arc<Shared>,
}

struct Shared {
    queue: Mutex<Queue>,
    ready: Condvar,
    epoll: Arc<OwnedFd>,
    /// Wakes the main loop when a result may be urgent.
    bell: Arc<OwnedFd>,
    spawning: Spawning,
    orphans: Orphans,
}

struct Queue {
    places: Places,
    /// Idle threads.
    idle: usize,
    /// Jobs that a thread is starting, and results that the loop has not taken.
    taken: usize,
    finished: Vec<Finished>,
    /// Jobs that wait for their lock, each with the number of the thread that waits for it.
    locking: Vec<(u64, Job)>,
    /// The number of the last such thread.
    last_locking: u64,
    /// Deadline of exclusive tasks.
    deadline: Option<u64>,
}

impl Spawners {
    pub fn start(epoll: Arc<OwnedFd>, bell: Arc<OwnedFd>) -> io::Result<Self> {
        let queue = Queue {
            places: Places::new(0),
            idle: 0,
            taken: 0,
            finished: Vec::new(),
            locking: Vec::new(),
            last_locking: 0,
            deadline: None,
        };
        let shared = Arc::new(Shared {
            queue: Mutex::new(queue),
            ready: Condvar::new(),
            spawning: Spawning::new(epoll.clone())?,
            epoll,
            bell,
            orphans: Orphans::of_this_process(),
        });
        let cpus = std::thread::available_parallelism().map_or(1, usize::from);
        for number in 0..cpus + SPAWN_THREADS_SPARE {
            let shared = shared.clone();
            std::thread::Builder::new()
                .name(format!("spawn-{number}"))
                .stack_size(128 << 10)
                .spawn(move || shared.serve())?;
        }
        Ok(Spawners { shared })
    }

    /// Sets the number of cpus, which may differ between daemons.
    pub fn resize(&self, capacity_millis: u32) {
        self.change(|queue| queue.places.resize(capacity_millis));
    }

    pub fn push(&self, job: Job) {
        self.change(|queue| queue.places.wait(job));
    }

    /// Queues a job once it has its lock. It takes no cpu while it waits.
    pub fn push_locked(&self, mut job: Job, lock: Lock) -> io::Result<()> {
        let file = lock.open()?;
        if lock.try_take(&file)? {
            job.lock = Some(Arc::new(file));
            self.push(job);
            return Ok(());
        }
        let mut queue = lock_queue(&self.shared.queue);
        queue.last_locking += 1;
        let number = queue.last_locking;
        let shared = self.shared.clone();
        std::thread::Builder::new()
            .name("lock".to_owned())
            .stack_size(64 << 10)
            .spawn(move || shared.wait_for_lock(number, &lock, file))?;
        queue.locking.push((number, job));
        Ok(())
    }

    /// The parents of forked tasks.
    pub fn parents(&self) -> &Parents {
        &self.shared.spawning.parents
    }

    /// Returns the cpus of a task that ended under the loop's care.
    pub fn release(&self, cpu_millis: u32) {
        self.change(|queue| queue.places.release(cpu_millis));
    }

    /// Removes a queued job; false if it has started.
    pub fn take_back(&self, slot: u32) -> bool {
        // The job may have blocked smaller ones, so a thread is woken.
        self.change(|queue| {
            let waiting = queue.locking.len();
            queue.locking.retain(|(_, job)| job.slot != slot);
            queue.locking.len() < waiting || queue.places.take_back(slot)
        })
    }

    /// Removes all queued jobs and returns their slots.
    pub fn take_back_all(&self) -> Vec<u32> {
        let mut queue = lock_queue(&self.shared.queue);
        let mut slots = queue.places.take_back_all();
        slots.extend(queue.locking.drain(..).map(|(_, job)| job.slot));
        slots
    }

    /// Extends the deadline of exclusive tasks; an earlier one is ignored.
    pub fn extend(&self, deadline: u64) {
        let mut queue = lock_queue(&self.shared.queue);
        queue.deadline = queue.deadline.max(Some(deadline));
    }

    pub fn deadline(&self) -> Option<u64> {
        lock_queue(&self.shared.queue).deadline
    }

    pub fn finished(&self, into: &mut Vec<Finished>) {
        let mut queue = lock_queue(&self.shared.queue);
        queue.taken -= queue.finished.len();
        into.append(&mut queue.finished);
    }

    /// Whether a result is available or will be soon.
    pub fn is_busy(&self) -> bool {
        let queue = lock_queue(&self.shared.queue);
        queue.taken > 0 || queue.places.has_next()
    }

    /// Whether exits can be delayed without leaving a cpu idle.
    pub fn is_saturated(&self) -> bool {
        lock_queue(&self.shared.queue).places.is_saturated()
    }

    fn change<T>(&self, change: impl FnOnce(&mut Queue) -> T) -> T {
        let mut queue = lock_queue(&self.shared.queue);
        let changed = change(&mut queue);
        self.shared.wake_one(&queue);
        changed
    }
}

impl Shared {
    fn serve(&self) {
        let mut waste = Vec::with_capacity(READ_BYTES);
        let mut queue = lock_queue(&self.queue);
        loop {
            let Some(job) = queue.places.next() else {
                queue.idle += 1;
                queue = self.ready.wait(queue).unwrap_or_else(PoisonError::into_inner);
                queue.idle -= 1;
                continue;
            };
            queue.taken += 1;
            // If no thread is idle, waiting here would delay the next job.
            let stay_us = if queue.idle > 0 { job.stay_us } else { 0 };
            self.wake_one(&queue);
            drop(queue);
            let outcome = self.carry_out(&job, stay_us, &mut waste);
            queue = lock_queue(&self.queue);
            self.finish(&mut queue, &job, outcome);
        }
    }

    /// Blocks until the lock is free. If its job was taken back meanwhile, the lock is released at
    /// once. An error, such as a lack of memory for locks, is reported by the start that fails.
    fn wait_for_lock(&self, number: u64, lock: &Lock, file: OwnedFd) {
        let taken = lock.take(&file);
        let mut queue = lock_queue(&self.queue);
        let Some(place) = queue.locking.iter().position(|(waiting, _)| *waiting == number) else {
            return;
        };
        let (_, mut job) = queue.locking.swap_remove(place);
        match taken {
            Ok(()) => {
                job.lock = Some(Arc::new(file));
                queue.places.wait(job);
                self.wake_one(&queue);
            }
            Err(errno) => {
                queue.taken += 1;
                let outcome = Outcome::NotStarted(NotStarted::unlocked(errno));
                queue.finished.push(Finished { slot: job.slot, outcome });
            }
        }
        // The loop may sleep without a timeout, since it has heard of no other change.
        self.ring();
    }

    fn ring(&self) {
        let _ = rustix::io::write(&*self.bell, &1_u64.to_ne_bytes());
    }

    /// Wakes one thread if there is a job for it; that thread wakes the next.
    fn wake_one(&self, queue: &Queue) {
        if queue.idle > 0 && queue.places.has_next() {
            self.ready.notify_one();
        }
    }

    fn carry_out(&self, job: &Job, stay_us: u64, waste: &mut Vec<u8>) -> Outcome {
        let parent = self.spawning.parent(job);
        if job.guarded.is_some() && !may_begin_exclusive(lock_queue(&self.queue).deadline) {
            return Outcome::TooLate;
        }
        let begun = match self.spawning.spawn(job, parent) {
            Ok(begun) => begun,
            Err(failure) => return Outcome::NotStarted(failure),
        };
        match stay_us {
            0 => Outcome::Running(begun),
            _ => self.stay(begun, stay_us, waste),
        }
    }

    /// Waits shortly for the exit of a process. One that leaves another process or an open stream
    /// behind is not reaped here; the loop settles it.
    fn stay(&self, mut begun: Begun, stay_us: u64, waste: &mut Vec<u8>) -> Outcome {
        if !ends_within(&begun.pidfd, stay_us) {
            return Outcome::Running(begun);
        }
        let at_us = clock::boot_us();
        let mut closed = true;
        for (pipe, early) in begun.pipes.iter().zip(&mut begun.early) {
            closed &= read_to_end(pipe, early, waste);
        }
        // Processes that it left behind were reparented, so they are in the list of orphans.
        let is_over = closed && self.orphans.are_none();
        let exit = if is_over { reap(&begun.pidfd, begun.fork.as_ref()) } else { None };
        match exit {
            Some(exit) => Outcome::Exited { begun, exit, at_us },
            None => Outcome::Running(begun),
        }
    }

    /// Runs under the lock, so that the loop never hears of an exit before the start.
    fn finish(&self, queue: &mut Queue, job: &Job, outcome: Outcome) {
        let outcome = match outcome {
            Outcome::Running(begun) => self.watch(begun, job.token),
            other => other,
        };
        let is_running = matches!(outcome, Outcome::Running(_));
        if !is_running {
            queue.places.release(job.cpu_millis);
        }
        queue.finished.push(Finished { slot: job.slot, outcome });
        // Otherwise the loop looks by itself before a cpu is idle.
        if !is_running && !queue.places.is_saturated() {
            self.ring();
        }
    }

    fn watch(&self, begun: Begun, token: u64) -> Outcome {
        let data = epoll::EventData::new_u64(token);
        let once = epoll::EventFlags::IN | epoll::EventFlags::ONESHOT;
        match epoll::add(&*self.epoll, &begun.pidfd, data, once) {
            Ok(()) => Outcome::Running(begun),
            Err(errno) => Outcome::NotStarted(give_up(begun.pid, begun.fork, begun.guard, errno)),
        }
    }
}

/// Whether enough time is left for an exclusive task to be useful and to be stopped.
fn may_begin_exclusive(deadline: Option<u64>) -> bool {
    deadline.is_some_and(|at| clock::boot_us().saturating_add(EXCLUSIVE_LEFT_US) <= at)
}

fn ends_within(pidfd: &OwnedFd, wait_us: u64) -> bool {
    let until = clock::boot_us() + wait_us;
    loop {
        let left = until.saturating_sub(clock::boot_us());
        let left = Timespec {
            tv_sec: (left / 1_000_000) as i64,
            tv_nsec: (left % 1_000_000 * 1_000) as i64,
        };
        match poll(&mut [PollFd::new(pidfd, PollFlags::IN)], Some(&left)) {
            Err(Errno::INTR) => {}
            ready => return ready.is_ok_and(|ready| ready > 0),
        }
    }
}

/// Reads at most a pipe's capacity; true once all writers have closed it.
fn read_to_end(pipe: &OwnedFd, early: &mut Vec<u8>, waste: &mut Vec<u8>) -> bool {
    while early.len() < READ_BYTES {
        waste.clear();
        match rustix::io::read(pipe.as_fd(), spare_capacity(waste)) {
            Ok(0) => return true,
            Ok(_) => early.extend_from_slice(waste),
            Err(Errno::INTR) => {}
            Err(_) => return false,
        }
    }
    false
}

/// No update under this lock can be left half done by a panic.
fn lock_queue(mutex: &Mutex<Queue>) -> MutexGuard<'_, Queue> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
