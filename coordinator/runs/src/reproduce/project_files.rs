//! The files that steps find when a run starts again: a snapshot, and the inputs that it lacks.
//!
//! Reproductions and retries with the recorded code build this listing. It starts from the code
//! snapshot, undoes what the run itself wrote, and adds the files that traced steps read, such as
//! data that git ignores. `install` then locates each content and stores the listing.

use std::collections::HashSet;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use dagmar_diff::recorded_run::project_environments::ProjectEnvironments;
use dagmar_diff::recorded_run::recorded_inputs::tree_or_empty;
use dagmar_diff::recorded_run::{RecordedRun, RecordedTask};
use dagmar_storage::BlobSource;
use dagmar_storage::credential_files::is_private_state;
use dagmar_storage::trace::{FileHashes, FileState, Input, Observation, Prior, Trace, TracedPath};
use dagmar_storage::tree::{Entry, EntryKind, Tree, stays_inside};
use dagmar_types::artifact::PathPattern;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::context::{FreshDirectory, RunContext};
use dagmar_types::data::{FileContent, FileLocation, display_path, is_plain_path};
use dagmar_types::error::Error;
use dagmar_types::graph::Graph;
use dagmar_types::ids::Digest;

use super::local_files::{LocalFiles, secret_files};
use super::{is_derived, list, load_snapshot};
use crate::RunBackend;
use crate::retention::missing_blobs;

pub(super) struct ProjectFiles<'a> {
    blobs: &'a dyn BlobSource,
    /// Unlike a stored tree, this may have links that leave the project. Where the content of a
    /// file is may be unknown until `install`.
    entries: SortedMap<PathBuf, EntryKind>,
    /// The credential files that steps have read. They are never stored.
    credentials: SortedSet<PathBuf>,
    /// The virtual environments in the project, which are rebuilt instead of restored.
    environments: ProjectEnvironments,
    /// With `--with-changes`: the snapshot of the working tree, which the user has asked to try.
    current: Option<Tree>,
}

impl<'a> ProjectFiles<'a> {
    /// Today's project, whose snapshot is `root`.
    pub fn of_working_tree(
        blobs: &'a dyn BlobSource,
        recording: &RecordedRun<'_>,
        root: Digest,
    ) -> Result<Self, Error> {
        let snapshot = Tree::load_root(blobs, root)?;
        let environments = ProjectEnvironments::of(blobs, recording)?.as_installed_today();
        let mut files = ProjectFiles::new(blobs, snapshot.clone(), environments);
        files.current = Some(snapshot);
        Ok(files)
    }

    /// The recorded snapshot that `context` names, without what the run has written.
    pub fn of_run(
        blobs: &'a dyn BlobSource,
        recording: &RecordedRun<'_>,
        context: &RunContext,
    ) -> Result<Self, Error> {
        let root = context.snapshot();
        let snapshot = load_snapshot(blobs, recording, root)?;
        let environments = ProjectEnvironments::of(blobs, recording)?;
        let mut files = ProjectFiles::new(blobs, snapshot, environments);
        // The snapshot of a retry has the files of the earlier generations.
        if root != recording.first_snapshot() {
            files.undo_writes(recording)?;
        }
        Ok(files)
    }

    fn new(blobs: &'a dyn BlobSource, snapshot: Tree, environments: ProjectEnvironments) -> Self {
        let entries = snapshot
            .into_entries()
            .into_iter()
            .map(|entry| (entry.path.into(), entry.kind));
        ProjectFiles {
            blobs,
            entries: entries.collect(),
            credentials: SortedSet::new(),
            environments,
            current: None,
        }
    }

    /// Resets the files that a run has written to what they were before it.
    pub fn undo_writes(&mut self, recording: &RecordedRun<'_>) -> Result<(), Error> {
        self.reset(
            recording,
            recording.tasks()?.iter().flat_map(RecordedTask::written),
        )
    }

    /// Resets files to what they were before a run.
    pub fn reset<'p>(
        &mut self,
        recording: &RecordedRun<'_>,
        paths: impl Iterator<Item = &'p Path>,
    ) -> Result<(), Error> {
        let first = load_snapshot(self.blobs, recording, recording.first_snapshot())?;
        for path in paths {
            match first.get(path) {
                Some(entry) => self.insert(path, entry.kind.clone()),
                None => {
                    self.entries.remove(path);
                }
            }
        }
        Ok(())
    }

    /// Replaces the files that match a pattern by those of another snapshot.
    pub fn take_from(&mut self, snapshot: &Tree, patterns: &[PathPattern]) {
        let matches = |path: &Path| patterns.iter().any(|pattern| pattern.matches(path));
        self.entries.retain(|path, _| !matches(path));
        for entry in snapshot.entries() {
            if !matches(&entry.path) {
                continue;
            }
            self.insert(&entry.path, entry.kind.clone());
        }
    }

    /// Adds the files that traced steps read in the project, unless an earlier step wrote them.
    pub fn add_inputs(&mut self, recording: &RecordedRun<'_>) -> Result<(), Error> {
        self.add_inputs_not_in(recording, &Tree::default())
    }

    /// Like [`Self::add_inputs`], but skips the inputs that came from the snapshot `superseded`, so
    /// that the old code does not replace the changed code.
    pub fn add_inputs_not_in(
        &mut self,
        recording: &RecordedRun<'_>,
        superseded: &Tree,
    ) -> Result<(), Error> {
        let mut written = HashSet::new();
        let mut found_paths = HashSet::new();
        let mut wanted = SortedMap::<PathBuf, EntryKind>::new();
        let mut snapshots = recording.snapshots();
        for step in recording.tasks()? {
            if let Some(trace) = &step.trace {
                let stored = tree_or_empty(self.blobs, trace.input_files)?;
                let root = recording.snapshot_of(&step.node);
                let own_snapshot = snapshots.get(root)?.unwrap_or_default();

                for (path, found) in trace.inputs.iter().flat_map(found_entries) {
                    if !self.is_restorable(&path) || written.contains(&*path) {
                        continue;
                    }
                    found_paths.insert(path.clone());
                    let kind = match found {
                        Found::Entry(kind) => kind,
                        Found::Credential => {
                            self.credentials.insert(path);
                            continue;
                        }
                    };
                    if snapshot_has(superseded, &path, &kind) {
                        continue;
                    }

                    // Steps saw several versions if the run was retried with changed files. Prefer
                    // the version that the listing already has, and otherwise take the first.
                    if self.has(&path, &kind) || !wanted.contains_key(&path) {
                        let kind = locate(kind, &path, [&stored, &*own_snapshot]);
                        wanted.insert(path, kind);
                    }
                }

                for path in reused_results(step, trace) {
                    if !found_paths.contains(path) && !written.contains(path) {
                        self.entries.remove(path);
                    }
                }
            }
            written.extend(step.written());
        }

        for (path, kind) in wanted {
            if !self.has(&path, &kind) {
                self.insert(&path, kind);
            }
        }
        self.add_output_directories(recording.tasks()?);
        Ok(())
    }

    /// Adds the directories into which steps wrote without creating them. A snapshot lacks those
    /// that git ignores.
    fn add_output_directories(&mut self, steps: &[RecordedTask]) {
        let mut written = HashSet::new();
        // An untraced step may create any directory, and fail if it exists already.
        for trace in steps.iter().map_while(RecordedTask::complete_trace) {
            let writes = trace
                .writes
                .iter()
                .filter(|write| write.state != FileState::Absent);
            let paths = writes
                .map(|write| &write.path)
                .chain(&trace.ignored.written);
            let paths: Vec<&Path> = paths.map(TracedPath::as_path).collect();
            written.extend(paths.iter().copied());
            for directory in paths.into_iter().filter_map(Path::parent) {
                let is_created = directory.ancestors().any(|path| written.contains(path));
                if !is_created && self.is_restorable(directory) {
                    self.insert(directory, EntryKind::EmptyDir);
                }
            }
        }
    }

    /// Whether a file that a step has read can be put back on its own. Parts of a repository or of
    /// a virtual environment would not work without the rest.
    fn is_restorable(&self, path: &Path) -> bool {
        is_plain_path(path)
            && !is_private_state(path)
            && !is_derived(path)
            && !self.environments.contains(path)
    }

    /// Adds what a step has left in the project.
    pub fn add_writes(&mut self, step: &RecordedTask) -> Result<(), Error> {
        if let Some(trace) = &step.trace {
            let stored = tree_or_empty(self.blobs, trace.written_files)?;
            for write in &trace.writes {
                let path = write.path.as_path();
                if !is_plain_path(path) {
                    continue;
                }
                match entry_kind(&write.state) {
                    Some(kind) => self.insert(path, locate(kind, path, [&stored])),
                    None if write.state == FileState::Absent => self.remove(path),
                    None => {}
                }
            }
        }

        for entry in &step.artifacts {
            if is_plain_path(&entry.path) {
                self.insert(&entry.path, entry.kind.clone());
            }
        }
        Ok(())
    }

    /// Stores the listing, and makes the steps of a run start with these files: in a fresh
    /// directory if they can run in place, or else in copies. Returns warnings.
    pub fn install(
        mut self,
        backend: &impl RunBackend,
        recording: &RecordedRun<'_>,
        graph: &Graph,
        context: &mut RunContext,
        mut local: Option<&mut LocalFiles>,
    ) -> Result<Vec<String>, Error> {
        // Steps that run in copies cannot take files from this machine.
        if context.code_snapshot.is_some() {
            local = None;
        }
        self.entries
            .retain(|path, _| !self.environments.contains(path));
        let mut missing = self.locate_contents(backend, local.as_deref())?;
        for path in &missing {
            self.entries.remove(path);
            // Its directory existed, and steps may write into it.
            if let Some(directory) = path.parent().filter(|parent| is_plain_path(parent)) {
                self.insert(directory, EntryKind::EmptyDir);
            }
        }

        if let Some(local) = &mut local {
            self.add_local_files(local, recording, graph)?;
            missing.extend(self.remove_foreign_links(local));
        }
        missing.extend(self.credentials);
        missing.retain(|path| {
            let is_local = local.as_ref().is_some_and(|local| local.covers(path));
            !is_local && !self.entries.contains_key(path)
        });
        let mut warnings = Vec::new();
        if !missing.is_empty() {
            let names = list(missing.iter().map(|path| display_path(path)));
            warnings.push(format!(
                "running without files that are not stored: {names}"
            ));
        }

        let mut directory = store_listing(backend, self.entries)?;
        if let Some(local) = local {
            directory.local_files = local.to_message().into();
            directory.python_environments = self.environments.to_message().into();
            let identity = context.code_identities.last();
            directory.commit = identity
                .map(|code| code.identifier.clone())
                .unwrap_or_default();
            context.fresh_directory = Some(directory);
        } else {
            warnings.extend(self.environments.warning_for_copies());
            context.code_snapshot = directory.files;
            context.fresh_directory = None;
        }
        Ok(warnings)
    }

    /// Selects the credentials and repositories that the user's own run gets without `--input`.
    fn add_local_files(
        &mut self,
        local: &mut LocalFiles,
        recording: &RecordedRun<'_>,
        graph: &Graph,
    ) -> Result<(), Error> {
        local.add_repositories(recording.tasks()?);
        // The traces do not say what changed code needs.
        if self.current.is_some() {
            local.add_enclosing_repository();
        }

        self.credentials
            .extend(secret_files(graph).filter(|path| is_plain_path(path)));
        // Untraced steps, changed code and steps that had not run yet may need any of these.
        let others = local.credentials_beside(self.entries.keys());
        for path in self.credentials.iter().chain(&others) {
            // A credential file that git tracks is in the snapshot, and keeps its recorded version.
            if self.entries.get(path).and_then(file_content).is_none() {
                local.add_if_own(path);
            }
        }
        Ok(())
    }

    /// Removes and returns the links by which somebody else's record would lead to the user's
    /// files. A link such as `../data` stays, because the fresh directory has private parents.
    fn remove_foreign_links(&mut self, local: &LocalFiles) -> Vec<PathBuf> {
        let project = local
            .working_tree
            .strip_prefix("/")
            .unwrap_or(Path::new(""));
        let mut removed = Vec::new();
        for (path, kind) in &self.entries {
            if let EntryKind::Link(target) = kind
                && !local.is_own_run
                && !stays_inside(&project.join(path), target)
            {
                removed.push(path.clone());
            }
        }
        for path in &removed {
            self.entries.remove(path);
        }
        removed
    }

    /// Updates the location of each file to the catalog or the working tree, whichever has its
    /// content. Returns the files that neither has.
    fn locate_contents(
        &mut self,
        backend: &impl RunBackend,
        local: Option<&LocalFiles>,
    ) -> Result<Vec<PathBuf>, Error> {
        let contents = || self.entries.values().filter_map(file_content);
        let stored: SortedSet<Digest> = contents().filter_map(FileContent::blob).collect();
        let lost = missing_blobs(backend, &Vec::from_iter(stored))?;
        let is_stored = |file: &FileContent| {
            let is_empty = file.size == 0 && file.hash == Digest::of(b"");
            is_empty || file.blob().is_some_and(|blob| !lost.contains(&blob))
        };
        // A file that was recorded only by hash may still have a blob, for example after an import.
        let mut by_hash: Vec<Digest> = contents()
            .filter(|file| !is_stored(file))
            .map(|file| file.hash)
            .collect();
        let absent = missing_blobs(backend, &by_hash)?;
        by_hash.retain(|hash| !absent.contains(hash));
        let sizes: SortedMap<Digest, u64> = backend.blob_sizes(&by_hash)?.into_iter().collect();
        let hashes = FileHashes::default();
        let mut unavailable = Vec::new();
        for (path, kind) in &mut self.entries {
            let EntryKind::File(file) = kind else {
                continue;
            };
            if is_stored(file) {
                continue;
            }

            if let Some(size) = sizes.get(&file.hash) {
                file.location = FileLocation::Blob;
                file.size = *size;
                continue;
            }

            // As a last resort, use the file in the working tree if it is unchanged. Somebody
            // else's record must not get a file merely by knowing its hash.
            let is_current = self
                .current
                .as_ref()
                .is_some_and(|tree| tree.get(path).is_some());
            let found = local
                .filter(|local| local.is_own_run || is_current)
                .and_then(|local| hashes.state(&local.working_tree.join(path)).ok());
            if let Some((FileState::File { hash, size, .. }, _)) = found
                && hash == file.hash
            {
                file.location = FileLocation::Unstored;
                file.size = size;
            } else {
                unavailable.push(path.clone());
            }
        }
        Ok(unavailable)
    }

    fn has(&self, path: &Path, kind: &EntryKind) -> bool {
        self.entries.get(path).is_some_and(|own| is_same(own, kind))
    }

    /// Adds an entry, and removes the entries above and below its path, which would conflict with
    /// it. Does nothing for a directory that already has content.
    fn insert(&mut self, path: &Path, kind: EntryKind) {
        if kind == EntryKind::EmptyDir && self.below(path).any(|other| other != path) {
            return;
        }
        self.remove(path);
        for parent in path.ancestors().skip(1) {
            self.entries.remove(parent);
        }
        self.entries.insert(path.to_owned(), kind);
    }

    fn remove(&mut self, path: &Path) {
        for below in Vec::from_iter(self.below(path).cloned()) {
            self.entries.remove(&below);
        }
    }

    /// The entries at or below a path. They are adjacent, because paths sort by their components.
    fn below<'s>(&'s self, path: &'s Path) -> impl Iterator<Item = &'s PathBuf> {
        let rest = self.entries.range(path.to_owned()..).map(|(path, _)| path);
        rest.take_while(move |other| other.starts_with(path))
    }
}

fn store_listing(
    backend: &impl RunBackend,
    listing: SortedMap<PathBuf, EntryKind>,
) -> Result<FreshDirectory, Error> {
    let mut entries = Vec::new();
    let mut directory = FreshDirectory::default();
    for (path, kind) in listing {
        match kind {
            // Links that leave the project are listed separately from the stored tree.
            EntryKind::Link(target) if !stays_inside(&path, &target) => {
                let texts = path.to_str().zip(target.to_str());
                directory
                    .links
                    .extend(texts.map(|(path, target)| (path.to_owned(), target.to_owned())));
            }
            kind => entries.push(Entry {
                path: path.into(),
                kind,
            }),
        }
    }

    let tree = Tree::new(entries)?;
    backend.store_blobs(&mut |sink| {
        let stored = tree.clone().store_listing(sink)?;
        directory.files = Some(stored.reference.root);
        Ok(())
    })?;
    Ok(directory)
}

/// The files of a result that was reused from an earlier run. The snapshot was taken after that run,
/// so it may have them, and a step that found them could skip its work.
fn reused_results<'t>(step: &RecordedTask, trace: &'t Trace) -> Vec<&'t Path> {
    let is_hit = step.node.metadata.is_cache_hit();
    // A result from `--use-cached` has no attempts.
    if !is_hit && !step.node.attempts.is_empty() {
        return Vec::new();
    }
    // A file stays if the step depended on its presence. One that it updated is among its inputs.
    let conditions = trace.preconditions.iter();
    let existing: HashSet<_> = conditions
        .filter(|condition| !matches!(condition.found, Prior::State(FileState::Absent)))
        .filter(|condition| !condition.found.is_update())
        .map(|condition| &condition.path)
        .collect();
    let writes = trace
        .writes
        .iter()
        .filter(|write| !existing.contains(&write.path));
    writes.map(|write| write.path.as_path()).collect()
}

/// What a step found at a path.
enum Found {
    Entry(EntryKind),
    /// Its content is never stored.
    Credential,
}

/// The paths in the project that an observation shows to have existed.
fn found_entries(Input { path, observed }: &Input) -> Vec<(PathBuf, Found)> {
    let entry_of = |state: &FileState| match entry_kind(state) {
        Some(kind) => vec![(path.as_path().to_owned(), Found::Entry(kind))],
        None => Vec::new(),
    };
    match observed {
        _ if !path.is_in_project() => Vec::new(),
        Observation::State(FileState::Credential(_)) => {
            vec![(path.as_path().to_owned(), Found::Credential)]
        }
        Observation::State(state) => entry_of(state),
        Observation::Module(hash) => {
            // A trace lacks the size of a module. It is filled in when the content is found.
            let state = FileState::File {
                hash: *hash,
                size: 0,
                is_executable: false,
            };
            entry_of(&state)
        }
        Observation::Listing(listing) => {
            let children = listing
                .names
                .iter()
                .filter(|name| name.is_directory())
                .map(|name| path.as_path().join(name.as_os_str()));
            let itself = (!listing.may_be_absent).then(|| path.as_path().to_owned());
            itself
                .into_iter()
                .chain(children)
                .map(|path| (path, Found::Entry(EntryKind::EmptyDir)))
                .collect()
        }
        Observation::AbsentOrEmpty | Observation::AbsentOrOwn(_) => Vec::new(),
    }
}

fn entry_kind(state: &FileState) -> Option<EntryKind> {
    match *state {
        FileState::File {
            hash,
            size,
            is_executable,
        } => {
            let location = FileLocation::Unstored;
            Some(EntryKind::File(FileContent {
                hash,
                size,
                is_executable,
                location,
            }))
        }
        FileState::Directory => Some(EntryKind::EmptyDir),
        FileState::Link(ref target) => {
            Some(EntryKind::Link(Path::new(OsStr::from_bytes(target)).into()))
        }
        _ => None,
    }
}

/// Adds the location of the content to an entry from a trace, which has only a hash. Returns the
/// entry unchanged if none of the trees stores that content at `path`.
fn locate<const N: usize>(kind: EntryKind, path: &Path, trees: [&Tree; N]) -> EntryKind {
    let mut entries = trees.into_iter().filter_map(|tree| tree.get(path));
    let is_stored = |entry: &Entry| entry.content().is_some_and(FileContent::is_available);
    entries
        .find(|entry| is_stored(entry) && is_same(&entry.kind, &kind))
        .map_or(kind, |entry| entry.kind.clone())
}

fn snapshot_has(snapshot: &Tree, path: &Path, kind: &EntryKind) -> bool {
    match kind {
        EntryKind::EmptyDir => !snapshot.below(path).is_empty(),
        _ => snapshot
            .get(path)
            .is_some_and(|entry| is_same(&entry.kind, kind)),
    }
}

/// Compares files by their hashes, wherever they are stored.
pub(super) fn is_same(left: &EntryKind, right: &EntryKind) -> bool {
    match (left, right) {
        (EntryKind::File(left), EntryKind::File(right)) => left.hash == right.hash,
        _ => left == right,
    }
}

fn file_content(kind: &EntryKind) -> Option<&FileContent> {
    match kind {
        EntryKind::File(content) => Some(content),
        EntryKind::Link(_) | EntryKind::EmptyDir => None,
    }
}
