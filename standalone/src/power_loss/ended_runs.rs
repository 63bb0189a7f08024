//! Keeps `retry` and `--use-cached` from trusting files that a failed or cancelled run never synced.
//!
//! Such a run leaves two files next to its archive: a copy of its [`SyncRecord`], and a status file
//! with the boot ID. A child process, which can outlive the run, syncs and then appends a line to
//! the status. If the machine reboots without that line, the steps after the record run again.

use std::fs::File;
use std::io;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;

use dagmar_diff::recorded_run::RecordedRun;
use dagmar_run_log::{NodeStatus, RunRecord, RunStatus};
use dagmar_storage::files;
use dagmar_storage::unsynced::boot_id;
use dagmar_types::collections::SortedSet;
use dagmar_types::error::Error;

use super::sync_record::{SYNCED_FILE, SyncRecord};
use crate::Project;

/// The files of one generation of a run.
struct Paths {
    directory: PathBuf,
    sync_record: PathBuf,
    status: PathBuf,
}

impl Paths {
    /// None unless the run has ended without success, and its steps ran in the working tree.
    fn of(project: &Project, record: &RunRecord) -> Result<Option<Paths>, Error> {
        let context = &record.context;
        let ran_in_working_tree = context.code_snapshot.is_none()
            && context.fresh_directory.is_none()
            && context.export_time.is_none();
        if !ran_in_working_tree || record.status == RunStatus::Succeeded {
            return Ok(None);
        }
        let directory = project.history().run_directory(&record.run_id)?;
        Ok(Some(Paths {
            sync_record: directory.join(format!(".synced-{}", record.generation)),
            status: directory.join(format!(".last-sync-{}", record.generation)),
            directory,
        }))
    }
}

/// Writes the sync record and the status file of an ended run. Call it before the archive is
/// written: an archive without a status file is trusted, even after a power failure.
pub(crate) fn save_sync_status(
    project: &Project,
    live_dir: &Path,
    record: &RunRecord,
) -> Result<(), Error> {
    let Some(paths) = Paths::of(project, record)? else {
        return Ok(());
    };
    files::create_private_dir(&paths.directory)?;
    files::sync(&project.history().runs_dir())?;
    if let Some(bytes) = files::read_if_exists(&live_dir.join(SYNCED_FILE))? {
        files::replace(&paths.sync_record, &bytes)?;
    }
    files::replace_durably(&paths.status, format!("{}\n", boot_id()).as_bytes())
}

/// Starts the child process that syncs the run's files, without waiting for it. Call this after the
/// archive is written, because the sync would delay that write.
pub(crate) fn start_last_sync(project: &Project, record: &RunRecord) {
    // Without this sync, a retry after a reboot only repeats more steps than it has to.
    if let Ok(Some(paths)) = Paths::of(project, record)
        && let Err(error) = spawn_sync(project.root(), &paths.status)
    {
        tracing::debug!(%error, "cannot start the last sync of the run");
    }
}

fn spawn_sync(root: &Path, status: &Path) -> io::Result<()> {
    // The child gets the open file, because the path may belong to a new run by the time it ends.
    let status = File::options().append(true).open(status)?;
    let mut child = Command::new("/bin/sh")
        // Only the sync of one file system, with `-f`, reports data that could not be written.
        .args(["-c", r#"/bin/sync -f "$0" && /bin/sync && echo synced"#])
        .arg(root)
        .env_clear()
        .current_dir("/")
        .process_group(0)
        .stdin(Stdio::null())
        .stdout(status)
        .stderr(Stdio::null())
        .spawn()?;
    // Reap the child in the background, so that it does not remain as a zombie.
    std::thread::Builder::new().spawn(move || child.wait())?;
    Ok(())
}

/// The dot paths of the steps whose files a reboot may have lost. Fails if their input may be gone.
pub(crate) fn unsynced_steps(
    project: &Project,
    recorded: &RecordedRun<'_>,
) -> Result<SortedSet<Arc<str>>, Error> {
    let mut steps = SortedSet::new();
    let Some(paths) = Paths::of(project, &recorded.record)? else {
        return Ok(steps);
    };
    // Nothing was lost if the machine has not rebooted, or if the last sync completed. Imported
    // runs have no status file and are trusted too.
    let is_trusted = files::read_if_exists(&paths.status)?.is_none_or(|status| {
        status.starts_with(boot_id().as_bytes()) || status.ends_with(b"synced\n")
    });
    if is_trusted {
        return Ok(steps);
    }

    let synced = SyncRecord::read(paths.sync_record)?;
    recorded.for_each_step(|step| {
        // The files of earlier generations were synced when this one started, and those of a step
        // with `idempotent: false` before its result was recorded.
        if matches!(step.status, NodeStatus::Succeeded | NodeStatus::Failed)
            && let Some(attempt) = step.attempts.last()
            && attempt.started_at >= recorded.record.submitted_at
            && attempt.record_index > synced.index
            && let Some(task) = recorded.graph.task_at(&step.path)
            && !task.guarantees.at_most_once
        {
            steps.insert(step.path.clone());
        }
        Ok(())
    })?;
    if !steps.is_empty() {
        synced.check_files_exist(project.root(), recorded, &steps)?;
    }
    Ok(steps)
}
