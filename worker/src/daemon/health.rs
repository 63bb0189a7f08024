//! The health check of a worker daemon: the free space of its data directory.

use std::path::{Path, PathBuf};

use dagmar_common::graph::parse_bytes;
use dagmar_common::lease::bounded_reason;
use dagmar_common::record::words::format_bytes;
use dagmar_common::time::{BootTime, Span};
use dagmar_worker_core::{DiskShortage, DiskSpace};
use rustix::fs::{StatVfsMountFlags, statvfs};

use crate::driver::WorkerDriver;

const CHECK_INTERVAL: Span = Span::from_secs(1);
/// Directories in the data directory that grow with steps; each may be a mount of its own.
const GROWING: [&str; 4] = ["workspaces", "blobs", "work", "logs"];

pub struct HealthCheck {
    directories: Vec<PathBuf>,
    floor_bytes: Option<u64>,
    next_check: BootTime,
    last_fault: Option<String>,
}

impl HealthCheck {
    pub fn new(data: &Path, floor_bytes: Option<u64>) -> Self {
        let directories = [data.to_owned()].into_iter().chain(GROWING.map(|name| data.join(name)));
        let directories = directories.collect();
        HealthCheck { directories, floor_bytes, next_check: BootTime(0), last_fault: None }
    }

    /// Checks the disks if that is due. Caches are evicted before the worker counts as unhealthy.
    pub fn run_if_due(&mut self, now: BootTime, driver: &mut WorkerDriver) {
        if now < self.next_check {
            return;
        }
        self.next_check = now + CHECK_INTERVAL;
        let evicted = self
            .find_fault()
            .map_or(Ok(()), |(_, space, fault)| driver.evict_caches(space.bytes_to_evict(fault)));
        let fault = self.find_fault().map(|(directory, _, fault)| describe(directory, fault));
        if fault != self.last_fault {
            if let Err(error) = evicted {
                tracing::warn!("{error}");
            }
            match &fault {
                Some(reason) => tracing::error!("unhealthy, takes no steps: {reason}"),
                None => tracing::info!("the disk has space again"),
            }
            self.last_fault.clone_from(&fault);
        }
        driver.health_checked(fault);
    }

    fn find_fault(&self) -> Option<(&Path, DiskSpace, DiskShortage)> {
        self.directories.iter().find_map(|directory| {
            let space = measure(directory)?;
            Some((directory.as_path(), space, space.fault(self.floor_bytes)?))
        })
    }
}

/// Reads the value of `--min-free-space`.
pub fn parse_floor(text: &str) -> Result<u64, &'static str> {
    let bytes = if text == "0" { Some(0) } else { parse_bytes(text) };
    bytes.ok_or("a size has a unit, such as 500MB or 10GB; 0 turns the floor off")
}

fn measure(directory: &Path) -> Option<DiskSpace> {
    let found = statvfs(directory).ok()?;
    Some(DiskSpace {
        free_bytes: found.f_bavail.saturating_mul(found.f_frsize),
        total_bytes: found.f_blocks.saturating_mul(found.f_frsize),
        free_inodes: (found.f_files > 0).then_some(found.f_favail),
        is_read_only: found.f_flag.contains(StatVfsMountFlags::RDONLY),
    })
}

/// The reason omits the current free space, because every change of text costs a new hello.
fn describe(directory: &Path, fault: DiskShortage) -> String {
    let directory = directory.display();
    let reason = match fault {
        DiskShortage::BelowFloor { floor_bytes } => format!(
            "the disk of {directory} has less than {} free; free some space, or lower \
             --min-free-space",
            format_bytes(floor_bytes)
        ),
        DiskShortage::NoInodes => {
            format!("the disk of {directory} has no free inodes; remove files")
        }
        DiskShortage::ReadOnly => format!("the disk of {directory} is read-only"),
    };
    bounded_reason(&reason).to_owned()
}
