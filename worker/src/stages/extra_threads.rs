//! Extra threads for the stages, so that one submitter's huge file or slow secret command does not
//! stop the steps of everybody else.
//!
//! The stages (preparing and publishing trials) normally share a small fixed pool. `Stages::poll`
//! calls this to add a temporary thread whenever the queue stops moving.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender};

use super::jobs::{Job, JobResult, run_job, spawn_stage_thread};
use super::workspaces::Workspaces;

/// A thread is added when jobs wait and none has started for this long.
const STALLED_AFTER: Duration = Duration::from_secs(1);
/// An extra thread ends after this time without a job.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// With this many extra threads, further jobs wait.
const THREADS_MAX: usize = 64;

pub struct ExtraThreads {
    jobs: Receiver<Job>,
    results: Sender<JobResult>,
    stall: Option<Stall>,
    threads: Vec<JoinHandle<()>>,
}

/// A period in which jobs are queued and none starts.
struct Stall {
    since: Instant,
    /// The total of started jobs at `since`. The stall is over when that total changes.
    jobs_started: u64,
}

impl ExtraThreads {
    pub(super) fn new(jobs: Receiver<Job>, results: Sender<JobResult>) -> ExtraThreads {
        ExtraThreads {
            jobs,
            results,
            stall: None,
            threads: Vec::new(),
        }
    }

    /// Adds a thread if the queue has stalled. Call it regularly.
    pub fn grow_if_stalled(
        &mut self,
        workspaces: &Arc<Workspaces>,
        wake: &Arc<dyn Fn() + Send + Sync>,
    ) {
        let jobs_started = workspaces.jobs_started.load(Ordering::Relaxed);
        if self.jobs.is_empty() {
            self.stall = None;
            return;
        }

        match &self.stall {
            Some(stall) if stall.jobs_started == jobs_started => {
                if stall.since.elapsed() >= STALLED_AFTER {
                    self.stall = None;
                    self.add_thread(workspaces.clone(), wake.clone());
                }
            }
            _ => {
                self.stall = Some(Stall {
                    since: Instant::now(),
                    jobs_started,
                });
            }
        }
    }

    fn add_thread(&mut self, workspaces: Arc<Workspaces>, wake: Arc<dyn Fn() + Send + Sync>) {
        self.threads.retain(|handle| !handle.is_finished());
        if self.threads.len() >= THREADS_MAX {
            return;
        }
        let jobs = self.jobs.clone();
        let results = self.results.clone();
        let work = move || {
            while let Ok(job) = jobs.recv_timeout(IDLE_TIMEOUT) {
                if let Some(result) = run_job(&workspaces, job)
                    && results.send(result).is_ok()
                {
                    wake();
                }
            }
        };

        // If no thread can start now, the next check tries again.
        if let Ok(thread) = spawn_stage_thread("stages", work) {
            self.threads.push(thread);
        }
    }
}
