//! Finds the steps of an archived run whose definition or inputs differ in a submission.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use dagmar_common::data;
use dagmar_common::error::Error;
use dagmar_common::graph::{Graph, MapItems, Task};
use dagmar_common::ids::Digest;
use dagmar_common::json_list;
use dagmar_common::map_items::ItemsRequest;
use dagmar_common::record::Submission;
use dagmar_common::record::compare::wildcard_path;
use dagmar_common::time::WallTime;
use dagmar_common::value::Value;
use dagmar_coordinator_core::retry::{ExternalChanges, GraphChanges, ListEdit, OutputNames};
use dagmar_storage::code_snapshot::SnapshotTexts;
use dagmar_storage::{
    BlobSource, InputComparison, InputContext, InputFingerprints, StoredItems, UpstreamArtifacts,
};

use super::plan;
use crate::archive::Archive;
use crate::code_snapshots::SourceHistory;
use crate::images::ImageChanges;
use crate::steps::for_each_step;
use crate::{RunBackend, blobs};

/// How far the modification times of files can lag behind the clock, in microseconds.
const FILE_TIME_SLACK_MICROS: i64 = 10_000;

/// What invalidates a successful result.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum InvalidationScope {
    /// A change of the graph or of the parameters.
    Definitions,
    /// Also of the files, images, variables and secrets that the step uses.
    DefinitionsAndInputs,
    /// For a new run: also the loss of the result. A stub stands for the step that it replaces.
    NewRun,
}

/// `graphs` are those of the archive and of the submission.
pub(crate) fn find(
    backend: &impl RunBackend,
    archive: &Archive,
    submission: &Submission,
    graphs: [&Graph; 2],
    scope: InvalidationScope,
) -> Result<GraphChanges, Error> {
    let ([recorded, graph], record) = (graphs, &archive.manifest.record);
    let written = || written_values(archive);
    let parameters: [BTreeMap<_, _>; 2] = [&record.initial_parameters, &submission.parameters]
        .map(|values| values.iter().cloned().collect());
    let item_edit = |items: &MapItems| item_edit(items, &parameters, backend);
    let definitions = ExternalChanges {
        parameters: changed_parameters(&parameters),
        item_edit: &item_edit,
        reads_list: &|_, _| true,
        changed_files: &|_, _| Vec::new(),
        has_stand_ins: scope == InvalidationScope::NewRun,
        output_names: &written,
    };
    if scope == InvalidationScope::Definitions {
        return Ok(GraphChanges::between(recorded, graph, &definitions));
    }

    let tree = backend.working_tree();
    let values = submission.parameters.iter();
    let values = values.chain(&record.initial_parameters).chain(&record.final_parameters);
    let mut input_context =
        InputContext::new(&submission.context.pipeline_file, values).with_composite_bindings(graph);
    let images = match tree {
        Some(tree) => {
            input_context = input_context.with_environment(tree.environment(graph)?);
            ImageChanges::since(archive, tree.images(graph))?
        }
        None => ImageChanges::on_client(archive, &submission.context)?,
    };
    let old = SourceHistory::of(archive, backend)?;
    let snapshot = blobs::snapshot_fingerprints(submission.context.code_snapshot, backend)?;
    let root = tree.filter(|_| snapshot.is_none()).map(|tree| tree.root());
    let new = match (root, snapshot) {
        (Some(root), _) => {
            InputFingerprints::read(root, graph.tasks.iter(), &input_context, old.latest())
        }
        // A run on a cluster has recorded no environment to compare with.
        (None, snapshot) if archive.sources()?.is_empty() => snapshot.unwrap_or_default(),
        (None, snapshot) => snapshot.unwrap_or_default().with_environment(&input_context),
    };
    let input_context = if root.is_none() { input_context.with_snapshot() } else { input_context };
    let texts = SnapshotTexts::load(backend, submission.context.code_snapshot);
    let text = |path: &str, blob: Option<Digest>| match root {
        Some(root) => dagmar_storage::read_text_file(&root.join(path)),
        None => texts.read(blob?),
    };
    let compare = |old| InputComparison::new([old, &new], &input_context, &text);
    let comparisons: Vec<_> = old.versions().iter().map(compare).collect();

    // Files that steps wrote in place without storing them, and that have changed or are gone.
    let lost_files = root.map_or_else(Vec::new, |_| comparisons[0].lost_files(graph.tasks.iter()));
    let writers = writers(archive, &lost_files)?;
    let lost_results = if scope == InvalidationScope::NewRun {
        plan::tasks_with_lost_results(archive, backend, &|digests| {
            blobs::missing(backend, digests)
        })?
    } else {
        BTreeMap::new()
    };
    let artifacts = UpstreamArtifacts::for_retry(graph, root.is_none());
    let changed_inputs = |path: &str, task: &Task| {
        let is_artifact = |file: &str| artifacts.provides(file, path, task);
        let mut reasons =
            old.compare(path, |version| comparisons[version].changed_inputs(task, &is_artifact));
        reasons.extend(images.rerun_reason(path, task));
        for file in writers.get(path).into_iter().flatten() {
            if !reasons.iter().any(|reason| reason.ends_with(file)) {
                reasons.push(format!("output file {file}"));
            }
        }
        reasons.iter_mut().for_each(|input| input.push_str(" changed"));
        reasons.extend(lost_results.get(path).cloned());
        reasons
    };
    let reads_list = &|task: &Task, list: &str| comparisons[0].reads_list(task, list);
    let external = ExternalChanges { changed_files: &changed_inputs, reads_list, ..definitions };
    Ok(GraphChanges::between(recorded, graph, &external))
}

/// The parameters that differ between two runs. Where their data is stored does not count.
pub(super) fn changed_parameters(
    [old, new]: &[BTreeMap<Arc<str>, Value>; 2],
) -> BTreeSet<Arc<str>> {
    let differs =
        |name: &&Arc<str>| old.get(*name).map(data::identity) != new.get(*name).map(data::identity);
    old.keys().chain(new.keys()).filter(differs).cloned().collect()
}

/// Compares the items that a map has with the parameters of two runs. If they cannot be computed,
/// no item keeps its result.
fn item_edit(
    items: &MapItems,
    [old, new]: &[BTreeMap<Arc<str>, Value>; 2],
    blobs: &dyn BlobSource,
) -> Option<ListEdit> {
    let hashes = |values: &BTreeMap<Arc<str>, Value>| -> Option<Vec<Digest>> {
        let request = ItemsRequest::new(items, |name| values.get(name).cloned())?;
        let list = request.compute(&StoredItems(blobs)).ok()?;
        let items = json_list::items(&list).map(|it| data::identity(&Value::from_raw_json(it)));
        Some(items.map(|item| Digest::of(item.raw_json().as_bytes())).collect())
    };
    Some(ListEdit::between(&hashes(old)?, &hashes(new)?))
}

/// The tasks that were running at a time, by path.
pub fn running_at(archive: &Archive, time: WallTime) -> Result<Vec<String>, Error> {
    Ok(writers(archive, &[(String::new(), time)])?.into_keys().collect())
}

/// For each task, the files that were last modified while it ran. It is assumed to have written them.
fn writers<'f>(
    archive: &Archive,
    files: &'f [(String, WallTime)],
) -> Result<BTreeMap<String, BTreeSet<&'f str>>, Error> {
    let mut writers = BTreeMap::<_, BTreeSet<_>>::new();
    if files.is_empty() {
        return Ok(writers);
    }
    for_each_step(archive.entries(), |step| {
        for attempt in &step.attempts {
            let (start, end) =
                (attempt.started_at.0, attempt.started_at.0 + attempt.duration.0 as i64);
            let span = start - FILE_TIME_SLACK_MICROS..=end + FILE_TIME_SLACK_MICROS;
            for (file, _) in files.iter().filter(|(_, modified)| span.contains(&modified.0)) {
                writers.entry(wildcard_path(&step.path)).or_default().insert(file.as_str());
            }
        }
        Ok(())
    })?;
    Ok(writers)
}

fn written_values(archive: &Archive) -> OutputNames {
    let mut written = OutputNames::default();
    // The planner reads the same entries next, and reports any damage.
    let _ = for_each_step(archive.entries(), |step| {
        written.push(&step);
        Ok(())
    });
    written
}
