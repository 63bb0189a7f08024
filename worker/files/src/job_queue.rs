//! The thread pool for staging jobs, which prepare the files of a step or store its outputs.
//!
//! Most jobs wait for the store or a disk, so each gets a thread at once, up to a limit. Threads
//! start on demand and end when they are idle: a run without files starts none.

use std::io;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, unbounded};
use dagmar_environment::host::run_as::StepRights;
use dagmar_supervisor::sync::lock;
use tracing::debug;

use super::jobs::{Job, JobRunner, spawn_stage_thread};

/// Each thread but the last ends after this time without a job.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// The threads end when the last clone is dropped and the remaining jobs are done.
#[derive(Clone)]
pub(super) struct JobQueue {
    sender: Sender<Job>,
    pool: Arc<Pool>,
}

struct Pool {
    jobs: Receiver<Job>,
    /// Jobs stay queued until this is set.
    setup: OnceLock<Setup>,
    load: Mutex<Load>,
}

struct Setup {
    runner: JobRunner,
    /// The rights with which this namespace's steps run. New threads get these, because the thread
    /// that queues a job may have different ones.
    rights: Arc<StepRights>,
    threads_max: usize,
}

#[derive(Default)]
struct Load {
    threads: usize,
    /// The jobs that are queued or running.
    jobs: usize,
}

impl JobQueue {
    pub fn new() -> JobQueue {
        let (sender, jobs) = unbounded();
        let pool = Arc::new(Pool {
            jobs,
            setup: OnceLock::new(),
            load: Mutex::default(),
        });
        JobQueue { sender, pool }
    }

    pub fn is_started(&self) -> bool {
        self.pool.setup.get().is_some()
    }

    /// Starts the first thread, with the rights of the calling one.
    pub fn start(&self, runner: JobRunner, threads_max: usize) -> io::Result<()> {
        let setup = Setup {
            runner,
            rights: StepRights::current(),
            threads_max,
        };
        self.add_thread(&setup, &mut lock(&self.pool.load))?;
        self.pool.setup.get_or_init(|| setup);
        Ok(())
    }

    pub fn send(&self, job: Job) {
        let mut load = lock(&self.pool.load);
        load.jobs += 1;
        // Sending cannot fail, because the pool has the receiver.
        let _ = self.sender.send(job);

        if let Some(setup) = self.pool.setup.get()
            && load.threads < load.jobs.min(setup.threads_max)
            && let Err(error) = self.add_thread(setup, &mut load)
        {
            debug!("cannot start another staging thread, so a job has to wait: {error}");
        }
    }

    fn add_thread(&self, setup: &Setup, load: &mut Load) -> io::Result<()> {
        let _entered = setup.rights.enter();
        let pool = self.pool.clone();
        let runner = setup.runner.clone();
        spawn_stage_thread("stages", move || pool.serve(&runner))?;
        load.threads += 1;
        Ok(())
    }

    /// Takes a job from a queue that was not started.
    #[cfg(test)]
    pub fn take(&self) -> Job {
        self.pool.jobs.recv().unwrap()
    }
}

impl std::fmt::Debug for JobQueue {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("JobQueue").finish_non_exhaustive()
    }
}

impl Pool {
    fn serve(&self, runner: &JobRunner) {
        let workspaces = &runner.workspaces;
        loop {
            // The threads also remove the spare copies of projects that no trial has asked for.
            workspaces.remove_surplus(Instant::now());
            let next_expiry = workspaces.spare_copies.next_expiry();
            let deadline = next_expiry.unwrap_or_else(|| Instant::now() + IDLE_TIMEOUT);

            match self.jobs.recv_deadline(deadline) {
                Ok(job) => {
                    runner.run(job);
                    lock(&self.load).jobs -= 1;
                }
                Err(RecvTimeoutError::Timeout) => {
                    if next_expiry.is_none() && self.leave_if_unneeded() {
                        return;
                    }
                }
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
    }

    /// Returns whether the calling thread must end. One thread always stays, since steps can use up
    /// the limit of processes, and no new one could start then.
    fn leave_if_unneeded(&self) -> bool {
        let mut load = lock(&self.load);
        let is_unneeded = load.threads > load.jobs.max(1);
        if is_unneeded {
            load.threads -= 1;
        }
        is_unneeded
    }
}
