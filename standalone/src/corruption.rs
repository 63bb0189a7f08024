//! Error messages for corrupt or missing files of a local run.
//!
//! A live run has the Raft log, without which it cannot continue, and the worker's records of the
//! steps that it has started. The user can abandon damaged records, at the price of not knowing
//! whether a non-idempotent step has run. Each error says how to go on.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use dagmar_environment::host::trial_records::{
    DamagedWatermark, FILE as RECORDS_FILE, watermark_path,
};
use dagmar_history::store::directory::deletion_hint;
use dagmar_raft_io::open::OpenError;
use dagmar_raft_io::store::StoreError;
use dagmar_types::envelope::EnvelopeError;
use dagmar_types::error::{Code, Error, shell_quote};

use super::live_directory::LOG;

/// Error for a corrupt log. `path` is the file in which the damage was found.
pub fn log_error(live_dir: &Path, path: &Path, detail: impl Into<String>) -> Error {
    let run = run_name(live_dir);
    Error::new(Code::Damaged, format!("the log of {run} is corrupt"))
        .at(path.display().to_string())
        .with_detail(detail)
        .with_detail("the log was not loaded; other runs are not affected")
        .with_help(format!(
            "restore {} from a backup, then dagmar resume {run}",
            live_dir.display()
        ))
        .with_help(deletion_hint(live_dir))
}

/// Error for a log that cannot be opened.
pub fn open_log_error(live_dir: &Path, error: &OpenError) -> Error {
    match error {
        OpenError::Store(error) => store_error(live_dir, error),
        OpenError::Snapshot { .. } => log_error(live_dir, &live_dir.join(LOG), error.to_string()),
        OpenError::Random(_) => Error::new(Code::Storage, error.to_string()),
    }
}

fn store_error(live_dir: &Path, error: &StoreError) -> Error {
    let run = run_name(live_dir);
    match error {
        StoreError::Corrupt { reason, path } => log_error(live_dir, path, reason),
        StoreError::NoLog { path } => log_error(live_dir, path, "the log file is missing"),
        StoreError::UnsupportedVersion { mismatch, path } => mismatch
            .to_error(&format!("the log of {run}"))
            .at(path.display().to_string()),
        StoreError::Locked { pid, .. } => {
            let holder = pid.map_or_else(
                || "another process".to_owned(),
                |pid| format!("process {pid}"),
            );
            Error::new(
                Code::StillRunning,
                format!("{holder} has the log of {run} open"),
            )
            .with_help("wait a moment, then rerun the command")
        }
        StoreError::Io {
            action,
            path,
            source,
        } => Error::storage(action, path, source),
        StoreError::Exists { .. }
        | StoreError::Poisoned { .. }
        | StoreError::NotSnapshotted { .. } => Error::new(Code::Internal, error.to_string()),
    }
}

/// Like [`log_error`], for a caller that has only the log's directory, inside the live directory.
pub fn store_directory_error(directory: &Path, detail: impl Into<String>) -> Error {
    log_error(directory.parent().unwrap_or(directory), directory, detail)
}

/// Error for corrupt worker records. The run can continue from the log alone.
pub fn records_error(live_dir: &Path, error: &std::io::Error) -> Error {
    let run = run_name(live_dir);
    let path = live_dir.join(RECORDS_FILE);
    if error.kind() != ErrorKind::InvalidData {
        return Error::storage("read", &path, error);
    }

    if error
        .get_ref()
        .is_some_and(|cause| cause.is::<DamagedWatermark>())
    {
        return watermark_error(live_dir);
    }

    let cause = error
        .get_ref()
        .and_then(|cause| cause.downcast_ref::<EnvelopeError>());
    if let Some(EnvelopeError::UnsupportedVersion(mismatch)) = cause {
        return mismatch
            .to_error(&format!("the file with the worker's records of {run}"))
            .at(path.display().to_string());
    }

    let detail = cause.map_or_else(|| error.to_string(), |cause| format!("a record {cause}"));
    let corrupt = Error::new(
        Code::Damaged,
        format!("the worker's records of {run} are corrupt"),
    );
    let abandoned = abandoned_records_path(live_dir);
    let command = format!("mv {} {}", quoted_path(&path), quoted_path(&abandoned));
    suggest_abandoning_records(live_dir, corrupt.with_detail(detail), &command)
}

/// Error for a corrupt length file next to the records; the records themselves are intact.
fn watermark_error(live_dir: &Path) -> Error {
    let run = run_name(live_dir);
    let watermark = watermark_path(&live_dir.join(RECORDS_FILE));
    Error::new(
        Code::Damaged,
        format!("the length file for the worker's records of {run} is corrupt"),
    )
    .at(watermark.display().to_string())
    .with_detail("the records themselves are intact")
    .with_help(format!(
        "rm {}    then dagmar resume {run}",
        quoted_path(&watermark)
    ))
}

/// Error for missing records, when the log shows leases of steps that must not run twice.
pub fn lost_records_error(live_dir: &Path) -> Error {
    let run = run_name(live_dir);
    let error = Error::new(
        Code::Damaged,
        format!("the worker's records of {run} are missing"),
    )
    .with_detail("non-idempotent steps were assigned to the worker and may have started");
    suggest_abandoning_records(
        live_dir,
        error,
        &format!("touch {}", quoted_path(&abandoned_records_path(live_dir))),
    )
}

/// Whether the user has abandoned the records with the command that these errors suggest.
pub fn are_records_abandoned(live_dir: &Path) -> bool {
    abandoned_records_path(live_dir).exists()
}

/// Adds the `command` after which [`are_records_abandoned`] is true.
fn suggest_abandoning_records(live_dir: &Path, error: Error, command: &str) -> Error {
    error
        .at(live_dir.join(RECORDS_FILE).display().to_string())
        .with_detail("the records track which steps had started or just finished")
        .with_help(format!(
            "{command}    then dagmar resume {}",
            run_name(live_dir)
        ))
        .with_help(
            "unfinished steps then rerun, except non-idempotent steps, which fail with an unknown \
             outcome",
        )
}

fn quoted_path(path: &Path) -> String {
    shell_quote(&path.display().to_string())
}

fn abandoned_records_path(live_dir: &Path) -> PathBuf {
    live_dir.join(format!("{RECORDS_FILE}.damaged"))
}

/// Error for unreadable output of one attempt.
pub fn output_error(path: &Path, code: Code, error: &dyn std::fmt::Display) -> Error {
    let error = Error::new(code, "cannot read some step logs")
        .at(path.display().to_string())
        .with_detail(error.to_string())
        .with_detail(
            "the logs of other steps were printed to stdout; for step states, run dagmar show RUN",
        );
    match code {
        Code::Older => error.with_help("use the version that wrote it"),
        Code::Newer => error.with_help("use the version that wrote it, or a newer one"),
        _ => error,
    }
}

fn run_name(live_dir: &Path) -> String {
    live_dir
        .file_name()
        .unwrap_or_default()
        .to_string_lossy()
        .into_owned()
}
