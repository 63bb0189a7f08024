//! Marks a run as sent to a cluster, so that its steps do not also run here.
//!
//! The marker file contains `GENERATION CLUSTER` and is stored next to the run's archives. It is
//! obsolete once that generation or a later one has been downloaded.

use std::fs;
use std::path::PathBuf;

use dagmar_common::error::{Code, Error, shell_quote};
use dagmar_common::ids::RunId;
use dagmar_runs::archive::Archive;
use dagmar_storage::files;

use super::Project;

/// Refuses a run that was sent to a cluster and has not been downloaded since.
pub fn check_is_here(project: &Project, run: &RunId) -> Result<(), Error> {
    let Some(on) = cluster_of(project, run)? else { return Ok(()) };
    let note = shell_quote(&path(project, run).to_string_lossy());
    Err(Error::new(Code::RunIdTaken, format!("{run} was sent to {on}"))
        .with_detail("steps that have run there would run a second time")
        .with_help(format!("dagmar show {run} --on {on}"))
        .with_help(format!(
            "dagmar import {run} --on {on}    brings the run back when it has ended"
        ))
        .with_help(format!("rm {note}    if the run is lost there, and its steps may run again")))
}

/// The cluster that has a later generation of a run than this directory.
pub fn cluster_of(project: &Project, run: &RunId) -> Result<Option<String>, Error> {
    let note = files::read_if_exists(&path(project, run))?.unwrap_or_default();
    let note = String::from_utf8_lossy(&note);
    let Some((sent, on)) = note.split_once(' ') else { return Ok(None) };
    let here = Archive::newest(&project.history(), run)?.map(|it| it.manifest.record.generation);
    Ok((here < sent.parse().ok()).then(|| on.to_owned()))
}

pub fn note(project: &Project, run: &RunId, generation: u32, on: &str) -> Result<(), Error> {
    files::replace(&path(project, run), format!("{generation} {on}").as_bytes())
}

pub fn forget(project: &Project, run: &RunId) -> Result<(), Error> {
    let path = path(project, run);
    fs::remove_file(&path).map_err(|error| Error::storage("remove", &path, &error))
}

fn path(project: &Project, run: &RunId) -> PathBuf {
    project.history().runs().join(run.as_str()).join("sent")
}
