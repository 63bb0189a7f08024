//! The files that steps read, as far as they can be inferred, and how they differ between runs.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use dagmar_api::RunLog;
use dagmar_common::error::Error;
use dagmar_common::graph::{Graph, NodeKind, Task};
use dagmar_common::ids::Digest;
use dagmar_common::record::compare::{ComparedRun, Difference, PARAMETER_PREFIX};
use dagmar_common::record::{NodeRecord, RunRecord};
use dagmar_storage::code_snapshot::{self, SnapshotTexts};
use dagmar_storage::{
    BlobSource, InputChange, InputComparison, InputContext, InputFingerprints, writes_file,
};

use crate::archive::Archive;
use crate::{RunBackend, RunHistory, blobs, code_snapshots};

/// The locations where the input files of runs are found.
pub struct InputFiles<'a> {
    pub blobs: &'a dyn BlobSource,
    pub history: RunHistory,
    /// The directory in which steps without a code snapshot run; None on a cluster.
    pub working_tree: Option<&'a Path>,
}

impl<'a> InputFiles<'a> {
    pub fn of_backend(backend: &'a impl RunBackend) -> Result<Self, Error> {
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
        let (old, input_context) =
            (self.fingerprints(&record, None)?, input_context(&[&record], &graph));
        let new = match (snapshot, self.working_tree) {
            _ if old.is_empty() => return Ok(Vec::new()),
            (Some(snapshot), _) => {
                InputFingerprints::of_snapshot(&code_snapshot::load(self.blobs, snapshot)?)
            }
            (None, Some(root)) => {
                InputFingerprints::read(root, graph.tasks.iter(), &input_context, &old)
            }
            (None, None) => return Ok(Vec::new()),
        };
        let snapshots = code_snapshots::all_snapshots(&record.context).into_iter().chain(snapshot);
        let texts = SnapshotTexts::load(self.blobs, snapshots);
        let changes =
            self.compare([&old, &new], input_context, snapshot.map(|_| &texts), |comparison| {
                let changed = graph.tasks.iter().flat_map(|task| comparison.changes(task));
                let changed = changed.filter_map(|change| Some((change.path.clone()?, change)));
                changed.collect::<BTreeMap<String, InputChange>>()
            });
        Ok(changes.values().map(|change| describe(change, &texts)).collect())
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
        let fingerprints_of =
            |side: &ComparedRun| self.fingerprints(&side.record, side.steps.get(step));
        let [left, right] = [fingerprints_of(sides[0])?, fingerprints_of(sides[1])?];
        let (graph, records) = (&sides[1].graph, sides.map(|side| &side.record));
        let snapshots = records.iter().flat_map(|it| code_snapshots::all_snapshots(&it.context));
        let texts = SnapshotTexts::load(self.blobs, snapshots);
        let snapshot = records[1].context.code_snapshot.map(|_| &texts);
        self.compare([&left, &right], input_context(&records, graph), snapshot, |comparison| {
            let mut changes = Vec::new();
            if !left.is_empty() && !right.is_empty() {
                trace_changes(comparison, graph, task, &mut BTreeSet::new(), &mut changes);
            }
            causes.extend(changes.iter().map(|change| describe(change, &texts)));
            causes.sort_by_cached_key(|cause| {
                cause
                    .name
                    .strip_prefix(PARAMETER_PREFIX)
                    .is_some_and(|name| !comparison.mentions(task, name))
            });
        });
        Ok(())
    }

    /// The files that a step could read; without a step, those of the last generation.
    fn fingerprints(
        &self,
        record: &RunRecord,
        step: Option<&NodeRecord>,
    ) -> Result<InputFingerprints, Error> {
        let step_snapshot = step.and_then(|step| step.code_snapshot(&record.context, None));
        let snapshot = step_snapshot.or(record.context.code_snapshot);
        // A run may have been imported without its snapshot.
        let from_snapshot = blobs::snapshot_fingerprints(snapshot, self.blobs);
        let mut sources = from_snapshot.ok().flatten().unwrap_or_default();
        if self.working_tree.is_none() {
            return Ok(sources);
        }
        let started = step.and_then(|step| step.attempts.last()).map(|last| last.started_at);
        let ran_step = |archive: &&Archive| {
            started.is_none_or(|at| archive.manifest.record.submitted_at <= at)
        };
        let archives = Archive::all_generations(&self.history, &record.run_id)?;
        if let Some(archive) = archives.iter().find(ran_step).or(archives.first()) {
            sources.merge_earlier(archive.sources()?);
        }
        Ok(sources)
    }

    fn compare<T>(
        &self,
        sources: [&InputFingerprints; 2],
        input_context: InputContext,
        snapshot: Option<&SnapshotTexts<'_>>,
        query: impl FnOnce(&InputComparison<'_>) -> T,
    ) -> T {
        let input_context =
            if snapshot.is_some() { input_context.with_snapshot() } else { input_context };
        let text = |path: &str, blob: Option<Digest>| match snapshot {
            Some(texts) => texts.read(blob?),
            None => dagmar_storage::read_text_file(&self.working_tree?.join(path)),
        };
        query(&InputComparison::new(sources, &input_context, &text))
    }
}

/// Names the first line that differs, if both versions of the file are stored.
fn describe(change: &InputChange, texts: &SnapshotTexts<'_>) -> Difference {
    let texts = change.blobs().map(|blob| blob.and_then(|blob| texts.read(blob)));
    if let [Some(left), Some(right)] = &texts {
        let pairs = left.lines().chain([""]).zip(right.lines().chain([""]));
        if let Some((number, lines)) = (1..).zip(pairs).find(|(_, (a, b))| a != b) {
            let values = [lines.0, lines.1].map(|line| Some(line.to_owned()));
            return Difference { name: format!("{}, line {number}", change.subject), values };
        }
    }
    Difference { name: change.subject.clone(), values: change.describe_sides() }
}

/// The task of the step at a dot path.
pub fn task_at<'g>(graph: &'g Graph, path: &str) -> Option<&'g Task> {
    let last = graph.resolve_path(path)?.pop()?;
    match graph.section(last.section).kind(last.node) {
        NodeKind::Task(task) => Some(graph.task(task)),
        _ => None,
    }
}

fn input_context(records: &[&RunRecord], graph: &Graph) -> InputContext {
    let values = |record: &&RunRecord| {
        [&record.initial_parameters, &record.final_parameters].map(Vec::clone)
    };
    let values: Vec<_> = records.iter().flat_map(values).flatten().collect();
    let pipeline = records.first().map_or("", |record| &record.context.pipeline_file);
    InputContext::new(pipeline, &values).with_composite_bindings(graph)
}

/// Adds the changed inputs of a task, after those of the tasks that wrote them.
fn trace_changes<'g>(
    comparison: &InputComparison<'_>,
    graph: &'g Graph,
    task: &'g Task,
    visited: &mut BTreeSet<&'g Task>,
    changes: &mut Vec<InputChange>,
) {
    if !visited.insert(task) {
        return;
    }
    let direct = comparison.changes(task);
    for writer in &graph.tasks {
        if direct
            .iter()
            .filter_map(|change| change.path.as_deref())
            .any(|path| writes_file(writer, path))
        {
            trace_changes(comparison, graph, writer, visited, changes);
        }
    }
    let new: Vec<InputChange> =
        direct.into_iter().filter(|change| !changes.contains(change)).collect();
    changes.extend(new);
}
