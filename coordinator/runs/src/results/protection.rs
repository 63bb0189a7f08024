//! Protects runs from removal while other runs may need their results.
//!
//! Retention and the removal of old runs skip every protected run. `dagmar rm RUN` refuses a run to
//! which an alias or a live run refers. It does remove the latest success of a pipeline, since a
//! user must be able to erase any run.

use std::sync::Arc;

use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::RunId;

use super::future_references;
use crate::{RunBackend, references};

/// The reason why a run must be kept.
pub enum Protection {
    Alias(String),
    /// This live run refers to one of its results.
    LiveRun(RunId),
    LatestSuccess,
    /// A partition of this deployed pipeline will refer to it.
    FuturePartition(Arc<str>),
}

impl Protection {
    pub(crate) fn reason(&self) -> String {
        match self {
            Protection::Alias(name) => format!("the alias {name} points to it"),
            Protection::LiveRun(user) => format!("the live run {user} refers to it"),
            Protection::LatestSuccess => "it is the latest success of its pipeline".to_owned(),
            Protection::FuturePartition(name) => {
                format!("{name} needs it for a partition that is still to be built")
            }
        }
    }
}

/// Takes the protected runs out of a selection, and returns them.
pub fn spare(
    backend: &impl RunBackend,
    selected: &mut SortedSet<RunId>,
) -> Result<SortedMap<RunId, Protection>, Error> {
    // The latest successes come first. A run that stops being one meanwhile may just have been
    // referred to by a new live run, which `runs_in_use` then finds.
    let latest = latest_successes(backend, selected)?;
    let mut protected = runs_in_use(backend)?;
    for run in latest {
        protected.entry(run).or_insert(Protection::LatestSuccess);
    }
    // The backfills come first, so that a target which is closed meanwhile is not overlooked.
    let backfills = backend.backfills()?;
    let pipelines = backend.deployed_pipelines()?;
    for (run, pipeline) in future_references::needed_runs(&pipelines, &backfills, selected)? {
        protected
            .entry(run)
            .or_insert(Protection::FuturePartition(pipeline));
    }
    protected.retain(|run, _| selected.remove(run));
    Ok(protected)
}

/// Like [`spare`], but only for the runs to which an alias or a live run refers.
pub(crate) fn spare_used(
    backend: &impl RunBackend,
    selected: &mut SortedSet<RunId>,
) -> Result<SortedMap<RunId, Protection>, Error> {
    let mut used = runs_in_use(backend)?;
    used.retain(|run, _| selected.remove(run));
    Ok(used)
}

/// Fails if an alias or a live run refers to one of the runs.
pub(crate) fn check_unused(
    backend: &impl RunBackend,
    runs: &SortedSet<RunId>,
) -> Result<(), Error> {
    for (run, protection) in runs_in_use(backend)? {
        if !runs.contains(&run) {
            continue;
        }
        let help = match &protection {
            Protection::Alias(name) => format!("dagmar catalog alias {name} --delete"),
            Protection::LiveRun(user) => format!("dagmar wait {user}    or cancel that run"),
            Protection::LatestSuccess | Protection::FuturePartition(_) => continue,
        };
        let message = format!("cannot remove {run}: {}", protection.reason());
        return Err(Error::new(Code::Usage, message).with_help(help));
    }
    Ok(())
}

/// Warns about each run that holds a watermark: the result from which the next run of the same
/// pipeline would continue.
pub(crate) fn watermark_warnings(
    backend: &impl RunBackend,
    runs: &SortedSet<RunId>,
) -> Vec<String> {
    let mut warnings = Vec::new();
    // Errors are ignored, since it must be possible to remove a run that cannot be read.
    for run in latest_successes(backend, runs).unwrap_or_default() {
        if runs.contains(&run)
            && let Ok(Some(archive)) = backend.archive_if_ended(&run)
        {
            let context = &archive.manifest.record.context;
            let mut all = context.references.iter();
            if all.any(|reference| references::is_watermark(context, reference)) {
                warnings.push(format!(
                    "the next run of {} needs the result of {run}, and will repeat older work or fail without it; see `dagmar help references`",
                    context.pipeline()
                ));
            }
        }
    }
    warnings
}

fn runs_in_use(backend: &impl RunBackend) -> Result<SortedMap<RunId, Protection>, Error> {
    let mut used = SortedMap::new();
    for (target, live_run) in backend.live_references()? {
        used.insert(target, Protection::LiveRun(live_run));
    }
    for (name, target) in backend.registry()?.aliases() {
        used.insert(target.build.run.clone(), Protection::Alias(name.to_owned()));
    }
    Ok(used)
}

/// The latest successes of the pipelines to which these runs belong.
fn latest_successes(
    backend: &impl RunBackend,
    runs: &SortedSet<RunId>,
) -> Result<Vec<RunId>, Error> {
    let index = backend.history()?.indexed()?.index;
    let mut pipelines = SortedSet::new();
    for run in runs {
        pipelines.extend(index.get(run)?.map(|summary| summary.pipeline));
    }
    // Runs that have just ended are not in the index yet.
    for run in backend.live_outlines()? {
        if runs.contains(&run.run_id) {
            pipelines.insert(run.pipeline);
        }
    }

    let mut latest = Vec::new();
    for pipeline in &pipelines {
        match references::latest_success(backend, pipeline) {
            Ok(run) => latest.extend(run),
            // A damaged run has no usable result, and must not block all removals.
            Err(error) if error.code == Code::Damaged => {}
            Err(error) => return Err(error),
        }
    }
    Ok(latest)
}
