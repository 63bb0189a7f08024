//! Registers the files that a failed attempt has uploaded, so that they are deleted with its run.
//!
//! These are its artifacts, its scratch files, and the written files that its trace has recorded.
//! They are registered as trees. A local run registers nothing.

use std::path::Path;

use dagmar_storage::trace::Trace;
use dagmar_storage::tree;
use dagmar_types::artifact::Artifact;
use dagmar_types::error::Error;
use dagmar_types::ids::{Digest, Fence};
use dagmar_types::lease::Outcome;

use super::RemoteStore;
use super::catalog_put::OutputWriter;
use super::workspaces::Workspaces;

impl Workspaces {
    /// Registers the files of a failed trial with the coordinator under its run, because a run log
    /// names only those of the last attempt.
    pub fn register_failed_files(&self, outcome: &Outcome) -> Result<(), Error> {
        let mut artifacts = outcome.artifacts.clone();
        artifacts.retain(Artifact::is_stored);
        let Some(remote) = &self.remote else {
            return Ok(());
        };

        let trace = outcome.metadata.trace;
        let trace = trace.map(|blob| Trace::load(self, blob)).transpose()?;
        let mut trees = Vec::from_iter(trace.and_then(|trace| trace.written_files));
        trees.extend(outcome.metadata.kept_scratch_files().map(|tree| tree.root));
        if !artifacts.is_empty() {
            // The coordinator registers only trees, so single files need a tree that lists them.
            let combined = self.upload_combined_listing(&**remote, outcome.fence, &artifacts)?;
            trees.extend(artifacts.iter().filter_map(|artifact| match artifact {
                Artifact::Tree(artifact) => Some(artifact.tree.root),
                Artifact::File(_) => None,
            }));
            trees.push(combined);
        }

        if trees.is_empty() {
            return Ok(());
        }
        remote.register_files(outcome.fence, &trees)
    }

    /// Uploads one tree that lists all `artifacts`, and returns its root. Their contents were
    /// uploaded when they were published.
    fn upload_combined_listing(
        &self,
        remote: &dyn RemoteStore,
        fence: Fence,
        artifacts: &[Artifact],
    ) -> Result<Digest, Error> {
        let mut writer = OutputWriter::new(self.store()?);
        let stored =
            tree::overlay(self, artifacts, Path::new(""))?.store_listing(writer.blobs()?)?;
        let _pinned = writer.commit()?;

        let content_blobs = stored.tree.content_blobs();
        let listing_blobs = Vec::from_iter(stored.blobs.difference(&content_blobs).copied());
        remote.send(fence, self.store()?, &listing_blobs)?;
        Ok(stored.reference.root)
    }
}
