//! The file contents of a trace: which must stay secret, and which are stored.
//!
//! `record` calls this to store written files, so that a cache hit can restore them, and small
//! inputs that no snapshot has. A file with a secret gets only a salted hash, since a plain one
//! would let readers test guesses.

use std::collections::{HashMap, HashSet};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use dagmar_environment::container::secret_files;
use dagmar_environment::host::{run_as, untrusted_files};
use dagmar_storage::credential_files::{has_password, is_credential, is_private_state};
use dagmar_storage::trace::{FileState, Input, Observation, TracedPath, Write};
use dagmar_storage::tree::{self, Tree};
use dagmar_supervisor::masks::Masks;
use dagmar_supervisor::sync::lock;
use dagmar_types::artifact::Artifact;
use dagmar_types::data::{self, DataRef, FileContent};
use dagmar_types::error::Error;
use dagmar_types::ids::Digest;
use dagmar_types::lease::Outcome;

use super::canonical;
use super::key::Trial;
use crate::catalog_put::OutputWriter;

/// The size limit of a file that is stored although no cache hit needs it.
const FILE_BYTES_MAX: u64 = 10_000_000;
/// The limit for the total size of such files, over all attempts of a step. Inputs and written
/// files are counted separately.
const STEP_BYTES_MAX: u64 = 100_000_000;

/// The hash of a larger file reveals nothing about a secret in it.
const GUESSABLE_BYTES_MAX: u64 = 4_096;

/// A file to store.
pub struct TracedFile<'a> {
    pub(crate) path: &'a Path,
    pub(crate) hash: Digest,
    pub(crate) size: u64,
    pub(crate) is_executable: bool,
}

/// Recognizes the files that are recorded only by a salted hash.
pub struct SecretFiles<'a> {
    trial: &'a Trial<'a>,
    masks: Option<&'a Masks>,
    /// The files and directories from which the task's secrets are read.
    sources: Vec<PathBuf>,
}

/// Finds the virtual environments inside a project, whose files are installed, not written.
pub struct Installations<'a> {
    project: &'a Path,
    by_directory: HashMap<PathBuf, bool>,
}

impl<'a> SecretFiles<'a> {
    pub fn new(trial: &'a Trial<'a>, masks: Option<&'a Masks>) -> Self {
        let paths = secret_files(&trial.start.task).map(|name| trial.project.join(name));
        let sources = run_as::impersonate(|| paths.map(|path| canonical(&path)).collect());
        SecretFiles {
            trial,
            masks,
            sources,
        }
    }

    /// Salts the hash of a file that the step wrote, if the file is secret.
    pub fn protect_write(&self, path: &TracedPath, state: &mut FileState) {
        if let FileState::File { hash, .. } = *state
            && self.is_secret(path)
        {
            *state = self.salted(hash);
        }
    }

    /// Salts the hash of a file that the step read, if the file is secret.
    pub fn protect_input(&self, path: &TracedPath, state: &mut FileState) {
        let FileState::File { hash, size, .. } = *state else {
            return;
        };
        // A file is searched only if it could leak a secret. A project file could by being stored.
        // Of any other file only the hash is recorded, from which a short content can be guessed.
        let searched_bytes_max = if path.is_in_project() {
            FILE_BYTES_MAX
        } else {
            GUESSABLE_BYTES_MAX
        };
        if self.is_credential_file(path)
            || (size <= searched_bytes_max && self.has_secret_value(path))
            || self.is_ignored_with_password(path)
        {
            *state = self.salted(hash);
        }
    }

    fn salted(&self, hash: Digest) -> FileState {
        FileState::Credential(self.trial.salt.hash(&hash.0))
    }

    /// Whether a project file has a password, and was neither in the project's snapshot nor written
    /// by a step. Only its trace would bring such a file into the catalog.
    fn is_ignored_with_password(&self, path: &TracedPath) -> bool {
        let trial = self.trial;
        trial.is_in_place()
            && path.is_in_project()
            && run_as::impersonate(|| has_password(&trial.project.join(path.as_path())))
            && trial.snapshot().get(path.as_path()).is_none()
            && !lock(&trial.run.written).contains(path)
    }

    fn is_secret(&self, path: &TracedPath) -> bool {
        self.is_credential_file(path) || self.has_secret_value(path)
    }

    /// Whether the task's secrets are read from a file, or it is a known kind of credential file.
    fn is_credential_file(&self, path: &TracedPath) -> bool {
        let root = if path.is_in_project() {
            self.trial.project
        } else {
            Path::new("/")
        };

        let relative = path.as_path().strip_prefix("/").unwrap_or(path.as_path());
        let location = root.join(relative);
        let is_source = self
            .sources
            .iter()
            .any(|source| location.starts_with(source));
        is_source || run_as::impersonate(|| is_credential(root, relative))
    }

    /// Whether the value of one of the task's secrets occurs in a file.
    fn has_secret_value(&self, path: &TracedPath) -> bool {
        let Some(masks) = self.masks else {
            return false;
        };
        // A file that cannot be searched counts as secret.
        untrusted_files::open(&self.trial.project.join(path.as_path()))
            .and_then(|file| masks.occur_in(file))
            .unwrap_or(true)
    }
}

impl<'a> Installations<'a> {
    pub fn new(project: &'a Path) -> Self {
        Installations {
            project,
            by_directory: HashMap::new(),
        }
    }

    pub fn contains(&mut self, path: &TracedPath) -> bool {
        let mut directories = path
            .as_path()
            .ancestors()
            .skip(1)
            .filter(|ancestor| *ancestor != Path::new(""));
        path.is_in_project() && directories.any(|directory| self.is_environment(directory))
    }

    fn is_environment(&mut self, directory: &Path) -> bool {
        let entry = self.by_directory.entry(directory.to_owned());
        *entry.or_insert_with(|| {
            let location = self.project.join(directory);
            location.join("pyvenv.cfg").exists() || location.join("conda-meta").exists()
        })
    }
}

impl Trial<'_> {
    /// Stores the project files that the step wrote, and returns the root of their tree.
    ///
    /// If `is_restorable`, a cache hit will need the files, so the size limits do not apply. A file
    /// that is also in the step's results is not stored again.
    pub fn store_writes(
        &self,
        writer: &mut OutputWriter<'_>,
        writes: &[Write],
        outcome: &Outcome,
        is_restorable: bool,
    ) -> Result<Option<Digest>, Error> {
        let in_project = writes.iter().filter(|write| write.path.is_in_project());
        let written: Vec<_> = in_project
            .filter_map(|write| traced_file(&write.path, &write.state))
            .collect();
        if written.is_empty() {
            return Ok(None);
        }

        let published = self.contents_of(outcome)?;
        let mut files = Vec::new();
        for file in written {
            let is_included = match published.get(&file.hash) {
                // With `store_copy: false`, only the hash was published, and no copy is wanted.
                Some(content) => content.is_available(),
                None => is_restorable || try_charge(&self.step.written_bytes, file.size),
            };
            if is_included {
                files.push(file);
            }
        }

        // Files may be moved into the store only from a workspace that nothing uses afterwards.
        let is_private = self
            .workspaces
            .resident_with_directory(self.start.fence)
            .is_none();
        let disposable = (is_private && !self.is_in_place()).then_some(self.project);
        self.store_files(writer, &files, &published, disposable)
    }

    /// Stores the small project files that the step read, and that neither the snapshot nor an
    /// earlier step provides. `inputs` excludes the shared inputs.
    pub fn store_inputs(
        &self,
        writer: &mut OutputWriter<'_>,
        inputs: &[Input],
        secret_files: &SecretFiles<'_>,
    ) -> Result<Option<Digest>, Error> {
        // A workspace has only the snapshot and artifacts, which are stored already.
        if !self.is_in_place() {
            return Ok(None);
        }
        let candidates = self.storable_inputs(inputs, secret_files);
        if candidates.is_empty() {
            return Ok(None);
        }

        let artifact_tree = tree::overlay(
            self.workspaces,
            &self.start.scope.artifacts(),
            Path::new(""),
        )?;
        let artifacts: HashSet<(&Path, Digest)> = artifact_tree
            .files()
            .map(|(path, content)| (path, content.hash))
            .collect();
        let directory = self.traced_directory();

        let mut files = Vec::new();
        for file in candidates {
            let artifact_name = file
                .path
                .strip_prefix(directory.as_path())
                .unwrap_or(file.path);
            if artifacts.contains(&(artifact_name, file.hash)) {
                continue;
            }
            let is_stored_already = lock(&self.run.stored).contains_key(&file.hash);
            if is_stored_already || try_charge(&self.step.input_bytes, file.size) {
                files.push(file);
            }
        }
        self.store_files(writer, &files, &HashMap::new(), None)
    }

    /// The user's own files among `inputs` that the snapshot lacks and that are not secret.
    /// `inputs` must be sorted by path.
    fn storable_inputs<'p>(
        &self,
        inputs: &'p [Input],
        secret_files: &SecretFiles<'_>,
    ) -> Vec<TracedFile<'p>> {
        let mut installations = Installations::new(self.project);
        let mut files = Vec::new();
        for Input { path, observed } in inputs.iter().filter(|input| input.path.is_in_project()) {
            let hash = match observed {
                Observation::State(FileState::File { hash, .. }) | Observation::Module(hash) => {
                    *hash
                }
                _ => continue,
            };

            let is_in_snapshot = self
                .snapshot()
                .get(path.as_path())
                .and_then(|entry| entry.content())
                .is_some_and(|content| content.hash == hash && content.is_available());
            // Only modules are searched for secrets here. Any other secret file has become a
            // `FileState::Credential` in `protect_input`, and was skipped above.
            if is_in_snapshot
                || lock(&self.run.written).contains(path)
                || installations.contains(path)
                || is_private_state(path.as_path())
                || (matches!(observed, Observation::Module(_)) && secret_files.is_secret(path))
            {
                continue;
            }
            files.extend(self.unchanged_since_submission(path, hash));
        }

        files.dedup_by_key(|file| file.path);
        files
    }

    /// The file, if it is small enough to store, still has this hash, and is older than the run.
    fn unchanged_since_submission<'p>(
        &self,
        path: &'p TracedPath,
        hash: Digest,
    ) -> Option<TracedFile<'p>> {
        let location = self.project.join(path.as_path());
        let metadata = fs::symlink_metadata(&location).ok()?;
        let changed_at_us =
            metadata.ctime().saturating_mul(1_000_000) + metadata.ctime_nsec() / 1_000;
        let submitted_at_us = self.start.name.origin.0;
        if metadata.len() > FILE_BYTES_MAX || changed_at_us > submitted_at_us {
            return None;
        }
        let (state, _) = self.workspaces.file_hashes().state(&location).ok()?;
        traced_file(path, &state).filter(|file| file.hash == hash)
    }

    fn store_files(
        &self,
        writer: &mut OutputWriter<'_>,
        files: &[TracedFile<'_>],
        published: &HashMap<Digest, FileContent>,
        disposable: Option<&Path>,
    ) -> Result<Option<Digest>, Error> {
        if files.is_empty() {
            return Ok(None);
        }
        let mut known = Vec::new();
        for file in files {
            if let Some(content) = published.get(&file.hash) {
                known.push(content.clone());
            } else if let Some(content) = lock(&self.run.stored).get(&file.hash) {
                known.push(content.clone());
            }
        }
        let stored = writer.put_traced(self.project, files, &known, disposable)?;
        if self.is_in_place() {
            lock(&self.run.stored).extend(
                stored
                    .tree
                    .files()
                    .map(|(_, content)| (content.hash, content.clone())),
            );
        }
        Ok(Some(stored.reference.root))
    }

    /// The files in the artifacts and values of a step, by hash.
    pub fn contents_of(&self, outcome: &Outcome) -> Result<HashMap<Digest, FileContent>, Error> {
        let mut files = Vec::new();
        let mut trees = Vec::new();
        for artifact in &outcome.artifacts {
            match artifact {
                Artifact::File(file) => files.push(file.content()),
                Artifact::Tree(artifact) => trees.push(artifact.tree.root),
            }
        }
        for output in &outcome.outputs {
            for reference in data::references_in(&output.value) {
                match reference {
                    DataRef::File { content, .. } => files.push(content),
                    DataRef::Dir { tree, .. } => trees.push(tree.root),
                    DataRef::Object { .. } => {}
                }
            }
        }
        trees.extend(outcome.metadata.kept_scratch_files().map(|tree| tree.root));

        for root in trees {
            let tree = Tree::load_root(self.workspaces, root)?;
            files.extend(tree.files().map(|(_, content)| content.clone()));
        }
        Ok(files
            .into_iter()
            .map(|content| (content.hash, content))
            .collect())
    }
}

fn traced_file<'p>(path: &'p TracedPath, state: &FileState) -> Option<TracedFile<'p>> {
    let FileState::File {
        hash,
        size,
        is_executable,
    } = *state
    else {
        return None;
    };
    Some(TracedFile {
        path: path.as_path(),
        hash,
        size,
        is_executable,
    })
}

/// Counts a file against the limits of its step. Returns false if it exceeds them.
fn try_charge(used: &AtomicU64, size: u64) -> bool {
    let add = |used: u64| Some(used + size).filter(|sum| *sum <= STEP_BYTES_MAX);
    size <= FILE_BYTES_MAX
        && used
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, add)
            .is_ok()
}
