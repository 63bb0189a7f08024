//! The deployed pipelines of a restored backup that this build refuses to run.

use std::path::Path;

use dagmar_common::error::Error;
use dagmar_common::graph::{DecodeError, GraphAssembler};
use dagmar_common::ids::Digest;
use dagmar_common::namespace::Namespace;
use dagmar_common::rule_level::LEVEL;
use dagmar_storage::{BlobStore, SharedStore, files};
use tokio::runtime::Runtime;

use crate::pipelines::template;
use crate::restore::RestoredPipeline;

/// Where to read the deployed versions of pipelines. They are blobs, of which a backup holds only
/// the digests.
pub enum Versions<'a> {
    DataDir(&'a Path),
    Store(&'a SharedStore, &'a Runtime),
}

impl Versions<'_> {
    /// Logs each pipeline that must be deployed again, or that cannot be checked.
    pub fn warn_about_outdated(&self, pipelines: &[RestoredPipeline]) {
        for pipeline in pipelines {
            let name = format!(
                "pipeline {} in namespace {}",
                pipeline.name, pipeline.namespace
            );
            let warning = match (self.graph(pipeline), self) {
                (Ok(graph), _) => match check_runnable(&graph) {
                    Ok(()) => continue,
                    Err(error) => format!("{name} cannot run: {error}"),
                },
                (Err(_), Versions::DataDir(_)) => format!(
                    "{name} is not in this directory; the first start with --store logs it if it \
                     cannot run"
                ),
                (Err(error), Versions::Store(..)) => format!("cannot check {name}: {error}"),
            };
            tracing::warn!("{warning}");
        }
    }

    fn graph(&self, pipeline: &RestoredPipeline) -> Result<Vec<u8>, Error> {
        let template = self.read(&pipeline.namespace, pipeline.template)?;
        self.read(&pipeline.namespace, template::graph_of(&template)?)
    }

    fn read(&self, namespace: &Namespace, blob: Digest) -> Result<Vec<u8>, Error> {
        match self {
            Versions::DataDir(data_dir) => {
                BlobStore::open(&namespace.directory(data_dir).join("blobs"))?.content(blob)
            }
            Versions::Store(store, runtime) => {
                let directory = files::private_temp_dir()?;
                let copies = BlobStore::open(directory.path())?;
                runtime.block_on(store.for_namespace(namespace).fetch(&copies, &[blob]))?;
                copies.content(blob)
            }
        }
    }
}

fn check_runnable(graph: &[u8]) -> Result<(), DecodeError> {
    let mut assembler = GraphAssembler::default();
    assembler.push(graph)?;
    assembler.check_runnable(LEVEL)
}
