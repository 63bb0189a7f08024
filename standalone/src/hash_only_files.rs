//! Files that a run has recorded only by hash: the large files of its snapshots, and the inputs in
//! its traces. While the originals are unchanged, they can become blobs with those hashes.
//!
//! `dagmar export` uses this to make a bundle self-contained, and `dagmar shell` to complete its
//! copy of the project. Files are taken smallest first, within a budget of bytes. Those that are
//! left out are reported as `Omissions`.

use std::collections::HashSet;
use std::fs::File;
use std::io::{ErrorKind, Seek as _};
use std::path::{Path, PathBuf};

use dagmar_storage::credential_files::{has_password, is_credential, is_private_state};
use dagmar_storage::trace::{FileState, Input, Observation, Trace};
use dagmar_storage::tree::Tree;
use dagmar_storage::{BlobStore, hash, regular_file};
use dagmar_submission::code_snapshot::list_paths;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::Digest;

/// Where the operating system keeps its programs and libraries. They are not reported as omissions.
const SYSTEM_DIRS: [&str; 7] = ["/bin", "/etc", "/lib", "/lib64", "/nix", "/sbin", "/usr"];

/// Why a file is left out.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Omission {
    Changed,
    Missing,
    Unreadable,
    TooLarge,
    External,
    Private,
    Foreign,
}

/// Paths are relative in the project, and absolute outside.
#[derive(Default)]
pub struct Omissions(SortedMap<Omission, SortedSet<PathBuf>>);

impl Omissions {
    pub fn add(&mut self, reason: Omission, path: &Path) {
        self.0.entry(reason).or_default().insert(path.to_owned());
    }

    pub fn has(&self, reason: Omission) -> bool {
        self.0.contains_key(&reason)
    }

    /// Leaves out the credential files that the gaps of a snapshot name already.
    pub fn remove_named_in(&mut self, gaps: &[String]) {
        let lists = gaps
            .iter()
            .filter_map(|gap| gap.strip_suffix(" (credentials)"));
        if let Some(paths) = self.0.get_mut(&Omission::Private) {
            for name in lists.flat_map(|list| list.split(", ")) {
                paths.remove(Path::new(name));
            }
        }
    }

    /// One line for each reason.
    pub fn lines(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for (reason, paths) in &self.0 {
            let reason = match reason {
                Omission::Changed => "changed since the run",
                Omission::Missing => "not found",
                Omission::Unreadable => "unreadable",
                Omission::TooLarge => "over the size limit",
                Omission::External => "outside the project",
                Omission::Private => "may contain credentials",
                Omission::Foreign => "not stored, and the run is not your own",
            };
            if let Some(names) = list_paths(paths) {
                lines.push(format!("{reason}: {names}"));
            }
        }
        lines
    }
}

/// `size` is the first field, so that files are ordered by size.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub struct HashOnlyFile {
    pub(crate) size: u64,
    pub(crate) path: PathBuf,
    pub(crate) hash: Digest,
}

/// The result of [`HashOnlyFiles::select_stored`].
#[derive(Default)]
pub struct StoredInputs {
    pub(crate) included: SortedSet<PathBuf>,
    /// The contents to leave out. No included file has any of them.
    pub(crate) omitted: HashSet<Digest>,
}

pub struct HashOnlyFiles<'a> {
    root: &'a Path,
    store: &'a BlobStore,
    may_read_working_tree: bool,
    /// Canonical paths outside the project below which inputs are wanted.
    external: &'a [PathBuf],
    /// The smallest first.
    files: SortedSet<HashOnlyFile>,
    /// Contents that steps have written. They are not needed, since a rerun writes them again.
    produced: HashSet<Digest>,
    /// The traces, and the lists of inputs that traces share, that have been read.
    visited: HashSet<Digest>,
    /// The contents of the Python modules that steps have imported.
    imported_modules: HashSet<Digest>,
    /// The Python files whose contents are in a snapshot.
    stored_modules: HashSet<PathBuf>,
    /// The files that steps have appended to without reading them.
    logs: HashSet<PathBuf>,
    pub(crate) omissions: Omissions,
}

impl<'a> HashOnlyFiles<'a> {
    pub fn new(root: &'a Path, store: &'a BlobStore, external: &'a [PathBuf]) -> Self {
        HashOnlyFiles {
            root,
            store,
            may_read_working_tree: true,
            external,
            files: Default::default(),
            produced: Default::default(),
            visited: Default::default(),
            imported_modules: Default::default(),
            stored_modules: Default::default(),
            logs: Default::default(),
            omissions: Default::default(),
        }
    }

    /// Takes contents only from the store, because somebody else's record has named the files.
    pub fn ignore_working_tree(&mut self) {
        self.may_read_working_tree = false;
    }

    pub fn add_snapshot(&mut self, snapshot: &Tree) {
        for (path, content) in snapshot.files() {
            if !content.is_available() {
                self.files.insert(HashOnlyFile {
                    size: content.size,
                    path: path.to_owned(),
                    hash: content.hash,
                });
            } else if path.extension().is_some_and(|extension| extension == "py") {
                self.stored_modules.insert(path.to_owned());
            }
        }
    }

    /// A trace that is missing or invalid adds nothing.
    pub fn add_trace(&mut self, blob: Digest) -> Result<(), Error> {
        if !self.visited.insert(blob) {
            return Ok(());
        }
        match self.read_trace(blob) {
            Err(error) if matches!(error.code, Code::NotFound | Code::BadProject) => Ok(()),
            added => added,
        }
    }

    fn read_trace(&mut self, blob: Digest) -> Result<(), Error> {
        let trace = Trace::load(self.store, blob)?;
        self.produced
            .extend(trace.writes.iter().filter_map(|write| write.state.hash()));
        let logs = trace.clues.files.iter().filter(|file| !file.was_read);
        self.logs
            .extend(logs.map(|file| file.path.as_path().to_owned()));
        for input in trace.inputs.iter() {
            self.add_input(input);
        }

        if let Some(shared) = trace.shared_inputs
            && self.visited.insert(shared)
        {
            for input in trace.load_shared_inputs(self.store)?.inputs.iter() {
                self.add_input(input);
            }
        }
        Ok(())
    }

    fn add_input(&mut self, Input { path, observed }: &Input) {
        let path = path.as_path();
        // Git's own files are left out, and not reported as omissions.
        if path.iter().any(|name| name == ".git") {
            return;
        }

        // Empty files and empty modules are skipped, because they need no blob.
        let (hash, size) = match observed {
            Observation::State(FileState::File {
                hash,
                size: size @ 1..,
                ..
            }) => (*hash, *size),
            Observation::Module(hash) if *hash != Digest::of(b"") => {
                self.imported_modules.insert(*hash);
                // A trace does not have the size of a module.
                let metadata = self.root.join(path).metadata();
                (*hash, metadata.map_or(0, |metadata| metadata.len()))
            }
            Observation::State(FileState::Credential(_)) => {
                if !self.is_installed(path) {
                    self.report(Omission::Private, path);
                }
                return;
            }
            _ => return,
        };

        self.files.insert(HashOnlyFile {
            size,
            path: path.to_owned(),
            hash,
        });
    }

    /// Some inputs in the project were stored with their traces; `stored` has their hashes.
    /// Includes those that are not private and fit into `remaining_bytes`, and subtracts their
    /// sizes from it. Call this before [`Self::collect`], which handles only the files that are
    /// left.
    pub fn select_stored(
        &mut self,
        stored: &HashSet<Digest>,
        remaining_bytes: &mut u64,
        is_secret: impl Fn(&Path) -> bool,
    ) -> StoredInputs {
        let (files, others): (SortedSet<_>, _) = std::mem::take(&mut self.files)
            .into_iter()
            .partition(|file| file.path.is_relative() && stored.contains(&file.hash));
        self.files = others;

        let mut selection = StoredInputs::default();
        let mut taken = HashSet::new();
        for HashOnlyFile { size, path, hash } in files {
            // Equal files share one blob, which is charged only once.
            let size = if taken.contains(&hash) { 0 } else { size };
            let is_private = self.is_private(&path) || is_secret(&self.root.join(&path));
            if is_private {
                self.report(Omission::Private, &path);
                selection.omitted.insert(hash);
            } else if size > *remaining_bytes {
                self.report(Omission::TooLarge, &path);
                selection.omitted.insert(hash);
            } else {
                *remaining_bytes -= size;
                taken.insert(hash);
                selection.included.insert(path);
            }
        }
        // An omitted file can have the same content as an included one.
        selection.omitted.retain(|hash| !taken.contains(hash));
        selection
    }

    /// Passes each available content to `take` once, up to `bytes_max` in total, and returns what
    /// is left out. `is_stored` says whether the caller already has a content, and `is_secret`
    /// whether the run reads secrets from a file.
    pub fn collect(
        mut self,
        bytes_max: u64,
        is_stored: impl Fn(Digest) -> bool,
        is_secret: impl Fn(&Path) -> bool,
        mut take: impl FnMut(&HashOnlyFile, File) -> Result<(), Error>,
    ) -> Result<Omissions, Error> {
        let mut taken = HashSet::new();
        let mut remaining = bytes_max;
        for mut file in std::mem::take(&mut self.files) {
            let HashOnlyFile { path, hash, .. } = &file;
            if taken.contains(hash) || is_stored(*hash) || !self.is_needed(&file) {
                continue;
            }

            let opened = if self.is_private(path) || is_secret(&self.root.join(path)) {
                Err(Omission::Private)
            } else if path.is_absolute() && !self.is_requested(path) {
                Err(Omission::External)
            } else {
                self.open(&file, remaining)
            };

            match opened {
                Ok((opened, size)) => {
                    file.size = size;
                    remaining -= size;
                    taken.insert(file.hash);
                    take(&file, opened)?;
                }
                Err(reason) => self.report(reason, &file.path),
            }
        }
        Ok(self.omissions)
    }

    /// Notes an omission, unless the user could do nothing about it or need not.
    fn report(&mut self, reason: Omission, path: &Path) {
        let is_expected = match reason {
            // The step itself has changed its log.
            Omission::Changed => self.logs.contains(path),
            // A tool fills its cache again.
            Omission::External => path.iter().any(|name| name == ".cache"),
            // Git reads the `.gitignore` of Dagmar's state, and libraries read their own settings.
            Omission::Private => {
                (is_private_state(path) && path.ends_with(".gitignore")) || path.starts_with("/opt")
            }
            _ => false,
        };
        if !is_expected || self.is_requested(path) {
            self.omissions.add(reason, path);
        }
    }

    /// False for a file that a rerun gets in another way. It is not reported as an omission.
    fn is_needed(&self, file: &HashOnlyFile) -> bool {
        let HashOnlyFile { path, hash, .. } = file;
        // The trace of a cache hit can name an older version of a module. The version that this run
        // has used is the one in its snapshot.
        let is_stored_module =
            self.imported_modules.contains(hash) && self.stored_modules.contains(path);
        if self.produced.contains(hash) || is_stored_module {
            return false;
        }
        self.is_requested(path) || !self.is_installed(path)
    }

    fn is_requested(&self, path: &Path) -> bool {
        self.external.iter().any(|above| path.starts_with(above))
    }

    /// Whether a file belongs to the system or to a Python environment, which is not copied.
    fn is_installed(&self, path: &Path) -> bool {
        let is_environment = |dir: &Path| {
            let has = |name: &str| self.root.join(dir).join(name).exists();
            has("pyvenv.cfg") || has("conda-meta") || (has("bin/python3") && has("include"))
        };
        // The ancestor without a parent is the project itself or `/`, and is not an environment.
        SYSTEM_DIRS.iter().any(|dir| path.starts_with(dir))
            || path.iter().any(|name| name == "site-packages")
            || path
                .ancestors()
                .skip(1)
                .filter(|dir| dir.parent().is_some())
                .any(is_environment)
    }

    /// Checks the file itself for credentials, because the trace of an imported run is untrusted.
    fn is_private(&self, path: &Path) -> bool {
        is_private_state(path)
            || is_credential(self.root, path)
            || has_password(&self.root.join(path))
    }

    /// Opens a content, and returns it with its size. The store has it if it came with an imported
    /// run. Otherwise the original file is opened, and must still have the recorded hash.
    fn open(&self, wanted: &HashOnlyFile, bytes_max: u64) -> Result<(File, u64), Omission> {
        let to_omission = |error: std::io::Error| match error.kind() {
            ErrorKind::NotFound => Omission::Missing,
            _ => Omission::Unreadable,
        };
        let stored = self.store.read(wanted.hash).ok();
        let is_from_store = stored.is_some();
        if !is_from_store && !self.may_read_working_tree {
            return Err(Omission::Foreign);
        }

        let mut file = match stored {
            Some(file) => file,
            None => regular_file::open(&self.root.join(&wanted.path)).map_err(to_omission)?,
        };
        let size = file.metadata().map_err(to_omission)?.len();
        // Check the size first, to avoid hashing a large file in vain.
        if !is_from_store && size != wanted.size {
            return Err(Omission::Changed);
        }
        if size > bytes_max {
            return Err(Omission::TooLarge);
        }
        if !is_from_store && hash(&file).map_err(to_omission)? != wanted.hash {
            return Err(Omission::Changed);
        }
        file.rewind().map_err(to_omission)?;
        Ok((file, size))
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use dagmar_storage::trace::TracedPath;
    use tempfile::TempDir;

    use super::*;

    #[test]
    fn only_unchanged_public_inputs_within_the_limit_are_taken() {
        let dir = TempDir::new().unwrap();
        let root = dir.path().join("project");
        let external = [dir.path().join("asked")];
        let store = BlobStore::open(&root.join(".dagmar/catalog")).unwrap();
        let mut files = HashOnlyFiles::new(&root, &store, &external);
        let asked = external[0].clone();
        let other = dir.path().join("other");
        let inside = [
            "a.csv",
            "edited",
            "gone",
            ".env",
            ".dagmar/salt",
            "very-large.csv",
        ];
        for path in inside
            .map(PathBuf::from)
            .into_iter()
            .chain([asked, other.clone()])
        {
            let text = path.file_name().unwrap().to_str().unwrap();
            fs::write(root.join(&path), text).unwrap();
            let hash = Digest::of(text.as_bytes());
            let size = text.len() as u64;
            let observed = Observation::State(FileState::File {
                hash,
                size,
                is_executable: false,
            });
            files.add_input(&Input {
                path: TracedPath::new(&path),
                observed,
            });
        }
        fs::write(root.join("edited"), "EDITED").unwrap();
        fs::remove_file(root.join("gone")).unwrap();

        let mut taken = SortedSet::new();
        let take = |_: &HashOnlyFile, file| {
            taken.insert(std::io::read_to_string(file).unwrap());
            Ok(())
        };
        let omissions = files.collect(20, |_| false, |_| false, take).unwrap();
        assert_eq!(Vec::from_iter(taken), ["a.csv", "asked"]);

        let expected = [
            "changed since the run: edited",
            "not found: gone",
            "over the size limit: very-large.csv",
            &format!("outside the project: {}", other.display()),
            "may contain credentials: .dagmar/salt, .env",
        ];
        assert_eq!(omissions.lines(), expected);
    }
}
