//! The images of containers, for commands that repeat a run or take its results.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use dagmar_api::RunLog;
use dagmar_common::code::EARLIER_IMAGE;
use dagmar_common::context::{ImageDigests, RunContext};
use dagmar_common::error::{Code, Error};
use dagmar_common::graph::{self, Graph, Task};
use dagmar_common::record::compare::{Side, compare};
use dagmar_runs::archive::Archive;
use dagmar_runs::images::{self, Digests, Images};
use dagmar_worker::container::digests_here;

use super::Session;
use super::find::Found;
use crate::render::diff;
use dagmar_runs::inputs::task_at;

/// Compares the images of an ended run with those that this machine has for a graph.
pub fn since(archive: &Archive, graph: &Graph) -> Result<Images, Error> {
    Images::of(archive, here(graph))
}

/// Tells a cluster which images this machine has for a graph.
pub fn note(context: &mut RunContext, graph: &Bytes) -> Result<(), Error> {
    let graph = graph::decode(graph);
    let found = here(&graph.map_err(|error| Error::new(Code::Internal, error.to_string()))?);
    context.client_images =
        found.into_iter().map(|(name, digests)| (name, ImageDigests { digests })).collect();
    Ok(())
}

fn here(graph: &Graph) -> Digests {
    let names: BTreeSet<&String> =
        graph.tasks.iter().filter_map(|task| task.surroundings.container.as_ref()).collect();
    let all = names.into_iter().map(|name| (name.clone(), digests_here(name)));
    all.filter(|(_, digests)| !digests.is_empty()).collect()
}

/// The story of a run, with tasks that ask for the images in which they ran last. If one step was
/// asked for, only the image of that step counts.
pub fn pinned_story(found: &Found) -> Result<RunLog, Error> {
    let run_log = found.runs.run_log(&found.run)?;
    let mut graph = run_log.decode_graph()?;
    if graph.tasks.iter().all(|task| task.surroundings.container.is_none()) {
        return Ok(run_log);
    }
    graph = images::unpinned(graph);
    let mut last = BTreeMap::<&Task, _>::new();
    images::each(run_log.entries, &mut |node, digest| {
        let is_wanted = found.path.as_deref().is_none_or(|path| *path == *node.path);
        if let Some(task) = task_at(&graph, &node.path).filter(|_| is_wanted) {
            let began = node.attempts.last().map(|attempt| attempt.began);
            if last.get(task).is_none_or(|(other, _)| *other < began) {
                last.insert(task, (began, digest));
            }
        }
    })?;
    let digests: Vec<_> = graph.tasks.iter().map(|task| last.get(task).cloned()).collect();
    for (task, digest) in graph.tasks.iter_mut().zip(digests) {
        task.surroundings.env.extend(digest.map(|(_, digest)| (EARLIER_IMAGE.to_owned(), digest)));
        task.surroundings.env.sort();
    }
    Ok(RunLog { graph: graph::encode(&graph).into(), ..found.runs.run_log(&found.run)? })
}

/// Names the images that the second run did not get again.
pub fn tell_others(session: &Session, [one, other]: &[Side; 2]) {
    let around = compare(one, other).around;
    for change in around.iter().filter(|change| change.what.starts_with("image of ")) {
        session.hint(&format!(
            "not as it was:{}",
            diff::line(&dagmar_runs::diff::message(change.clone()))
        ));
    }
}
