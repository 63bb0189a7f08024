//! The container images in which the steps of a run ran.
//!
//! A tag such as `python:3.12` can move to another image, so each step records the digest that it
//! ran in. Pinning writes that digest into the task, as the variable `PINNED_IMAGE_VARIABLE`, so
//! that the step runs in the same image again.

use dagmar_api::steps::for_each_step;
use dagmar_api::{RunLog, RunLogEntries};
use dagmar_run_log::NodeRecord;
use dagmar_types::code_identity::PINNED_IMAGE_VARIABLE;
use dagmar_types::collections::SortedMap;
use dagmar_types::context::RunContext;
use dagmar_types::error::Error;
use dagmar_types::graph::{Graph, Task};
use dagmar_types::time::WallTime;

/// The digests of the images on one machine, by names such as `python:3.12`.
pub type ImagesByName = SortedMap<String, Vec<String>>;

/// The images whose names have moved on the client since an earlier submission to a cluster. Only
/// they count as changed, because a client may always have had other images than the workers.
pub fn moved_on_client(earlier: &RunContext, current: &RunContext) -> ImagesByName {
    let images = current.client_images.iter();
    let moved = images.filter(|(name, image)| earlier.client_images.get(*name) != Some(*image));
    moved
        .map(|(name, image)| (name.clone(), image.digests.clone()))
        .collect()
}

/// The graph of a run, with tasks that ask for the images in which they last ran. With `only_step`,
/// the images of other steps are ignored.
pub fn pinned_graph(run_log: RunLog, only_step: Option<&str>) -> Result<Graph, Error> {
    let mut graph = unpinned(run_log.decode_graph()?);
    if graph
        .tasks
        .iter()
        .all(|task| task.environment.container.is_none())
    {
        return Ok(graph);
    }

    let digests = latest_images(&graph, run_log.entries, only_step)?;
    for (task, digest) in graph.tasks.iter_mut().zip(digests) {
        let variables = &mut task.environment.env;
        if let Some(digest) = digest {
            variables.push((PINNED_IMAGE_VARIABLE.to_owned(), digest));
        }
        variables.sort();
    }
    Ok(graph)
}

struct ImageUse {
    started_at: Option<WallTime>,
    digest: String,
}

/// For each task of a graph, the digest of the image of its step that started last.
fn latest_images(
    graph: &Graph,
    entries: RunLogEntries,
    only_step: Option<&str>,
) -> Result<Vec<Option<String>>, Error> {
    let mut latest = SortedMap::<&Task, ImageUse>::new();
    for_each_image(entries, |step, digest| {
        let is_selected = only_step.is_none_or(|path| *path == *step.path);
        if is_selected && let Some(task) = graph.task_at(&step.path) {
            let started_at = step.attempts.last().map(|attempt| attempt.started_at);
            if latest
                .get(task)
                .is_none_or(|known| known.started_at < started_at)
            {
                latest.insert(task, ImageUse { started_at, digest });
            }
        }
    })?;

    let uses = graph.tasks.iter().map(|task| latest.get(task));
    Ok(uses.map(|used| Some(used?.digest.clone())).collect())
}

/// The graph as its pipeline describes it, without the pins of images and of Python packages.
pub fn unpinned(mut graph: Graph) -> Graph {
    for task in &mut graph.tasks {
        task.environment
            .env
            .retain(|(name, _)| name != PINNED_IMAGE_VARIABLE);
        if let Some(python) = &mut task.environment.python {
            python.pin = None;
        }
    }
    graph
}

/// Visits each step that ran in a container, with the digest of its image.
fn for_each_image(
    entries: RunLogEntries,
    mut visit: impl FnMut(&NodeRecord, String),
) -> Result<(), Error> {
    for_each_step(entries, |step| {
        if let Some(digest) = step.metadata.image() {
            visit(&step, digest);
        }
        Ok(())
    })
}
