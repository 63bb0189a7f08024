//! Finds the step that is filling a disk of its worker. Files are counted only when the disk is
//! short of space, so steps pay nothing for it otherwise.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};
use std::{fs, io, iter};

use crossbeam_channel::Receiver;
use dagmar_environment::host::run_as::{self, StepRights};
use dagmar_leases::{DiskUse, FileSystemStats};
use dagmar_types::formatting::{format_bytes, format_count};
use dagmar_types::ids::Fence;
use dagmar_types::time::WallTime;
use rustix::fs::{StatVfsMountFlags, statvfs};
use walkdir::WalkDir;

/// File times come from a clock that lags by up to one timer tick.
const FILE_CLOCK_LAG_US: i64 = 10_000;
/// How long a search waits for the tenants to list their trials.
const LIST_TIMEOUT: Duration = Duration::from_secs(2);

/// The directories of one trial.
#[derive(Clone)]
pub struct TrialFiles {
    rights: Arc<StepRights>,
    /// Each directory, with the state of its file system when the trial started.
    directories: Vec<(PathBuf, FileSystemStats)>,
    started_at: WallTime,
}

/// The trial that has filled a disk, and its error message.
pub struct DiskCulprit {
    pub(crate) fence: Fence,
    pub(super) message: String,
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

/// Starts a thread that looks for the trial that has filled the disk of `directory`.
pub fn start_search(
    directory: PathBuf,
    min_free_bytes: Option<u64>,
    lists: Receiver<Vec<(Fence, TrialFiles)>>,
) -> io::Result<JoinHandle<Option<DiskCulprit>>> {
    thread::Builder::new()
        .name("disk-use".to_owned())
        .spawn(move || {
            let deadline = Instant::now() + LIST_TIMEOUT;
            let lists = iter::from_fn(|| lists.recv_deadline(deadline).ok());
            let trials: Vec<(Fence, TrialFiles)> = lists.flatten().collect();
            let files = trials.iter().map(|(_, files)| files);
            let (index, message) = find_culprit(&directory, min_free_bytes, files)?;
            let (fence, _) = trials[index];
            Some(DiskCulprit { fence, message })
        })
}

/// If the disk of `directory` is short of space, returns the index in `trials` of the one to blame,
/// and its error message. This visits all files of the trials, and can take long.
fn find_culprit<'a>(
    directory: &Path,
    min_free_bytes: Option<u64>,
    trials: impl Iterator<Item = &'a TrialFiles>,
) -> Option<(usize, String)> {
    let disk = measure(directory)?;
    let shortage = disk.shortage(min_free_bytes)?;
    let device = fs::metadata(directory).ok()?.dev();
    let uses: Vec<DiskUse> = trials.map(|trial| trial.written(device)).collect();
    let index = disk.culprit(shortage, &uses)?;
    let bytes = format_bytes(uses[index].bytes);
    let files = format_count(uses[index].files, "file");
    let message = format!(
        "dagmar: the step filled the worker's disk, with {bytes} in {files}; write less, or \
         require a worker with a larger disk"
    );
    Some((index, message))
}

impl TrialFiles {
    pub fn new(directories: impl Iterator<Item = PathBuf>, started_at: WallTime) -> Self {
        let directories = directories.map(|path| {
            // A directory may be created only when it is needed.
            let disk = path.ancestors().find_map(measure).unwrap_or_default();
            (path, disk)
        });
        TrialFiles {
            rights: StepRights::current(),
            directories: directories.collect(),
            started_at,
        }
    }

    /// The error message, if this trial has filled the disk of one of its directories.
    pub fn fault(&self, min_free_bytes: Option<u64>) -> Option<String> {
        self.directories
            .iter()
            .find_map(|(path, _)| find_culprit(path, min_free_bytes, iter::once(self)))
            .map(|(_, message)| message)
    }

    /// What the trial has written to `device`. Only files that changed after its start count, which
    /// leaves out the project and the inputs.
    fn written(&self, device: u64) -> DiskUse {
        let since_us = self.started_at.0.saturating_sub(FILE_CLOCK_LAG_US);
        let is_new = |file: &fs::Metadata| {
            file.ctime().saturating_mul(1_000_000) + file.ctime_nsec() / 1_000 >= since_us
        };
        let _entered = self.rights.enter();
        run_as::impersonate(|| {
            let mut total = DiskUse::default();
            for (root, disk) in &self.directories {
                if !fs::metadata(root).is_ok_and(|metadata| metadata.dev() == device) {
                    continue;
                }
                // All directories on this device were measured together, so any of them will do.
                total.before = *disk;
                let files = WalkDir::new(root)
                    .follow_root_links(false)
                    .same_file_system(true)
                    .into_iter()
                    .filter_map(|entry| entry.ok()?.metadata().ok());
                for file in files.filter(|file| !file.is_dir() && is_new(file)) {
                    // Count allocated blocks, since files may be sparse, and divide them among hard
                    // links.
                    total.bytes += file.blocks() * 512 / file.nlink().max(1);
                    total.files += 1;
                }
            }
            total
        })
    }
}
