//! The lineage that outlives runs. Before a run is removed, the ids of the runs that it was built
//! from are copied to a small file. So a model can still be traced to, and invalidated with, its raw
//! data after the runs in between have expired. No parameter, result or output is kept.
//!
//! The files are immutable, and the lineage is their union. A name starts with the time at which the
//! last of the file's runs ended, so a search can skip the files that are too old to matter.

use dagmar_history::Archive;
use dagmar_history::store::{LineageFiles, RunHistory};
use dagmar_results::RegistryChange;
use dagmar_types::collections::SortedSet;
use dagmar_types::encoding;
use dagmar_types::envelope::{self, EnvelopeKind};
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::{Digest, RunId};
use dagmar_types::time::WallTime;

use super::provenance::Provenance;
use crate::RunBackend;

const FORMAT_VERSION: u16 = 3;
/// A file with fewer builds is merged with the next removal, so that the files stay few.
const BUILDS_PER_FILE: usize = 5_000;
const RUNS_PER_CHANGE: usize = 1_000;

/// Saves the lineage of runs. Call it before they are removed.
pub fn keep_lineage(backend: &impl RunBackend, runs: &SortedSet<RunId>) -> Result<(), Error> {
    let history = backend.history()?;
    let mut builds = Vec::new();
    for run in runs {
        match read_builds(&*history, run) {
            Ok(read) => builds.extend(read.into_iter().filter(is_worth_keeping)),
            // It must be possible to remove a run that cannot be read.
            Err(error) if !error.code.is_transient() => {
                tracing::debug!(%run, "cannot keep the lineage of the run: {error}");
            }
            Err(error) => return Err(error),
        }
        if builds.len() >= BUILDS_PER_FILE {
            append(backend.lineage_files(), std::mem::take(&mut builds))?;
        }
    }
    if builds.is_empty() {
        return Ok(());
    }
    append(backend.lineage_files(), builds)
}

/// Tells deployed pipelines which of their builds lose their results. Call it just before the runs
/// are removed: after an interruption, a repair is then refused needlessly rather than started in vain.
pub fn mark_in_pipelines(backend: &impl RunBackend, runs: &SortedSet<RunId>) -> Result<(), Error> {
    for (name, pipeline) in backend.deployed_pipelines()? {
        let builds = pipeline.builds_to_remove(&|build| runs.contains(&build.run));
        for chunk in builds.chunks(RUNS_PER_CHANGE) {
            backend.mark_removed(name.clone(), chunk.to_vec())?;
        }
    }
    Ok(())
}

/// Drops the invalidations and the stale marks of runs. Call it after they have been removed.
pub fn forget_marks(backend: &impl RunBackend, runs: &SortedSet<RunId>) -> Result<(), Error> {
    let registry = backend.registry()?;
    let is_marked = |run: &&RunId| registry.marked_builds(run).next().is_some();
    let marked = Vec::from_iter(runs.iter().filter(is_marked).cloned());
    for chunk in marked.chunks(RUNS_PER_CHANGE) {
        backend.change_registry(RegistryChange::Forget(chunk.to_vec()))?;
    }
    Ok(())
}

pub(super) fn read_builds(history: &dyn RunHistory, run: &RunId) -> Result<Vec<Provenance>, Error> {
    let archives = Archive::all_generations(history, run)?;
    archives
        .iter()
        .map(|archive| Provenance::read(archive.run_log()?))
        .collect()
}

/// A build that has used no other run needs no entry, because its users name it. The exception is
/// the build of a partition, since invalidating it must find that partition.
fn is_worth_keeping(provenance: &Provenance) -> bool {
    let build = &provenance.build;
    build.partitions.is_some()
        || provenance
            .sources
            .iter()
            .any(|source| source.run != build.id.run)
}

fn append(files: &dyn LineageFiles, mut builds: Vec<Provenance>) -> Result<(), Error> {
    let mut merged = None;
    // A file that cannot be read is left as it is.
    if let Some(newest) = names_since(files, WallTime(0))?.into_iter().next()
        && let Ok(earlier) = read(files, &newest)
        && earlier.len() < BUILDS_PER_FILE
    {
        builds.extend(earlier);
        merged = Some(newest);
    }

    let last_end = builds.iter().filter_map(|build| build.ended_at).max();
    let bytes = encode(&builds);
    let name = format!(
        "{:020}-{}",
        last_end.unwrap_or_default().0.max(0),
        Digest::of(&bytes)
    );
    files.write_lineage_file(&name, bytes)?;
    match merged {
        Some(name) => files.remove_lineage_file(&name),
        None => Ok(()),
    }
}

/// The files that may have runs which ended at or after a time, newest first.
pub(super) fn names_since(files: &dyn LineageFiles, since: WallTime) -> Result<Vec<String>, Error> {
    let last_end = |name: &str| name.split_once('-')?.0.parse().ok().map(WallTime);
    let mut names = files.lineage_file_names()?;
    names.retain(|name| last_end(name).is_some_and(|end| end >= since));
    names.sort_by(|a, b| b.cmp(a));
    Ok(names)
}

pub(super) fn read(files: &dyn LineageFiles, name: &str) -> Result<Vec<Provenance>, Error> {
    let Some(bytes) = files.read_lineage_file(name)? else {
        return Err(
            Error::new(Code::Busy, "runs were removed during the search").with_help("try again"),
        );
    };
    decode(&bytes, name)
}

fn encode(builds: &[Provenance]) -> Vec<u8> {
    envelope::seal_encoded(EnvelopeKind::RemovedBuilds, FORMAT_VERSION, &builds)
}

fn decode(bytes: &[u8], name: &str) -> Result<Vec<Provenance>, Error> {
    let damaged = |cause: String| {
        Error::new(
            Code::Damaged,
            format!("cannot read lineage/{name}: {cause}"),
        )
    };
    let body = envelope::open(EnvelopeKind::RemovedBuilds, FORMAT_VERSION, bytes)
        .map_err(|error| damaged(error.to_string()))?;
    encoding::decode(body).map_err(|error| damaged(error.to_string()))
}

#[cfg(test)]
mod tests {
    use dagmar_results::BuildSummary;
    use dagmar_types::context::RunContext;

    use super::super::provenance::{Source, SourceKind};
    use super::*;

    #[test]
    fn golden_removed_builds() {
        let reference = SourceKind::Reference {
            parameter: "model".to_owned(),
            uid: "1".to_owned(),
        };
        let kinds = [
            reference,
            SourceKind::Upstream,
            SourceKind::Parent,
            SourceKind::Child,
            SourceKind::Reuse,
        ];
        let sources = kinds.map(|kind| Source {
            kind,
            run: RunId::new("a"),
            generation: Some(1),
            used_at: WallTime(2),
        });
        let builds = vec![Provenance {
            build: BuildSummary::new(&RunId::new("b"), 0, &RunContext::default()),
            uid: "2".to_owned(),
            submitted_at: WallTime(1),
            ended_at: Some(WallTime(3)),
            sources: sources.to_vec(),
            unlisted_inputs: Vec::new(),
        }];
        let golden = dagmar_support::golden::frozen("removed-builds-v3.bin", &encode(&builds));
        assert_eq!(decode(&golden, ""), Ok(builds));
    }
}
