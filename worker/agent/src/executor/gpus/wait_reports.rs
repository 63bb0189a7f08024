//! Lets the local runs of a host share which of their steps are waiting, to detect deadlocks.
//!
//! Each run publishes one report file. The files are in the directory of the GPU registry, because
//! a deadlock through GPUs can span projects and users. A report is valid only while its process
//! holds a lock on it, so the report of a crashed run is ignored.
//!
//! The first line of a report is its own file name. Otherwise another user could link or rename it,
//! and a run would count the same steps twice, or mistake its own for those of another run.

use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::time::Duration;

use dagmar_storage::regular_file;
use rustix::fs::{FlockOperation, Mode, OFlags};
use rustix::io::Errno;

use super::registry::{open_directory, path_of, random_name};

/// The number is the version of the content.
const PREFIX: &str = "waits-2-";
const REPORT_BYTES_MAX: u64 = 1 << 20;
/// A younger file without a lock may just have been replaced, so its name must not be removed.
const ABANDONED_AFTER: Duration = Duration::from_secs(60);

/// One run's access to the reports.
pub struct WaitReportFiles {
    own_name: String,
    /// Holds the lock on this run's report.
    published: Option<File>,
}

impl WaitReportFiles {
    pub fn new() -> io::Result<Self> {
        Ok(WaitReportFiles {
            own_name: new_name()?,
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
        writeln!(file, "{}", self.own_name)?;
        file.write_all(content)?;
        self.published = Some(file.persist(path_of(&directory).join(&self.own_name))?);
        Ok(())
    }

    pub fn withdraw(&mut self) -> io::Result<()> {
        if self.published.take().is_some() {
            // Another user can take the old name as soon as it is free.
            let old_name = std::mem::replace(&mut self.own_name, new_name()?);
            let directory = open_directory()?;
            fs::remove_file(path_of(&directory).join(old_name))?;
        }
        Ok(())
    }

    /// The content of each report, after the id of the user who has written it.
    pub fn of_other_runs(
        &self,
        accepts_owner: impl Fn(u32) -> bool,
    ) -> io::Result<Vec<(u32, Vec<u8>)>> {
        let directory = open_directory()?;
        let mut reports = Vec::new();
        for found in fs::read_dir(path_of(&directory))? {
            let found = found?;
            let name = found.file_name().to_string_lossy().into_owned();
            if name.starts_with(PREFIX) && name != self.own_name {
                reports.extend(read_if_locked(&found.path(), &accepts_owner));
            }
        }
        Ok(reports)
    }
}

fn new_name() -> io::Result<String> {
    Ok(format!("{PREFIX}{}", random_name()?))
}

/// Reads the report of a live run. An abandoned report is deleted instead.
fn read_if_locked(path: &Path, accepts_owner: impl Fn(u32) -> bool) -> Option<(u32, Vec<u8>)> {
    let flags = regular_file::FLAGS | OFlags::NOFOLLOW;
    let opened = rustix::fs::open(path, flags, Mode::empty()).ok()?;
    let file = regular_file::checked(opened.into()).ok()?;
    let metadata = file.metadata().ok()?;
    let owner = metadata.uid();
    if !accepts_owner(owner) {
        return None;
    }
    if rustix::fs::flock(&file, FlockOperation::NonBlockingLockShared) != Err(Errno::WOULDBLOCK) {
        if metadata.modified().ok()?.elapsed().ok()? > ABANDONED_AFTER {
            // This fails for the file of another user, whose next run removes it.
            let _ = fs::remove_file(path);
        }
        return None;
    }

    let bytes = regular_file::read(file, REPORT_BYTES_MAX).ok()?;
    let header = format!("{}\n", path.file_name()?.to_str()?);
    let content = bytes.strip_prefix(header.as_bytes())?.to_vec();
    Some((owner, content))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_counts_only_under_its_own_name_and_for_an_accepted_owner() {
        let mut files = WaitReportFiles::new().unwrap();
        files.publish(b"report").unwrap();
        let directory = open_directory().unwrap();
        let path = path_of(&directory).join(&files.own_name);
        assert_eq!(read_if_locked(&path, |_| true).unwrap().1, b"report");
        assert!(read_if_locked(&path, |_| false).is_none());

        let links = tempfile::tempdir_in(path_of(&directory)).unwrap();
        let symbolic = links.path().join(&files.own_name);
        std::os::unix::fs::symlink(&path, &symbolic).unwrap();
        assert!(read_if_locked(&symbolic, |_| true).is_none());
        let hard = links.path().join(new_name().unwrap());
        fs::hard_link(&path, &hard).unwrap();
        assert!(read_if_locked(&hard, |_| true).is_none());
        files.withdraw().unwrap();
    }

    #[test]
    fn taking_the_name_of_a_withdrawn_report_does_not_block_the_next() {
        let mut files = WaitReportFiles::new().unwrap();
        files.publish(b"first").unwrap();
        let directory = open_directory().unwrap();
        let path = path_of(&directory).join(&files.own_name);
        files.withdraw().unwrap();

        fs::create_dir(&path).unwrap();
        let published = files.publish(b"second");
        fs::remove_dir(&path).unwrap();
        published.unwrap();
        files.withdraw().unwrap();
    }
}
