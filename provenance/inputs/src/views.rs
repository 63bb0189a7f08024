//! The files on this machine as a [`FileView`], and a view without ignored files.
//!
//! The paths come from traces, which are untrusted.

use std::path::Path;

use dagmar_storage::regular_file::{self, FLAGS, open_outside_proc};
use dagmar_storage::trace::{
    EntryName, FileHashes, FileState, IgnoredFiles, TracedPath, list_directory,
};
use dagmar_types::ids::Digest;
use dagmar_types::ignored_paths::IgnoredPaths;

use crate::FileView;
use crate::fingerprint::SOURCE_BYTES_MAX;

/// The files of a step that runs in `project`, read with the rights of the calling thread.
#[derive(Clone, Copy)]
pub struct LiveFiles<'a> {
    pub project: &'a Path,
    pub hashes: &'a FileHashes,
}

impl FileView for LiveFiles<'_> {
    fn state(&self, path: &TracedPath) -> Option<FileState> {
        self.hashes
            .state(&self.project.join(path.as_path()))
            .ok()
            .map(|(state, _)| state)
    }

    fn list(&self, path: &TracedPath) -> Option<Vec<EntryName>> {
        list_directory(&self.project.join(path.as_path())).ok()
    }

    fn source(&self, path: &TracedPath, _: Digest) -> Option<Vec<u8>> {
        let file = open_outside_proc(&self.project.join(path.as_path()), FLAGS).ok()?;
        let file = regular_file::checked(file.into()).ok()?;
        regular_file::read(file, SOURCE_BYTES_MAX).ok()
    }
}

/// The view with which the inputs of a trace must be compared.
pub fn without_ignored<'a>(
    ignored: &IgnoredFiles,
    view: &'a dyn FileView,
) -> impl FileView + use<'a> {
    WithoutIgnored {
        view,
        ignored: ignored.matcher(),
    }
}

/// A view whose listings lack the ignored entries, as those in the trace do.
struct WithoutIgnored<'a> {
    view: &'a dyn FileView,
    ignored: IgnoredPaths,
}

impl FileView for WithoutIgnored<'_> {
    fn state(&self, path: &TracedPath) -> Option<FileState> {
        self.view.state(path)
    }

    fn module(&self, path: &TracedPath) -> Option<FileState> {
        self.view.module(path)
    }

    fn list(&self, path: &TracedPath) -> Option<Vec<EntryName>> {
        let mut names = self.view.list(path)?;
        names.retain(|name| {
            let entry = path.join(name);
            !self
                .ignored
                .matches_entry(entry.as_path(), name.is_directory())
        });
        Some(names)
    }

    fn source(&self, path: &TracedPath, hash: Digest) -> Option<Vec<u8>> {
        self.view.source(path, hash)
    }
}
