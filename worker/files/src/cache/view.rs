//! The files that a trial would see.
//!
//! A cache lookup compares the inputs of an earlier attempt with this view. In a real run it is the
//! disk. A dry run writes nothing, so it lays `PredictedFiles` over the disk.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use dagmar_environment::host::run_as;
use dagmar_environment::task::variables::PINNED_MODULES;
use dagmar_inputs::{FileView, LiveFiles, stored_source};
use dagmar_storage::trace::{EntryName, EntryType, FileState, TracedPath, Write, list_directory};
use dagmar_storage::tree::Tree;
use dagmar_types::collections::SortedMap;
use dagmar_types::ids::Digest;

use super::key::Trial;

/// The disk as the task user sees it, and in a dry run the changes that earlier steps would make.
#[derive(Clone, Copy)]
pub struct StepView<'a> {
    trial: &'a Trial<'a>,
    files: LiveFiles<'a>,
    /// The copies of the modules that the step imports in place of their files.
    pinned: Option<LiveFiles<'a>>,
    pub(crate) predicted: Option<&'a PredictedFiles>,
}

/// The states that project paths would have in a real run. They override what is on disk.
#[derive(Clone, Default)]
pub struct PredictedFiles {
    states: SortedMap<TracedPath, FileState>,
    /// The step would run in a copy that has no other files.
    pub(crate) is_copy: bool,
}

impl<'a> StepView<'a> {
    pub fn of(trial: &'a Trial<'a>, predicted: Option<&'a PredictedFiles>) -> Self {
        let files = LiveFiles {
            project: trial.project,
            hashes: trial.workspaces.file_hashes(),
        };
        let mut variables = trial.workspaces.cache.inherited().iter();
        let pinned = match variables.find(|(name, _)| name == PINNED_MODULES) {
            Some((_, copies)) if trial.start.task.gets_pinned_modules() => Some(LiveFiles {
                project: Path::new(copies),
                ..files
            }),
            _ => None,
        };
        StepView {
            trial,
            files,
            pinned,
            predicted,
        }
    }

    /// None unless the path is that of a pinned module.
    fn pinned_state(&self, path: &TracedPath) -> Option<FileState> {
        let pinned = self.pinned?;
        if !path.is_in_project() {
            return None;
        }
        pinned.state(path).filter(|state| state.hash().is_some())
    }

    /// Whether a file of the project has more than one name.
    pub fn has_hard_links(&self, path: &TracedPath) -> bool {
        let metadata = self.files.project.join(path.as_path()).symlink_metadata();
        metadata.is_ok_and(|file| file.is_file() && file.nlink() > 1)
    }
}

impl FileView for StepView<'_> {
    fn state(&self, path: &TracedPath) -> Option<FileState> {
        let predicted = self.predicted.and_then(|predicted| predicted.state(path));
        let location = self.trial.workspaces.worker_paths().locate(path);
        let state = predicted.or_else(|| run_as::impersonate(|| self.files.state(&location)))?;

        // A trace does not tell reading a file from importing it in a child process, and after an
        // edit of a pinned module the two find different versions.
        match self.pinned_state(path) {
            Some(pinned) if pinned.hash() != state.hash() => None,
            _ => Some(state),
        }
    }

    fn module(&self, path: &TracedPath) -> Option<FileState> {
        self.pinned_state(path).or_else(|| self.state(path))
    }

    fn list(&self, path: &TracedPath) -> Option<Vec<EntryName>> {
        let predicted = match self.predicted {
            Some(predicted) if path.is_in_project() => predicted,
            _ => {
                let location = self.trial.workspaces.worker_paths().locate(path);
                return run_as::impersonate(|| self.files.list(&location));
            }
        };
        let on_disk = self.files.project.join(path.as_path());
        let is_on_disk = !predicted.is_copy && on_disk.is_dir();
        let mut names = if is_on_disk {
            list_directory(&on_disk).ok()?
        } else {
            Vec::new()
        };

        names.retain(|name| !predicted.states.contains_key(&path.join(name)));
        for (child, state) in predicted.below(path) {
            if child.as_path().parent() == Some(path.as_path()) && *state != FileState::Absent {
                let name = child.as_path().file_name()?;
                names.push(EntryName::new(name, EntryType::of(state)));
            }
        }
        names.sort_unstable();
        Some(names)
    }

    fn source(&self, path: &TracedPath, hash: Digest) -> Option<Vec<u8>> {
        let on_disk = run_as::impersonate(|| self.files.source(path, hash));
        on_disk
            .filter(|source| Digest::of(source) == hash)
            .or_else(|| self.pinned?.source(path, hash))
            .or_else(|| stored_source(self.trial.workspaces, self.trial.snapshot(), path))
    }
}

impl PredictedFiles {
    pub fn copy_of(project: &Tree) -> Self {
        let mut files = PredictedFiles {
            states: SortedMap::new(),
            is_copy: true,
        };
        files
            .states
            .insert(TracedPath::default(), FileState::Directory);
        files.unpack(project, Path::new(""));
        files
    }

    /// Predicts that a tree is unpacked in a directory of the project.
    pub fn unpack(&mut self, tree: &Tree, directory: &Path) {
        for entry in tree.entries() {
            self.set(&directory.join(&entry.path), FileState::of(entry));
        }
    }

    /// Predicts that a cache hit repeats these writes.
    pub fn apply(&mut self, writes: &[Write]) {
        // A hit leaves a credential file as it is.
        let restored = writes
            .iter()
            .filter(|write| !matches!(write.state, FileState::Credential(_)));
        for Write { path, state, .. } in restored.filter(|write| write.path.is_in_project()) {
            self.set(path.as_path(), state.clone());
        }
    }

    /// The paths at and below a directory of the project.
    pub fn below<'s>(
        &'s self,
        directory: &'s TracedPath,
    ) -> impl Iterator<Item = (&'s TracedPath, &'s FileState)> {
        // A directory sorts directly before its content, so these paths are consecutive.
        let rest = self.states.range(directory..);
        rest.take_while(|(path, _)| path.as_path().starts_with(directory.as_path()))
    }

    /// None if nothing is predicted for the path, so that its state on disk applies.
    pub fn state(&self, path: &TracedPath) -> Option<FileState> {
        match self.states.get(path) {
            Some(state) => Some(state.clone()),
            None if self.is_copy && path.is_in_project() => Some(FileState::Absent),
            None => None,
        }
    }

    fn set(&mut self, path: &Path, state: FileState) {
        if state != FileState::Absent {
            let parents = path.ancestors().skip(1).map(TracedPath::new);
            self.states
                .extend(parents.map(|parent| (parent, FileState::Directory)));
        }
        self.states.insert(TracedPath::new(path), state);
    }
}
