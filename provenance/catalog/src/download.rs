//! Copies artifacts from any [`RunService`] to this machine.
//!
//! The whole listing is checked against the destination before the first file is written. It is
//! untrusted, so no entry may lead outside the destination, or into its `.git` or `.dagmar`.

use std::cell::RefCell;
use std::collections::HashMap;
use std::fs::{self, File};
use std::io::Seek as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use dagmar_api::RunService;
use dagmar_api::artifacts::{self, describe_entry, stored_content};
use dagmar_proto::v1;
use dagmar_storage::tree::{
    self, ContentReader, Entry, EntryKind, Existing, Layer, Overlay, Tree, Unpacker,
};
use dagmar_storage::{BlobSource, BlobStore, files, hash, regular_file};
use dagmar_types::data::{DataRef, FileContent, FileLocation, display_path, is_plain_path};
use dagmar_types::error::{Code, Error};
use dagmar_types::formatting::format_count;
use dagmar_types::ids::Digest;

use super::content::CONTROL_DIRS;

/// The limits of one batch of files, whose blobs are downloaded together and then discarded.
const BATCH_BLOBS_MAX: usize = 64;
const BATCH_BYTES_MAX: u64 = 256 << 20;
const BATCH_ENTRIES_MAX: usize = 100_000;
const LISTED_CONFLICTS_MAX: usize = 5;
const IN_CONTROL_DIR: &str = "this directory belongs to git or Dagmar";

/// What a download has done.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct DownloadReport {
    /// The files that were written, and their total size.
    pub files: u64,
    pub bytes: u64,
    /// The files that were there already.
    pub unchanged: u64,
    /// The files whose content the catalog does not hold, and the reason for the first.
    pub skipped: u64,
    pub skip_reason: Option<Error>,
}

/// Writes the selected artifacts to their paths below `into`. If any of them conflicts with an
/// existing path, nothing is written. With `overwrite`, files and links are replaced.
pub fn download(
    service: &dyn RunService,
    selector: &v1::ArtifactSelector,
    into: &Path,
    overwrite: bool,
) -> Result<DownloadReport, Error> {
    let request = v1::ListArtifactsRequest {
        selector: Some(selector.clone()),
        recursive: true,
    };
    let mut entries = Vec::new();
    for page in service.list_artifacts(request)? {
        for artifact in page?.artifacts {
            entries.push(artifacts::to_entry(&artifact)?);
        }
    }
    replace_dangling_links(service, selector, &mut entries)?;
    write(service, entries, into, overwrite)
}

/// Writes the data of a reference below `into`, and returns its path.
pub fn download_reference(
    service: &dyn RunService,
    data: &DataRef,
    into: &Path,
) -> Result<PathBuf, Error> {
    files::create_dir_all(into)?;
    let source = ServiceBlobs::new(service, into);
    let name = data.name();
    let layer = Layer {
        path: name.unwrap_or(Path::new("object")).into(),
        content: data.into(),
    };
    let path = into.join(&layer.path);
    let mut overlay = Overlay::new(&source, std::iter::once(layer), Path::new(""))?;
    let entries = std::iter::from_fn(|| overlay.next(&source).transpose());
    let overwrite = false;
    let report = write(service, entries.collect::<Result<_, _>>()?, into, overwrite)?;
    match report.skip_reason {
        Some(reason) => Err(reason),
        None => Ok(path),
    }
}

/// Makes a file a blob of its own in a local store, and returns the path of that blob.
pub fn store_file(
    service: &dyn RunService,
    content: &FileContent,
    store: &BlobStore,
) -> Result<PathBuf, Error> {
    if content.location == FileLocation::Blob {
        service.download_blobs(&[content.hash], store)?;
        return store.locate(content.hash);
    }

    let is_stored = store.renew(content.hash);
    if !is_stored {
        let file = ContentReader::new(&ServiceBlobs::new(service, store.root())).open(content)?;
        let mut writer = store.writer()?;
        writer.add_open_file(file, &store.path(content.hash))?;
        writer.commit_durably()?;
    }
    store.locate(content.hash)
}

/// Like [`store_file`], for a file of which only the hash is known.
pub fn store_blob(
    service: &dyn RunService,
    blob: Digest,
    store: &BlobStore,
) -> Result<PathBuf, Error> {
    let not_found = match service.download_blobs(&[blob], store) {
        Err(error) if error.code == Code::NotFound => error,
        downloaded => return downloaded.and_then(|()| store.locate(blob)),
    };
    // A small file is stored inside a pack. To learn which one, search the runs for a tree that
    // lists the file.
    let content = super::content::find_stored(service, blob)?;
    store_file(service, &content.ok_or(not_found)?, store)
}

/// A link to a file that is not selected becomes a copy of that file, as it does for a step.
fn replace_dangling_links(
    service: &dyn RunService,
    selector: &v1::ArtifactSelector,
    entries: &mut [Entry],
) -> Result<(), Error> {
    for index in 0..entries.len() {
        let Entry {
            path,
            kind: EntryKind::Link(target),
        } = &entries[index]
        else {
            continue;
        };

        let target = tree::through_link(path, path, target);
        if has_entry_at_or_below(entries, &target) {
            continue;
        }

        // Asked for a single artifact, the service follows the link.
        let (path, raw_path) = artifacts::path_to_wire(path);
        match service.artifact(v1::ArtifactSelector {
            path,
            raw_path,
            ..selector.clone()
        }) {
            Ok(file) if file.kind() == v1::ArtifactKind::File => {
                entries[index].kind = artifacts::to_entry(&file)?.kind;
            }
            Err(error) if error.code != Code::NotFound => return Err(error),
            _ => {}
        }
    }
    Ok(())
}

/// `entries` must be sorted by path, as the service lists them.
fn has_entry_at_or_below(entries: &[Entry], path: &Path) -> bool {
    let first_candidate = entries.partition_point(|entry| *entry.path < *path);
    entries
        .get(first_candidate)
        .is_some_and(|entry| entry.path.starts_with(path))
}

fn write(
    service: &dyn RunService,
    mut entries: Vec<Entry>,
    into: &Path,
    overwrite: bool,
) -> Result<DownloadReport, Error> {
    check_listing(&mut entries)?;
    let mut report = DownloadReport::default();
    let mut destination = Destination::new(into, overwrite);
    let mut to_write = Vec::new();
    for entry in entries {
        let action = Action::for_entry(&entry, &destination);
        report.count(&entry, action);
        if action == Action::Write && destination.admit(&entry) {
            to_write.push(entry);
        }
    }
    destination.fail_on_conflicts()?;
    // Files without stored content are normally just counted, but if there are no others, the
    // download has failed.
    if report.files + report.unchanged == 0
        && let Some(reason) = report.skip_reason.take()
    {
        return Err(reason);
    }

    let existing = if overwrite {
        Existing::ReplaceFiles
    } else {
        Existing::Keep
    };
    unpack_in_batches(service, to_write, into, existing)?;
    Ok(report)
}

fn unpack_in_batches(
    service: &dyn RunService,
    mut entries: Vec<Entry>,
    into: &Path,
    existing: Existing,
) -> Result<(), Error> {
    // Files are grouped by blob, so that each pack is downloaded once. Links have no content and
    // come last, so that nothing is written through them.
    entries.sort_unstable_by_key(|entry| (entry.content().is_none(), blob_of(entry)));

    let mut entries = entries.into_iter();
    while entries.len() > 0 {
        let length = batch_length(entries.as_slice());
        let batch = Tree::new(entries.by_ref().take(length).collect())?;
        Unpacker::new(&ServiceBlobs::new(service, into), existing).unpack(&batch, into)?;
    }
    Ok(())
}

/// What a download does with an entry.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Action {
    Write,
    /// The destination already has the same entry.
    Keep,
    /// The catalog does not hold the content of the file.
    Skip,
}

impl Action {
    fn for_entry(entry: &Entry, destination: &Destination) -> Action {
        if destination.has(entry) {
            return Action::Keep;
        }
        let lacks_content = entry.content().is_some_and(|content| {
            !content.is_available() || matches!(content.location, FileLocation::Bucket(_))
        });
        if lacks_content {
            Action::Skip
        } else {
            Action::Write
        }
    }
}

impl DownloadReport {
    /// Counts a file. Links and empty directories are not counted.
    fn count(&mut self, entry: &Entry, action: Action) {
        let Some(content) = entry.content() else {
            return;
        };
        match action {
            Action::Write => {
                self.files += 1;
                self.bytes = self.bytes.saturating_add(content.size);
            }
            Action::Keep => self.unchanged += 1,
            Action::Skip => {
                self.skipped += 1;
                if self.skip_reason.is_none() {
                    self.skip_reason = stored_content(&describe_entry(entry)).err();
                }
            }
        }
    }
}

/// Sorts and validates the whole listing. Validating each batch is not enough: a later batch could
/// write through a link that an earlier batch has created.
fn check_listing(entries: &mut [Entry]) -> Result<(), Error> {
    entries.sort_unstable_by(|a, b| a.path.cmp(&b.path));
    // Paths sort by component, so whatever is below a path directly follows it.
    let is_valid = |index: usize| {
        let path = &entries[index].path;
        is_plain_path(path) && (index == 0 || !path.starts_with(&entries[index - 1].path))
    };
    let Some(index) = (0..entries.len()).find(|index| !is_valid(*index)) else {
        return Ok(());
    };

    let path = display_path(&entries[index].path);
    Err(Error::new(
        Code::BadProject,
        "nothing was downloaded: the listing is invalid",
    )
    .with_detail(format!(
        "`{path}` is not a plain path, is repeated, or is below a file or link"
    )))
}

fn blob_of(entry: &Entry) -> Option<Digest> {
    entry.content()?.blob()
}

/// The bytes that are downloaded for an entry: its whole pack, if it is in a pack.
fn blob_size(entry: &Entry) -> u64 {
    let Some(content) = entry.content() else {
        return 0;
    };
    match &content.location {
        FileLocation::Packed { pack, .. } => pack.size.into(),
        _ => content.size,
    }
}

/// How many of the first entries fit into one batch. The entries must be sorted by blob.
fn batch_length(entries: &[Entry]) -> usize {
    let mut length = 0;
    let mut bytes = 0_u64;
    let by_blob = entries.chunk_by(|a, b| blob_of(a) == blob_of(b));
    for files in by_blob.take(BATCH_BLOBS_MAX) {
        length += files.len();
        bytes = bytes.saturating_add(blob_size(&files[0]));
        if bytes >= BATCH_BYTES_MAX {
            break;
        }
    }
    length.min(BATCH_ENTRIES_MAX)
}

/// Compares entries with what a directory contains, and collects the conflicts.
struct Destination {
    /// Canonical, if it exists.
    root: PathBuf,
    overwrite: bool,
    /// The last directory that was found to be writable.
    checked_dir: Option<PathBuf>,
    conflicts: u64,
    examples: Vec<String>,
    has_differing_file: bool,
}

impl Destination {
    fn new(root: &Path, overwrite: bool) -> Destination {
        Destination {
            root: root.canonicalize().unwrap_or_else(|_| root.to_owned()),
            overwrite,
            checked_dir: None,
            conflicts: 0,
            examples: Vec::new(),
            has_differing_file: false,
        }
    }

    fn has(&self, Entry { path, kind }: &Entry) -> bool {
        let path = self.root.join(path);
        match kind {
            EntryKind::File(content) => {
                fs::symlink_metadata(&path)
                    .is_ok_and(|metadata| metadata.is_file() && metadata.len() == content.size)
                    && regular_file::open(&path)
                        .and_then(hash)
                        .is_ok_and(|actual| actual == content.hash)
            }
            EntryKind::Link(target) => fs::read_link(path).is_ok_and(|found| *found == **target),
            EntryKind::EmptyDir => path.is_dir(),
        }
    }

    /// Whether an entry that is not there yet can be written. If not, records the conflict.
    fn admit(&mut self, entry: &Entry) -> bool {
        let Some(reason) = self.obstacle(entry) else {
            return true;
        };
        self.conflicts += 1;
        if self.examples.len() < LISTED_CONFLICTS_MAX {
            self.examples
                .push(format!("{}: {reason}", display_path(&entry.path)));
        }
        false
    }

    /// Why the entry cannot be written. None if nothing is in its way.
    fn obstacle(&mut self, Entry { path, kind }: &Entry) -> Option<&'static str> {
        if self.is_in_control_dir(path) {
            return Some(IN_CONTROL_DIR);
        }
        let is_dir = *kind == EntryKind::EmptyDir;
        let dir = if is_dir { path } else { path.parent()? };
        if self.checked_dir.as_deref() != Some(dir) {
            if let Some(reason) = self.obstacle_above(dir) {
                return Some(reason);
            }
            self.checked_dir = Some(dir.to_owned());
        }

        let found = fs::symlink_metadata(self.root.join(path)).ok()?;
        if found.is_dir() {
            return Some("a directory has this name");
        }
        if self.overwrite {
            return None;
        }
        self.has_differing_file = true;
        Some("the existing file differs")
    }

    /// Why nothing can be written into `dir`, judged by its nearest ancestor that exists.
    fn obstacle_above(&self, dir: &Path) -> Option<&'static str> {
        let mut ancestors = dir.ancestors().map(|ancestor| self.root.join(ancestor));
        let existing = ancestors.find(|path| fs::symlink_metadata(path).is_ok())?;
        let Some(real) = existing.canonicalize().ok().filter(|real| real.is_dir()) else {
            return Some("a file has the name of its directory");
        };
        let Ok(inside) = real.strip_prefix(&self.root) else {
            return Some("its directory is a link to a place outside the destination");
        };
        self.is_in_control_dir(inside).then_some(IN_CONTROL_DIR)
    }

    /// Whether a path is in `.git` or `.dagmar`, where a downloaded hook or run would be executed
    /// without review. Below the top level, only existing directories count, since a data set may
    /// contain a repository.
    fn is_in_control_dir(&self, path: &Path) -> bool {
        let is_control = |dir: &&Path| CONTROL_DIRS.iter().any(|name| dir.ends_with(name));
        path.ancestors()
            .filter(is_control)
            .any(|dir| dir.iter().count() == 1 || fs::symlink_metadata(self.root.join(dir)).is_ok())
    }

    fn fail_on_conflicts(self) -> Result<(), Error> {
        if self.conflicts == 0 {
            return Ok(());
        }
        let count = format_count(self.conflicts, "conflict");
        let root = display_path(&self.root);
        let mut error = Error::new(
            Code::Usage,
            format!("nothing was downloaded: {count} in {root}"),
        );
        for example in self.examples {
            error = error.with_detail(example);
        }
        error = error.with_help("rerun with --to DIR    downloads to another directory");
        if self.has_differing_file {
            error = error.with_help("rerun with --force    overwrites files that differ");
        }
        Err(error)
    }
}

/// The blobs of a service. The files of the last prefetch stay open.
struct ServiceBlobs<'a> {
    service: &'a dyn RunService,
    spool_dir: &'a Path,
    prefetched: RefCell<HashMap<Digest, File>>,
}

impl<'a> ServiceBlobs<'a> {
    fn new(service: &'a dyn RunService, spool_dir: &'a Path) -> Self {
        ServiceBlobs {
            service,
            spool_dir,
            prefetched: RefCell::default(),
        }
    }
}

impl BlobSource for ServiceBlobs<'_> {
    fn open_blob(&self, blob: Digest) -> Result<File, Error> {
        if let Some(mut file) = self.prefetched.borrow().get(&blob) {
            let reopened = file.rewind().and_then(|()| file.try_clone());
            return reopened.map_err(|error| Error::storage("read in", self.spool_dir, &error));
        }
        let opened = self.service.open_blobs(&[blob], self.spool_dir)?.pop();
        opened.ok_or_else(|| Error::new(Code::NotFound, format!("blob {blob} not found")))
    }

    fn give_away(&self, content: &FileContent, to: &Path) -> bool {
        let prefetched = self.prefetched.borrow();
        let Some(file) = prefetched.get(&content.hash) else {
            return false;
        };
        // A file inherits its group and permissions from the directory in which it was created.
        let rights = |dir: &Path| fs::metadata(dir).ok().map(|dir| (dir.gid(), dir.mode()));
        let has_same_rights = to.parent().and_then(rights) == rights(self.spool_dir);
        let has_size = file.metadata().is_ok_and(|file| file.len() == content.size);
        has_same_rights && has_size && files::name_temp_file(file, to).is_ok()
    }

    fn prefetch(&self, blobs: &[Digest]) -> Result<(), Error> {
        let blobs = &blobs[..blobs.len().min(BATCH_BLOBS_MAX)];
        if !blobs.is_empty() {
            let files = self.service.open_blobs(blobs, self.spool_dir)?;
            self.prefetched
                .replace(blobs.iter().copied().zip(files).collect());
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn only_differing_files_can_be_overwritten() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("root");
        for name in [".git/hooks", "dir/.git"] {
            fs::create_dir_all(root.join(name)).unwrap();
        }

        fs::write(root.join("file"), "mine").unwrap();
        symlink("..", root.join("up")).unwrap();
        symlink(".git", root.join("alias")).unwrap();
        let admits = |path: &str, overwrite| {
            let entry = Entry {
                path: Path::new(path).into(),
                kind: EntryKind::Link(Path::new("x").into()),
            };
            Destination::new(&root, overwrite).admit(&entry)
        };

        assert!(admits("new/deep/a", false) && admits("dir/a", false));
        assert!(admits("new/.git/config", false) && !admits("dir/.git/hooks/pre-commit", true));
        assert!(!admits("file", false) && admits("file", true));

        for path in [
            "dir",
            "file/a/b",
            "up/a",
            ".dagmar/a",
            "alias/hooks/pre-commit",
        ] {
            assert!(!admits(path, true), "{path}");
        }
    }

    #[test]
    fn a_listing_cannot_lead_through_its_own_link() {
        let is_valid = |paths: [&str; 3]| {
            let kind = EntryKind::Link(Path::new(".git").into());
            let link = |path| Entry {
                path: Path::new(path).into(),
                kind: kind.clone(),
            };
            check_listing(&mut paths.map(link)).is_ok()
        };
        assert!(is_valid(["x", "x.y", "a/x"]));
        assert!(!is_valid(["x/hooks/pre-commit", "x.y", "x"]) && !is_valid(["x", "y", "../z"]));
    }
}
