//! Code snapshots: the trees that record the files of a project.
//!
//! A snapshot is taken when a run is submitted, and unpacked into the workspaces of its steps.
//! Unpacked files get a fixed modification time in the past. Any write replaces that time, which
//! tells the files that a step has written from those that it was given.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::fs;
use std::path::Path;
use std::time::{Duration, SystemTime};

use dagmar_types::data::{FileContent, FileLocation, display_path};
use dagmar_types::error::{Code, Error};
use dagmar_types::formatting::{format_bytes, format_count};
use dagmar_types::ids::Digest;
use dagmar_types::limits::{PROJECT_BYTES_MAX, PROJECT_FILES_MAX};

use crate::credential_files::has_credential_name;
use crate::tree::{ContentReader, Entry, EntryKind, Existing, Tree, Unpacker};
use crate::{BlobSource, hash, regular_file};

/// The mtime of project files in a workspace (the year 2000), which shows that a step has not
/// written them.
const PROJECT_FILE_MTIME: u64 = 946_684_800;
/// The same for the artifacts of earlier steps.
const ARTIFACT_MTIME: u64 = PROJECT_FILE_MTIME + 1;
/// In the error about a project that is too large.
const LARGEST_FILES_SHOWN: usize = 3;
/// Larger files are not read as text.
const TEXT_BYTES_MAX: u64 = 256 << 10;

/// Loads the listing of a snapshot. It skips the limits of a project and keeps hash-only files,
/// as the snapshot of a run in place requires.
pub fn load(source: &dyn BlobSource, root: Digest) -> Result<Tree, Error> {
    load_up_to(source, root, usize::MAX)
}

/// Loads the [available files](with_available_files) of a snapshot that somebody else has submitted,
/// and enforces the limits of a project.
pub fn load_within_limits(source: &dyn BlobSource, root: Digest) -> Result<Tree, Error> {
    let snapshot = with_available_files(source, load_up_to(source, root, PROJECT_FILES_MAX)?)?;
    check_size(snapshot.files().map(|(path, content)| (path, content.size)))?;
    Ok(snapshot)
}

/// The part of a snapshot that can be unpacked. Two kinds of files are left out if `source` lacks
/// their content: those of which only the hash was recorded, and credential files, which the bundle
/// of an exported run never contains.
pub fn with_available_files(source: &dyn BlobSource, snapshot: Tree) -> Result<Tree, Error> {
    let mut entries = Vec::new();
    for mut entry in snapshot.into_entries() {
        if let EntryKind::File(content) = &mut entry.kind {
            let is_hash_only = !content.is_available();
            if is_hash_only {
                // The same content may have been stored as a blob for another reason.
                content.location = FileLocation::Blob;
            }
            let may_be_absent = is_hash_only || has_credential_name(&entry.path);
            if may_be_absent && !has_content(source, content)? {
                continue;
            }
        }
        entries.push(entry);
    }
    Tree::new(entries)
}

fn has_content(source: &dyn BlobSource, content: &FileContent) -> Result<bool, Error> {
    match ContentReader::new(source).open(content) {
        Ok(_) => Ok(true),
        Err(error) if error.code == Code::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

fn load_up_to(source: &dyn BlobSource, root: Digest, files_max: usize) -> Result<Tree, Error> {
    let mut files = 0;
    Tree::load_checked(source, root, |entry| {
        files += 1;
        if files > files_max {
            return Err(invalid(format!("it has more than {files_max} files")));
        }
        let location = entry.content().map(|content| &content.location);
        if matches!(location, Some(FileLocation::Bucket(_))) {
            return Err(invalid(format!(
                "`{}` is in a bucket",
                display_path(&entry.path)
            )));
        }
        Ok(())
    })
}

/// Writes a project into a new directory.
pub fn unpack(source: &dyn BlobSource, snapshot: &Tree, into: &Path) -> Result<(), Error> {
    let modified = Some(time_at(PROJECT_FILE_MTIME));
    Unpacker {
        modified,
        ..Unpacker::new(source, Existing::ReplaceAll)
    }
    .unpack(snapshot, into)
}

/// Whether `copy` is the unmodified project file `path`. The content is compared too, because a
/// step can copy another file over it along with its mtime.
pub fn is_unmodified_copy(snapshot: &Tree, path: &Path, copy: &Path) -> bool {
    let Some(content) = snapshot.get(path).and_then(|entry| entry.content()) else {
        return false;
    };
    fs::metadata(copy).is_ok_and(|metadata| has_mtime(&metadata, PROJECT_FILE_MTIME))
        && regular_file::open(copy)
            .and_then(hash)
            .is_ok_and(|found| found == content.hash)
}

/// Rejects a project that is too large to copy for each step, and lists its largest files.
pub fn check_size<'a>(files: impl Iterator<Item = (&'a Path, u64)>) -> Result<(), Error> {
    let mut files: Vec<(&Path, u64)> = files.collect();
    let bytes = files
        .iter()
        .fold(0_u64, |sum, (_, size)| sum.saturating_add(*size));
    if files.len() <= PROJECT_FILES_MAX && bytes <= PROJECT_BYTES_MAX {
        return Ok(());
    }

    let message = format!(
        "the project is too large to upload to a cluster: {}",
        describe_size(files.len(), bytes)
    );
    let limit = describe_size(PROJECT_FILES_MAX, PROJECT_BYTES_MAX);
    let mut error = Error::new(Code::BadProject, message)
        .with_detail(format!(
            "each step gets a copy of the project, so the limit is {limit}"
        ))
        .with_help("add files that no step needs to .gitignore")
        .with_help("pass data as a parameter with `type: dir` or `type: file`");
    files.sort_by_key(|(_, size)| Reverse(*size));
    for (path, size) in files.iter().take(LARGEST_FILES_SHOWN) {
        let size = format_bytes(*size);
        error = error.with_detail(format!("{}: {size}", path.display()));
    }
    Err(error)
}

/// Makes sure that a `copy` of a project has `base_dir`, the directory from which the run was
/// submitted. A directory without files is not part of the snapshot.
pub fn create_base_dir(blobs: &dyn BlobSource, copy: &Path, base_dir: &str) -> Result<(), Error> {
    if base_dir.is_empty() || copy.join(base_dir).is_dir() {
        return Ok(());
    }
    let entry = Entry {
        path: Path::new(base_dir).into(),
        kind: EntryKind::EmptyDir,
    };
    Unpacker::new(blobs, Existing::ReplaceFiles).unpack(&Tree::new(vec![entry])?, copy)
}

fn describe_size(files: usize, bytes: u64) -> String {
    let files = format_count(files as u64, "file");
    format!("{files} and {}", format_bytes(bytes))
}

fn invalid(reason: String) -> Error {
    Error::new(Code::BadProject, "invalid code snapshot").with_detail(reason)
}

/// The modification time that marks a file in a workspace as an artifact of an earlier step.
pub fn artifact_mtime() -> SystemTime {
    time_at(ARTIFACT_MTIME)
}

/// Whether a file was placed in the workspace for the step, and the step has not written it.
pub fn is_unmodified_input(metadata: &fs::Metadata) -> bool {
    has_mtime(metadata, ARTIFACT_MTIME) || has_mtime(metadata, PROJECT_FILE_MTIME)
}

fn has_mtime(metadata: &fs::Metadata, seconds: u64) -> bool {
    metadata
        .modified()
        .is_ok_and(|modified| modified == time_at(seconds))
}

fn time_at(seconds: u64) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)
}

/// None for content that is binary or large.
fn decode_text(content: Vec<u8>) -> Option<String> {
    if content.len() as u64 > TEXT_BYTES_MAX || content.contains(&0) {
        return None;
    }
    String::from_utf8(content).ok()
}

/// Reads the text files of snapshots by their hash. A small file is stored inside a pack, where its
/// hash alone does not find it, so this keeps the locations from the snapshots' listings.
pub struct SnapshotTexts<'a> {
    source: &'a dyn BlobSource,
    files: HashMap<Digest, FileContent>,
}

impl<'a> SnapshotTexts<'a> {
    pub fn new(source: &'a dyn BlobSource, snapshot: &Tree) -> Self {
        let files = snapshot
            .files()
            .map(|(_, content)| (content.hash, content.clone()));
        SnapshotTexts {
            source,
            files: files.collect(),
        }
    }

    /// Skips the snapshots that are unavailable, as after an import without files.
    pub fn load(source: &'a dyn BlobSource, roots: impl IntoIterator<Item = Digest>) -> Self {
        let snapshots = roots.into_iter().filter_map(|root| load(source, root).ok());
        let files = snapshots.flat_map(|snapshot| SnapshotTexts::new(source, &snapshot).files);
        SnapshotTexts {
            source,
            files: files.collect(),
        }
    }

    /// None for a file that is binary, large or not stored.
    pub fn read(&self, hash: Digest) -> Option<String> {
        decode_text(match self.files.get(&hash) {
            Some(content) if content.size > TEXT_BYTES_MAX => return None,
            Some(content) => ContentReader::new(self.source).read(content).ok()?,
            // It may have been stored as an artifact.
            None => regular_file::read(self.source.open_blob(hash).ok()?, TEXT_BYTES_MAX).ok()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::os::unix::fs::PermissionsExt;

    use tempfile::TempDir;

    use super::*;
    use crate::BlobStore;
    use crate::tree::{Entry, PackSize, TreeWriter};

    #[test]
    fn packed_files_are_unpacked_with_a_mark_and_read_by_their_hash() {
        let dir = TempDir::new().unwrap();
        let store = BlobStore::open(&dir.path().join("blobs")).unwrap();
        let mut sink = store.writer().unwrap();
        let mut writer = TreeWriter::new(&mut sink, PackSize::CODE);
        for (name, text, mode) in [("run.sh", "echo hello\n", 0o755), ("a.csv", "1,2\n", 0o644)] {
            let path = dir.path().join(name);
            fs::write(&path, text).unwrap();
            fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
            writer
                .add_file(name.into(), File::open(path).unwrap())
                .unwrap();
        }

        let root = writer
            .finish(&mut |_| unreachable!())
            .unwrap()
            .reference
            .root;
        sink.commit().unwrap();

        let snapshot = load(&store, root).unwrap();
        let project = dir.path().join("project");
        unpack(&store, &snapshot, &project).unwrap();
        let script = project.join("run.sh");
        assert_ne!(
            fs::metadata(&script).unwrap().permissions().mode() & 0o100,
            0
        );
        assert!(is_unmodified_copy(&snapshot, Path::new("run.sh"), &script));
        assert!(!is_unmodified_copy(&snapshot, Path::new("a.csv"), &script));

        fs::write(&script, "changed").unwrap();
        assert!(!is_unmodified_input(&fs::metadata(&script).unwrap()));

        let table = Digest::of(b"1,2\n");
        assert!(!store.contains(table));
        assert_eq!(
            SnapshotTexts::load(&store, [root]).read(table).as_deref(),
            Some("1,2\n")
        );
    }

    #[test]
    fn a_listing_beyond_the_limits_of_a_project_is_refused() {
        let dir = TempDir::new().unwrap();
        let store = BlobStore::open(dir.path()).unwrap();
        let load_files = |count: usize, size| {
            let hash = Digest::of(b"x");
            let location = FileLocation::Blob;
            let content = FileContent {
                hash,
                size,
                is_executable: false,
                location,
            };
            let entries = (0..count).map(|n| Entry::file(n.to_string(), content.clone()));
            let mut sink = store.writer().unwrap();
            let stored = Tree::new(entries.collect())
                .unwrap()
                .store_listing(&mut sink)
                .unwrap();
            sink.commit().unwrap();
            load_within_limits(&store, stored.reference.root)
                .map(drop)
                .map_err(|error| error.code)
        };

        assert_eq!(load_files(PROJECT_FILES_MAX, 1), Ok(()));
        assert_eq!(load_files(PROJECT_FILES_MAX + 1, 1), Err(Code::BadProject));
        assert_eq!(load_files(2, PROJECT_BYTES_MAX), Err(Code::BadProject));
    }

    #[test]
    fn a_file_with_only_a_hash_is_available_if_a_blob_has_that_hash() {
        let dir = TempDir::new().unwrap();
        let store = BlobStore::open(dir.path()).unwrap();
        let mut sink = store.writer().unwrap();
        sink.append(Digest::of(b"a"), b"a", true).unwrap();
        sink.commit().unwrap();
        let entry = |name: &str, location| {
            let hash = Digest::of(name.as_bytes());
            Entry::file(
                name,
                FileContent {
                    hash,
                    size: 1,
                    is_executable: false,
                    location,
                },
            )
        };

        let recorded = ["a", "b"].map(|name| entry(name, FileLocation::Unstored));
        let available = with_available_files(&store, Tree::new(recorded.into()).unwrap()).unwrap();
        assert_eq!(available.entries(), [entry("a", FileLocation::Blob)]);
    }

    #[test]
    fn a_project_that_is_too_large_names_its_largest_files() {
        let files = [("a", 7), ("b", PROJECT_BYTES_MAX), ("c", 9), ("d", 8)];
        let check = |files: &[(&str, u64)]| {
            check_size(files.iter().map(|(path, size)| (Path::new(*path), *size)))
        };
        let error = check(&files).unwrap_err();
        let named: Vec<&str> = error.details[1..].iter().map(|line| &line[..1]).collect();
        assert_eq!((error.code, named), (Code::BadProject, vec!["b", "c", "d"]));
        assert_eq!(check(&files[1..2]), Ok(()));
        assert!(check(&vec![("a", 0); PROJECT_FILES_MAX + 1]).is_err());
    }
}
