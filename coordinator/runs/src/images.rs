//! The container images in which the steps of a run ran.

use std::collections::{BTreeMap, BTreeSet};

use dagmar_api::{Entries, RunLog};
use dagmar_common::code::{self, EARLIER_IMAGE};
use dagmar_common::context::RunContext;
use dagmar_common::error::Error;
use dagmar_common::graph::{Graph, Task};
use dagmar_common::output::OutputKind;
use dagmar_common::record::compare::general;
use dagmar_common::record::{NodeRecord, NodeStatus};

use crate::archive::Archive;
use crate::inputs::task_at;
use crate::steps::each_step;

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
            each_image(archive.entries(), |step, digest| {
                if step.status == NodeStatus::Succeeded {
                    recorded.entry(general(&step.path)).or_default().insert(digest);
                }
            })?;
        }
        Ok(ImageChanges { recorded, current })
    }

    /// For a submission to a cluster. A client may always have had other images than the workers,
    /// so only the names that have moved on the client count.
    pub(crate) fn on_client(archive: &Archive, context: &RunContext) -> Result<Self, Error> {
        let before = &archive.manifest.record.context.client_images;
        let moved =
            context.client_images.iter().filter(|(name, now)| before.get(*name) != Some(*now));
        Self::since(archive, moved.map(|(name, now)| (name.clone(), now.digests.clone())).collect())
    }

    /// The reason to run a task again, if it got a result in another image.
    pub(crate) fn of_task(&self, path: &str, task: &Task) -> Option<String> {
        let name = task.surroundings.container.as_ref()?;
        let (recorded, current) = (self.recorded.get(path)?, self.current.get(name)?);
        recorded.iter().any(|digest| !current.contains(digest)).then(|| format!("image {name}"))
    }
}

/// The graph of a run, with tasks that ask for the images in which they last ran. With `only_step`,
/// the images of other steps are ignored.
pub fn pinned_graph(run_log: RunLog, only_step: Option<&str>) -> Result<Graph, Error> {
    let mut graph = unpinned(run_log.decode_graph()?);
    if graph.tasks.iter().all(|task| task.surroundings.container.is_none()) {
        return Ok(graph);
    }
    let mut last = BTreeMap::<&Task, _>::new();
    each_image(run_log.entries, |step, digest| {
        let is_wanted = only_step.is_none_or(|path| *path == *step.path);
        if let Some(task) = task_at(&graph, &step.path).filter(|_| is_wanted) {
            let started = step.attempts.last().map(|attempt| attempt.began);
            if last.get(task).is_none_or(|(other, _)| *other < started) {
                last.insert(task, (started, digest));
            }
        }
    })?;
    let digests: Vec<_> = graph.tasks.iter().map(|task| last.get(task).cloned()).collect();
    for (task, digest) in graph.tasks.iter_mut().zip(digests) {
        task.surroundings.env.extend(digest.map(|(_, digest)| (EARLIER_IMAGE.to_owned(), digest)));
        task.surroundings.env.sort();
    }
    Ok(graph)
}

/// The graph as its pipeline describes it.
pub fn unpinned(mut graph: Graph) -> Graph {
    for task in &mut graph.tasks {
        task.surroundings.env.retain(|(name, _)| name != EARLIER_IMAGE);
    }
    graph
}

/// Visits each step that ran in a container, with the digest of its image.
fn each_image(entries: Entries, mut visit: impl FnMut(&NodeRecord, String)) -> Result<(), Error> {
    each_step(entries, |step| {
        let image = step
            .outputs
            .iter()
            .find(|(name, _)| OutputKind::CodeIdentity.name_in(name) == Some(code::IMAGE));
        if let Some((_, digest)) = image {
            visit(&step, digest.bare());
        }
        Ok(())
    })
}
