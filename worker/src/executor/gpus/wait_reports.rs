//! The files in which the local runs of a host tell each other about their waiting steps.
//!
//! They are in the directory of the GPU registry, because a deadlock through GPUs can span projects
//! and users. Like its entries, a report counts while its process has it locked.

use std::fs::{self, File, Permissions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::time::Duration;

use dagmar_storage::regular_file;
use rustix::fs::FlockOperation;
use rustix::io::Errno;

use super::registry::{open_directory, path_of, random_name};

/// The number is the version of the content.
const PREFIX: &str = "waits-1-";
const REPORT_BYTES_MAX: u64 = 1 << 20;
/// A younger file without a lock may just have been replaced, so its name must not be removed.
const ABANDONED_AFTER: Duration = Duration::from_secs(60);

/// One run's access to the reports.
pub struct WaitReportFiles {
    own_name: String,
    /// Holds the lock on this run's report.
    published: Option<File>,
}

pub struct WaitReportFile {
    /// The id of the user who has written it.
    pub owner: u32,
    pub content: Vec<u8>,
}

impl WaitReportFiles {
    pub fn new() -> io::Result<Self> {
        Ok(WaitReportFiles {
            own_name: format!("{PREFIX}{}", random_name()?),
            published: None,
        })
    }

    /// Replaces this run's report.
    pub fn publish(&mut self, content: &[u8]) -> io::Result<()> {
        let directory = open_directory()?;
        let mut file = tempfile::NamedTempFile::new_in(path_of(&directory))?;
        rustix::fs::flock(file.as_file(), FlockOperation::NonBlockingLockExclusive)?;
        file.as_file()
            .set_permissions(Permissions::from_mode(0o644))?;
        file.write_all(content)?;
        self.published = Some(file.persist(path_of(&directory).join(&self.own_name))?);
        Ok(())
    }

    pub fn withdraw(&mut self) -> io::Result<()> {
        if self.published.take().is_some() {
            let directory = open_directory()?;
            fs::remove_file(path_of(&directory).join(&self.own_name))?;
        }
        Ok(())
    }

    pub fn of_other_runs(&self) -> io::Result<Vec<WaitReportFile>> {
        let directory = open_directory()?;
        let mut reports = Vec::new();
        for found in fs::read_dir(path_of(&directory))? {
            let found = found?;
            let name = found.file_name().to_string_lossy().into_owned();
            if name.starts_with(PREFIX) && name != self.own_name {
                reports.extend(read_if_locked(&found.path()));
            }
        }
        Ok(reports)
    }
}

fn read_if_locked(path: &Path) -> Option<WaitReportFile> {
    let file = regular_file::open(path).ok()?;
    let metadata = file.metadata().ok()?;
    if rustix::fs::flock(&file, FlockOperation::NonBlockingLockShared) != Err(Errno::WOULDBLOCK) {
        if metadata.modified().ok()?.elapsed().ok()? > ABANDONED_AFTER {
            // This fails for the file of another user, whose next run removes it.
            let _ = fs::remove_file(path);
        }
        return None;
    }

    let mut content = Vec::new();
    file.take(REPORT_BYTES_MAX).read_to_end(&mut content).ok()?;
    let owner = metadata.uid();
    Some(WaitReportFile { owner, content })
}
