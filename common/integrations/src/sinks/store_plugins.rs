//! Plugins that store the run log or the artifacts of an ended run.

use std::path;

use dagmar_common::error::Error;
use dagmar_common::plugin::Plugin;
use dagmar_daemon::subprocess;
use serde_json::json;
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
        let params =
            json!({ "run_id": run.record.run_id.as_str(), "file": file.path().to_string_lossy() });
        PluginCall {
            plugin: &self.0,
            operation: PluginOperation::PutRunLog,
            params,
        }
        .send(subprocess::command)?;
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

            let params = json!({
                "run_id": run.record.run_id.as_str(),
                "artifacts": artifacts,
                "is_first": batch.is_first,
                "is_last": batch.is_last,
            });
            PluginCall {
                plugin: &self.0,
                operation: PluginOperation::PutArtifacts,
                params,
            }
            .send(subprocess::command)?;
            Ok(())
        })
    }
}
