//! Hands the run log or the artifacts of an ended run to a plugin.
//!
//! The plugin reads one JSON request (see [`crate::plugin`]). The request names local files, which
//! the plugin must copy before it responds. Artifacts are sent in batches, with one call for each.

use std::path;

use dagmar_daemon::subprocess;
use dagmar_types::error::Error;
use dagmar_types::plugin::Plugin;
use serde_json::{Value as Json, json};
use tempfile::NamedTempFile;

use super::{EndedRun, LocalArtifact, RunSink};
use crate::plugin::{PluginCall, PluginOperation};

#[derive(Debug)]
pub struct RunLogPlugin(pub Plugin);

impl RunSink for RunLogPlugin {
    fn deliver(&self, run: &EndedRun<'_>) -> Result<(), Error> {
        let file = NamedTempFile::with_suffix(".json")
            .map_err(|error| Error::storage("write", &std::env::temp_dir(), &error))?;
        run.write_run_log(file.as_file(), file.path())?;
        let mut params = identity_of(run)?;
        params["file"] = json!(file.path().to_string_lossy());
        PluginCall::new(&self.0, PluginOperation::PutRunLog, params).send(subprocess::command)?;
        Ok(())
    }
}

#[derive(Debug)]
pub struct CatalogPlugin(pub Plugin);

impl RunSink for CatalogPlugin {
    fn deliver(&self, run: &EndedRun<'_>) -> Result<(), Error> {
        run.for_each_batch(&run.artifacts()?, |batch| {
            let mut artifacts = Vec::new();
            for LocalArtifact {
                name,
                content,
                location,
            } in &batch.files
            {
                let file = path::absolute(location)
                    .map_err(|error| Error::storage("read", location, &error))?;
                artifacts.push(json!({
                    "path": name,
                    "file": file.to_string_lossy(),
                    "sha256": content.hash.to_string(),
                    "bytes": content.size,
                }));
            }

            let mut params = identity_of(run)?;
            params["artifacts"] = json!(artifacts);
            params["is_first"] = json!(batch.is_first);
            params["is_last"] = json!(batch.is_last);
            PluginCall::new(&self.0, PluginOperation::PutArtifacts, params)
                .send(subprocess::command)?;
            Ok(())
        })
    }
}

/// The parameters with which a plugin avoids replacing another run, or a later generation.
fn identity_of(run: &EndedRun<'_>) -> Result<Json, Error> {
    let record = run.record;
    Ok(json!({
        "run_id": record.run_id.as_str(),
        "run_uid": run.uid(),
        "generation": record.generation,
        "namespace": record.context.namespace()?.as_str(),
    }))
}
