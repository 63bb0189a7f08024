//! Error messages for damaged or missing files of a local run.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use dagmar_common::envelope::EnvelopeError;
use dagmar_common::error::{Code, Error, shell_quote};
use dagmar_coordinator::raft::opening::OpenError;
use dagmar_coordinator::raft::store::StoreError;
use dagmar_runs::deletion_hint;
use dagmar_worker::records::{DamagedWatermark, FILE, watermark_path};

use super::live::LOG;

/// Error for a damaged log. `place` is the file in which the damage was found.
pub fn of_log(live_dir: &Path, place: &Path, why: impl Into<String>) -> Error {
    let run = name(live_dir);
    Error::new(Code::Damaged, format!("the log of {run} is damaged"))
        .at(place.display().to_string())
        .with_detail(why)
        .with_detail("none of it is used; other runs here are not affected")
        .with_help(format!(
            "restore {} from a backup, then dagmar resume {run}",
            live_dir.display()
        ))
        .with_help(deletion_hint(live_dir))
}

/// Error for a log that cannot be opened.
pub fn open_log_error(live_dir: &Path, error: &OpenError) -> Error {
    match error {
        OpenError::Store(error) => of_store(live_dir, error),
        OpenError::Snapshot { .. } => of_log(live_dir, &live_dir.join(LOG), error.to_string()),
        OpenError::Random(_) => Error::new(Code::Storage, error.to_string()),
    }
}

fn of_store(live_dir: &Path, error: &StoreError) -> Error {
    let run = name(live_dir);
    match error {
        StoreError::Corrupt { what, path, .. } => of_log(live_dir, path, what),
        StoreError::NoLog { path } => of_log(live_dir, path, "the log file is missing"),
        StoreError::Newer { what, path } => of_newer(&format!("the log of {run} was"), path, what),
        StoreError::Held { pid, .. } => {
            let who =
                pid.map_or_else(|| "another process".to_owned(), |pid| format!("process {pid}"));
            Error::new(Code::StillRunning, format!("{who} has the log of {run} open"))
                .with_help("try again in a moment")
        }
        StoreError::Io { what, path, source } => Error::storage(what, path, source),
        StoreError::Exists { .. } | StoreError::Poisoned { .. } | StoreError::NotHeld { .. } => {
            Error::new(Code::Internal, error.to_string())
        }
    }
}

/// Error for a damaged store directory, if nothing else is known of the run.
pub fn store_directory_error(directory: &Path, why: impl Into<String>) -> Error {
    of_log(directory.parent().unwrap_or(directory), directory, why)
}

/// Error for damaged worker records. The run can continue from the log alone.
pub fn of_records(live_dir: &Path, error: &std::io::Error) -> Error {
    let (run, path) = (name(live_dir), live_dir.join(FILE));
    if error.kind() != ErrorKind::InvalidData {
        return Error::storage("read", &path, error);
    }
    if error.get_ref().is_some_and(|cause| cause.is::<DamagedWatermark>()) {
        return of_note(live_dir);
    }
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref::<EnvelopeError>());
    if let Some(newer @ EnvelopeError::Newer { .. }) = cause {
        return of_newer(&format!("the worker's records of {run} were"), &path, newer);
    }
    let why = cause.map_or_else(|| error.to_string(), |cause| format!("a record {cause}"));
    let error = Error::new(Code::Damaged, format!("the worker's records of {run} are damaged"));
    let given_up = given_up(live_dir);
    let going_on = format!("mv {} {}", path_word(&path), path_word(&given_up));
    suggest_abandoning_records(live_dir, error.with_detail(why), &going_on)
}

/// Error for a damaged length file next to the records; the records themselves are intact.
fn of_note(live_dir: &Path) -> Error {
    let (run, note) = (name(live_dir), watermark_path(&live_dir.join(FILE)));
    Error::new(Code::Damaged, format!("a note on the worker's records of {run} is damaged"))
        .at(note.display().to_string())
        .with_detail("the note holds the length of the records; the records themselves are intact")
        .with_help(format!("rm {}    then dagmar resume {run}", path_word(&note)))
}

/// Error for missing records, when the log shows leases of steps that must not run twice.
pub fn lost_records_error(live_dir: &Path) -> Error {
    let run = name(live_dir);
    let error = Error::new(Code::Damaged, format!("the worker's records of {run} are gone"))
        .with_detail("steps that must not run twice were leased to it, and may have started");
    suggest_abandoning_records(
        live_dir,
        error,
        &format!("touch {}", path_word(&given_up(live_dir))),
    )
}

/// Whether the user has abandoned the records with the command that these errors suggest.
pub fn is_given_up(live_dir: &Path) -> bool {
    given_up(live_dir).exists()
}

/// Adds the command `going_on`, after which [`is_given_up`] is true.
fn suggest_abandoning_records(live_dir: &Path, error: Error, going_on: &str) -> Error {
    error
        .at(live_dir.join(FILE).display().to_string())
        .with_detail("they show which steps had started, and which had just ended")
        .with_help(format!("{going_on}    then dagmar resume {}", name(live_dir)))
        .with_help(
            "steps then run again, except those that must not run twice: these fail as unknown",
        )
}

fn path_word(path: &Path) -> String {
    shell_quote(&path.display().to_string())
}

fn given_up(live_dir: &Path) -> PathBuf {
    live_dir.join(format!("{FILE}.damaged"))
}

fn of_newer(what: &str, path: &Path, why: &dyn std::fmt::Display) -> Error {
    Error::new(Code::Newer, format!("{what} written by a newer dagmar"))
        .at(path.display().to_string())
        .with_detail(why.to_string())
        .with_help("use the version that wrote it, or a newer one")
}

/// Error for unreadable output of one attempt.
pub fn of_output(place: &Path, code: Code, error: &dyn std::fmt::Display) -> Error {
    let error = Error::new(code, "some output cannot be read")
        .at(place.display().to_string())
        .with_detail(error.to_string())
        .with_detail(
            "the output of other steps is on stdout; the state of each step: dagmar show RUN",
        );
    match code {
        Code::Newer => error.with_help("use the version that wrote it, or a newer one"),
        _ => error,
    }
}

fn name(live_dir: &Path) -> String {
    debug_assert!(!live_dir.ends_with(LOG), "the directory of a run, not of its store");
    live_dir.file_name().unwrap_or_default().to_string_lossy().into_owned()
}
