//! Detects deadlocks between the local runs of this host.
//!
//! A step keeps its pool slots and GPUs while it waits for other steps, for example for a function
//! that it has called. Steps of two runs can therefore block each other, and local runs have no
//! common scheduler that would notice. So each run publishes a report of its waiting steps as a
//! file, and reads the reports of the others.
//!
//! This file does the I/O, on the thread of `pool_observer`. [`WaitReport::verdict`] analyzes the
//! reports.

use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::{fs, io};

use dagmar_agent::executor::gpus::GpuRegistry;
use dagmar_agent::executor::gpus::wait_reports::WaitReportFiles;
use dagmar_daemon::clock;
use dagmar_environment::host::resources;
use dagmar_environment::local::pool_locks;
use dagmar_raft_io::handle::{DriverHandle, DriverStopped};
use dagmar_scheduler::query::{StepNeed, WaitReport, WaitingStep};
use dagmar_state_machine::command::Command;
use dagmar_types::collections::SortedSet;
use dagmar_types::encoding::{decode, encode};
use dagmar_types::error::sanitize;

pub(crate) struct WaitObserver {
    /// The directory with the lock files of the project's pools and mutexes.
    locks: PathBuf,
    gpus: Arc<GpuRegistry>,
    files: WaitReportFiles,
    /// This run's own report, as of the last poll.
    report: WaitReport,
}

impl WaitObserver {
    pub fn new(locks: PathBuf, gpus: Arc<GpuRegistry>) -> io::Result<Self> {
        Ok(WaitObserver {
            locks,
            gpus,
            files: WaitReportFiles::new()?,
            report: WaitReport::default(),
        })
    }

    /// Refreshes and publishes this run's report, and tells its scheduler if the reports of all
    /// runs call for a change.
    pub fn poll(&mut self, coordinator: &DriverHandle) -> Result<(), DriverStopped> {
        self.report.until = clock::boot().0;
        let waits = coordinator.read(|state| state.local_waits())?;
        if waits.needs.is_empty() && self.report.steps.is_empty() {
            return Ok(());
        }
        self.update_resources(&waits.needs);
        self.update_steps(waits.steps);

        // The next poll tries again. Until then, steps wait for their locks as usual.
        let others = self.exchange().unwrap_or_else(|error| {
            tracing::debug!(%error, "cannot exchange reports of waiting steps");
            Vec::new()
        });
        let verdict = self.report.verdict(&waits.needs, &others);
        let have_blockers_changed = verdict.kept != waits.kept;
        let must_break_deadlock = verdict.victim.is_some();
        if have_blockers_changed || must_break_deadlock || waits.has_leases_to_recall {
            coordinator.propose(Command::ObserveOtherRuns(verdict))?;
        }
        Ok(())
    }

    /// Records in the report how much exists of the pools and GPUs that this run's steps need.
    fn update_resources(&mut self, needs: &SortedSet<StepNeed>) {
        // The directory exists once a step has asked for a lock.
        if let Ok(locks) = fs::metadata(&self.locks) {
            self.report.directory = format!("{}:{}", locks.dev(), locks.ino());
        }
        self.report.pool_sizes.clear();
        for need in needs {
            match need {
                StepNeed::Pool(pool) => {
                    if let Some(size) = pool_locks::size(&self.locks, pool) {
                        self.report.pool_sizes.insert(pool.clone(), size);
                    }
                }
                StepNeed::Gpus { .. } if self.report.gpus.is_empty() => {
                    self.report.gpus = self.shared_names(&resources::detect_gpus());
                }
                StepNeed::Gpus { .. } | StepNeed::WithinRun { .. } => {}
            }
        }
    }

    fn shared_names(&self, gpus: &[String]) -> Vec<String> {
        gpus.iter().map(|gpu| self.gpus.shared_name(gpu)).collect()
    }

    /// Replaces the steps in the report. A step that still waits for the same work keeps the time
    /// at which its wait began.
    fn update_steps(&mut self, mut steps: Vec<WaitingStep>) {
        let now = clock::boot().0;
        for step in &mut steps {
            step.gpus = self.shared_names(&self.gpus.allocated_to(step.fence));
            let unchanged = self.report.steps.iter().find(|old| {
                old.fence == step.fence
                    && old.work_version == step.work_version
                    && old.work == step.work
            });
            step.since = unchanged.map_or(now, |old| old.since);
        }
        self.report.steps = steps;
    }

    /// Publishes this run's report, and returns those of the others.
    fn exchange(&mut self) -> io::Result<Vec<WaitReport>> {
        if self.report.steps.is_empty() {
            self.files.withdraw()?;
        } else {
            let content = encode(&self.report);
            self.files.publish(&content)?;
        }

        // Any user can write a report that takes hours to evaluate. That must not stop a run which
        // shares nothing with that user.
        let mut others = self.read_reports(|user| self.may_take_locks(user))?;
        if self.report.depends_on_gpus(&others) {
            others.extend(self.read_reports(|user| !self.may_take_locks(user))?);
        }
        Ok(others)
    }

    fn read_reports(&self, accepts_owner: impl Fn(u32) -> bool) -> io::Result<Vec<WaitReport>> {
        let mut others = Vec::new();
        for (owner, content) in self.files.of_other_runs(accepts_owner)? {
            let Ok(mut report) = decode::<WaitReport>(&content) else {
                continue;
            };
            let is_trusted = self.may_take_locks(owner);
            // Anybody can write a report, but must not block this directory by claiming its locks.
            if report.directory == self.report.directory && !is_trusted {
                report.directory = format!("of user {owner}");
            }
            for step in &mut report.steps {
                step.name = sanitize(&step.name);
                // A report can name any step, but it cannot hide who has written it.
                if !is_trusted {
                    step.name = format!("{} (of user {owner})", step.name);
                }
            }
            others.push(report);
        }
        Ok(others)
    }

    /// Whether the user with this ID is trusted to hold locks in this project.
    fn may_take_locks(&self, user: u32) -> bool {
        let is_root = user == 0;
        is_root
            || user == rustix::process::geteuid().as_raw()
            || fs::metadata(&self.locks).is_ok_and(|locks| locks.uid() == user)
    }
}
