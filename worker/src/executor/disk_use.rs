//! Finds the step that is filling a disk of its worker. Files are counted only when the disk is
//! short of space, so steps pay nothing for it otherwise.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use dagmar_common::record::display::{format_bytes, format_count};
use dagmar_common::time::WallTime;
use dagmar_worker_core::{DiskUse, FileSystemStats};
use rustix::fs::{StatVfsMountFlags, statvfs};
use walkdir::WalkDir;

use crate::run_as;

/// The directory entries that one search reads, since its caller has other work to do.
const ENTRIES_MAX: usize = 100_000;
/// File times come from a clock that lags by up to one timer tick.
const FILE_CLOCK_LAG_US: i64 = 10_000;

/// The directories of one trial.
pub(super) struct TrialFiles {
    pub directories: Vec<PathBuf>,
    pub started_at: WallTime,
}

pub fn measure(directory: &Path) -> Option<FileSystemStats> {
    let stats = statvfs(directory).ok()?;
    Some(FileSystemStats {
        free_bytes: stats.f_bavail.saturating_mul(stats.f_frsize),
        total_bytes: stats.f_blocks.saturating_mul(stats.f_frsize),
        free_inodes: (stats.f_files > 0).then_some(stats.f_favail),
        is_read_only: stats.f_flag.contains(StatVfsMountFlags::RDONLY),
    })
}

/// The trial that is to blame if the disk of `directory` is short of space, and its error message.
pub(super) fn find_culprit<'a>(
    directory: &Path,
    min_free_bytes: Option<u64>,
    trials: impl ExactSizeIterator<Item = &'a TrialFiles>,
) -> Option<(usize, String)> {
    let (disk, device) = (measure(directory)?, fs::metadata(directory).ok()?.dev());
    let shortage = disk.shortage(min_free_bytes)?;
    let entries_max = ENTRIES_MAX / trials.len().max(1);
    let uses: Vec<DiskUse> = trials.map(|trial| trial.written(device, entries_max)).collect();
    let index = disk.culprit(shortage, &uses)?;
    let (bytes, files) = (format_bytes(uses[index].bytes), format_count(uses[index].files, "file"));
    let message = format!(
        "dagmar: the step filled the worker's disk, with {bytes} in {files}; write less, or \
         require a worker with a larger disk"
    );
    Some((index, message))
}

impl TrialFiles {
    /// What was written since the start. The project and the inputs are older.
    fn written(&self, device: u64, entries_max: usize) -> DiskUse {
        let walk = |root| WalkDir::new(root).follow_root_links(false).same_file_system(true);
        let since_us = self.started_at.0.saturating_sub(FILE_CLOCK_LAG_US);
        let is_new = |file: &fs::Metadata| {
            file.ctime().saturating_mul(1_000_000) + file.ctime_nsec() / 1_000 >= since_us
        };
        run_as::impersonate(|| {
            let entries = self.directories.iter().flat_map(walk).take(entries_max);
            let files = entries.filter_map(|entry| entry.ok()?.metadata().ok());
            let files = files.filter(|file| !file.is_dir() && file.dev() == device && is_new(file));
            files.fold(DiskUse::default(), |total, file| DiskUse {
                bytes: total.bytes + file.blocks() * 512 / file.nlink().max(1),
                files: total.files + 1,
            })
        })
    }
}
