//! The container images in which the steps of a run ran.

use std::collections::{BTreeMap, BTreeSet};

use dagmar_api::{RunLog, RunLogEntries};
use dagmar_common::code_identity::{self, PINNED_IMAGE_VARIABLE};
use dagmar_common::context::RunContext;
use dagmar_common::error::Error;
use dagmar_common::graph::{Graph, Task};
use dagmar_common::output::OutputKind;
use dagmar_common::record::compare::wildcard_path;
use dagmar_common::record::{NodeRecord, NodeStatus};

use crate::archive::Archive;
use crate::inputs::task_at;
use crate::steps::for_each_step;

/// The digests of the images that one machine has.
pub type ImagesByName = BTreeMap<String, Vec<String>>;

/// Compares the images of an ended run with those that their names refer to now.
pub(crate) struct ImageChanges {
    /// The digests with which steps have succeeded, by task.
    recorded: BTreeMap<String, BTreeSet<String>>,
    current: ImagesByName,
}

impl ImageChanges {
    pub(crate) fn since(archive: &Archive, current: ImagesByName) -> Result<Self, Error> {
        let mut recorded = BTreeMap::<_, BTreeSet<_>>::new();
        if !current.is_empty() {
            for_each_image(archive.entries(), |step, digest| {
                if step.status == NodeStatus::Succeeded {
                    recorded.entry(wildcard_path(&step.path)).or_default().insert(digest);
                }
            })?;
        }
        Ok(ImageChanges { recorded, current })
    }

    /// For a submission to a cluster. A client may always have had other images than the workers,
    /// so only the names that have moved on the client count.
    pub(crate) fn on_client(archive: &Archive, context: &RunContext) -> Result<Self, Error> {
        let recorded = &archive.manifest.record.context.client_images;
        let changed = context
            .client_images
            .iter()
            .filter(|(name, image)| recorded.get(*name) != Some(*image));
        Self::since(
            archive,
            changed.map(|(name, image)| (name.clone(), image.digests.clone())).collect(),
        )
    }

    /// The reason to run a task again, if it got a result in another image.
    pub(crate) fn rerun_reason(&self, path: &str, task: &Task) -> Option<String> {
        let name = task.environment.container.as_ref()?;
        let (recorded, current) = (self.recorded.get(path)?, self.current.get(name)?);
        recorded.iter().any(|digest| !current.contains(digest)).then(|| format!("image {name}"))
    }
}

/// The graph of a run, with tasks that ask for the images in which they last ran. With `only_step`,
/// the images of other steps are ignored.
pub fn pinned_graph(run_log: RunLog, only_step: Option<&str>) -> Result<Graph, Error> {
    let mut graph = unpinned(run_log.decode_graph()?);
    if graph.tasks.iter().all(|task| task.environment.container.is_none()) {
        return Ok(graph);
    }
    let mut last = BTreeMap::<&Task, _>::new();
    for_each_image(run_log.entries, |step, digest| {
        let is_selected = only_step.is_none_or(|path| *path == *step.path);
        if let Some(task) = task_at(&graph, &step.path).filter(|_| is_selected) {
            let started = step.attempts.last().map(|attempt| attempt.started_at);
            if last.get(task).is_none_or(|(latest_start, _)| *latest_start < started) {
                last.insert(task, (started, digest));
            }
        }
    })?;
    let digests: Vec<_> = graph.tasks.iter().map(|task| last.get(task).cloned()).collect();
    for (task, digest) in graph.tasks.iter_mut().zip(digests) {
        task.environment
            .env
            .extend(digest.map(|(_, digest)| (PINNED_IMAGE_VARIABLE.to_owned(), digest)));
        task.environment.env.sort();
    }
    Ok(graph)
}

/// The graph as its pipeline describes it.
pub fn unpinned(mut graph: Graph) -> Graph {
    for task in &mut graph.tasks {
        task.environment.env.retain(|(name, _)| name != PINNED_IMAGE_VARIABLE);
        task.environment.python.iter_mut().for_each(|python| python.pin = None);
    }
    graph
}

/// Visits each step that ran in a container, with the digest of its image.
fn for_each_image(
    entries: RunLogEntries,
    mut visit: impl FnMut(&NodeRecord, String),
) -> Result<(), Error> {
    for_each_step(entries, |step| {
        let image = step
            .outputs
            .iter()
            .find(|(name, _)| OutputKind::CodeIdentity.name_in(name) == Some(code_identity::IMAGE));
        if let Some((_, digest)) = image {
            visit(&step, digest.unquoted());
        }
        Ok(())
    })
}
