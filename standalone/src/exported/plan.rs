//! The plan of an exported run: its graph, its files and its configuration, in the shared store.
//!
//! `dagmar compile --to argo` uploads the plan, and writes its hash into the workflow. Each
//! container of the workflow then fetches the plan by that hash.

use std::path::PathBuf;

use dagmar_common::context::RunContext;
use dagmar_common::error::{Code, Error};
use dagmar_common::ids::Digest;
use dagmar_storage::BlobSource as _;
use serde_json::{Value as Json, json};

use super::ExportStore;

/// Everything that the processes of an exported run share, except its name.
pub struct ExportPlan {
    /// A graph as `dagmar compile` writes it.
    pub graph: Digest,
    /// The configuration that the run log shows, with the hash of the project's files.
    pub context: RunContext,
}

impl ExportPlan {
    /// Stores the plan and returns the hash by which the exported steps refer to it.
    pub fn upload(&self, store: &ExportStore) -> Result<Digest, Error> {
        let graph = self.graph.to_string();
        let plan = json!({ "graph": graph, "context": self.context.to_bytes().to_vec() });
        store.put(plan.to_string().as_bytes())
    }

    /// Downloads the graph, and returns its file.
    pub fn download_graph(&self, store: &ExportStore) -> Result<PathBuf, Error> {
        store.download(vec![self.graph])?;
        Ok(store.cache.path(self.graph))
    }

    pub fn fetch(store: &ExportStore, name: &str) -> Result<ExportPlan, Error> {
        let invalid = || {
            Error::new(Code::Usage, format!("{name} is not a valid export plan"))
                .with_help("dagmar compile FILE --to argo    writes a workflow with a new plan")
        };
        let digest = Digest::from_hex(name).ok_or_else(invalid)?;
        let plan: Json =
            serde_json::from_slice(&store.read_blob(digest)?).map_err(|_| invalid())?;
        let graph = plan["graph"]
            .as_str()
            .and_then(Digest::from_hex)
            .ok_or_else(invalid)?;
        let context: Vec<u8> =
            serde_json::from_value(plan["context"].clone()).map_err(|_| invalid())?;
        Ok(ExportPlan {
            graph,
            context: RunContext::from_bytes(&context)?,
        })
    }
}
