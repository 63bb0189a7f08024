//! Files and directories on the submitter's machine.
//!
//! This stores the input of `-p data=./images`. To avoid reading a large data set for every run, a
//! memo in the user's cache maps the metadata of each file to its hash. Small files are stored
//! together in packs, which the memo remembers too.

use std::collections::{HashMap, HashSet};
use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use dagmar_storage::hash_memo::{FileStamp, HashMemo, memo_dir};
use dagmar_storage::regular_file;
use dagmar_storage::tree::{
    self, BlobSink, Entry, EntryKind, Found, PACKED_FILE_BYTES_MAX, PackSize, StoredTree, Tree,
    TreeWriter, Unsupported, Walk,
};
use dagmar_types::data::{DataRef, FileContent, FileLocation, display_path};
use dagmar_types::error::{Code, Error, sanitize};
use dagmar_types::ids::Digest;
use dagmar_types::limits::{TREE_ENTRIES_MAX, TREE_NAMES_BYTES_MAX};
use dagmar_types::parameter_kind::ParameterKind;

use super::meter::Meter;
use super::with_listing;
use crate::{ProjectDir, STATE_DIR};

pub(super) struct LocalInput {
    /// Canonical.
    path: PathBuf,
    /// None for a file.
    listing: Option<Listing>,
    memo: HashMemo,
    /// The hash that the memo has for a file, if the destination is known to have that blob.
    stored_hash: Option<Digest>,
}

#[derive(Default)]
struct Listing {
    /// Sorted by path, like the entries of a tree.
    files: Vec<ListedFile>,
    /// Links and empty directories.
    others: Vec<Entry>,
}

struct ListedFile {
    path: Box<Path>,
    stamp: FileStamp,
    is_executable: bool,
}

impl LocalInput {
    /// Validates a path, and lists it if it is a directory. No file is read yet.
    pub fn list(
        project: &ProjectDir,
        parameter: &str,
        kind: ParameterKind,
        given: &str,
    ) -> Result<Self, Error> {
        let location = project.working_dir().join(given);
        let given = sanitize(given);
        let path = location
            .canonicalize()
            .map_err(|error| match error.kind() {
                ErrorKind::NotFound => not_found_error(project, parameter, &given),
                _ => Error::storage("read", &location, &error),
            })?;
        let metadata = fs::metadata(&path).map_err(read_error(&path))?;
        let wrong_type = |found: &str, expected: &str, suggested_type: &str| {
            Error::new(
                Code::Usage,
                format!("`{given}` is a {found}, not a {expected}"),
            )
            .with_help(format!(
                "pass a {expected}, or declare the parameter with `type: {suggested_type}`"
            ))
        };

        if !metadata.is_dir() && !metadata.is_file() {
            return Err(Unsupported::Special.error(Path::new(&given)));
        }
        let listing = match kind {
            ParameterKind::Dir if metadata.is_dir() => Some(Listing::of(&path, project)?),
            ParameterKind::Dir => return Err(wrong_type("file", "directory", "file")),
            _ if metadata.is_dir() => return Err(wrong_type("directory", "file", "dir")),
            _ => None,
        };

        let memo = memo_dir()
            .map(|dir| HashMemo::new(&dir, &path))
            .unwrap_or_default();
        Ok(LocalInput {
            path,
            listing,
            memo,
            stored_hash: None,
        })
    }

    /// Asks which of the unchanged files among `inputs` the destination has. One question for all
    /// of them saves a round trip for each file of a long list.
    pub fn find_stored<'a>(
        inputs: impl Iterator<Item = &'a mut LocalInput>,
        sink: &mut dyn BlobSink,
    ) -> Result<(), Error> {
        let mut files: Vec<_> = inputs.filter(|input| input.listing.is_none()).collect();
        for file in &mut files {
            let StampedFile { stamp, .. } = open(&file.path).map_err(read_error(&file.path))?;
            file.stored_hash = file.memo.load().hash(stamp);
        }
        let remembered: Vec<Digest> = files.iter().filter_map(|file| file.stored_hash).collect();
        let missing: HashSet<Digest> = sink.missing(&remembered)?.into_iter().collect();
        for file in files {
            file.stored_hash = file.stored_hash.filter(|hash| !missing.contains(hash));
        }
        Ok(())
    }

    /// Stores the input. Returns its reference and, for a directory, its listing.
    pub fn store(
        mut self,
        name: PathBuf,
        sink: &mut dyn BlobSink,
        meter: &Meter<'_>,
    ) -> Result<(DataRef, Option<Tree>), Error> {
        Ok(match self.listing.take() {
            Some(listing) => with_listing(name, self.store_dir(listing, sink, meter)?),
            None => (
                DataRef::File {
                    name,
                    content: self.store_file(sink, meter)?,
                },
                None,
            ),
        })
    }

    fn store_file(&self, sink: &mut dyn BlobSink, meter: &Meter<'_>) -> Result<FileContent, Error> {
        let StampedFile {
            file,
            metadata,
            stamp,
        } = open(&self.path).map_err(read_error(&self.path))?;
        let size = metadata.len();
        meter.add_work(size);
        let (hash, size) = match self.memo.load().hash(stamp) {
            Some(hash) if self.stored_hash == Some(hash) => (hash, size),
            Some(hash) => {
                sink.put_hashed(hash, size, file, &self.path)?;
                (hash, size)
            }
            None => sink.put_file(file, &self.path)?,
        };

        let is_executable = is_executable(&metadata);
        let content = FileContent {
            hash,
            size,
            is_executable,
            location: FileLocation::Blob,
        };
        self.memo.replace([(stamp, &content)].into_iter());
        Ok(content)
    }

    fn store_dir(
        &self,
        Listing { files, others }: Listing,
        sink: &mut dyn BlobSink,
        meter: &Meter<'_>,
    ) -> Result<StoredTree, Error> {
        let known = self.memo.load();
        let unknown = files.iter().filter(|file| known.hash(file.stamp).is_none());
        meter.add_work(unknown.map(|file| file.stamp.size).sum());
        let mut sink = MeteredSink {
            inner: sink,
            meter,
            remembered_sizes: known.blob_sizes(),
        };
        let mut writer = TreeWriter::new(&mut sink, PackSize::DATA);
        for content in known.packed() {
            writer.reuse(&content);
        }

        let mut stamps = Vec::with_capacity(files.len());
        for ListedFile {
            path,
            stamp,
            is_executable,
        } in files
        {
            if let Some(hash) = known.hash(stamp) {
                writer.add_hashed(path.into(), hash, stamp.size, is_executable)?;
                stamps.push(stamp);
                continue;
            }

            let location = self.path.join(&path);
            let StampedFile { file, stamp, .. } = open(&location).map_err(read_error(&location))?;
            let hash = writer.add_file(path.into(), file)?;

            // Remember a large file at once, so that an interrupted upload need not hash it again.
            // A small file is not remembered yet. The next attempt then packs the small files in
            // the same order, and so produces the packs that the destination already has.
            if stamp.size > PACKED_FILE_BYTES_MAX {
                self.memo.append(stamp, hash);
            }
            stamps.push(stamp);
        }

        // The memo of a large directory takes much memory, which `finish` needs as well.
        drop(known);
        for entry in others {
            writer.add_entry(entry)?;
        }
        let stored = writer.finish(&mut |path| regular_file::open(&self.path.join(path)))?;

        // `stamps` and the files of the tree are both sorted by path, so they pair up. It does no
        // harm to remember packs of an upload that fails later, because `TreeWriter` checks that a
        // pack exists before reusing it.
        self.memo.replace(
            stamps
                .into_iter()
                .zip(stored.tree.files().map(|(_, content)| content)),
        );
        Ok(stored)
    }
}

impl Listing {
    fn of(root: &Path, project: &ProjectDir) -> Result<Listing, Error> {
        let mut walk = Walk::new(root);
        walk.excluded = &[STATE_DIR, ".git"];
        walk.may_follow = Box::new(|_| true);

        // Skip the state directory by its path as well, because `DAGMAR_DIR` can rename it.
        let state_dir = project.state().canonicalize().ok();
        let state_in_input = state_dir
            .as_ref()
            .and_then(|state| state.strip_prefix(root).ok());
        let mut listing = Listing::default();
        let mut name_bytes = 0;
        for found in walk {
            let (path, found) = found?;
            if state_in_input.is_some_and(|state| path.starts_with(state)) {
                continue;
            }
            name_bytes += path.as_os_str().len();
            let count = listing.files.len() + listing.others.len();
            if count == TREE_ENTRIES_MAX || name_bytes > TREE_NAMES_BYTES_MAX {
                return Err(tree::too_large().at(display_path(root)));
            }
            listing.add(&root.join(&path), path.into(), found)?;
        }

        // Stamps are matched with the files of the stored tree by their position.
        listing.files.sort_unstable_by(|a, b| a.path.cmp(&b.path));
        Ok(listing)
    }

    fn add(&mut self, location: &Path, path: Box<Path>, found: Found) -> Result<(), Error> {
        match found {
            Found::File => {
                let metadata = target_metadata(location)?;
                let stamp = FileStamp::of(&metadata);
                let is_executable = is_executable(&metadata);
                self.files.push(ListedFile {
                    path,
                    stamp,
                    is_executable,
                });
            }
            Found::Link(target) => {
                // Reject a dangling link.
                target_metadata(location)?;
                self.others.push(Entry {
                    path,
                    kind: EntryKind::Link(target.into()),
                });
            }
            Found::EmptyDir => self.others.push(Entry {
                path,
                kind: EntryKind::EmptyDir,
            }),
            Found::Unsupported(reason) => return Err(reason.error(location)),
        }
        Ok(())
    }
}

fn not_found_error(project: &ProjectDir, parameter: &str, given: &str) -> Error {
    if given.contains("://") {
        return Error::new(Code::Usage, format!("unsupported URL `{given}`"))
            .with_help("use a path, or a URL that starts with s3://, gs:// or az://");
    }
    Error::new(Code::NotFound, format!("`{given}` does not exist"))
        .with_detail(format!(
            "relative paths start at {}",
            display_path(&project.working_dir())
        ))
        .with_help(format!("-p {}=PATH", sanitize(parameter)))
}

/// The metadata of a file, or of the target of a link.
fn target_metadata(location: &Path) -> Result<Metadata, Error> {
    fs::metadata(location).map_err(|error| match error.kind() {
        ErrorKind::NotFound if location.is_symlink() => Unsupported::Dangling.error(location),
        _ => Error::storage("read", location, &error),
    })
}

/// Corrects the total of a [`Meter`]. That total starts without the files that the memo knows, so
/// their blobs are added to it if the destination turns out to lack them.
struct MeteredSink<'a> {
    inner: &'a mut dyn BlobSink,
    meter: &'a Meter<'a>,
    remembered_sizes: HashMap<Digest, u64>,
}

impl BlobSink for MeteredSink<'_> {
    fn missing(&mut self, blobs: &[Digest]) -> Result<Vec<Digest>, Error> {
        let missing = self.inner.missing(blobs)?;
        self.meter.add_work(
            missing
                .iter()
                .filter_map(|blob| self.remembered_sizes.get(blob))
                .sum(),
        );
        Ok(missing)
    }

    fn put_bytes(&mut self, blob: Digest, bytes: Vec<u8>) -> Result<(), Error> {
        self.inner.put_bytes(blob, bytes)
    }

    fn put_file(&mut self, file: File, path: &Path) -> Result<(Digest, u64), Error> {
        self.inner.put_file(file, path)
    }

    fn put_hashed(
        &mut self,
        blob: Digest,
        size: u64,
        file: File,
        path: &Path,
    ) -> Result<(), Error> {
        self.inner.put_hashed(blob, size, file, path)
    }
}

struct StampedFile {
    file: File,
    metadata: Metadata,
    /// The stamp under which the memo may remember the content.
    stamp: FileStamp,
}

fn open(path: &Path) -> io::Result<StampedFile> {
    let now = SystemTime::now();
    let file = regular_file::open(path)?;
    let metadata = file.metadata()?;
    let stamp = FileStamp::of(&metadata).if_settled(now);
    Ok(StampedFile {
        file,
        metadata,
        stamp,
    })
}

fn is_executable(metadata: &Metadata) -> bool {
    metadata.mode() & 0o100 != 0
}

fn read_error(path: &Path) -> impl Fn(io::Error) -> Error {
    move |error| Error::storage("read", path, &error)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use dagmar_api::Notices;
    use dagmar_storage::BlobStore;
    use dagmar_storage::tree::Tree;
    use tempfile::TempDir;

    use super::*;
    use crate::data_parameters::DataMode;

    fn list(root: &Path) -> Result<Listing, Error> {
        Listing::of(root, &ProjectDir::new(root, None))
    }

    #[test]
    fn links_that_leave_are_followed_and_broken_ones_are_errors() {
        let dir = TempDir::new().unwrap();
        let root = dir.path().join("model");
        fs::create_dir_all(root.join(".git")).unwrap();
        fs::write(dir.path().join("3fa9"), "weights").unwrap();
        symlink("../3fa9", root.join("weights.bin")).unwrap();
        symlink("weights.bin", root.join("latest")).unwrap();
        let Listing { files, others } = list(&root).unwrap();
        assert_eq!(
            (&*files[0].path, files[0].stamp.size),
            (Path::new("weights.bin"), 7)
        );
        assert_eq!((files.len(), others.len()), (1, 1));

        for target in ["gone", "../gone", "..", "broken"] {
            symlink(target, root.join("broken")).unwrap();
            assert!(list(&root).is_err(), "{target}");
            fs::remove_file(root.join("broken")).unwrap();
        }
    }

    #[test]
    fn a_remembered_file_is_not_read_unless_the_store_lacks_it() {
        let dir = TempDir::new().unwrap();
        let root = dir.path().join("raw");
        let memos = dir.path().join("memos");
        fs::create_dir(&root).unwrap();
        let size = PACKED_FILE_BYTES_MAX as usize + 1;
        fs::write(root.join("large"), vec![1; size]).unwrap();

        // A hash that reading the file would not give.
        let other = vec![2; size];
        let memo = HashMemo::new(&memos, &root);
        memo.append(list(&root).unwrap().files[0].stamp, Digest::of(&other));

        let store = BlobStore::open(&dir.path().join("s")).unwrap();
        let notices = Notices::default();
        let input = LocalInput {
            path: root.clone(),
            listing: None,
            memo,
            stored_hash: None,
        };
        let meter = Meter::new(&notices, "data", DataMode::Upload);
        let store_dir = |sink: &mut dyn BlobSink| input.store_dir(list(&root)?, sink, &meter);
        assert_eq!(
            store_dir(&mut store.writer().unwrap()).unwrap_err().code,
            Code::BadProject
        );

        let mut sink = store.writer().unwrap();
        sink.put_bytes(Digest::of(&other), other.clone()).unwrap();
        let reference = store_dir(&mut sink).unwrap().reference;
        sink.commit().unwrap();
        let tree = Tree::load(&store, &reference).unwrap();
        assert_eq!(tree.files().next().unwrap().1.hash, Digest::of(&other));
    }
}
