//! The files that steps read, as far as they can be inferred, and how they differ between runs.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use dagmar_api::RunLog;
use dagmar_common::error::Error;
use dagmar_common::graph::{Graph, NodeKind, Task};
use dagmar_common::ids::Digest;
use dagmar_common::record::compare::{ComparedRun, Difference, PARAMETER};
use dagmar_common::record::{NodeRecord, RunRecord};
use dagmar_storage::{
    CodeManifest, InputChange, InputComparison, InputContext, InputFingerprints, writes,
};

use crate::archive::Archive;
use crate::{Backend, BlobSource, History, blobs};

/// Larger blobs are compared by hash only, so that they are never read into memory.
const TEXT_BYTES_MAX: u64 = 1 << 20;

/// The places where the input files of runs are found.
pub struct InputFiles<'a> {
    pub blobs: &'a dyn BlobSource,
    pub history: History,
    /// The directory in which steps without a code snapshot run; None on a cluster.
    pub working_tree: Option<&'a Path>,
}

impl<'a> InputFiles<'a> {
    pub fn of_backend(backend: &'a impl Backend) -> Result<Self, Error> {
        let (history, working_tree) =
            (backend.history()?, backend.working_tree().map(|tree| tree.root()));
        Ok(InputFiles { blobs: backend, history, working_tree })
    }

    /// The files that steps of a run read and that have changed since it ended, by path. They are
    /// compared with `snapshot`, or without one with the working tree.
    pub fn changed_since(
        &self,
        run_log: RunLog,
        snapshot: Option<Digest>,
    ) -> Result<Vec<Difference>, Error> {
        let (graph, record) = (run_log.decode_graph()?, run_log.record);
        let (then, given) = (self.of(&record, None)?, given(&[&record], &graph));
        let now = match (snapshot, self.working_tree) {
            _ if then.is_empty() => return Ok(Vec::new()),
            (Some(snapshot), _) => {
                InputFingerprints::of(&CodeManifest::decode(&self.blobs.read_blob(snapshot)?)?)
            }
            (None, Some(root)) => InputFingerprints::read(root, graph.tasks.iter(), &given, &then),
            (None, None) => return Ok(Vec::new()),
        };
        let changes = self.compare([&then, &now], given, snapshot.is_some(), |comparison| {
            let all = graph.tasks.iter().flat_map(|task| comparison.changes(task));
            let all = all.filter_map(|change| Some((change.path.clone()?, change)));
            all.collect::<BTreeMap<String, InputChange>>()
        });
        Ok(changes.values().map(|change| self.describe(change)).collect())
    }

    /// Adds the inputs of `step` that differ between two runs, in causal order, and moves the
    /// parameters that the step does not use to the end.
    pub(crate) fn add_causes(
        &self,
        sides: [&ComparedRun; 2],
        step: &str,
        causes: &mut Vec<Difference>,
    ) -> Result<(), Error> {
        let [Some(_), Some(task)] = sides.map(|side| task_at(&side.graph, step)) else {
            return Ok(());
        };
        let of = |side: &ComparedRun| self.of(&side.record, side.steps.get(step));
        let [left, right] = [of(sides[0])?, of(sides[1])?];
        let (graph, records) = (&sides[1].graph, sides.map(|side| &side.record));
        let has_snapshot = records[1].context.code_snapshot.is_some();
        self.compare([&left, &right], given(&records, graph), has_snapshot, |comparison| {
            let mut changes = Vec::new();
            if !left.is_empty() && !right.is_empty() {
                trace(comparison, graph, task, &mut BTreeSet::new(), &mut changes);
            }
            causes.extend(changes.iter().map(|change| self.describe(change)));
            causes.sort_by_cached_key(|cause| {
                cause.what.strip_prefix(PARAMETER).is_some_and(|name| !comparison.names(task, name))
            });
        });
        Ok(())
    }

    /// The files that a step could read; without a step, those of the last generation.
    fn of(
        &self,
        record: &RunRecord,
        step: Option<&NodeRecord>,
    ) -> Result<InputFingerprints, Error> {
        let own = step.and_then(|step| step.code_snapshot(&record.context, None));
        let snapshot = own.or(record.context.code_snapshot);
        // A run may have been imported without its snapshot.
        let project = blobs::project(snapshot, &|blob| self.blobs.read_blob(blob));
        let mut sources = project.ok().flatten().unwrap_or_default();
        if self.working_tree.is_none() {
            return Ok(sources);
        }
        let started = step.and_then(|step| step.attempts.last()).map(|last| last.began);
        let ran_step = |it: &&Archive| started.is_none_or(|at| it.manifest.record.submitted <= at);
        let archives = Archive::all(&self.history, &record.run_id)?;
        if let Some(archive) = archives.iter().find(ran_step).or(archives.first()) {
            sources.after(archive.sources()?);
        }
        Ok(sources)
    }

    fn compare<T>(
        &self,
        sources: [&InputFingerprints; 2],
        given: InputContext,
        has_snapshot: bool,
        query: impl FnOnce(&InputComparison<'_>) -> T,
    ) -> T {
        let given = if has_snapshot { given.with_copies() } else { given };
        let text = |path: &str, blob: Option<Digest>| {
            if has_snapshot {
                self.text(blob?)
            } else {
                dagmar_storage::text_of(&self.working_tree?.join(path))
            }
        };
        query(&InputComparison::new(sources, &given, &text))
    }

    fn text(&self, blob: Digest) -> Option<String> {
        self.blobs.blob_sizes(&[blob]).ok()?.pop().filter(|(_, size)| *size <= TEXT_BYTES_MAX)?;
        dagmar_storage::text(self.blobs.read_blob(blob).ok()?)
    }

    /// Names the first line that differs, if both versions of the file are stored.
    fn describe(&self, change: &InputChange) -> Difference {
        let texts = change.blobs().map(|blob| blob.and_then(|blob| self.text(blob)));
        if let [Some(left), Some(right)] = &texts {
            let pairs = left.lines().chain([""]).zip(right.lines().chain([""]));
            if let Some((number, lines)) = (1..).zip(pairs).find(|(_, (a, b))| a != b) {
                let texts = [lines.0, lines.1].map(|line| Some(line.to_owned()));
                return Difference { what: format!("{}, line {number}", change.what), texts };
            }
        }
        Difference { what: change.what.clone(), texts: change.texts() }
    }
}

/// The task of the step at a dot path.
pub fn task_at<'g>(graph: &'g Graph, path: &str) -> Option<&'g Task> {
    let last = graph.way_to(path)?.pop()?;
    match graph.section(last.section).kind(last.node) {
        NodeKind::Task(task) => Some(graph.task(task)),
        _ => None,
    }
}

fn given(records: &[&RunRecord], graph: &Graph) -> InputContext {
    let values = |it: &&RunRecord| [&it.parameters_at_start, &it.parameters_at_end].map(Vec::clone);
    let values: Vec<_> = records.iter().flat_map(values).flatten().collect();
    let pipeline = records.first().map_or("", |record| &record.context.pipeline_file);
    InputContext::new(pipeline, &values).through(graph)
}

/// Adds the changed inputs of a task, after those of the tasks that wrote them.
fn trace<'g>(
    comparison: &InputComparison<'_>,
    graph: &'g Graph,
    task: &'g Task,
    visited: &mut BTreeSet<&'g Task>,
    changes: &mut Vec<InputChange>,
) {
    if !visited.insert(task) {
        return;
    }
    let own = comparison.changes(task);
    for writer in &graph.tasks {
        if own.iter().filter_map(|change| change.path.as_deref()).any(|path| writes(writer, path)) {
            trace(comparison, graph, writer, visited, changes);
        }
    }
    let new: Vec<InputChange> =
        own.into_iter().filter(|change| !changes.contains(change)).collect();
    changes.extend(new);
}
