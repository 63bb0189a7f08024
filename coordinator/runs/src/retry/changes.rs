//! Finds the steps of an archived run whose definition or inputs differ in a submission.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use dagmar_common::error::Error;
use dagmar_common::graph::{Graph, Task};
use dagmar_common::ids::Digest;
use dagmar_common::record::Submission;
use dagmar_common::record::compare::general;
use dagmar_common::time::WallTime;
use dagmar_common::value::Value;
use dagmar_coordinator_core::retry::{Changes, ExternalChanges, ListEdit, Written};
use dagmar_storage::{InputComparison, InputContext, InputFingerprints, UpstreamArtifacts};

use super::plan;
use crate::archive::Archive;
use crate::images::ImageChanges;
use crate::snapshots::SourceHistory;
use crate::steps::each_step;
use crate::{Backend, blobs};

/// How far the modification times of files can lag behind the clock, in microseconds.
const FILE_TIME_SLACK: i64 = 10_000;

/// What invalidates a successful result.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scope {
    /// A change of the graph or of the parameters.
    Definitions,
    /// Also of the files, images, variables and secrets that the step uses.
    DefinitionsAndInputs,
    /// For a new run: also the loss of the result. A stub stands for the step that it replaces.
    NewRun,
}

/// `graphs` are those of the archive and of the submission.
pub(crate) fn find(
    backend: &impl Backend,
    archive: &Archive,
    submission: &Submission,
    graphs: [&Graph; 2],
    scope: Scope,
) -> Result<Changes, Error> {
    let ([recorded, graph], record) = (graphs, &archive.manifest.record);
    let written = || written_values(archive);
    let definitions = ExternalChanges {
        given: changed_parameters([&record.parameters_at_start, &submission.parameters]),
        reads_list: &|_, _| true,
        files: &|_, _| Vec::new(),
        has_stand_ins: scope == Scope::NewRun,
        written: &written,
    };
    if scope == Scope::Definitions {
        return Ok(Changes::between(recorded, graph, &definitions));
    }

    let tree = backend.working_tree();
    let values = submission.parameters.iter();
    let values = values.chain(&record.parameters_at_start).chain(&record.parameters_at_end);
    let mut given = InputContext::new(&submission.context.pipeline_file, values).through(graph);
    let images = match tree {
        Some(tree) => {
            given = given.beside(tree.environment(graph)?);
            ImageChanges::since(archive, tree.images(graph))?
        }
        None => ImageChanges::on_client(archive, &submission.context)?,
    };
    let then = SourceHistory::of(archive, backend)?;
    let snapshot =
        blobs::project(submission.context.code_snapshot, &|blob| backend.read_blob(blob))?;
    let root = tree.filter(|_| snapshot.is_none()).map(|tree| tree.root());
    let now = match (root, snapshot) {
        (Some(root), _) => InputFingerprints::read(root, graph.tasks.iter(), &given, then.latest()),
        // A run on a cluster has recorded no environment to compare with.
        (None, snapshot) if archive.sources()?.is_empty() => snapshot.unwrap_or_default(),
        (None, snapshot) => snapshot.unwrap_or_default().with_facts(&given),
    };
    let given = if root.is_none() { given.with_copies() } else { given };
    let text = |path: &str, blob: Option<Digest>| match root {
        Some(root) => dagmar_storage::text_of(&root.join(path)),
        None => dagmar_storage::text(backend.read_blob(blob?).ok()?),
    };
    let compare = |then| InputComparison::new([then, &now], &given, &text);
    let comparisons: Vec<_> = then.versions().iter().map(compare).collect();

    // Files that steps wrote in place without storing them, and that have changed or are gone.
    let lost_files = root.map_or_else(Vec::new, |_| comparisons[0].lost(graph.tasks.iter()));
    let writers = writers(archive, &lost_files)?;
    let lost_results = if scope == Scope::NewRun {
        plan::tasks_with_lost_results(archive, |blobs| plan::missing_blobs(backend, blobs))?
    } else {
        BTreeMap::new()
    };
    let artifacts = UpstreamArtifacts::kept(graph, root.is_none());
    let changed_inputs = |path: &str, task: &Task| {
        let is_artifact = |file: &str| artifacts.reaches(file, path, task);
        let mut reasons = then.compare(path, |at| comparisons[at].differing(task, &is_artifact));
        reasons.extend(images.of_task(path, task));
        for file in writers.get(path).into_iter().flatten() {
            if !reasons.iter().any(|reason| reason.ends_with(file)) {
                reasons.push(format!("file {file}, which it wrote"));
            }
        }
        reasons.extend(lost_results.get(path).cloned());
        reasons
    };
    let reads_list = &|task: &Task, list: &str| comparisons[0].reads_list(task, list);
    let external = ExternalChanges { files: &changed_inputs, reads_list, ..definitions };
    Ok(Changes::between(recorded, graph, &external))
}

/// The parameters that differ between two runs, with the edits of those that are lists.
fn changed_parameters(sides: [&[(Arc<str>, Value)]; 2]) -> BTreeMap<Arc<str>, Option<ListEdit>> {
    let [then, now] = sides.map(|all| all.iter().cloned().collect::<BTreeMap<_, _>>());
    let items = |list: &Value| -> Option<Vec<String>> {
        Some(list.to_json().as_array()?.iter().map(ToString::to_string).collect())
    };
    let edit =
        |name: &str| Some(ListEdit::between(&items(then.get(name)?)?, &items(now.get(name)?)?));
    let names: BTreeSet<&Arc<str>> = then.keys().chain(now.keys()).collect();
    let names = names.into_iter().filter(|name| then.get(*name) != now.get(*name));
    names.map(|name| (name.clone(), edit(name))).collect()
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
    each_step(archive.entries(), |step| {
        for attempt in &step.attempts {
            let (start, end) = (attempt.began.0, attempt.began.0 + attempt.took.0 as i64);
            let span = start - FILE_TIME_SLACK..=end + FILE_TIME_SLACK;
            for (file, _) in files.iter().filter(|(_, modified)| span.contains(&modified.0)) {
                writers.entry(general(&step.path)).or_default().insert(file.as_str());
            }
        }
        Ok(())
    })?;
    Ok(writers)
}

fn written_values(archive: &Archive) -> Written {
    let mut written = Written::default();
    // The planner reads the same entries next, and reports any damage.
    let _ = each_step(archive.entries(), |step| {
        written.push(&step);
        Ok(())
    });
    written
}
