//! The files of failed attempts, which must be deleted with their run.

use std::path::Path;

use dagmar_common::artifact::Artifact;
use dagmar_common::error::Error;
use dagmar_common::lease::Outcome;
use dagmar_storage::trace::Trace;
use dagmar_storage::tree;

use super::catalog_put::OutputWriter;
use super::workspaces::Workspaces;

impl Workspaces {
    /// Registers the files of a failed trial with the coordinator under its run, because a run log
    /// names only those of the last attempt.
    pub fn register_failed_files(&self, outcome: &Outcome) -> Result<(), Error> {
        let artifacts = outcome
            .outputs
            .iter()
            .filter_map(|output| Artifact::from_output(&output.key, &output.value));
        let artifacts: Vec<_> = artifacts.filter(Artifact::is_stored).collect();
        let Some(remote) = &self.remote else {
            return Ok(());
        };

        let trace = outcome
            .outputs
            .iter()
            .find_map(|output| Trace::named_by(&output.key, &output.value));
        let trace = trace.map(|blob| Trace::load(self, blob)).transpose()?;
        let mut trees = Vec::from_iter(trace.and_then(|trace| trace.written_files));
        if !artifacts.is_empty() {
            // The coordinator registers only trees, so list all artifacts in one. Their content was
            // uploaded when they were published, and only the listing is new.
            let mut writer = OutputWriter::new(self.store()?);
            let all =
                tree::overlay(self, &artifacts, Path::new(""))?.store_listing(writer.blobs()?)?;
            let _pinned = writer.commit()?;
            let listing = Vec::from_iter(all.blobs.difference(&all.tree.content_blobs()).copied());
            remote.send(self.store()?, &listing)?;
            trees.extend(artifacts.iter().filter_map(|artifact| match artifact {
                Artifact::Tree(artifact) => Some(artifact.tree.root),
                Artifact::File(_) => None,
            }));
            trees.push(all.reference.root);
        }

        if trees.is_empty() {
            return Ok(());
        }
        remote.register_files(outcome.fence, &trees)
    }
}
