//! Traces: what a step was given, what it read and what it wrote.
//!
//! A trace is a blob, which the outcome of its attempt names. This module has its stored form, and
//! `dagmar-cache` decides whether it still holds.

mod file_hashes;
mod file_use;
mod key;
mod packages;
mod path;
mod preconditions;
mod side_files;
#[cfg(test)]
mod tests;

use std::path::Path;

use bincode::{Decode, Encode};
use dagmar_types::artifact::Artifact;
use dagmar_types::code_fingerprint::{EntryPoints, Fingerprint};
use dagmar_types::collections::SortedSet;
use dagmar_types::envelope::EnvelopeKind;
use dagmar_types::error::Error;
use dagmar_types::ids::Digest;
use dagmar_types::metadata::StepMetadata;
use dagmar_types::output::OutputValue;
pub use file_hashes::{FileHashes, HashRecorder, list_directory};
pub use file_use::{Content, FileRole, FileUse, UseKind, UseTiming};
pub use key::{Salt, StepKey};
pub use packages::PackageQuery;
use packages::is_package_metadata;
pub use path::{EntryName, EntryType, TracedPath};
pub use preconditions::{Precondition, Prior};
pub use side_files::{ChangedFile, Clues, FileOrigin, IgnoredFiles, VaryingEntry};

use crate::metered::{self, MeteredRecord};
use crate::tree::{Entry, EntryKind, Tree};
use crate::{BlobSource, Charge};

/// Any import may create this directory, so it does not count in listings (guarantee C23).
pub const BYTECODE_DIR: &str = "__pycache__";

/// Whether a path is a `.pyc` file in [`BYTECODE_DIR`], or the temporary file `NAME.pyc.NUMBER`
/// through which Python writes one.
pub fn is_bytecode_file(path: &Path) -> bool {
    if !path.parent().is_some_and(|dir| dir.ends_with(BYTECODE_DIR)) {
        return false;
    }
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let mut extensions = name.split('.').skip(1);
    extensions.any(|extension| extension == "pyc")
        && extensions.all(|extension| extension.parse::<u64>().is_ok())
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Trace {
    pub key: StepKey,
    /// Sorted by path.
    pub inputs: Vec<Input>,
    /// A blob of [`SharedInputs`]: inputs outside the project that other attempts have, too.
    pub shared_inputs: Option<Digest>,
    /// Which edits of the modules among the inputs cannot affect the step.
    pub code: TracedCode,
    /// Sorted by path.
    pub writes: Vec<Write>,
    /// The tree with the stored contents of the files that the step wrote in the project.
    pub written_files: Option<Digest>,
    /// The tree with the stored contents of project inputs that no snapshot and no step provides.
    pub input_files: Option<Digest>,
    /// The addresses to which the step connected, such as `10.0.0.7:5432`.
    pub connections: Vec<String>,
    /// Why these observations do not determine the step's result.
    pub doubts: Vec<Doubt>,
    /// Present if the attempt has succeeded.
    pub result: Option<TracedResult>,
    /// What the step knew about paths before it changed them. Sorted by path.
    pub preconditions: Vec<Precondition>,
    /// What `cache: {ignore: [...]}` has kept out of the other fields.
    pub ignored: IgnoredFiles,
    pub clues: Clues,
    /// The project files among the inputs of which the step has only learned that they are files.
    /// Their content does not count, but `reproduce` needs it to put them there.
    pub tested_files: SortedSet<TracedPath>,
    /// What a cache hit tells the race detector. Empty unless the step ran in place.
    pub uses: Vec<FileUse>,
    /// Reserves the memory of a loaded record. It is not stored.
    pub charge: Charge,
}

/// The inputs that the items of a map have in common, such as a library's files. They are stored
/// once, and not in each trace.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct SharedInputs {
    /// Sorted by path.
    pub inputs: Vec<Input>,
    /// Reserves the memory of a loaded record. It is not stored.
    pub charge: Charge,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct Input {
    pub path: TracedPath,
    pub observed: Observation,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub enum Observation {
    /// The step read, executed or looked up the path.
    State(FileState),
    /// The step opened the file in a way that creates it if it is missing, and found nothing in it.
    AbsentOrEmpty,
    Listing(Listing),
    /// The step imported this source as a Python module of the project. It may have come from the
    /// run's snapshot instead of the disk.
    Module(Digest),
    /// The step found the file missing, and then wrote it with the content that has this hash. The
    /// observation holds while the file is missing or has that content. Given a different file, the
    /// step might have used it instead of writing its own.
    AbsentOrOwn(Digest),
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub enum FileState {
    Absent,
    File {
        hash: Digest,
        size: u64,
        is_executable: bool,
    },
    /// A credential file, whose content is never stored or shown. The digest is the hash of the
    /// content, hashed again with the [`Salt`].
    Credential(Digest),
    Directory,
    /// A symbolic link, with the bytes of its target.
    Link(Vec<u8>),
    /// A socket, a pipe or a device.
    Special,
    /// The step's user may not read the file, or a directory above it.
    Unreadable,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct Listing {
    /// Sorted.
    pub names: Vec<EntryName>,
    /// Sorted. Entries that do not count, such as those that the step writes.
    pub ignored: Vec<EntryName>,
    pub filter: ListingFilter,
    /// The step creates the directory if it is missing.
    pub may_be_absent: bool,
    /// Present with [`ListingFilter::PackageMetadata`].
    pub packages: Option<Box<PackageQuery>>,
}

/// Each filter selects a subset of the one before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub enum ListingFilter {
    #[default]
    All,
    /// Python searched the directory for the metadata of installed packages.
    PackageMetadata,
    /// Python searched the directory for `.pth` files, as it does whenever it starts.
    PathFiles,
}

/// What a step left at a path. [`FileState::Absent`] is a deletion.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Write {
    pub path: TracedPath,
    pub state: FileState,
    /// The permission bits.
    pub mode: u16,
}

/// A reason why a step might give another result even though all inputs in its trace are unchanged.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode, thiserror::Error)]
pub enum Doubt {
    /// The step updated a file that another step or process also wrote, or whose earlier content is
    /// unknown. An outdated trace has this for every updated file.
    #[error("the step changed {0}, and may not be its only writer")]
    ModifiedInput(TracedPath),
    /// Another process changed an input while the step ran.
    #[error("{0} changed while the step ran")]
    ChangedWhileRunning(TracedPath),
    /// The step read from a named pipe or a device.
    #[error("the step used the pipe or device {0}")]
    ReadSpecialFile(TracedPath),
    /// The step wrote something that a later run cannot restore, such as a socket.
    #[error("the step wrote {0}, which cannot be restored")]
    UnrestorableWrite(TracedPath),
    /// Some or all system calls were not observed.
    #[error("the step could not be traced: {0}")]
    NotTraced(String),
    /// The attempt continued the work of another one, whose inputs the trace lacks.
    #[error("the step continued from a checkpoint")]
    RestoredCheckpoint,
    /// A dynamic function has used the results of calls, whose inputs the trace lacks.
    #[error("the function waited for tasks")]
    AwaitedCalls,
    /// The process wrote a file while it ran this attempt, and perhaps others too.
    #[error("its process wrote {0}; with `concurrency`, write only to `dg.scratch()`")]
    ConcurrentWrite(TracedPath),
}

/// What a cache hit repeats, besides the writes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct TracedResult {
    pub outputs: Vec<OutputValue>,
    pub artifacts: Vec<Artifact>,
    /// Without the trace and the cache status.
    pub metadata: StepMetadata,
    /// The names in the step's `returns`. Another step that calls the same function can reuse this
    /// result, but may name the values differently.
    pub returns: Vec<String>,
    /// A blob with the attempt's stdout and stderr.
    pub log: Option<Digest>,
}

impl MeteredRecord for Trace {
    const KIND: EnvelopeKind = EnvelopeKind::Trace;
    const VERSION: u16 = 8;
    const FILE_BYTES_MAX: u64 = 512 << 20;
    const FIELD_BYTES: usize = 40;

    fn set_charge(&mut self, charge: Charge) {
        self.charge = charge;
    }
}

impl Trace {
    pub fn load(source: &dyn BlobSource, blob: Digest) -> Result<Trace, Error> {
        metered::load(source, blob)
    }

    pub fn to_bytes(&self) -> Vec<u8> {
        metered::seal(self)
    }

    pub fn load_shared_inputs(&self, source: &dyn BlobSource) -> Result<SharedInputs, Error> {
        match self.shared_inputs {
            Some(blob) => SharedInputs::load(source, blob),
            None => Ok(SharedInputs::default()),
        }
    }

    pub fn load_written_files(&self, source: &dyn BlobSource) -> Result<Tree, Error> {
        match self.written_files {
            Some(root) => Tree::load_root(source, root),
            None => Ok(Tree::default()),
        }
    }

    /// The files that the step changed after reading them, or appended to.
    pub fn updated_paths(&self) -> impl Iterator<Item = &TracedPath> {
        let doubted = self.doubts.iter().filter_map(|doubt| match doubt {
            Doubt::ModifiedInput(path) => Some(path),
            _ => None,
        });
        self.preconditions
            .iter()
            .filter(|precondition| precondition.found.is_update())
            .map(|precondition| &precondition.path)
            .chain(doubted)
    }

    /// What the step left at a path, if it wrote or deleted it.
    pub fn written_state(&self, path: &TracedPath) -> Option<&FileState> {
        written_state(&self.writes, path)
    }

    /// False if the step may have read or written files that the trace does not have.
    pub fn is_complete(&self) -> bool {
        !self
            .doubts
            .iter()
            .any(|doubt| matches!(doubt, Doubt::NotTraced(_)))
    }
}

impl MeteredRecord for SharedInputs {
    const KIND: EnvelopeKind = EnvelopeKind::SharedInputs;
    const VERSION: u16 = 2;
    const FILE_BYTES_MAX: u64 = Trace::FILE_BYTES_MAX;
    const FIELD_BYTES: usize = Trace::FIELD_BYTES;

    fn set_charge(&mut self, charge: Charge) {
        self.charge = charge;
    }
}

impl SharedInputs {
    pub fn new(inputs: Vec<Input>) -> SharedInputs {
        SharedInputs {
            inputs,
            charge: Charge::default(),
        }
    }

    pub fn load(source: &dyn BlobSource, blob: Digest) -> Result<SharedInputs, Error> {
        metered::load(source, blob)
    }

    pub fn to_bytes(&self) -> Vec<u8> {
        metered::seal(self)
    }
}

impl Listing {
    /// A copy in which every entry other than a directory is a regular file. Reports compare two
    /// runs in this form, because a reproduction links some files into its fresh directory.
    #[must_use]
    pub fn without_file_types(&self) -> Listing {
        let mut listing = self.clone();
        for name in listing.names.iter_mut().chain(&mut listing.ignored) {
            // The names stay sorted, because the removed marks start with the lowest byte.
            if !name.is_directory() {
                *name = EntryName::new(name.as_os_str(), EntryType::File);
            }
        }
        listing
    }

    /// Whether adding or removing an entry can affect the step, as far as its name tells. See also
    /// [`Self::entry_point_groups`].
    pub fn counts(&self, name: &EntryName) -> bool {
        let is_path_file = name.as_bytes().ends_with(b".pth");
        let is_selected = match self.filter {
            ListingFilter::All => name.as_bytes() != BYTECODE_DIR.as_bytes(),
            ListingFilter::PackageMetadata => {
                let query = self.packages.as_ref();
                is_path_file || query.is_some_and(|query| query.selects(name))
            }
            ListingFilter::PathFiles => is_path_file,
        };
        is_selected && self.ignored.binary_search(name).is_err()
    }

    /// The entries that `other` lacks, although it would have counted them.
    pub fn missing_from<'a>(&'a self, other: &'a Listing) -> impl Iterator<Item = &'a EntryName> {
        let counted = self.names.iter().filter(|name| other.counts(name));
        counted.filter(|name| other.names.binary_search(name).is_err())
    }

    /// Whether an entry belongs in `names`. The metadata directory of a package is recorded even
    /// where it does not count, because its name has the package's version.
    pub fn records(&self, name: &EntryName) -> bool {
        self.counts(name) || (self.filter != ListingFilter::All && is_package_metadata(name))
    }

    /// The groups of entry points for which the step has searched the metadata with this name, or
    /// would have. None if there are none.
    pub fn entry_point_groups(&self, name: &EntryName) -> Option<&SortedSet<String>> {
        let groups = &self.packages.as_ref()?.groups;
        let is_searched = is_package_metadata(name) && self.ignored.binary_search(name).is_err();
        (is_searched && !groups.is_empty()).then_some(groups)
    }
}

impl Observation {
    /// The hash of the file or the module that the step has read.
    pub fn hash(&self) -> Option<Digest> {
        self.state().hash()
    }

    /// What the step found. Of a module, only the hash is known.
    pub fn state(&self) -> FileState {
        match self {
            Observation::State(state) => state.clone(),
            Observation::AbsentOrEmpty | Observation::AbsentOrOwn(_) => FileState::Absent,
            Observation::Listing(_) => FileState::Directory,
            Observation::Module(hash) => FileState::File {
                hash: *hash,
                size: 0,
                is_executable: false,
            },
        }
    }

    /// Whether two steps have found the same at a path, as far as both have looked. The entries of
    /// directories are left to [`Listing::missing_from`].
    pub fn agrees_with(&self, other: &Observation) -> bool {
        match (self, other) {
            (Observation::Module(hash), found) | (found, Observation::Module(hash)) => {
                found.hash() == Some(*hash)
            }
            (Observation::AbsentOrEmpty, found) | (found, Observation::AbsentOrEmpty) => {
                found.state() == FileState::Absent || found.hash() == Some(Digest::of(b""))
            }
            _ => self.state() == other.state(),
        }
    }
}

impl FileState {
    /// What a step finds where the entry of a tree is unpacked.
    pub fn of(entry: &Entry) -> FileState {
        match &entry.kind {
            EntryKind::File(file) => FileState::File {
                hash: file.hash,
                size: file.size,
                is_executable: file.is_executable,
            },
            EntryKind::Link(target) => {
                FileState::Link(target.as_os_str().as_encoded_bytes().to_vec())
            }
            EntryKind::EmptyDir => FileState::Directory,
        }
    }

    /// Whether this recorded state is the `current` one. A credential file cannot be compared
    /// without the `salt`, in which case the result is None.
    pub fn matches(&self, current: &FileState, salt: Option<&Salt>) -> Option<bool> {
        match (self, current) {
            (FileState::Credential(salted), FileState::File { hash, .. }) => {
                Some(salt?.hash(&hash.0) == *salted)
            }
            _ => Some(self == current),
        }
    }

    /// The hash of a regular file's content.
    pub fn hash(&self) -> Option<Digest> {
        match self {
            FileState::File { hash, .. } => Some(*hash),
            _ => None,
        }
    }
}

/// The Python code of the project that a step has imported or read.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct TracedCode {
    pub entry: EntryPoints,
    /// Sorted by path. Without a fingerprint, a module is compared byte for byte.
    pub modules: Vec<(TracedPath, Option<Fingerprint>)>,
}

impl TracedCode {
    pub fn fingerprint(&self, path: &TracedPath) -> Option<&Fingerprint> {
        let (_, fingerprint) = &self.modules[self.index_of(path)?];
        fingerprint.as_ref()
    }

    /// The position of a module in `modules`.
    pub fn index_of(&self, path: &TracedPath) -> Option<usize> {
        self.modules
            .binary_search_by(|(other, _)| other.cmp(path))
            .ok()
    }
}

/// What the sorted `writes` have left at a path.
pub fn written_state<'w>(writes: &'w [Write], path: &TracedPath) -> Option<&'w FileState> {
    let index = writes.binary_search_by(|write| write.path.cmp(path)).ok()?;
    Some(&writes[index].state)
}

/// Those of the sorted `inputs` that are at a path.
pub fn inputs_at<'i>(inputs: &'i [Input], path: &TracedPath) -> impl Iterator<Item = &'i Input> {
    let rest = &inputs[inputs.partition_point(|input| input.path < *path)..];
    rest.iter().take_while(move |input| input.path == *path)
}
