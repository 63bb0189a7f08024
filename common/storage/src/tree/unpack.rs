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

use dagmar_common::data::{FileContent, FileLocation, display_path};
use dagmar_common::error::{Code, Error};
use dagmar_common::ids::Digest;

use super::contents::HASH_ONLY;
use super::{ContentReader, Entry, EntryKind, Tree, escapes_directory, invalid, stays_inside};
use crate::disk_space::Footprint;
use crate::files::{AtomicFile, Durability};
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
}

impl<'a> Unpacker<'a> {
    pub fn new(source: &'a dyn BlobSource, existing: Existing) -> Self {
        Unpacker {
            source,
            existing,
            modified: None,
        }
    }

    pub fn unpack(&self, tree: &Tree, into: &Path) -> Result<(), Error> {
        crate::files::create_dir_all(into)?;
        let root = into
            .canonicalize()
            .map_err(|error| Error::storage("find", into, &error))?;
        check_identities(tree)?;
        self.source
            .make_room(&root, self.footprint(tree, &root), &tree.blob_sizes())?;
        let reader = ContentReader::new(self.source);
        reader.prefetch(tree.files().map(|(_, content)| content))?;
        let mut job = Job {
            options: *self,
            root,
            reader,
            dir: None,
            downloads: Vec::new(),
        };
        for entry in tree.entries() {
            job.write(entry)?;
        }
        job.download()
    }

    /// The space that the tree adds to the directory.
    fn footprint(&self, tree: &Tree, root: &Path) -> Footprint {
        // In an empty directory there is no need for a `stat` of each entry.
        let is_empty = fs::read_dir(root).is_ok_and(|mut entries| entries.next().is_none());
        let size_in_place = |path: &Path| {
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
            for _ in new_dirs.filter(|dir| size_in_place(dir).is_none()) {
                footprint.add_entry(0);
            }

            let size = entry.content().map_or(0, |content| content.size);
            match size_in_place(&entry.path) {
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

struct Job<'a> {
    options: Unpacker<'a>,
    /// Canonical.
    root: PathBuf,
    reader: ContentReader<'a>,
    /// The last directory: its path in the tree, and without links relative to `root`.
    dir: Option<(PathBuf, PathBuf)>,
    downloads: Vec<Download>,
}

impl Job<'_> {
    fn write(&mut self, Entry { path, kind }: &Entry) -> Result<(), Error> {
        let parent = path.parent().unwrap_or(path);
        let name = path.file_name().unwrap_or_default();
        match kind {
            EntryKind::EmptyDir => self.make_dir(path, path).map(drop),
            EntryKind::File(content) => {
                let real = self.make_dir(parent, path)?.join(name);
                self.write_file(path, &self.root.join(real), content)
            }
            EntryKind::Link(target) => {
                // Behind another link, this one may be less deep than its name.
                let real = self.make_dir(parent, path)?.join(name);
                if !stays_inside(&real, target) {
                    return Err(escapes_directory(path));
                }
                self.write_link(path, &self.root.join(real), target)
            }
        }
    }

    /// Creates a directory, and returns its path without links. `entry` is named in errors.
    fn make_dir(&mut self, dir: &Path, entry: &Path) -> Result<PathBuf, Error> {
        // Consecutive entries mostly share their directory, so continue from the last one.
        let (mut real, rest) = match &self.dir {
            Some((last, real)) if last == dir => return Ok(real.clone()),
            Some((last, real)) if dir.starts_with(last) => (real.clone(), last.iter().count()),
            _ => (PathBuf::new(), 0),
        };

        for name in dir.iter().skip(rest) {
            real.push(name);
            let path = self.root.join(&real);
            let to_error = |error| Error::storage("make", &path, &error);
            match fs::create_dir(&path) {
                Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
                created => {
                    created.map_err(to_error)?;
                    continue;
                }
            }

            // The name exists. Replace a file, and follow a link only if it stays inside the root.
            if !path.is_dir() {
                self.remove_obstacle(entry, &path, Existing::ReplaceAll)?;
                fs::create_dir(&path).map_err(to_error)?;
            } else if path.is_symlink() {
                let target = path.canonicalize().map_err(to_error)?;
                let inside = target
                    .strip_prefix(&self.root)
                    .map_err(|_| escapes_directory(entry))?;
                real = inside.to_owned();
            }
        }
        self.dir = Some((dir.to_owned(), real.clone()));
        Ok(real)
    }

    fn write_file(&mut self, name: &Path, path: &Path, content: &FileContent) -> Result<(), Error> {
        let to_error = |error| Error::storage("write", path, &error);
        let is_private = self.options.existing == Existing::ReplaceAll;
        // A private directory is overwritten without looking. But a file of which only the hash was
        // recorded cannot be written, so it has to be there already.
        let found = if is_private && content.is_available() {
            None
        } else {
            fs::symlink_metadata(path).ok()
        };

        // A wrong executable bit is corrected by replacing the file, since `chmod` would also change
        // its hard links. It is no reason to fail, because some file systems do not store the bit.
        let can_replace = self.options.existing != Existing::Keep && content.is_available();
        if let Some(found) = &found
            && (!can_replace || is_executable(found) == content.is_executable)
            && has_content(path, found, content)
        {
            return Ok(());
        }

        if !content.is_available() {
            let message = format!("artifact `{}` is unavailable", display_path(name));
            return Err(Error::new(Code::NotFound, message).with_detail(HASH_ONLY));
        }
        if let Some(found) = found {
            self.check(name, path, needed_to_replace(&found))?;
        }

        if is_private {
            let mode = if content.is_executable { 0o777 } else { 0o666 };
            let create = || {
                File::options()
                    .write(true)
                    .create_new(true)
                    .mode(mode)
                    .open(path)
            };

            let file = match create() {
                Err(error) if error.kind() == ErrorKind::AlreadyExists => {
                    self.remove_obstacle(name, path, Existing::ReplaceAll)?;
                    create()
                }
                created => created,
            };
            return self.fill(&file.map_err(to_error)?, path, content, true);
        }

        // A concurrent reader must never see a partial file.
        let file = AtomicFile::create(path).map_err(to_error)?;
        self.fill(file.as_file(), file.temp_path(), content, false)?;
        if content.is_executable {
            file.as_file()
                .set_permissions(Permissions::from_mode(0o755))
                .map_err(to_error)?;
        }
        file.commit(Durability::None).map(drop).map_err(to_error)
    }

    /// Writes the content. With `may_defer`, a download may wait for a batch, so the file must stay
    /// at `path`; a temporary file that is about to be renamed does not.
    fn fill(
        &mut self,
        file: &File,
        path: &Path,
        content: &FileContent,
        may_defer: bool,
    ) -> Result<(), Error> {
        if let FileLocation::Bucket(object) = &content.location {
            let object = object.clone();
            let size = content.size;
            self.downloads.push(Download {
                object,
                size,
                to: path.to_owned(),
            });
            let is_due = !may_defer || self.downloads.len() == DOWNLOAD_BATCH;
            return if is_due { self.download() } else { Ok(()) };
        }

        self.reader.copy(content, file, path)?;
        if let Some(time) = self.options.modified {
            file.set_modified(time)
                .map_err(|error| Error::storage("write", path, &error))?;
        }
        Ok(())
    }

    fn download(&mut self) -> Result<(), Error> {
        let downloads = std::mem::take(&mut self.downloads);
        if downloads.is_empty() {
            Ok(())
        } else {
            self.options.source.download(&downloads)
        }
    }

    fn write_link(&mut self, name: &Path, path: &Path, target: &Path) -> Result<(), Error> {
        if fs::read_link(path).is_ok_and(|found| found == target) {
            return Ok(());
        }
        if let Ok(found) = fs::symlink_metadata(path) {
            let needed = needed_to_replace(&found);
            self.remove_obstacle(name, path, needed)?;
        }
        symlink(target, path).map_err(|error| Error::storage("write", path, &error))
    }

    fn remove_obstacle(&mut self, name: &Path, path: &Path, needed: Existing) -> Result<(), Error> {
        self.check(name, path, needed)?;
        // Deferred downloads and the last directory may be inside it.
        self.download()?;
        self.dir = None;
        remove_file_or_dir(path).map_err(|error| Error::storage("remove", path, &error))
    }

    /// Fails unless the options allow replacing what is at `path`.
    fn check(&self, name: &Path, path: &Path, needed: Existing) -> Result<(), Error> {
        let reason = match (self.options.existing, needed) {
            (Existing::ReplaceAll, _) | (Existing::ReplaceFiles, Existing::ReplaceFiles) => {
                return Ok(());
            }
            (_, Existing::ReplaceAll) => "one is a file and the other is a directory",
            (_, _) => "the existing file has different content",
        };

        let message = format!(
            "cannot write `{}`: it conflicts with {}",
            display_path(name),
            path.display()
        );
        Err(Error::new(Code::BadProject, message)
            .with_detail(reason)
            .with_help("renaming one of them, or removing the existing path"))
    }
}

/// The weakest policy that allows replacing what was found at a path.
fn needed_to_replace(found: &fs::Metadata) -> Existing {
    if found.is_dir() {
        Existing::ReplaceAll
    } else {
        Existing::ReplaceFiles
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

fn has_content(path: &Path, found: &fs::Metadata, content: &FileContent) -> bool {
    found.is_file()
        && found.len() == content.size
        && regular_file::open(path)
            .and_then(hash)
            .is_ok_and(|found| found == content.hash)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use dagmar_common::data::BucketObject;
    use dagmar_common::ids::Digest;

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
