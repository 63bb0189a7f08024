//! Keeps builds away from a cache of uv that a power failure may have damaged.
//!
//! uv unpacks packages into its cache without a sync, and later installs them from there without a
//! check. After a power failure during a build, the next build would get empty modules. So each
//! build leaves a durable note until its files are synced. If there is a note from an earlier boot,
//! builds use a new cache. The old one is not deleted, because the user's own projects share it.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use dagmar_storage::files::{AtomicFile, Durability};
use dagmar_storage::unsynced::boot_id;
use dagmar_types::ids::Digest;

use crate::host::run_as;
use crate::python::packages::entries;

/// A build whose files may not be on disk yet.
pub struct UnsyncedBuild {
    /// The directory of all environments.
    parent: PathBuf,
    /// A file in `parent` with the name `unsynced-HOST-ENVIRONMENT-BOOT`.
    note: PathBuf,
    /// The cache to use in place of uv's usual one, if that cannot be trusted.
    pub(crate) replacement_cache: Option<PathBuf>,
}

impl UnsyncedBuild {
    /// The caller must hold the lock of the environment.
    pub fn begin(environment: &Path) -> io::Result<UnsyncedBuild> {
        let parent = environment.parent().unwrap_or(environment);
        // Hosts can share the directory, and the boot ID of another host says nothing about a reboot.
        let host = Digest::of(dagmar_daemon::host_name().as_bytes());
        let prefix = format!("unsynced-{host:.8}-");

        let note = parent.join(format!("{prefix}{}-{}", name_of(environment), boot_id()));
        AtomicFile::write(&note, &[], Durability::Full)?;
        Ok(UnsyncedBuild {
            parent: parent.to_owned(),
            note,
            replacement_cache: replacement_cache(parent, &prefix),
        })
    }

    /// Makes the environment and the cache durable. Call it after a failed build too.
    pub fn sync(self) -> io::Result<()> {
        // An environment has thousands of files, so one sync of the file system is the fastest way.
        rustix::fs::syncfs(File::open(&self.parent)?)?;
        if let Some(cache) = open_usual_cache() {
            rustix::fs::syncfs(cache)?;
        }
        fs::remove_file(&self.note)?;
        File::open(&self.parent)?.sync_all()
    }
}

fn replacement_cache(parent: &Path, note_prefix: &str) -> Option<PathBuf> {
    let mut interrupted: Vec<String> = entries(parent)
        .iter()
        .map(|path| name_of(path))
        .filter(|name| name.starts_with(note_prefix) && !name.ends_with(boot_id()))
        .collect();
    if interrupted.is_empty() {
        return None;
    }

    // The name depends on all notes, so that another interrupted build replaces this cache too.
    interrupted.sort();
    let name = Digest::of(interrupted.concat().as_bytes());
    Some(parent.join(format!("uv-cache-{name:.8}")))
}

/// None if uv is not installed, or has no cache.
fn open_usual_cache() -> Option<File> {
    let mut uv = run_as::command("uv");
    let output = uv.args(["cache", "dir", "--color=never"]).output().ok()?;
    File::open(String::from_utf8_lossy(&output.stdout).trim_end()).ok()
}

fn name_of(path: &Path) -> String {
    let name = path.file_name().unwrap_or_default();
    name.to_string_lossy().into_owned()
}
