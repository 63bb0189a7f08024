//! Marks a run as sent to a cluster, so that its steps do not also run here.
//!
//! The marker file contains `GENERATION CLUSTER` and is stored next to the run's archives. It is
//! obsolete once that generation or a later one has been downloaded.

use std::path::PathBuf;

use dagmar_history::Archive;
use dagmar_storage::files;
use dagmar_types::error::{Code, Error, shell_quote};
use dagmar_types::ids::RunId;

use super::Project;

/// Refuses a run that was sent to a cluster and has not been downloaded since.
pub fn check_not_sent(project: &Project, run: &RunId) -> Result<(), Error> {
    let Some(cluster) = cluster_of(project, run)? else {
        return Ok(());
    };
    let marker = shell_quote(&marker_path(project, run).to_string_lossy());
    Err(
        Error::new(Code::RunIdTaken, format!("{run} was sent to {cluster}"))
            .with_detail("continuing locally would repeat steps that ran on the cluster")
            .with_help(format!("dagmar show {run} --on {cluster}"))
            .with_help(format!(
                "dagmar import {run} --on {cluster}    downloads the run once it has finished"
            ))
            .with_help(format!(
                "rm {marker}    if the cluster lost the run and its steps are safe to repeat"
            )),
    )
}

/// The cluster that has a later generation of a run than this directory.
pub fn cluster_of(project: &Project, run: &RunId) -> Result<Option<String>, Error> {
    let marker = files::read_if_exists(&marker_path(project, run))?.unwrap_or_default();
    let marker = String::from_utf8_lossy(&marker);
    let Some((sent_generation, cluster)) = marker.split_once(' ') else {
        return Ok(None);
    };
    let local_generation =
        Archive::newest(&project.history(), run)?.map(|archive| archive.manifest.record.generation);
    let is_cluster_ahead = sent_generation
        .parse::<u32>()
        .is_ok_and(|sent| local_generation.is_none_or(|local| local < sent));
    Ok(is_cluster_ahead.then(|| cluster.to_owned()))
}

pub fn record(project: &Project, run: &RunId, generation: u32, cluster: &str) -> Result<(), Error> {
    // The cluster keeps the run through a power failure here, so the marker must survive it too.
    files::replace_durably(
        &marker_path(project, run),
        format!("{generation} {cluster}").as_bytes(),
    )
}

pub fn clear(project: &Project, run: &RunId) -> Result<(), Error> {
    files::remove_if_exists(&marker_path(project, run))
}

fn marker_path(project: &Project, run: &RunId) -> PathBuf {
    project.history().runs_dir().join(run.as_str()).join("sent")
}
