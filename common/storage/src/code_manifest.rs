//! The manifest of a code snapshot: its files by hash, its links, and the rules for their paths.
//!
//! Version 1 of the stored form is a list of entries, with little-endian numbers:
//! * `0 | path | 0 | size u64 | SHA-256`: a file; with `1` in front a file that can be executed;
//! * `2 | path | 0 | target | 0`: a symbolic link.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::{Component, Path, PathBuf};
use std::time::{Duration, SystemTime};

use dagmar_common::envelope::{self, EnvelopeKind};
use dagmar_common::error::{Code, Error};
use dagmar_common::ids::Digest;
use dagmar_common::limits::{PROJECT_BYTES_MAX, PROJECT_FILES_MAX};
use dagmar_common::record::display;

use crate::blob_store::{BlobStore, hash, hash_into};
use crate::files;
use crate::tree::stays_inside;

const VERSION: u16 = 1;
const FILE: u8 = 0;
const EXECUTABLE: u8 = 1;
const LINK: u8 = 2;
const EXECUTABLE_MODE: u32 = 0o755;
/// The mtime of project files in a workspace (the year 2000), which shows that a step has not
/// written them.
const PROJECT_FILE_MTIME: u64 = 946_684_800;
/// The same for the artifacts of earlier steps.
const ARTIFACT_MTIME: u64 = PROJECT_FILE_MTIME + 1;
/// In the error about a project that is too large.
const LARGEST_FILES_SHOWN: usize = 3;

/// The files and links of a project. No path or link target escapes the project.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CodeManifest {
    entries: Vec<ManifestEntry>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ManifestEntry {
    /// Relative to the project.
    pub path: PathBuf,
    pub content: ManifestContent,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ManifestContent {
    File { blob: Digest, size: u64, is_executable: bool },
    Link { target: PathBuf },
}

impl CodeManifest {
    pub fn new(mut entries: Vec<ManifestEntry>) -> Result<CodeManifest, Error> {
        entries.sort_by(|a, b| a.path.cmp(&b.path));
        if let Some(entry) = entries.iter().find(|entry| !entry.is_inside()) {
            return Err(invalid(&format!("{} is outside the project", entry.path.display())));
        }
        // Sorting puts a path directly before its descendants. Without this check, a file could be
        // written through a link.
        let is_below = |pair: &&[ManifestEntry]| pair[1].path.starts_with(&pair[0].path);
        if let Some(pair) = entries.windows(2).find(is_below) {
            let (upper, lower) = (pair[0].path.display(), pair[1].path.display());
            return Err(invalid(&format!("{upper} is not a directory, but contains {lower}")));
        }
        check_size(entries.iter().map(|entry| match &entry.content {
            ManifestContent::File { size, .. } => (&*entry.path, *size),
            ManifestContent::Link { .. } => (&*entry.path, 0),
        }))?;
        Ok(CodeManifest { entries })
    }

    pub fn entries(&self) -> &[ManifestEntry] {
        &self.entries
    }

    /// Whether `copy` is the unmodified project file `path`. The content is compared too, because a
    /// step can copy another file over it along with its mtime.
    pub fn is_unmodified_copy(&self, path: &Path, copy: &Path) -> bool {
        let found = self.entries.binary_search_by(|entry| (*entry.path).cmp(path));
        let Some(ManifestContent::File { blob, .. }) =
            found.ok().map(|at| &self.entries[at].content)
        else {
            return false;
        };
        fs::metadata(copy).is_ok_and(|metadata| has_mtime(&metadata, PROJECT_FILE_MTIME))
            && crate::regular_file::open(copy).and_then(hash).is_ok_and(|found| found == *blob)
    }

    pub fn blobs(&self) -> BTreeSet<Digest> {
        let blob = |entry: &ManifestEntry| match entry.content {
            ManifestContent::File { blob, .. } => Some(blob),
            ManifestContent::Link { .. } => None,
        };
        self.entries.iter().filter_map(blob).collect()
    }

    pub fn encode(&self) -> Vec<u8> {
        let mut body = Vec::new();
        for ManifestEntry { path, content } in &self.entries {
            let path = path.as_os_str().as_bytes();
            match content {
                ManifestContent::File { blob, size, is_executable } => {
                    body.push(if *is_executable { EXECUTABLE } else { FILE });
                    body.extend_from_slice(path);
                    body.push(0);
                    body.extend_from_slice(&size.to_le_bytes());
                    body.extend_from_slice(&blob.0);
                }
                ManifestContent::Link { target } => {
                    body.push(LINK);
                    body.extend_from_slice(path);
                    body.push(0);
                    body.extend_from_slice(target.as_os_str().as_bytes());
                    body.push(0);
                }
            }
        }
        envelope::seal(EnvelopeKind::CodeSnapshot, VERSION, &body)
    }

    pub fn decode(bytes: &[u8]) -> Result<CodeManifest, Error> {
        let opened = envelope::open(EnvelopeKind::CodeSnapshot, VERSION, bytes);
        let (_, mut rest) = opened.map_err(|error| invalid(&format!("the manifest {error}")))?;
        let mut entries = Vec::new();
        while !rest.is_empty() {
            entries
                .push(parse_entry(&mut rest).ok_or_else(|| invalid("the manifest is malformed"))?);
        }
        CodeManifest::new(entries)
    }

    /// Writes the project into a directory. Blobs modified after `verified_at` are verified again.
    pub fn unpack(
        &self,
        store: &BlobStore,
        into: &Path,
        verified_at: SystemTime,
    ) -> Result<(), Error> {
        files::create_dir_all(into)?;
        let mut last = into.to_owned();
        for ManifestEntry { path, content } in &self.entries {
            let path = into.join(path);
            if let Some(parent) = path.parent().filter(|parent| *parent != last) {
                files::create_dir_all(parent)?;
                last = parent.to_owned();
            }
            let written = match content {
                ManifestContent::File { blob, is_executable, .. } => {
                    copy(store, *blob, verified_at, &path, *is_executable)
                }
                ManifestContent::Link { target } => symlink(target, &path),
            };
            written.map_err(|error| Error::storage("write", &path, &error))?;
        }
        Ok(())
    }
}

impl ManifestEntry {
    fn is_inside(&self) -> bool {
        let is_plain = |component| matches!(component, Component::Normal(_));
        let is_path = !self.path.as_os_str().is_empty() && self.path.components().all(is_plain);
        is_path
            && match &self.content {
                ManifestContent::File { .. } => true,
                ManifestContent::Link { target } => stays_inside(&self.path, target),
            }
    }
}

/// Rejects a project that is too large to copy for each step, and lists its largest files.
pub fn check_size<'a>(files: impl Iterator<Item = (&'a Path, u64)>) -> Result<(), Error> {
    let mut files: Vec<(&Path, u64)> = files.collect();
    let bytes = files.iter().fold(0_u64, |sum, (_, size)| sum.saturating_add(*size));
    if files.len() <= PROJECT_FILES_MAX && bytes <= PROJECT_BYTES_MAX {
        return Ok(());
    }
    let describe = |files: usize, bytes| {
        let files = display::format_count(files as u64, "file");
        format!("{files} and {}", display::format_bytes(bytes))
    };
    let message = format!(
        "the project is too large to upload to a cluster: {}",
        describe(files.len(), bytes)
    );
    let limit = describe(PROJECT_FILES_MAX, PROJECT_BYTES_MAX);
    let error = Error::new(Code::BadProject, message)
        .with_detail(format!("each step gets a copy of the project, so the limit is {limit}"))
        .with_help("add files that no step needs to .gitignore")
        .with_help(
            "outside a git repository, exclude a directory by adding a .gitignore that contains *",
        );
    files.sort_by_key(|(_, size)| Reverse(*size));
    let largest = files.iter().take(LARGEST_FILES_SHOWN);
    let largest =
        largest.map(|(path, size)| format!("{}: {}", path.display(), display::format_bytes(*size)));
    Err(largest.fold(error, Error::with_detail))
}

fn invalid(reason: &str) -> Error {
    Error::new(Code::BadProject, "invalid code snapshot").with_detail(reason)
}

/// Consumes one entry; None if it is malformed.
fn parse_entry(rest: &mut &[u8]) -> Option<ManifestEntry> {
    let (kind, after) = rest.split_first()?;
    *rest = after;
    let path = parse_path(rest)?;
    let content = match *kind {
        FILE | EXECUTABLE => {
            let (size, after) = rest.split_first_chunk()?;
            let (blob, after) = after.split_first_chunk()?;
            *rest = after;
            let (blob, size) = (Digest(*blob), u64::from_le_bytes(*size));
            ManifestContent::File { blob, size, is_executable: *kind == EXECUTABLE }
        }
        LINK => ManifestContent::Link { target: parse_path(rest)? },
        _ => return None,
    };
    Some(ManifestEntry { path, content })
}

fn parse_path(rest: &mut &[u8]) -> Option<PathBuf> {
    let end = rest.iter().position(|byte| *byte == 0)?;
    let path = PathBuf::from(OsStr::from_bytes(&rest[..end]));
    *rest = &rest[end + 1..];
    Some(path)
}

/// The modification time that marks a file in a workspace as an artifact of an earlier step.
pub fn artifact_mtime() -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(ARTIFACT_MTIME)
}

fn set_mtime(file: &File, time: u64) -> io::Result<()> {
    file.set_modified(SystemTime::UNIX_EPOCH + Duration::from_secs(time))
}

/// Whether a file was placed in the workspace for the step, and the step has not written it.
pub fn is_unmodified_input(metadata: &fs::Metadata) -> bool {
    has_mtime(metadata, ARTIFACT_MTIME) || has_mtime(metadata, PROJECT_FILE_MTIME)
}

fn has_mtime(metadata: &fs::Metadata, time: u64) -> bool {
    let at = SystemTime::UNIX_EPOCH + Duration::from_secs(time);
    metadata.modified().is_ok_and(|modified| modified == at)
}

/// `io::copy` uses a reflink where the file system supports it.
fn copy(
    store: &BlobStore,
    blob: Digest,
    verified_at: SystemTime,
    to: &Path,
    is_executable: bool,
) -> io::Result<()> {
    let (mut copy, mut source) = (File::create(to)?, File::open(store.path(blob))?);
    let metadata = source.metadata()?;
    let changed = Duration::new(metadata.ctime().max(0) as u64, metadata.ctime_nsec() as u32);
    if SystemTime::UNIX_EPOCH + changed <= verified_at {
        io::copy(&mut source, &mut copy)?;
    } else if hash_into(source, &mut copy)? != blob {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "the blob is corrupt"));
    }
    set_mtime(&copy, PROJECT_FILE_MTIME)?;
    if is_executable {
        fs::set_permissions(to, Permissions::from_mode(EXECUTABLE_MODE))
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    fn file(path: &str, text: &str, is_executable: bool) -> ManifestEntry {
        let (blob, size) = (Digest::of(text.as_bytes()), text.len() as u64);
        ManifestEntry {
            path: path.into(),
            content: ManifestContent::File { blob, size, is_executable },
        }
    }

    fn link(path: &str, target: &str) -> ManifestEntry {
        ManifestEntry {
            path: path.into(),
            content: ManifestContent::Link { target: target.into() },
        }
    }

    #[test]
    fn a_project_round_trips() {
        let dir = TempDir::new().unwrap();
        let store = BlobStore::open(&dir.path().join("blobs")).unwrap();
        let mut writer = store.writer().unwrap();
        for text in ["echo hello\n", "1,2\n"] {
            writer.append(Digest::of(text.as_bytes()), text.as_bytes(), true).unwrap();
        }
        writer.commit().unwrap();
        let entries = vec![
            file("data/a b/table.csv", "1,2\n", false),
            file("run.sh", "echo hello\n", true),
            link("data/latest", "a b/table.csv"),
        ];
        let manifest = CodeManifest::new(entries).unwrap();
        let read = CodeManifest::decode(&manifest.encode()).unwrap();
        assert_eq!((&read, read.blobs().len()), (&manifest, 2));
        let project = dir.path().join("project");
        read.unpack(&store, &project, SystemTime::now()).unwrap();
        assert_eq!(fs::read_to_string(project.join("data/latest")).unwrap(), "1,2\n");
        let mode = |name: &str| fs::metadata(project.join(name)).unwrap().permissions().mode();
        assert_eq!((mode("run.sh") & 0o777, mode("data/a b/table.csv") & 0o111), (0o755, 0));
        // Modifying the copy is detected, and does not affect the blob.
        let is_unmodified = || is_unmodified_input(&fs::metadata(project.join("run.sh")).unwrap());
        assert!(is_unmodified());
        fs::write(project.join("run.sh"), "changed").unwrap();
        assert!(!is_unmodified());
        assert!(store.read(Digest::of(b"echo hello\n")).is_ok());
    }

    #[test]
    fn a_blob_modified_since_its_verification_is_verified_again() {
        let dir = TempDir::new().unwrap();
        let store = BlobStore::open(&dir.path().join("blobs")).unwrap();
        let mut writer = store.writer().unwrap();
        let blob = Digest::of(b"1,2\n");
        writer.append(blob, b"1,2\n", true).unwrap();
        writer.commit().unwrap();
        let manifest = CodeManifest::new(vec![file("a.csv", "1,2\n", false)]).unwrap();
        let long_ago = SystemTime::UNIX_EPOCH;
        manifest.unpack(&store, &dir.path().join("whole"), long_ago).unwrap();
        fs::remove_file(store.path(blob)).unwrap();
        fs::write(store.path(blob), "3,4\n").unwrap();
        let damaged = manifest.unpack(&store, &dir.path().join("other"), long_ago);
        assert!(damaged.unwrap_err().message.contains("the blob is corrupt"));
    }

    #[test]
    fn paths_and_links_cannot_escape_the_project() {
        let refused: [&[ManifestEntry]; 10] = [
            &[file("../a", "", false)],
            &[file("/etc/a", "", false)],
            &[file("a/../../b", "", false)],
            &[file("", "", false)],
            &[link("a", "/etc")],
            &[link("a", "..")],
            &[link("a/b", "../../c")],
            &[link("a", "b/../..")],
            // Written through a link, or below a file.
            &[link("a", "b"), file("a/c", "", false), file("a-b", "", false)],
            &[file("a", "", false), file("a", "x", false)],
        ];
        for entries in refused {
            let found = CodeManifest::new(entries.to_vec()).map_err(|error| error.code);
            assert_eq!(found, Err(Code::BadProject), "{entries:?}");
            let bytes = CodeManifest { entries: entries.to_vec() }.encode();
            assert!(CodeManifest::decode(&bytes).is_err(), "{entries:?}");
        }
        let allowed = [
            link("a/b/c", "../../d"),
            link("e", "./a/b"),
            file("a/b-c", "", false),
            link("f", "."),
        ];
        assert!(CodeManifest::new(allowed.to_vec()).is_ok());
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
