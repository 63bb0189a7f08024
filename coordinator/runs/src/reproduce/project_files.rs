//! The files that steps find when a run starts again: a snapshot, and the inputs that it lacks.
//!
//! Reproductions and retries with the recorded code build this listing. It starts from the code
//! snapshot, undoes what the run itself wrote, and adds the files that traced steps read, such as
//! data that git ignores. `install` then locates each content and stores the listing.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use dagmar_common::artifact::PathPattern;
use dagmar_common::context::{FreshDirectory, RunContext};
use dagmar_common::data::{FileContent, FileLocation, display_path, is_plain_path};
use dagmar_common::error::{Code, Error};
use dagmar_common::graph::{Graph, SecretSource};
use dagmar_common::ids::Digest;
use dagmar_storage::BlobSource;
use dagmar_storage::credential_files::is_credential;
use dagmar_storage::trace::{FileHashes, FileState, Input, Observation};
use dagmar_storage::tree::{Entry, EntryKind, Tree, stays_inside};

use super::{list, load_snapshot};
use crate::recorded_inputs::tree_or_empty;
use crate::recorded_run::{RecordedRun, RecordedTask};
use crate::{RunBackend, blobs};

/// How many missing inputs an error names.
const MISSING_LISTED_MAX: usize = 20;

pub(super) struct ProjectFiles<'a> {
    blobs: &'a dyn BlobSource,
    /// Unlike a stored tree, this may have links that leave the project. Where the content of a
    /// file is may be unknown until `install`.
    entries: BTreeMap<PathBuf, EntryKind>,
    /// The files that a step is known to read. `install` fails if one of them is unavailable.
    required: BTreeSet<PathBuf>,
    /// Credential files are never stored, so they are copied from the working tree.
    credentials: BTreeSet<PathBuf>,
}

impl<'a> ProjectFiles<'a> {
    pub fn of_snapshot(blobs: &'a dyn BlobSource, root: Digest) -> Result<Self, Error> {
        Ok(ProjectFiles::new(blobs, Tree::load_root(blobs, root)?))
    }

    /// The recorded snapshot that `context` names, without what the run has written.
    pub fn of_run(
        blobs: &'a dyn BlobSource,
        recording: &RecordedRun<'_>,
        context: &RunContext,
    ) -> Result<Self, Error> {
        let root = context.snapshot();
        let mut files = ProjectFiles::new(blobs, load_snapshot(blobs, recording, root)?);
        // The snapshot of a retry has the files of the earlier generations.
        if root != recording.first_snapshot() {
            files.undo_writes(recording)?;
        }
        Ok(files)
    }

    fn new(blobs: &'a dyn BlobSource, snapshot: Tree) -> Self {
        let entries = snapshot
            .into_entries()
            .into_iter()
            .map(|entry| (entry.path.into(), entry.kind));
        ProjectFiles {
            blobs,
            entries: entries.collect(),
            required: BTreeSet::new(),
            credentials: BTreeSet::new(),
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
            self.required.insert(entry.path.to_path_buf());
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
        let mut wanted = BTreeMap::<PathBuf, EntryKind>::new();
        let mut snapshots = recording.snapshots();
        for step in recording.tasks()? {
            if let Some(trace) = &step.trace {
                let stored = tree_or_empty(self.blobs, trace.input_files)?;
                let root = recording.snapshot_of(&step.node);
                let own_snapshot = snapshots.get(root)?.unwrap_or_default();

                for (path, found) in trace.inputs.iter().flat_map(found_entries) {
                    if !is_plain_path(&path) || written.contains(&*path) {
                        continue;
                    }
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
            }
            written.extend(step.written());
        }

        for (path, kind) in wanted {
            if !self.has(&path, &kind) {
                self.insert(&path, kind);
            }
            self.required.insert(path);
        }
        Ok(())
    }

    /// Makes missing inputs a warning, for a run in which not every step runs.
    pub fn tolerate_missing(&mut self) {
        self.required.clear();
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
    ) -> Result<Vec<String>, Error> {
        // None if the steps will run in copies, which cannot take files from the working tree.
        let working_tree = match backend.working_tree() {
            Some(tree) if context.code_snapshot.is_none() => Some(tree.root()),
            _ => None,
        };
        let unavailable = self.locate_contents(backend, working_tree)?;
        for path in &unavailable {
            self.entries.remove(path);
        }
        let (missing, unneeded): (Vec<_>, Vec<_>) = unavailable
            .into_iter()
            .partition(|path| self.required.contains(path));
        if !missing.is_empty() {
            return Err(missing_inputs_error(recording, &missing));
        }

        let warnings = self.warnings(&unneeded, working_tree);

        if let Some(root) = working_tree {
            self.credentials.extend(secret_files(graph));
            // Untraced steps, changed code and steps that had not run yet may need any of them.
            self.credentials.extend(self.credentials_in(root));
        }

        let mut directory = store_listing(backend, self.entries)?;
        if working_tree.is_some() {
            let paths = self.credentials.iter().filter_map(|path| path.to_str());
            directory.credential_paths = paths.map(str::to_owned).collect();
            context.fresh_directory = Some(directory);
        } else {
            context.code_snapshot = directory.files;
            context.fresh_directory = None;
        }
        Ok(warnings)
    }

    /// Names the files that steps will not find.
    fn warnings(&self, unavailable: &[PathBuf], working_tree: Option<&Path>) -> Vec<String> {
        let names = |paths: &[PathBuf]| list(paths.iter().map(|path| display_path(path)));
        let mut warnings = Vec::new();
        if !unavailable.is_empty() {
            warnings.push(format!(
                "cannot restore files that are not stored: {}",
                names(unavailable)
            ));
        }

        let is_absent =
            |path: &&PathBuf| !working_tree.is_some_and(|root| root.join(path).exists());
        let absent: Vec<PathBuf> = self.credentials.iter().filter(is_absent).cloned().collect();
        if !absent.is_empty() {
            warnings.push(format!(
                "credential files are never stored, and these are missing: {}",
                names(&absent)
            ));
        }
        warnings
    }

    /// Updates the location of each file to the catalog or the working tree, whichever has its
    /// content. Returns the files that neither has.
    fn locate_contents(
        &mut self,
        backend: &impl RunBackend,
        working_tree: Option<&Path>,
    ) -> Result<Vec<PathBuf>, Error> {
        let contents = || self.entries.values().filter_map(file_content);
        let stored: BTreeSet<Digest> = contents().filter_map(FileContent::blob).collect();
        let lost = blobs::missing(backend, &Vec::from_iter(stored))?;
        let is_stored = |file: &FileContent| {
            let is_empty = file.size == 0 && file.hash == Digest::of(b"");
            is_empty || file.blob().is_some_and(|blob| !lost.contains(&blob))
        };
        // A file that was recorded only by hash may still have a blob, for example after an import.
        let mut by_hash: Vec<Digest> = contents()
            .filter(|file| !is_stored(file))
            .map(|file| file.hash)
            .collect();
        let absent = blobs::missing(backend, &by_hash)?;
        by_hash.retain(|hash| !absent.contains(hash));
        let sizes: BTreeMap<Digest, u64> = backend.blob_sizes(&by_hash)?.into_iter().collect();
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

            // As a last resort, use the file in the working tree if it is unchanged.
            let found = working_tree.and_then(|root| hashes.state(&root.join(path)).ok());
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

    /// The credential files that the working tree has in the directories of the project.
    fn credentials_in(&self, root: &Path) -> Vec<PathBuf> {
        let directories: BTreeSet<&Path> = self
            .entries
            .keys()
            .flat_map(|path| path.ancestors().skip(1))
            .chain([Path::new("")])
            .collect();
        let paths = directories.into_iter().flat_map(|directory| {
            let entries = fs::read_dir(root.join(directory))
                .into_iter()
                .flatten()
                .flatten();
            entries.map(move |entry| directory.join(entry.file_name()))
        });
        paths
            .filter(|path| !self.entries.contains_key(path) && is_credential(root, path))
            .collect()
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
    listing: BTreeMap<PathBuf, EntryKind>,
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

/// The files of the project from which the secrets of steps are read.
fn secret_files(graph: &Graph) -> impl Iterator<Item = PathBuf> {
    let secrets = graph.tasks.iter().flat_map(|task| task.secrets.all());
    secrets
        .filter_map(|(source, name)| match source {
            SecretSource::Dotenv { file } => Some(PathBuf::from(file)),
            SecretSource::Files { folder } if !folder.is_empty() => {
                Some(Path::new(folder).join(name))
            }
            _ => None,
        })
        .map(|path| path.iter().filter(|name| *name != ".").collect::<PathBuf>())
        .filter(|path| is_plain_path(path))
}

fn missing_inputs_error(recording: &RecordedRun<'_>, missing: &[PathBuf]) -> Error {
    let run = &recording.record.run_id;
    let names: Vec<String> = missing.iter().map(|path| display_path(path)).collect();
    let message = format!("inputs of {run} are missing: {}", list(&names));
    // The message has named the first `LISTED_MAX` files.
    let more = names
        .iter()
        .take(MISSING_LISTED_MAX)
        .skip(super::LISTED_MAX);
    more.map(|name| format!("also missing: {name}"))
        .fold(Error::new(Code::FilesMissing, message), Error::with_detail)
        .with_detail("only their hashes were recorded, and the project has no such files now")
        .with_help("put the recorded versions at these paths, then try again")
}
