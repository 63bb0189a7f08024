//! The GPUs that the local runs of a host hold or wait for.
//!
//! Local runs have no common coordinator, and may belong to different projects and users. So each
//! entry is a file in one directory of the host, which counts while its process has it locked. A
//! run that dies thus frees its GPUs. The registry is cooperative: any user can block it, as any
//! user can occupy a GPU.

use std::fs::{self, File, Permissions};
use std::io::{self, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, SystemTime};

use crossbeam_channel::Sender;
use dagmar_environment::host::resources::gpu_identity;
use dagmar_proto::v1::GpuWait;
use dagmar_storage::regular_file;
use dagmar_supervisor::sync::lock;
use dagmar_types::collections::SortedMap;
use dagmar_types::error::sanitize;
use dagmar_types::ids::Fence;
use rustix::fs::{AtFlags, FlockOperation, Mode, OFlags};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

/// Not below `TMPDIR`, which differs between users.
pub const DIRECTORY: &str = "/tmp/dagmar-gpus";
/// Names the entry of a step, for the runs that the step starts.
pub const ENTRY_VARIABLE: &str = "DAGMAR_GPU_GRANT";

const ENTRY_PREFIX: &str = "gpu-entry-";
const ENTRY_BYTES_MAX: u64 = 64 << 10;
/// A waiting step refreshes its entry all the time. If it stops, its run is suspended, and must not
/// hold up the queue.
const SUSPENDED_AFTER: Duration = Duration::from_secs(5);

/// One local run's access to the registry.
#[derive(Debug)]
pub struct GpuRegistry {
    /// Starts the names of this run's entries.
    own_prefix: String,
    /// The entry of the step that has started this run. Such a run divides the GPUs of that step
    /// with its siblings, instead of waiting for the step to end.
    parent: Option<String>,
    /// The names of the GPUs of this run's trials.
    allocated: Mutex<SortedMap<Fence, Vec<String>>>,
    notices: Sender<String>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Entry {
    /// `RUN/STEP`.
    pub(crate) step: String,
    /// See [`dagmar_environment::host::resources::gpu_identity`].
    pub(crate) devices: Vec<String>,
    /// The thousandths that the step holds of each device, or [`Entry::WAITING`].
    pub(crate) millis: u64,
    /// When the step has asked for them, as a `WallTime`.
    pub(crate) since: i64,
}

impl Entry {
    /// The value of `millis` for a step that holds nothing yet.
    pub const WAITING: u64 = 0;

    pub fn is_waiting(&self) -> bool {
        self.millis == Entry::WAITING
    }
}

#[derive(Serialize, Deserialize)]
struct EntryFile {
    parent: Option<String>,
    entry: Entry,
}

/// The registry, while no other run can read it or add to it.
pub(super) struct LockedRegistry<'a> {
    registry: &'a GpuRegistry,
    directory: File,
}

/// Keeps an entry in the registry until it is dropped.
#[derive(Debug)]
pub(super) struct Registration {
    pub(crate) name: String,
    file: File,
}

impl GpuRegistry {
    /// `notices` gets a line when a step starts to wait.
    pub fn new(notices: Sender<String>) -> io::Result<GpuRegistry> {
        Ok(GpuRegistry {
            own_prefix: format!("{ENTRY_PREFIX}{}-", random_name()?),
            parent: std::env::var(ENTRY_VARIABLE).ok(),
            allocated: Mutex::default(),
            notices,
        })
    }

    /// A name for a GPU that is equal in exactly the runs that compete for it.
    pub fn shared_name(&self, gpu: &str) -> String {
        let parent = self.parent.as_deref().unwrap_or_default();
        format!("{parent}/{}", gpu_identity(gpu))
    }

    pub fn allocated_to(&self, fence: Fence) -> Vec<String> {
        lock(&self.allocated)
            .get(&fence)
            .cloned()
            .unwrap_or_default()
    }

    pub(super) fn set_allocated(&self, fence: Fence, gpus: Vec<String>) {
        if gpus.is_empty() {
            lock(&self.allocated).remove(&fence);
        } else {
            lock(&self.allocated).insert(fence, gpus);
        }
    }

    pub(super) fn announce_wait(&self, wait: &GpuWait) {
        let notice = if wait.processes.is_empty() {
            format!("waiting for a GPU in use by {}", wait.steps.join(", "))
        } else {
            format!("waiting for GPU memory; {}", wait.processes.join("; "))
        };
        // Sending fails if nobody follows the run.
        let _ = self.notices.send(notice);
    }

    /// None while another run has the lock. It is not awaited, because that run may be suspended.
    pub(super) fn try_lock(&self) -> io::Result<Option<LockedRegistry<'_>>> {
        let directory = open_directory()?;
        let is_locked = try_lock(&directory)?;
        Ok(is_locked.then_some(LockedRegistry {
            registry: self,
            directory,
        }))
    }
}

fn is_out_of_resources(error: &io::Error) -> bool {
    matches!(
        Errno::from_io_error(error),
        Some(Errno::MFILE | Errno::NFILE | Errno::NOMEM)
    )
}

impl LockedRegistry<'_> {
    /// The entries of the runs that compete with this one. Removes those that no longer count.
    pub fn other_entries(&self) -> io::Result<Vec<Entry>> {
        let mut entries = Vec::new();
        for found in fs::read_dir(path_of(&self.directory))? {
            let found = found?;
            let name = found.file_name().to_string_lossy().into_owned();
            if !name.starts_with(ENTRY_PREFIX) {
                continue;
            }
            let file = match regular_file::open(&found.path()) {
                Ok(file) => file,
                // Skipping a real entry would make another run's GPU look free.
                Err(error) if is_out_of_resources(&error) => return Err(error),
                // This is not an entry, since those are regular files that everybody can read.
                Err(_) => continue,
            };

            // An owner keeps its entry locked, so getting the lock means that the entry is stale.
            if try_lock(&file)? {
                // This fails for the file of another user, whose next run removes it.
                let _ = rustix::fs::unlinkat(&self.directory, &name, AtFlags::empty());
            } else if !name.starts_with(&self.registry.own_prefix) {
                entries.extend(self.read_entry(file)?);
            }
        }
        Ok(entries)
    }

    fn read_entry(&self, file: File) -> io::Result<Option<Entry>> {
        let age = file.metadata()?.modified()?.elapsed().unwrap_or_default();
        let mut text = Vec::new();
        file.take(ENTRY_BYTES_MAX).read_to_end(&mut text)?;
        let Ok(EntryFile { parent, mut entry }) = serde_json::from_slice(&text) else {
            return Ok(None);
        };
        if entry.is_waiting() && age > SUSPENDED_AFTER {
            return Ok(None);
        }
        entry.step = sanitize(&entry.step);
        Ok((parent == self.registry.parent).then_some(entry))
    }

    pub fn add(&self, entry: Entry) -> io::Result<Registration> {
        let name = format!("{}{}", self.registry.own_prefix, random_name()?);
        let mut file = File::create_new(path_of(&self.directory).join(&name))?;
        rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive)?;
        file.set_permissions(Permissions::from_mode(0o644))?;

        let parent = self.registry.parent.clone();
        file.write_all(&serde_json::to_vec(&EntryFile { parent, entry })?)?;
        Ok(Registration { name, file })
    }
}

impl Registration {
    /// Shows that a step is still waiting, and keeps the entry of one that runs for weeks from being
    /// cleaned out of `/tmp`.
    pub fn refresh(&self) {
        // A failure is made up for by the next call.
        let _ = self.file.set_modified(SystemTime::now());
    }
}

pub(super) fn open_directory() -> io::Result<File> {
    if !Path::new(DIRECTORY).exists() {
        // Other users must never see the directory before it has its permissions.
        let fresh = tempfile::tempdir_in("/tmp")?;
        fs::set_permissions(&fresh, Permissions::from_mode(0o1777))?;
        let here = rustix::fs::CWD;
        let flags = rustix::fs::RenameFlags::NOREPLACE;
        match rustix::fs::renameat_with(here, fresh.path(), here, DIRECTORY, flags) {
            Ok(()) => drop(fresh.keep()),
            // Another run has created the directory first.
            Err(Errno::EXIST) => {}
            Err(errno) => return Err(errno.into()),
        }
    }
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    Ok(rustix::fs::open(DIRECTORY, flags, Mode::empty())?.into())
}

fn try_lock(file: &File) -> io::Result<bool> {
    match rustix::fs::flock(file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(true),
        Err(Errno::WOULDBLOCK) => Ok(false),
        Err(errno) => Err(errno.into()),
    }
}

pub(super) fn random_name() -> io::Result<String> {
    let number = getrandom::u64()?;
    Ok(format!("{number:016x}"))
}

/// Leads to the open directory even if its owner has replaced it with a link.
pub(super) fn path_of(directory: &File) -> PathBuf {
    format!("/proc/self/fd/{}", directory.as_raw_fd()).into()
}
