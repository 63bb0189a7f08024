//! Protects the user's edits from finished steps that run again after a reboot.
//!
//! The user has seen those steps succeed, and may have edited their files since. If a step is known
//! to have written such a file, the run refuses to continue. But nothing lists all that an untraced
//! step writes. So every other file that changed after the last recorded attempt is copied to
//! `.dagmar/edits/RUN/TIME`, and the copy is kept if the file is different when the run ends.

use std::fs::{self, Metadata};
use std::io::{self, BufReader, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use dagmar_daemon::clock;
use dagmar_diff::recorded_run::RecordedRun;
use dagmar_files::EDITS_DIR;
use dagmar_run_log::NodeStatus;
use dagmar_storage::{files, hash, regular_file};
use dagmar_submission::code_snapshot::list_paths;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::error::{Code, Error, sanitize, shell_quote};
use dagmar_types::ids::{Digest, RunId};
use dagmar_types::time::WallTime;
use walkdir::{DirEntry, WalkDir};

use crate::Project;
use crate::overwrite_checks::modified_at;

const BOOT_ID_FILE: &str = "/proc/sys/kernel/random/boot_id";
/// The limit for the copies of one `resume`.
const COPIED_BYTES_MAX: u64 = 1 << 30;
/// The kernel takes the times of files from a clock that lags by up to this many microseconds.
const FILE_CLOCK_LAG_MICROS: i64 = 10_000;

/// When the steps of an interrupted run can have written files.
struct Timeline {
    /// The start of the first attempt whose result is discarded.
    first_start: WallTime,
    /// The end of the last attempt that has an outcome.
    last_end: WallTime,
    /// A time after which no step was running, if one is known.
    stopped_by: Option<WallTime>,
}

struct ChangedFile {
    /// Relative to the project.
    path: PathBuf,
    metadata: Metadata,
}

/// Fails if one of the `repeated` steps would overwrite an edit, and copies other changed files.
pub(super) fn protect(
    project: &Project,
    recorded: &RecordedRun<'_>,
    repeated: &SortedSet<Arc<str>>,
) -> Result<(), Error> {
    let run = &recorded.record.run_id;
    let timeline = Timeline::of(recorded, repeated)?;

    let writes = recorded
        .writes()?
        .last_writes(|write| repeated.contains(&write.step));
    let mut changed = changed_files(project, timeline.last_end);
    // Smallest first, so that as many files as possible fit within `COPIED_BYTES_MAX`.
    changed.sort_by_key(|file| file.metadata.len());
    let outputs: SortedMap<&Path, Option<Digest>> = writes
        .iter()
        .map(|(path, write)| (path.as_path(), write.state.hash()))
        .collect();

    let mut to_copy = Vec::new();
    let mut copied_bytes = 0;
    for file in changed {
        let is_edit = timeline.is_edit(&file);
        let is_edited_output = match outputs.get(file.path.as_path()) {
            // A cache hit, or the `get` of a later step, writes a file after the end of its step.
            Some(written) if *written == hash_of(&project.root().join(&file.path)) => continue,
            // It was moved here, or only its owner or mode has changed. A copy covers both cases.
            Some(_) if modified_at(&file.metadata) <= timeline.last_end => false,
            // If the clocks cannot tell who has changed a known output, the user decides.
            Some(_) => is_edit || timeline.stopped_by.is_none(),
            None => is_edit && timeline.was_created_by_repeated_step(&file),
        };
        if is_edited_output {
            return Err(edit_error(&file, run, "one of them wrote this file"));
        }

        // If a file is beyond the limit and not known to be an edit, the run goes on without a
        // copy. Otherwise the partial output of an interrupted step could block it.
        copied_bytes += file.metadata.len();
        if copied_bytes <= COPIED_BYTES_MAX {
            to_copy.push(file.path);
        } else if is_edit {
            let reason = "they may write this file, and it is too large to keep a copy";
            return Err(edit_error(&file, run, reason));
        }
    }
    save_copies(project, run, &to_copy)
}

impl Timeline {
    fn of(recorded: &RecordedRun<'_>, repeated: &SortedSet<Arc<str>>) -> Result<Timeline, Error> {
        let mut first_start = clock::wall();
        let mut last_end = recorded.record.submitted_at;
        let mut had_active_steps = false;
        recorded.for_each_step(|step| {
            had_active_steps |= matches!(step.status, NodeStatus::Ready | NodeStatus::Leased);
            for attempt in &step.attempts {
                last_end = last_end.max(attempt.started_at.plus(attempt.duration));
            }
            if repeated.contains(&step.path)
                && let Some(attempt) = step.attempts.last()
                && attempt.status.has_duration()
            {
                first_start = first_start.min(attempt.started_at);
            }
            Ok(())
        })?;

        let booted_at = boot_time();
        let stopped_by = if had_active_steps {
            // Steps may have run until the reboot. If the disk was moved to a host that booted
            // before `last_end`, the boot time does not tell when they stopped.
            (booted_at > last_end).then_some(booted_at)
        } else {
            Some(last_end)
        };
        Ok(Timeline {
            first_start,
            last_end,
            stopped_by,
        })
    }

    /// Whether no step of the run can have made the last change to the file.
    fn is_edit(&self, file: &ChangedFile) -> bool {
        self.stopped_by
            .is_some_and(|time| modified_at(&file.metadata) > time)
    }

    fn was_created_by_repeated_step(&self, file: &ChangedFile) -> bool {
        let earliest = clock::system(WallTime(self.first_start.0 - FILE_CLOCK_LAG_MICROS));
        let period = earliest..=clock::system(self.last_end);
        // Some file systems keep no creation time.
        let created = file.metadata.created();
        created.is_ok_and(|time| period.contains(&time))
    }
}

/// When this machine got its boot ID.
fn boot_time() -> WallTime {
    // A system container can reboot while the kernel stays up. Its manager then mounts an ordinary
    // file with a new ID over that of the kernel, whose size is always reported as 0.
    if let Ok(metadata) = fs::metadata(BOOT_ID_FILE)
        && metadata.size() > 0
    {
        return modified_at(&metadata);
    }
    WallTime(clock::wall().0.saturating_sub_unsigned(clock::boot().0))
}

/// Unlike the modification time, this also advances when `mv` or `cp -p` replaces a file.
fn changed_at(metadata: &Metadata) -> WallTime {
    let whole_seconds = metadata.ctime().saturating_mul(1_000_000);
    let status_changed_at = WallTime(whole_seconds.saturating_add(metadata.ctime_nsec() / 1_000));
    status_changed_at.max(modified_at(metadata))
}

/// The files of the project that have changed after `time`, and have content to lose.
fn changed_files(project: &Project, time: WallTime) -> Vec<ChangedFile> {
    let root = project.root();
    let entries = WalkDir::new(root)
        .min_depth(1)
        .into_iter()
        .filter_entry(|entry| entry.path() != project.state_dir() && !belongs_to_tool(entry));

    let mut changed = Vec::new();
    for entry in entries.flatten() {
        if let Ok(metadata) = entry.metadata()
            && metadata.is_file()
            && changed_at(&metadata) > time
            && has_content(entry.path())
            && let Ok(path) = entry.path().strip_prefix(root)
        {
            let path = path.to_owned();
            changed.push(ChangedFile { path, metadata });
        }
    }
    changed
}

/// Whether this is a directory in which nobody edits files, such as a virtual environment.
pub(super) fn belongs_to_tool(entry: &DirEntry) -> bool {
    let name = entry.file_name();
    entry.file_type().is_dir()
        && (name == ".git" || name == "__pycache__" || entry.path().join("pyvenv.cfg").exists())
}

/// False if the file is unreadable, or if the power failure has left it empty or full of zeros.
fn has_content(path: &Path) -> bool {
    regular_file::open(path).is_ok_and(|file| {
        let mut bytes = BufReader::new(file).bytes().map_while(io::Result::ok);
        bytes.any(|byte| byte != 0)
    })
}

fn hash_of(path: &Path) -> Option<Digest> {
    hash(regular_file::open(path).ok()?).ok()
}

fn copies_dir(project: &Project, run: &RunId) -> PathBuf {
    project.state_dir().join(EDITS_DIR).join(run.as_str())
}

fn save_copies(project: &Project, run: &RunId, paths: &[PathBuf]) -> Result<(), Error> {
    // Each `resume` has its own directory, so that it cannot replace an earlier copy.
    let directory = copies_dir(project, run).join(clock::wall().0.to_string());
    for path in paths {
        let original = project.root().join(path);
        let copy = directory.join(path);
        files::create_private_dir(copy.parent().unwrap_or(&directory))?;
        fs::copy(&original, &copy).map_err(|error| Error::storage("copy", &original, &error))?;
    }
    // The copies must be on disk before the repeated steps can overwrite the originals.
    if !paths.is_empty() {
        super::sync_everything();
    }
    Ok(())
}

/// Removes the copies of the files that an ended run has left alone. Returns a warning if others
/// remain.
pub(crate) fn review_copies(project: &Project, run: &RunId) -> Option<String> {
    let directory = copies_dir(project, run);
    let mut overwritten = SortedSet::new();
    let entries = WalkDir::new(&directory).contents_first(true);
    for entry in entries.into_iter().flatten() {
        if entry.file_type().is_dir() {
            // This fails for a directory that still has copies.
            let _ = fs::remove_dir(entry.path());
            continue;
        }

        // The first component is the time of the copy.
        let components = entry.path().strip_prefix(&directory).ok()?.iter();
        let path: PathBuf = components.skip(1).collect();
        let current = hash_of(&project.root().join(&path));
        if current.is_some() && current == hash_of(entry.path()) {
            // A copy that stays only wastes space.
            let _ = fs::remove_file(entry.path());
        } else {
            overwritten.insert(path);
        }
    }

    let names = list_paths(overwritten)?;
    Some(format!(
        "{names} changed during the run; in case you had edited them, the earlier versions are \
         in {}",
        directory.display()
    ))
}

fn edit_error(file: &ChangedFile, run: &RunId, reason: &str) -> Error {
    let name = file.path.to_string_lossy();
    let message = format!(
        "{} has local changes that resuming {run} could overwrite",
        sanitize(&name)
    );
    Error::new(Code::Usage, message)
        .with_detail("the steps that finished just before this machine rebooted have to run again")
        .with_detail(reason)
        .with_help(format!(
            "mv {} DIR    with a DIR outside the project; then dagmar resume {run}",
            shell_quote(&name)
        ))
}
