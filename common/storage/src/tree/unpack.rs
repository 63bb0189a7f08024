//! Writes the entries of a tree into a directory.
//!
//! The directory may be a step's private workspace, where files are written directly, or one that
//! others use, where files are replaced atomically; see [`Existing`]. A valid tree has no path that
//! leaves it, but the directory may already contain links that do, so each parent is checked.

use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use dagmar_types::data::{FileContent, FileLocation, display_path};
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::Digest;

use super::contents::HASH_ONLY;
use super::{ContentReader, Entry, EntryKind, Tree, escapes_directory, invalid, stays_inside};
use crate::disk_space::Footprint;
use crate::files::{AtomicFile, Durability};
use crate::trace::FileHashes;
use crate::{BlobSource, Download, hash, regular_file};

/// Objects of buckets that are requested together.
const DOWNLOAD_BATCH: usize = 10_000;

/// What happens to a path that exists with other content.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Existing {
    /// It is an error.
    Keep,
    /// Files and links are replaced atomically. A conflict with a directory is an error.
    ReplaceFiles,
    /// Whatever is in the way is removed. Only for a directory that nobody else uses.
    ReplaceAll,
}

/// Nothing is written outside the directory, whatever links it contains.
#[derive(Clone, Copy)]
pub struct Unpacker<'a> {
    pub source: &'a dyn BlobSource,
    pub existing: Existing,
    /// The modification time of written files; by default the present.
    pub modified: Option<SystemTime>,
    /// Saves reading the files that are in the directory already, if it knows them.
    pub hashes: Option<&'a FileHashes>,
    pub before_replacing: Option<FileHook<'a>>,
}

/// Gets the path of a regular file in the tree, and its location on disk.
pub type FileHook<'a> = &'a (dyn Fn(&Path, &Path) -> Result<(), Error> + Sync);

impl<'a> Unpacker<'a> {
    pub fn new(source: &'a dyn BlobSource, existing: Existing) -> Self {
        Unpacker {
            source,
            existing,
            modified: None,
            hashes: None,
            before_replacing: None,
        }
    }

    pub fn unpack(&self, tree: &Tree, into: &Path) -> Result<(), Error> {
        let root = self.prepare(tree, into)?;
        self.write(tree.entries(), &root)
    }

    /// Checks a tree, makes room for it, and fetches its blobs. Returns the canonical directory.
    pub fn prepare(&self, tree: &Tree, into: &Path) -> Result<PathBuf, Error> {
        crate::files::create_dir_all(into)?;
        let root = into
            .canonicalize()
            .map_err(|error| Error::storage("find", into, &error))?;
        check_identities(tree)?;
        self.source
            .make_room(&root, self.footprint(tree, &root), &tree.blob_sizes())?;
        ContentReader::new(self.source).prefetch(tree.files().map(|(_, content)| content))?;
        Ok(root)
    }

    /// Writes entries of a [prepared](Self::prepare) tree. Several threads may each write a part,
    /// if `root` has only entries of that tree.
    pub fn write(&self, entries: &[Entry], root: &Path) -> Result<(), Error> {
        let mut job = Job {
            options: *self,
            root: root.to_owned(),
            reader: ContentReader::new(self.source),
            last_dir: None,
            queued_downloads: Vec::new(),
        };
        for entry in entries {
            job.write(entry)?;
        }
        job.flush_downloads()
    }

    /// The space that the tree adds to the directory.
    fn footprint(&self, tree: &Tree, root: &Path) -> Footprint {
        // In an empty directory there is no need for a `stat` of each entry.
        let is_empty = fs::read_dir(root).is_ok_and(|mut entries| entries.next().is_none());
        let existing_size = |path: &Path| {
            if is_empty {
                None
            } else {
                fs::symlink_metadata(root.join(path))
                    .ok()
                    .map(|metadata| metadata.len())
            }
        };

        let mut footprint = Footprint::default();
        let mut previous = Path::new("");
        for entry in tree.entries() {
            // Entries are sorted, so the directories of the previous entry are already counted.
            let new_dirs = entry
                .path
                .ancestors()
                .skip(1)
                .take_while(|dir| !previous.starts_with(dir));
            for _ in new_dirs.filter(|dir| existing_size(dir).is_none()) {
                footprint.add_entry(0);
            }

            let size = entry.content().map_or(0, |content| content.size);
            match existing_size(&entry.path) {
                None => footprint.add_entry(size),
                // The file stays, or frees its space when it is replaced.
                Some(old) => footprint.add(Footprint {
                    bytes: size.saturating_sub(old),
                    inodes: 0,
                }),
            }
            previous = &entry.path;
        }
        footprint
    }
}

/// Checks the hashes of files whose content is never hashed: objects in buckets, and empty files.
/// Caches identify a file by its hash, so a false hash would make it pass for other data.
fn check_identities(tree: &Tree) -> Result<(), Error> {
    for (path, content) in tree.files() {
        match &content.location {
            FileLocation::Bucket(object) if object.identity(content.size) != content.hash => {
                return Err(invalid(format!(
                    "`{}` does not have the hash of its object",
                    display_path(path)
                )));
            }
            FileLocation::Unstored if content.size == 0 && content.hash != Digest::of(b"") => {
                return Err(invalid(format!(
                    "`{}` does not have the hash of an empty file",
                    display_path(path)
                )));
            }
            _ => {}
        }
    }
    Ok(())
}

/// The state of one call of [`Unpacker::write`].
///
/// In its methods, `path` is the path of an entry in the tree, which error messages show. A path
/// whose links in the destination have been resolved is relative to `root`. A `location` is an
/// absolute path on disk.
struct Job<'a> {
    options: Unpacker<'a>,
    /// The canonical path of the destination.
    root: PathBuf,
    reader: ContentReader<'a>,
    /// The last result of `make_dir`, which consecutive entries mostly share.
    last_dir: Option<ResolvedDir>,
    queued_downloads: Vec<Download>,
}

struct ResolvedDir {
    in_tree: PathBuf,
    resolved: PathBuf,
}

/// How something on disk is in the way of an entry.
#[derive(Clone, Copy)]
enum Obstacle {
    /// Both are files or links.
    OtherContent,
    /// One is a directory, and the other is not.
    OtherType,
}

impl Obstacle {
    /// For something that was `found` where a file or a link belongs.
    fn for_file(found: &fs::Metadata) -> Obstacle {
        if found.is_dir() {
            Obstacle::OtherType
        } else {
            Obstacle::OtherContent
        }
    }
}

impl Job<'_> {
    fn write(&mut self, Entry { path, kind }: &Entry) -> Result<(), Error> {
        let parent = path.parent().unwrap_or(path);
        let name = path.file_name().unwrap_or_default();
        match kind {
            EntryKind::EmptyDir => self.make_dir(path, path).map(drop),
            EntryKind::File(content) => {
                let resolved = self.make_dir(parent, path)?.join(name);
                self.write_file(path, &self.root.join(resolved), content)
            }
            EntryKind::Link(target) => {
                // A link that stays inside the tree can still leave the destination. If `a` is an
                // existing link to `.`, then `a/up -> ..` would be created as `up -> ..`.
                let resolved = self.make_dir(parent, path)?.join(name);
                if !stays_inside(&resolved, target) {
                    return Err(escapes_directory(path));
                }
                self.write_link(path, &self.root.join(resolved), target)
            }
        }
    }

    /// Creates `dir` and its ancestors for the entry at `path`. Returns the resolved path of `dir`.
    fn make_dir(&mut self, dir: &Path, path: &Path) -> Result<PathBuf, Error> {
        let (mut resolved, known_components) = match &self.last_dir {
            Some(last) if last.in_tree == dir => return Ok(last.resolved.clone()),
            Some(last) if dir.starts_with(&last.in_tree) => {
                (last.resolved.clone(), last.in_tree.iter().count())
            }
            _ => (PathBuf::new(), 0),
        };

        for name in dir.iter().skip(known_components) {
            resolved.push(name);
            let location = self.root.join(&resolved);
            let to_error = |error| Error::storage("make", &location, &error);
            match fs::create_dir(&location) {
                Ok(()) => continue,
                Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
                Err(error) => return Err(to_error(error)),
            }

            // The name exists. Replace a file, and follow a link only if it stays inside the root.
            if !location.is_dir() {
                self.check_may_replace(path, &location, Obstacle::OtherType)?;
                self.remove(&location)?;
                fs::create_dir(&location).map_err(to_error)?;
            } else if location.is_symlink() {
                let target = location.canonicalize().map_err(to_error)?;
                let inside = target
                    .strip_prefix(&self.root)
                    .map_err(|_| escapes_directory(path))?;
                resolved = inside.to_owned();
            }
        }
        self.last_dir = Some(ResolvedDir {
            in_tree: dir.to_owned(),
            resolved: resolved.clone(),
        });
        Ok(resolved)
    }

    fn write_file(
        &mut self,
        path: &Path,
        location: &Path,
        content: &FileContent,
    ) -> Result<(), Error> {
        if !content.is_available() {
            return self.check_already_exists(path, location, content);
        }
        if self.options.existing == Existing::ReplaceAll {
            return self.write_directly(location, content);
        }

        if let Ok(found) = fs::symlink_metadata(location) {
            // A wrong executable bit is corrected by replacing the file, since `chmod` would also
            // change its hard links. If files must be kept, the bit is ignored instead of causing a
            // conflict, because some file systems do not store it.
            let is_mode_acceptable = self.options.existing == Existing::Keep
                || is_executable(&found) == content.is_executable;
            if is_mode_acceptable && self.has_content(location, &found, content) {
                return Ok(());
            }
            self.check_may_replace(path, location, Obstacle::for_file(&found))?;
        }
        let is_plain = !content.is_executable && self.options.modified.is_none();
        if is_plain && self.options.source.give_away(content, location) {
            return Ok(());
        }
        self.write_atomically(location, content)
    }

    /// Whether the file that was `found` at `location` already has this content.
    fn has_content(&self, location: &Path, found: &fs::Metadata, content: &FileContent) -> bool {
        if !found.is_file() || found.len() != content.size {
            return false;
        }
        let found_hash = match self.options.hashes {
            Some(hashes) => hashes.hash(location, found),
            None => regular_file::open(location).and_then(hash),
        };
        found_hash.is_ok_and(|found_hash| found_hash == content.hash)
    }

    /// A file of which only the hash was recorded cannot be written, so it has to be there already.
    fn check_already_exists(
        &self,
        path: &Path,
        location: &Path,
        content: &FileContent,
    ) -> Result<(), Error> {
        let found = fs::symlink_metadata(location);
        if found.is_ok_and(|found| self.has_content(location, &found, content)) {
            return Ok(());
        }
        let message = format!("artifact `{}` is unavailable", display_path(path));
        Err(Error::new(Code::NotFound, message).with_detail(HASH_ONLY))
    }

    /// Writes a file in a directory that nobody else uses, replacing whatever is there.
    fn write_directly(&mut self, location: &Path, content: &FileContent) -> Result<(), Error> {
        let mode = if content.is_executable { 0o777 } else { 0o666 };
        let create = || {
            File::options()
                .write(true)
                .create_new(true)
                .mode(mode)
                .open(location)
        };
        let created = match create() {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {
                self.remove(location)?;
                create()
            }
            created => created,
        };
        let file = created.map_err(|error| Error::storage("write", location, &error))?;
        self.copy_or_queue_download(&file, location, content)?;
        if self.queued_downloads.len() == DOWNLOAD_BATCH {
            self.flush_downloads()?;
        }
        Ok(())
    }

    /// Writes through a temporary file, so that a concurrent reader never sees a partial one.
    fn write_atomically(&mut self, location: &Path, content: &FileContent) -> Result<(), Error> {
        let to_error = |error| Error::storage("write", location, &error);
        let file = AtomicFile::create(location).map_err(to_error)?;
        self.copy_or_queue_download(file.as_file(), file.temp_path(), content)?;
        // A download cannot wait for a full batch, because its file is about to be renamed.
        self.flush_downloads()?;
        if content.is_executable {
            file.as_file()
                .set_permissions(Permissions::from_mode(0o755))
                .map_err(to_error)?;
        }
        file.commit(Durability::None).map(drop).map_err(to_error)
    }

    /// Fills `file`, which is at `location`. Content from a bucket arrives in `flush_downloads`.
    fn copy_or_queue_download(
        &mut self,
        file: &File,
        location: &Path,
        content: &FileContent,
    ) -> Result<(), Error> {
        if let FileLocation::Bucket(object) = &content.location {
            self.queued_downloads.push(Download {
                object: object.clone(),
                size: content.size,
                to: location.to_owned(),
            });
            return Ok(());
        }

        self.reader.copy(content, file, location)?;
        if let Some(time) = self.options.modified {
            file.set_modified(time)
                .map_err(|error| Error::storage("write", location, &error))?;
        }
        Ok(())
    }

    fn flush_downloads(&mut self) -> Result<(), Error> {
        let downloads = std::mem::take(&mut self.queued_downloads);
        if downloads.is_empty() {
            Ok(())
        } else {
            self.options.source.download(&downloads)
        }
    }

    fn write_link(&mut self, path: &Path, location: &Path, target: &Path) -> Result<(), Error> {
        if fs::read_link(location).is_ok_and(|found| found == target) {
            return Ok(());
        }
        if let Ok(found) = fs::symlink_metadata(location) {
            self.check_may_replace(path, location, Obstacle::for_file(&found))?;
            self.remove(location)?;
        }
        symlink(target, location).map_err(|error| Error::storage("write", location, &error))
    }

    fn remove(&mut self, location: &Path) -> Result<(), Error> {
        // Queued downloads and `last_dir` may refer to paths below `location`.
        self.flush_downloads()?;
        self.last_dir = None;
        remove_file_or_dir(location).map_err(|error| Error::storage("remove", location, &error))
    }

    fn check_may_replace(
        &self,
        path: &Path,
        location: &Path,
        obstacle: Obstacle,
    ) -> Result<(), Error> {
        let reason = match (self.options.existing, obstacle) {
            (Existing::ReplaceAll, _) | (Existing::ReplaceFiles, Obstacle::OtherContent) => {
                if let Some(hook) = self.options.before_replacing
                    && fs::symlink_metadata(location).is_ok_and(|found| found.is_file())
                {
                    hook(path, location)?;
                }
                return Ok(());
            }
            (_, Obstacle::OtherType) => "one is a file and the other is a directory",
            (Existing::Keep, Obstacle::OtherContent) => "the existing file has different content",
        };

        let message = format!(
            "cannot write `{}`: it conflicts with {}",
            display_path(path),
            location.display()
        );
        Err(Error::new(Code::BadProject, message)
            .with_detail(reason)
            .with_help("renaming one of them, or removing the existing path"))
    }
}

fn remove_file_or_dir(path: &Path) -> io::Result<()> {
    if fs::symlink_metadata(path)?.is_dir() {
        fs::remove_dir_all(path)
    } else {
        fs::remove_file(path)
    }
}

fn is_executable(found: &fs::Metadata) -> bool {
    found.permissions().mode() & 0o100 != 0
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use dagmar_types::data::BucketObject;
    use dagmar_types::ids::Digest;

    use super::*;
    use crate::BlobStore;

    fn file(path: &str, size: u64, location: FileLocation) -> Entry {
        let hash = Digest::of(path.as_bytes());
        Entry::file(
            path,
            FileContent {
                hash,
                size,
                is_executable: false,
                location,
            },
        )
    }

    #[test]
    fn only_what_is_not_in_place_needs_space() {
        let dir = tempfile::tempdir().unwrap();
        let store = BlobStore::open(&dir.path().join("store")).unwrap();
        let files = [("a/b/1", 1), ("a/b/2", 4_097), ("a/c/3", 0), ("here", 5)];
        let tree = Tree::new(
            files
                .map(|(path, size)| file(path, size, FileLocation::Blob))
                .into(),
        );
        fs::write(dir.path().join("here"), "12345").unwrap();
        let footprint = Unpacker::new(&store, Existing::Keep).footprint(&tree.unwrap(), dir.path());
        assert_eq!(
            footprint,
            Footprint {
                bytes: 3 * 4_096,
                inodes: 6
            }
        );
    }

    #[test]
    fn nothing_is_written_of_a_tree_that_is_too_large_or_forged() {
        let dir = tempfile::tempdir().unwrap();
        let store = BlobStore::open(dir.path()).unwrap();
        let into = dir.path().join("into");
        let object = BucketObject {
            url: "s3://b/k".into(),
            e_tag: Some("1".into()),
            version: None,
        };
        for (entry, code) in [
            (file("a/huge", u64::MAX, FileLocation::Blob), Code::Storage),
            (
                file("a/forged", 1, FileLocation::Bucket(Arc::new(object))),
                Code::BadProject,
            ),
        ] {
            let tree = Tree::new(vec![entry]).unwrap();
            let error = Unpacker::new(&store, Existing::ReplaceAll)
                .unpack(&tree, &into)
                .unwrap_err();
            assert_eq!(
                (error.code, fs::read_dir(&into).unwrap().count()),
                (code, 0)
            );
        }
    }

    #[test]
    fn a_file_that_differs_only_in_its_executable_bit_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let store = BlobStore::open(&dir.path().join("store")).unwrap();
        let script = dir.path().join("script");
        fs::write(&script, "").unwrap();
        for (existing, recorded, expected) in [
            (Existing::Keep, true, false),
            (Existing::ReplaceFiles, true, true),
            (Existing::ReplaceFiles, false, false),
        ] {
            let content = FileContent {
                hash: Digest::of(b""),
                size: 0,
                is_executable: recorded,
                location: FileLocation::Unstored,
            };
            let tree = Tree::new(vec![Entry::file("script", content)]).unwrap();
            Unpacker::new(&store, existing)
                .unpack(&tree, dir.path())
                .unwrap();
            assert_eq!(is_executable(&fs::metadata(&script).unwrap()), expected);
        }
    }
}
