//! The images in which the steps of a run ran, compared with those that their names mean now.

use std::collections::{BTreeMap, BTreeSet};

use dagmar_common::code::{self, EARLIER_IMAGE};
use dagmar_common::context::RunContext;
use dagmar_common::error::Error;
use dagmar_common::graph::{Graph, Task};
use dagmar_common::output::OutputKind;
use dagmar_common::record::compare::general;
use dagmar_common::record::{NodeRecord, NodeStatus, RunLogEntry, spread};

use super::archive::Archive;
use dagmar_api::Entries;

/// The digests of the images that one machine has, by name.
pub type Digests = BTreeMap<String, Vec<String>>;

/// The images of an ended run, and those of today.
pub struct Images {
    /// The digests with which steps have succeeded, by the path of their task.
    then: BTreeMap<String, BTreeSet<String>>,
    now: Digests,
}

impl Images {
    pub fn of(archive: &Archive, now: Digests) -> Result<Images, Error> {
        let mut then = BTreeMap::<_, BTreeSet<_>>::new();
        if !now.is_empty() {
            each(archive.run_log()?.entries, &mut |node, digest| {
                if node.status == NodeStatus::Succeeded {
                    then.entry(general(&node.path)).or_default().insert(digest);
                }
            })?;
        }
        Ok(Images { then, now })
    }

    /// The same for a submission with this context. A client may have had other images than the
    /// workers all along, so only names that have moved there count.
    pub fn of_client(archive: &Archive, context: &RunContext) -> Result<Images, Error> {
        let before = &archive.manifest.record.context.client_images;
        let moved =
            context.client_images.iter().filter(|(name, now)| before.get(*name) != Some(*now));
        Images::of(archive, moved.map(|(name, now)| (name.clone(), now.digests.clone())).collect())
    }

    /// Names the image of the task at a path, if the task got a result in another one.
    pub fn differing(&self, path: &str, task: &Task) -> Option<String> {
        let name = task.surroundings.container.as_ref()?;
        let (then, now) = (self.then.get(path)?, self.now.get(name)?);
        then.iter().any(|digest| !now.contains(digest)).then(|| format!("image {name}"))
    }
}

/// Visits each step that ran in a container, with the digest of its image.
pub fn each(entries: Entries, visit: &mut dyn FnMut(&NodeRecord, String)) -> Result<(), Error> {
    for entry in entries {
        spread(entry?, &mut |entry| {
            if let RunLogEntry::Node(node) = entry {
                let mut outputs = node.outputs.iter();
                let image = outputs
                    .find(|(name, _)| OutputKind::CodeIdentity.name_in(name) == Some(code::IMAGE));
                image.into_iter().for_each(|(_, digest)| visit(&node, digest.bare()));
            }
            Ok::<(), Error>(())
        })?;
    }
    Ok(())
}

/// Removes the requests for earlier images, which are not part of the pipeline.
pub fn unpinned(mut graph: Graph) -> Graph {
    for task in &mut graph.tasks {
        task.surroundings.env.retain(|(name, _)| name != EARLIER_IMAGE);
    }
    graph
}
