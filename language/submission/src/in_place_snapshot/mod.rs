//! The snapshot of a project whose steps run in place.
//!
//! Steps do not need it in order to run, so it never fails a run. The context says what it lacks.
//!
//! It is the record from which `diff`, `retry` and `reproduce` know the code. Every local run takes
//! one, so it must be cheap: a memo remembers the hashes of unchanged files, and large files are
//! recorded only by hash.

mod limits;
mod secret_values;
mod stale_bytecode;
#[cfg(test)]
mod tests;

use std::fs::{self, File, Metadata};
use std::io::{self, Read as _};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use dagmar_api::{Notices, RunService};
use dagmar_daemon::clock;
use dagmar_storage::credential_files::{has_credential_name, is_credential};
use dagmar_storage::hash_memo::{FileStamp, HashMemo, KnownFiles};
use dagmar_storage::tree::{
    BlobSink, Entry, EntryKind, PackSize, StoredTree, TreeWriter, stays_inside,
};
use dagmar_storage::{hash, regular_file};
use dagmar_types::context::{CodeIdentity, RunContext};
use dagmar_types::data::{FileContent, FileLocation};
use dagmar_types::error::{Code, Error};
use dagmar_types::formatting::{format_bytes, format_count};
use dagmar_types::graph::{self, Graph};
use dagmar_types::ids::Digest;
pub(crate) use limits::SnapshotLimits;
use limits::{FILES_VARIABLE, HASHED_SIZE_VARIABLE, SIZE_VARIABLE};
use secret_values::SecretValues;

use crate::code_changes::DeclaredOutputs;
use crate::code_snapshot::list_paths;
use crate::git::{self, Checkout, CodeLookup};
use crate::project_files::{Exceeded, ProjectFiles, Purpose, has_vanished};
use crate::{Exclusions, ProjectDir};

/// In the state directory.
const MEMO_DIR: &str = "snapshot-hashes";
/// The longest that a run waits for the status of a large repository.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// Stores a snapshot of the working tree, and records it in `context` with its commit.
pub fn record(
    service: &dyn RunService,
    project: &ProjectDir,
    graph: &[u8],
    context: &mut RunContext,
    notices: &Notices,
) -> Result<(), Error> {
    let limits = SnapshotLimits::from_environment()?;
    let graph = graph::decode(graph).map_err(|error| Error::from_cause(Code::Internal, error))?;
    let root = project.root();
    let started_at = clock::wall();
    let mut gaps = Gaps::default();
    let recorded = if limits.files == 0 {
        gaps.add(format!("all files ({FILES_VARIABLE} is 0)"));
        None
    } else {
        take_snapshot(service, project, &graph, context, limits, &mut gaps)
    };

    let (snapshot, identity) = if let Some((snapshot, identity)) = recorded {
        (Some(snapshot), identity)
    } else {
        let mut identity = git::head(root);
        identity.add_doubt("the project was not recorded");
        (None, identity)
    };
    if let Some(warning) = gaps.warning() {
        notices.warn(warning);
    }

    context.in_place_snapshot = snapshot;
    context.snapshot_time = Some(started_at);
    context.snapshot_gaps = gaps.all;
    context.code_identities = vec![CodeIdentity {
        since: started_at,
        snapshot,
        ..identity
    }];
    Ok(())
}

/// Returns the root digest of the stored snapshot and its commit, or None if nothing was stored.
/// Whatever is left out is added to `gaps`.
fn take_snapshot(
    service: &dyn RunService,
    project: &ProjectDir,
    graph: &Graph,
    context: &RunContext,
    limits: SnapshotLimits,
    gaps: &mut Gaps,
) -> Option<(Digest, CodeIdentity)> {
    let memo_directory = service.local_worker()?.state_directory().join(MEMO_DIR);
    let root = project.root();
    let listed_at = SystemTime::now();
    let lookup = CodeLookup::start(root);
    let checkout = Checkout::open(root);
    let exclusions = Exclusions::of(project, graph, context);
    let files = list(checkout.as_ref(), &exclusions, limits, gaps)?;
    stale_bytecode::remove(root, &files);
    let is_listing_complete = gaps.unexpected.is_empty();
    let secrets = SecretValues::of(root, graph);
    let has_secret = |path: &Path| {
        // Search only the files that a step may have written, and not the user's code.
        let is_tracked = checkout
            .as_ref()
            .is_some_and(|checkout| checkout.tracked.contains(path));
        let is_code = is_tracked || path == Path::new(&context.pipeline_file);
        !is_code && secrets.occur_in(&root.join(path), limits.file_bytes)
    };

    let mut written = None;
    // An upload makes `dagmar rm` and garbage collection wait until the run has started, so the
    // blobs cannot be deleted before the run refers to them.
    let uploaded = service.upload(&|_| {}, &mut |sink| {
        let memo = HashMemo::new(&memo_directory, root);
        let writer = SnapshotWriter {
            root,
            files: &files,
            limits,
            listed_at,
            memo,
            has_secret: &has_secret,
        };
        written = Some(writer.write(sink)?);
        Ok(())
    });
    if let Err(error) = uploaded {
        gaps.add_unexpected(format!("all files ({})", error.message));
        return None;
    }

    let (stored, skipped) = written?;
    skipped.report(gaps);
    let mut identity = lookup.finish(STATUS_TIMEOUT);
    let outputs = DeclaredOutputs::of(graph, context);
    git::add_doubt_if_untracked(&mut identity, checkout.as_ref(), &stored.tree, &outputs);
    if !is_listing_complete {
        identity.add_doubt("the project was recorded in part");
    }
    Some((stored.reference.root, identity))
}

/// The files to record, sorted by path. None if the tracked files alone exceed the limits.
fn list(
    checkout: Option<&Checkout>,
    exclusions: &Exclusions<'_>,
    limits: SnapshotLimits,
    gaps: &mut Gaps,
) -> Option<Vec<(PathBuf, Metadata)>> {
    let ProjectFiles {
        mut files,
        unreadable,
        exceeded,
        ..
    } = ProjectFiles::list(exclusions, checkout, Purpose::Record(limits));
    if let Some(exceeded) = exceeded {
        if files.is_empty() {
            gaps.add_unexpected(format!("all files ({})", describe_limit(exceeded)));
            return None;
        }
        gaps.add_unexpected(format!(
            "all untracked files ({})",
            describe_limit(exceeded)
        ));
    }

    let mut unreadable: Vec<PathBuf> = unreadable.into_iter().map(|(path, _)| path).collect();
    unreadable.sort();
    if let Some(names) = list_paths(&unreadable) {
        gaps.add_unexpected(format!("{names} (unreadable)"));
    }

    let too_large = remove_unhashable(&mut files, limits);
    if let Some(names) = list_paths(too_large) {
        let size = format_bytes(limits.hashed_bytes);
        gaps.add_unexpected(format!(
            "{names} (large files exceed {size}, the limit of {HASHED_SIZE_VARIABLE})"
        ));
    }

    files.sort_unstable_by(|(a, _), (b, _)| a.cmp(b));
    Some(files)
}

fn describe_limit(exceeded: Exceeded) -> String {
    match exceeded {
        Exceeded::Files(limit) => {
            let files = format_count(limit as u64, "file");
            format!("the project has more than {files}, the limit of {FILES_VARIABLE}")
        }
        Exceeded::StoredBytes(limit) => {
            let size = format_bytes(limit);
            format!("the project is larger than {size}, the limit of {SIZE_VARIABLE}")
        }
    }
}

/// Removes the largest files until the others can be hashed within the limit, and returns the
/// removed paths. This changes the order of `files`.
fn remove_unhashable(files: &mut Vec<(PathBuf, Metadata)>, limits: SnapshotLimits) -> Vec<PathBuf> {
    let is_large = |(_, metadata): &mut (PathBuf, Metadata)| {
        metadata.is_file() && metadata.len() > limits.file_bytes
    };
    let mut large: Vec<_> = files.extract_if(.., is_large).collect();
    large.sort_unstable_by(|(a_path, a), (b_path, b)| (a.len(), a_path).cmp(&(b.len(), b_path)));
    let mut total = 0_u64;
    let mut removed = Vec::new();
    for (path, metadata) in large {
        total = total.saturating_add(metadata.len());
        if total <= limits.hashed_bytes {
            files.push((path, metadata));
        } else {
            removed.push(path);
        }
    }
    removed
}

/// What a snapshot lacks.
#[derive(Default)]
struct Gaps {
    all: Vec<String>,
    /// The gaps that are not by design. The user gets a warning about them.
    unexpected: Vec<String>,
}

impl Gaps {
    fn add(&mut self, gap: String) {
        self.all.push(gap);
    }

    fn add_unexpected(&mut self, gap: String) {
        self.unexpected.push(gap.clone());
        self.add(gap);
    }

    fn warning(&self) -> Option<String> {
        (!self.unexpected.is_empty()).then(|| {
            format!(
                "this run does not record {}\n  to exclude files that no step needs, add them to \
                 .gitignore",
                self.unexpected.join(", or ")
            )
        })
    }
}

/// Listed files that are not in the snapshot.
#[derive(Default)]
struct Skipped {
    credentials: Vec<PathBuf>,
    outside_links: Vec<PathBuf>,
    unreadable: Vec<PathBuf>,
}

impl Skipped {
    fn report(&self, gaps: &mut Gaps) {
        if let Some(names) = list_paths(&self.credentials) {
            gaps.add(format!("{names} (credentials)"));
        }
        if let Some(names) = list_paths(&self.outside_links) {
            gaps.add(format!("{names} (links that leave the project)"));
        }
        if let Some(names) = list_paths(&self.unreadable) {
            gaps.add_unexpected(format!("{names} (unreadable)"));
        }
    }
}

struct SnapshotWriter<'a> {
    root: &'a Path,
    files: &'a [(PathBuf, Metadata)],
    limits: SnapshotLimits,
    /// A time before the metadata of `files` was read.
    listed_at: SystemTime,
    memo: HashMemo,
    /// Whether a step may have written a secret of the pipeline into a file.
    has_secret: &'a dyn Fn(&Path) -> bool,
}

impl SnapshotWriter<'_> {
    /// Hashes only the files that the memo does not know, and stores only what is new.
    fn write(&self, sink: &mut dyn BlobSink) -> Result<(StoredTree, Skipped), Error> {
        let mut sink = OnlyMissing {
            sink,
            has_written: false,
        };
        let known = self.memo.load();

        // If the store lacks a file that the memo knows, the file is read after all, and writing
        // fails if it has changed or vanished by then. So try again without the memo, which takes
        // each file as it is found.
        let written = self.write_with(&mut sink, &known);
        let (stored, skipped) =
            written.or_else(|_| self.write_with(&mut sink, &KnownFiles::default()))?;
        let remembered = || {
            self.files.iter().filter_map(|(path, metadata)| {
                let stamp = FileStamp::of(metadata).if_settled(self.listed_at);
                Some((stamp, stored.tree.get(path)?.content()?))
            })
        };

        // The memo is out of date if files have moved to new packs, or if it lacks a hash.
        if sink.has_written || remembered().any(|(stamp, _)| known.hash(stamp).is_none()) {
            self.memo.replace(remembered());
        }
        Ok((stored, skipped))
    }

    fn write_with(
        &self,
        sink: &mut dyn BlobSink,
        known: &KnownFiles,
    ) -> Result<(StoredTree, Skipped), Error> {
        // Removing a run must free its files. A partly reused pack would keep them in the store.
        let mut writer = TreeWriter::new(sink, PackSize::CODE).reusing_only_whole_packs();
        for content in known.packed() {
            writer.reuse(&content);
        }
        let mut skipped = Skipped::default();
        for (path, metadata) in self.files {
            let path = path.clone();
            let known_hash = known.hash(FileStamp::of(metadata));
            if self.holds_credentials(&path, metadata, known_hash) {
                skipped.credentials.push(path);
                continue;
            }
            let size = metadata.len();
            let is_executable = metadata.mode() & 0o100 != 0;
            match self.source_of(&path, metadata, known_hash) {
                Ok(Source::Link(target)) if stays_inside(&path, &target) => {
                    let kind = EntryKind::Link(target.into());
                    writer.add_entry(Entry {
                        path: path.into(),
                        kind,
                    })?;
                }
                Ok(Source::Link(_)) => skipped.outside_links.push(path),
                Ok(Source::Remembered(hash)) => {
                    writer.add_hashed(path, hash, size, is_executable)?
                }
                Ok(Source::Open(file)) => {
                    writer.add_file(path, file)?;
                }
                Ok(Source::HashOnly(hash)) => {
                    let location = FileLocation::Unstored;
                    let content = FileContent {
                        hash,
                        size,
                        is_executable,
                        location,
                    };
                    writer.add_entry(Entry::file(path, content))?;
                }
                Err(error) if has_vanished(&error) => {}
                Err(_) => skipped.unreadable.push(path),
            }
        }
        let stored = writer.finish(&mut |path| regular_file::open(&self.root.join(path)))?;
        Ok((stored, skipped))
    }

    fn holds_credentials(&self, path: &Path, metadata: &Metadata, known: Option<Digest>) -> bool {
        let is_credential_file = if known.is_some() {
            // The memo has only files of earlier snapshots, whose contents have passed this check.
            has_credential_name(path)
        } else {
            is_credential(self.root, path)
        };
        if is_credential_file {
            return true;
        }

        // The memo cannot vouch for this: it is shared by pipelines with different secrets.
        let is_stored = metadata.is_file() && metadata.len() <= self.limits.file_bytes;
        is_stored && (self.has_secret)(path)
    }

    fn source_of(
        &self,
        path: &Path,
        metadata: &Metadata,
        known: Option<Digest>,
    ) -> io::Result<Source> {
        if metadata.is_symlink() {
            return fs::read_link(self.root.join(path)).map(Source::Link);
        }
        let open = || regular_file::open(&self.root.join(path));
        let is_too_large = metadata.len() > self.limits.file_bytes;
        Ok(match known {
            Some(known) if is_too_large => Source::HashOnly(known),
            // Hash only the listed length, because a file such as a log may still be growing.
            None if is_too_large => Source::HashOnly(hash(open()?.take(metadata.len()))?),
            Some(known) => Source::Remembered(known),
            None => Source::Open(open()?),
        })
    }
}

/// What the entry of a listed file is made from.
enum Source {
    /// The target of a link.
    Link(PathBuf),
    /// The hash from the memo. The file is read only if the store lacks it.
    Remembered(Digest),
    /// A file that the memo does not know.
    Open(File),
    /// The hash of a file that is too large to store.
    HashOnly(Digest),
}

/// Skips the blobs that a sink has, so that an unchanged project causes no write and no sync.
struct OnlyMissing<'a> {
    sink: &'a mut dyn BlobSink,
    has_written: bool,
}

impl BlobSink for OnlyMissing<'_> {
    fn missing(&mut self, blobs: &[Digest]) -> Result<Vec<Digest>, Error> {
        self.sink.missing(blobs)
    }

    fn put_bytes(&mut self, blob: Digest, bytes: Vec<u8>) -> Result<(), Error> {
        if self.sink.missing(&[blob])?.is_empty() {
            return Ok(());
        }
        self.has_written = true;
        self.sink.put_bytes(blob, bytes)
    }

    fn put_file(&mut self, file: File, path: &Path) -> Result<(Digest, u64), Error> {
        self.has_written = true;
        self.sink.put_file(file, path)
    }
}
