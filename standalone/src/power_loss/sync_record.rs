//! Records how far a local run had come when its files were last flushed to disk, and which files
//! the project had then. After a reboot, the later steps run again.
//!
//! A step that runs again needs the files that it found the first time, but a later step may have
//! moved or deleted them. A command such as `cat input | sort` succeeds even without its input, so
//! Dagmar refuses to repeat steps if a listed file is gone.

use std::collections::VecDeque;
use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use dagmar_daemon::clock;
use dagmar_diff::recorded_run::RecordedRun;
use dagmar_run_log::NodeStatus;
use dagmar_storage::files;
use dagmar_submission::code_snapshot::list_paths;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::encoding;
use dagmar_types::error::{Code, Error, shell_quote};
use dagmar_types::ids::{Digest, LogIndex};
use dagmar_types::time::WallTime;
use walkdir::WalkDir;

use super::edits::belongs_to_tool;

/// The name of the record in a live directory. It has a checksum, the index, and then the files.
pub(super) const SYNCED_FILE: &str = "synced";
/// Limits the time that a listing takes, and the size of the record.
const LISTED_FILES_MAX: usize = 10_000;
/// How much the recorded end of an attempt may precede the creation of its last file.
const END_TIME_SLACK: Duration = Duration::from_millis(100);

/// The creation time of each file in milliseconds since 1970, or 0 if it is unknown. The keys are
/// paths relative to the project.
type Listing = SortedMap<Vec<u8>, u64>;

pub(super) struct SyncRecord {
    /// The last entry of the run's log whose steps have their files on disk.
    pub(crate) index: LogIndex,
    listing: Listing,
    path: PathBuf,
}

/// Lists the files of the project, and returns the record to write after the next sync.
pub(super) fn capture(index: LogIndex, project: &Path, live_dir: &Path) -> Vec<u8> {
    let mut content = index.0.to_le_bytes().to_vec();
    encoding::encode_into(&list_files(project, live_dir), &mut content);
    [&Digest::of(&content).0[..], &content[..]].concat()
}

/// Goes level by level, so that one large directory tree does not crowd out the files above it.
fn list_files(project: &Path, live_dir: &Path) -> Listing {
    let mut listing = Listing::new();
    let mut directories = VecDeque::from([project.to_owned()]);
    while let Some(directory) = directories.pop_front() {
        let entries = WalkDir::new(directory).min_depth(1).max_depth(1);
        for entry in entries.into_iter().flatten() {
            if listing.len() == LISTED_FILES_MAX {
                return listing;
            }
            let is_state_dir = live_dir.starts_with(entry.path());
            if is_state_dir || belongs_to_tool(&entry) {
                continue;
            }
            if let Ok(path) = entry.path().strip_prefix(project) {
                let created = creation_millis(entry.path()).unwrap_or(0);
                listing.insert(path.as_os_str().as_bytes().to_vec(), created);
            }
            if entry.file_type().is_dir() {
                directories.push_back(entry.into_path());
            }
        }
    }
    listing
}

fn creation_millis(path: &Path) -> Option<u64> {
    let created = fs::symlink_metadata(path).ok()?.created().ok()?;
    u64::try_from(created.duration_since(UNIX_EPOCH).ok()?.as_millis()).ok()
}

/// When the last of the steps that do not run again has ended.
fn last_end_of_kept_steps(
    recorded: &RecordedRun<'_>,
    repeated: &SortedSet<Arc<str>>,
) -> Result<WallTime, Error> {
    let mut last_end = recorded.record.submitted_at;
    recorded.for_each_step(|step| {
        if matches!(step.status, NodeStatus::Succeeded | NodeStatus::Failed)
            && !repeated.contains(&step.path)
            && let Some(attempt) = step.attempts.last()
        {
            last_end = last_end.max(attempt.started_at.plus(attempt.duration));
        }
        Ok(())
    })?;
    Ok(last_end)
}

impl SyncRecord {
    /// A missing file means that nothing was synced.
    pub fn read(path: PathBuf) -> Result<SyncRecord, Error> {
        let Some(bytes) = files::read_if_exists(&path)? else {
            return Ok(SyncRecord {
                index: LogIndex(0),
                listing: Listing::new(),
                path,
            });
        };
        if let Some((checksum, content)) = bytes.split_first_chunk::<32>()
            && Digest::of(content).0 == *checksum
            && let Some((index, listing)) = content.split_first_chunk::<8>()
            && let Ok(listing) = encoding::decode(listing)
        {
            let index = LogIndex(u64::from_le_bytes(*index));
            return Ok(SyncRecord {
                index,
                listing,
                path,
            });
        }

        let path = path.display().to_string();
        let help = format!(
            "rm {}    then rerun the command; all idempotent steps run again",
            shell_quote(&path)
        );
        let message = "the record of which steps have their files on disk is corrupt";
        Err(Error::new(Code::Damaged, message).at(path).with_help(help))
    }

    /// Fails if a file is gone that the `repeated` steps may need, and would not create again.
    pub fn check_files_exist(
        &self,
        project: &Path,
        recorded: &RecordedRun<'_>,
        repeated: &SortedSet<Arc<str>>,
    ) -> Result<(), Error> {
        // The user can skip this check by creating a file, as the error below suggests. Its name
        // includes the log index, so that the consent does not extend to a later sync.
        let consent = self
            .path
            .with_extension(format!("ignore-missing-{}", self.index.0));
        if consent.exists() {
            return Ok(());
        }

        let last_kept_end = last_end_of_kept_steps(recorded, repeated)?;

        // Newer files, such as the temporary files of a running step, come from steps that run again.
        let newest = clock::system(last_kept_end) + END_TIME_SLACK;
        let mut missing = Vec::new();
        for (path, created) in &self.listing {
            let path = Path::new(OsStr::from_bytes(path));
            let is_input = UNIX_EPOCH + Duration::from_millis(*created) <= newest;
            if is_input && fs::symlink_metadata(project.join(path)).is_err() {
                missing.push(path);
            }
        }
        let Some(names) = list_paths(missing) else {
            return Ok(());
        };

        let run = &recorded.record.run_id;
        let consent = shell_quote(&consent.to_string_lossy());
        let message = format!("files that steps of {run} may need are gone: {names}");
        Err(Error::new(Code::Usage, message)
            .with_detail("the steps that finished just before the reboot have to run again")
            .with_detail("a later step may have moved or deleted their input")
            .with_help("put the files back and rerun the command, or start a new run")
            .with_help(format!(
                "touch {consent}    if no step needs them; then rerun the command"
            )))
    }
}
