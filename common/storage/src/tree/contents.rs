//! Reads the contents of files, whether they are packed or not.
//!
//! A large file is a blob of its own. A small one is a byte range in a pack of concatenated files.
//! The store verifies only whole blobs, so a packed file is checked against its hash here, or
//! against a checksum if this process has hashed it before.
//!
//! A pack can be missing although its files are available. When a run is exported and needs only
//! part of a pack, those files are extracted into blobs of their own, but their `FileLocation`
//! still names the pack. So whenever a pack is not found, we look for the file under its own hash.
//!
//! Hashes and locations come from the listing of a stored directory. A listing is a tree whose
//! nodes are blobs too, and whose leaves describe the files.

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::OnceLock;

use dagmar_types::data::{FileContent, FileLocation};
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::Digest;

use super::verified_files::{self, PackedFile};
use super::{ContentStream, PACKED_FILE_BYTES_MAX, format, invalid};
use crate::{BlobSource, BlobStore};

const OPEN_PACKS_MAX: usize = 32;

/// Reads verified contents. It keeps recent packs open, since neighbouring files share them.
pub struct ContentReader<'a> {
    source: &'a dyn BlobSource,
    packs: HashMap<Digest, Result<File, Error>>,
}

/// The content of one file: its own open blob, or the bytes of a packed or empty file.
enum Opened {
    Blob(File),
    Bytes(Vec<u8>),
}

impl<'a> ContentReader<'a> {
    pub fn new(source: &'a dyn BlobSource) -> Self {
        ContentReader {
            source,
            packs: HashMap::new(),
        }
    }

    /// Lets a remote source fetch the blobs of these files together.
    pub fn prefetch<'f>(&self, files: impl Iterator<Item = &'f FileContent>) -> Result<(), Error> {
        let mut blobs = HashSet::new();
        blobs.extend(files.filter_map(FileContent::blob));
        match self.source.prefetch(&Vec::from_iter(blobs)) {
            // A missing pack is not an error yet, because `fetch` may find its files as blobs of
            // their own.
            Err(error) if error.code == Code::NotFound => Ok(()),
            fetched => fetched,
        }
    }

    pub fn read(&mut self, content: &FileContent) -> Result<Vec<u8>, Error> {
        match self.fetch(content)? {
            Opened::Bytes(bytes) => Ok(bytes),
            Opened::Blob(mut file) => {
                let mut bytes = Vec::new();
                file.read_to_end(&mut bytes)
                    .map_err(read_error(content.hash))?;
                Ok(bytes)
            }
        }
    }

    /// Opens a file that holds exactly this content.
    pub fn open(&mut self, content: &FileContent) -> Result<File, Error> {
        match self.fetch(content)? {
            Opened::Blob(file) => Ok(file),
            Opened::Bytes(bytes) => temp_file_with(&bytes).map_err(read_error(content.hash)),
        }
    }

    /// Like [`open`](Self::open), but a remote source needs no disk space for the file.
    pub fn stream(&mut self, content: &FileContent) -> Result<ContentStream, Error> {
        if content.location == FileLocation::Blob
            && let Some(pieces) = self.source.stream_blob(content.hash, content.size)?
        {
            return Ok(ContentStream::from_pieces(pieces, content));
        }
        ContentStream::from_file(self.open(content)?, Path::new(&content.hash.to_string()))
    }

    /// Writes the content to a file, as a reflink where the file system supports it. `path` is
    /// used in error messages.
    pub fn copy(&mut self, content: &FileContent, mut to: &File, path: &Path) -> Result<(), Error> {
        let written = match self.fetch(content)? {
            Opened::Blob(mut file) => io::copy(&mut file, &mut to).map(drop),
            Opened::Bytes(bytes) => to.write_all(&bytes),
        };
        written.map_err(|error| Error::storage("write", path, &error))
    }

    fn fetch(&mut self, content: &FileContent) -> Result<Opened, Error> {
        match &content.location {
            FileLocation::Packed { pack, offset } => match self.open_pack(pack.blob) {
                Ok(file) => read_from_pack(file, pack.blob, *offset, content).map(Opened::Bytes),
                // The file may have been extracted. If not, we report the missing pack.
                Err(pack_error) if pack_error.code == Code::NotFound => {
                    self.open_blob(content).map_err(|_| pack_error)
                }
                Err(error) => Err(error),
            },
            FileLocation::Blob => self.open_blob(content),
            FileLocation::Unstored if content.size == 0 => Ok(Opened::Bytes(Vec::new())),
            FileLocation::Unstored => {
                let message = format!("file {:.12} is unavailable", content.hash);
                Err(Error::new(Code::NotFound, message).with_detail(HASH_ONLY))
            }
            FileLocation::Bucket(object) => {
                let message = format!("{} is not in the catalog", object.url);
                Err(Error::new(Code::NotFound, message)
                    .with_detail("inputs in buckets are pinned, not copied"))
            }
        }
    }

    /// A failure is cached too, so that a missing pack is not requested for each of its files.
    fn open_pack(&mut self, pack: Digest) -> Result<&File, Error> {
        if self.packs.len() >= OPEN_PACKS_MAX && !self.packs.contains_key(&pack) {
            self.packs.clear();
        }
        let opened = self
            .packs
            .entry(pack)
            .or_insert_with(|| self.source.open_blob(pack));
        opened.as_ref().map_err(Error::clone)
    }

    fn open_blob(&self, content: &FileContent) -> Result<Opened, Error> {
        let file = self.source.open_blob(content.hash)?;
        if file.metadata().map_err(read_error(content.hash))?.len() != content.size {
            return Err(invalid(format!("file {} has the wrong size", content.hash)));
        }
        Ok(Opened::Blob(file))
    }
}

/// Explains to the user why a file that is `FileLocation::Unstored` cannot be read.
pub(super) const HASH_ONLY: &str =
    "the step that produced it has `store_copy: false`, so only its hash was recorded";

/// Reads and verifies a packed file. Its offset, size and hash come from an untrusted listing.
fn read_from_pack(
    pack_file: &File,
    pack: Digest,
    offset: u32,
    content: &FileContent,
) -> Result<Vec<u8>, Error> {
    let FileContent { hash, size, .. } = *content;
    // The limit keeps a forged size from causing a huge allocation.
    let mut bytes = vec![0; size.min(PACKED_FILE_BYTES_MAX) as usize];
    let file = PackedFile { offset, size, hash };
    let is_intact = |bytes: &[u8]| verified_files::verify(pack, file, bytes);
    match pack_file.read_exact_at(&mut bytes, offset.into()) {
        Ok(()) if bytes.len() as u64 == size && is_intact(&bytes) => Ok(bytes),
        Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => Err(read_error(pack)(error)),
        // The pack ends too early, or the bytes there have another size or hash.
        _ => Err(invalid(format!("pack {pack} does not contain file {hash}"))),
    }
}

fn temp_file_with(bytes: &[u8]) -> io::Result<File> {
    let mut file = tempfile::tempfile()?;
    file.write_all(bytes)?;
    file.rewind()?;
    Ok(file)
}

fn read_error(blob: Digest) -> impl Fn(io::Error) -> Error {
    move |error| Error::storage("read", Path::new(&blob.to_string()), &error)
}

/// Finds files in a local store by their hash alone. Before overwriting a user's file, callers use
/// this to check that its content could be restored.
///
/// Only listings say what is in a pack, so the first search for a packed file reads all of them.
pub struct StoredContents<'a> {
    store: &'a BlobStore,
    packed: OnceLock<HashMap<Digest, FileContent>>,
}

impl<'a> StoredContents<'a> {
    pub fn new(store: &'a BlobStore) -> Self {
        StoredContents {
            store,
            packed: OnceLock::new(),
        }
    }

    /// Whether the store has an intact copy of this content.
    pub fn holds(&self, hash: Digest) -> bool {
        let is_empty_file = hash == Digest::of(b"");
        if is_empty_file || self.store.read(hash).is_ok() {
            return true;
        }
        let Some(content) = self.packed(hash) else {
            return false;
        };
        // Reading verifies the hash, so it fails if the pack is damaged.
        ContentReader::new(self.store).read(content).is_ok()
    }

    /// The location of this content in a pack.
    pub fn packed(&self, hash: Digest) -> Option<&FileContent> {
        self.packed
            .get_or_init(|| self.find_packed_files())
            .get(&hash)
    }

    /// The locations of all packed files, by hash.
    pub fn into_packed(mut self) -> HashMap<Digest, FileContent> {
        self.packed
            .take()
            .unwrap_or_else(|| self.find_packed_files())
    }

    fn is_listing_node(&self, blob: Digest) -> bool {
        // A node starts with a magic number and a type tag. We read only these, because most other
        // blobs are file contents, which can be huge.
        let mut start = [0; 6];
        let read =
            File::open(self.store.path(blob)).and_then(|mut file| file.read_exact(&mut start));
        read.is_ok() && format::is_node_header(&start)
    }

    fn find_packed_files(&self) -> HashMap<Digest, FileContent> {
        let mut packed = HashMap::new();
        for blob in self.store.list().unwrap_or_default() {
            if !self.is_listing_node(blob) {
                continue;
            }
            for file in format::files_in_leaf(self.store, blob) {
                if matches!(file.location, FileLocation::Packed { .. }) {
                    packed.insert(file.hash, file);
                }
            }
        }
        packed
    }
}
