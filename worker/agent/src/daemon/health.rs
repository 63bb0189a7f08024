//! The health check of a worker daemon: the free space of its data directory, and its [`Probes`].
//!
//! The daemon's loop calls this, and must not block. So a shortage is handled over several calls:
//! evict caches, measure again, report the worker as unhealthy, and search on a thread for a step
//! that is filling the disk.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::JoinHandle;

use dagmar_environment::host::gpu_monitor::GpuMonitor;
use dagmar_leases::{DiskShortage, FileSystemStats};
use dagmar_types::collections::SortedSet;
use dagmar_types::error::Error;
use dagmar_types::formatting::format_bytes;
use dagmar_types::lease::truncate_reason;
use dagmar_types::namespace::NAMESPACES_DIR;
use dagmar_types::time::{BootTime, Span};

use super::arguments::WorkerArguments;
use super::probes::Probes;
use crate::driver::WorkerDriver;
use crate::executor::disk_use::{DiskCulprit, measure, start_search};

const CHECK_INTERVAL: Span = Span::from_secs(1);
/// Directories in the data directory that grow with steps; each may be a mount of its own.
const MONITORED_DIRS: [&str; 6] = [
    "workspaces",
    "scratch",
    "blobs",
    "work",
    "logs",
    NAMESPACES_DIR,
];

pub struct HealthCheck {
    directories: Vec<PathBuf>,
    min_free_bytes: Option<u64>,
    next_check: BootTime,
    /// Whether a check has begun, and may be waiting for the tenants to evict their caches.
    is_checking: bool,
    shortage: Option<String>,
    probes: Probes,
    gpus: Arc<GpuMonitor>,
    lost_gpus: SortedSet<String>,
    search: Option<JoinHandle<Option<DiskCulprit>>>,
}

/// A monitored directory whose disk is full or read-only.
struct DiskFault {
    directory: PathBuf,
    space: FileSystemStats,
    shortage: DiskShortage,
}

impl HealthCheck {
    /// Makes the first check, whose result belongs in the first hello.
    pub fn start(
        data_dir: &Path,
        arguments: &WorkerArguments,
        gpus: Arc<GpuMonitor>,
        driver: &mut WorkerDriver,
    ) -> Result<Self, Error> {
        let mut directories = vec![data_dir.to_owned()];
        directories.extend(MONITORED_DIRS.map(|name| data_dir.join(name)));
        let mut health = HealthCheck {
            probes: Probes::start(directories.clone(), arguments.health_command.clone())?,
            directories,
            min_free_bytes: arguments.min_free_space,
            next_check: BootTime(0),
            is_checking: false,
            shortage: None,
            search: None,
            gpus,
            lost_gpus: SortedSet::new(),
        };
        health.evict_if_short(driver);
        driver.await_eviction();
        health.finish_check(driver);
        Ok(health)
    }

    /// Checks the disks if that is due. Caches are evicted before the worker counts as unhealthy,
    /// and before a step that fills the disk is killed. Returns whether it was due.
    pub fn run_if_due(&mut self, now: BootTime, driver: &mut WorkerDriver) -> bool {
        let is_due = now >= self.next_check;
        if is_due {
            self.next_check = now + CHECK_INTERVAL;
        }
        if is_due && !self.is_checking {
            self.is_checking = true;
            self.evict_if_short(driver);
        }
        if self.is_checking && !driver.is_evicting() {
            self.is_checking = false;
            self.finish_check(driver);
        }
        is_due
    }

    fn evict_if_short(&self, driver: &mut WorkerDriver) {
        if let Some(fault) = self.find_fault() {
            driver.evict_caches(fault.space.bytes_to_evict(fault.shortage));
        }
    }

    /// Measures the disks again after the eviction, and reports the result.
    fn finish_check(&mut self, driver: &mut WorkerDriver) {
        let fault = self.find_fault();
        self.advance_culprit_search(fault.as_ref(), driver);
        self.shortage = fault.map(|fault| describe(&fault.directory, fault.shortage));
        self.probes.refresh();
        let reason = self.disk_fault().or_else(|| self.command_fault());
        driver.report_health(reason.map(|reason| truncate_reason(&reason).to_owned()));
        self.check_gpus(driver);
    }

    fn check_gpus(&mut self, driver: &mut WorkerDriver) {
        let lost = &self.gpus.reading().lost;
        if *lost == self.lost_gpus {
            return;
        }
        for name in lost.iter().filter(|name| !self.lost_gpus.contains(*name)) {
            tracing::error!(
                "GPU {name} has fallen off the bus, and is withdrawn until it works again"
            );
        }
        self.lost_gpus.clone_from(lost);
        driver.report_working_gpus((self.gpus.names().len() - lost.len()) as u64);
    }

    /// Starts a search for the step that fills the disk, or kills the step that a search has found.
    fn advance_culprit_search(&mut self, fault: Option<&DiskFault>, driver: &mut WorkerDriver) {
        let finished = self.search.take_if(|search| search.is_finished());
        // A search takes a while. If the disk has recovered meanwhile, its result is discarded.
        let Some(fault) = fault else { return };

        if let Some(search) = finished {
            if let Ok(Some(culprit)) = search.join() {
                driver.kill_disk_culprit(culprit);
            }
        } else if self.search.is_none() {
            let lists = driver.list_trial_files();
            // If no thread can be started, the next check tries again.
            self.search = start_search(fault.directory.clone(), self.min_free_bytes, lists).ok();
        }
    }

    /// What the last check has found wrong with the disks.
    pub fn disk_fault(&self) -> Option<String> {
        let write_fault = || self.probes.faults().disk.clone();
        self.shortage.clone().or_else(write_fault)
    }

    pub fn command_fault(&self) -> Option<String> {
        self.probes.faults().command.clone()
    }

    fn find_fault(&self) -> Option<DiskFault> {
        self.directories.iter().find_map(|directory| {
            let space = measure(directory)?;
            let shortage = space.shortage(self.min_free_bytes)?;
            Some(DiskFault {
                directory: directory.clone(),
                space,
                shortage,
            })
        })
    }
}

/// The reason omits the current free space, because every change of text costs a new hello.
fn describe(directory: &Path, shortage: DiskShortage) -> String {
    let directory = directory.display();
    match shortage {
        DiskShortage::LowSpace { min_free_bytes } => format!(
            "less than {} free on the disk of {directory}; free up space or lower --min-free-space",
            format_bytes(min_free_bytes)
        ),
        DiskShortage::NoInodes => {
            format!("no free inodes on the disk of {directory}; remove some files")
        }
        DiskShortage::ReadOnly => format!("the disk of {directory} is read-only"),
    }
}
