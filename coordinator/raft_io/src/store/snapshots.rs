//! Snapshot files. The latest two are kept.
//!
//! A file consists of chunks in envelopes, then the footer, then the footer's length in eight
//! bytes. It gets its name, which encodes its log position, only once it is durable. An unreadable
//! file with such a name is therefore damaged, never unfinished.

use std::fs::{File, OpenOptions};
use std::io::{self, BufReader, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use dagmar_raft::replica::SnapshotMeta;
use dagmar_types::envelope::HEADER_BYTES;
use dagmar_types::ids::{ClusterId, Digest, LogIndex, Term};

use super::error::StoreError;
use super::format::{self, SnapshotFooter, StoredRecord};
use super::{SnapshotStore, directory};

/// The largest chunk.
pub const CHUNK_BYTES_MAX: usize = 1 << 20;

const DIR_NAME: &str = "snapshots";
const SUFFIX: &str = ".snapshot";
const PARTIAL_SUFFIX: &str = ".unfinished";
/// The last snapshot, and the one before for readers that are still busy with it.
const RETAINED_SNAPSHOTS: usize = 2;
/// The largest plausible footer, whose size depends on the number of members.
const FOOTER_BYTES_MAX: u64 = 64 << 10;
/// The size of the footer's length at the end of a file.
const TRAILER_BYTES: u64 = 8;

#[derive(Debug)]
pub struct LocalSnapshots {
    directory: PathBuf,
    cluster: ClusterId,
    /// The error of a failed `save`, after which every `save` is refused.
    poisoned: Option<String>,
}

/// The position of a snapshot, also part of its file name, so that a renamed file is noticed.
type SnapshotKey = (LogIndex, Term);

/// What to do with the complete chunks that an interrupted write of the same snapshot has left.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EarlierChunks {
    Keep,
    Discard,
}

impl LocalSnapshots {
    /// The snapshots beside the log in the directory `store`, which must exist when one is written.
    pub fn new(store: &Path, cluster: ClusterId) -> Self {
        LocalSnapshots {
            directory: store.join(DIR_NAME),
            cluster,
            poisoned: None,
        }
    }

    /// Removes files that a crash left unfinished. No other thread may be writing.
    pub(super) fn remove_partial_files(&self) -> Result<(), StoreError> {
        for name in self.file_names()? {
            if name.ends_with(PARTIAL_SUFFIX) {
                let path = self.directory.join(name);
                std::fs::remove_file(&path).map_err(StoreError::io("remove", &path))?;
            }
        }
        Ok(())
    }

    pub(super) fn newest(&self) -> Result<Option<SnapshotMeta>, StoreError> {
        self.keys()?
            .pop()
            .map(|key| self.read_meta(key))
            .transpose()
    }

    fn read_meta(&self, key: SnapshotKey) -> Result<SnapshotMeta, StoreError> {
        let path = self.path(key);
        let file = File::open(&path).map_err(StoreError::io("open", &path))?;
        self.read_verified_footer(&file, &path, key)
            .map(|(footer, _)| footer.meta)
    }

    /// Writes a snapshot; durable when this returns. If a chunk is an error, no snapshot results.
    pub fn write(
        &self,
        meta: &SnapshotMeta,
        chunks: &mut dyn Iterator<Item = io::Result<Vec<u8>>>,
    ) -> Result<(), StoreError> {
        self.begin(meta, EarlierChunks::Discard)?.finish(chunks)
    }

    /// Starts a snapshot, which has a temporary name until it is finished.
    pub fn begin(
        &self,
        meta: &SnapshotMeta,
        earlier_chunks: EarlierChunks,
    ) -> Result<PartialSnapshot<'_>, StoreError> {
        // Not `create_dir_all`: recreating the directory of a deleted log would hide the loss.
        let is_new_dir = match std::fs::create_dir(&self.directory) {
            Ok(()) => true,
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => false,
            Err(error) => return Err(StoreError::io("create", &self.directory)(error)),
        };

        let path = self.partial_file(meta);
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(earlier_chunks == EarlierChunks::Discard)
            .open(&path)
            .map_err(StoreError::io("create", &path))?;
        let footer = SnapshotFooter {
            cluster: self.cluster,
            meta: meta.clone(),
            chunks: 0,
            bytes: 0,
            digest: Digest::default(),
        };
        let mut partial = PartialSnapshot {
            snapshots: self,
            path,
            file,
            footer,
            is_new_dir,
        };
        partial
            .recover_chunks()
            .map_err(StoreError::io("read", &partial.path))?;
        Ok(partial)
    }

    /// Removes all but the latest snapshots.
    pub(super) fn keep_latest(&self, count: usize) -> Result<(), StoreError> {
        let keys = self.keys()?;
        let excess = keys.len().saturating_sub(count);
        for key in &keys[..excess] {
            let path = self.path(*key);
            match std::fs::remove_file(&path) {
                // The file may be gone already: the thread that receives snapshots prunes too.
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    return Err(StoreError::io("remove", &path)(error));
                }
                _ => {}
            }
        }
        Ok(())
    }

    pub fn file(&self, meta: &SnapshotMeta) -> PathBuf {
        self.path((meta.index, meta.term))
    }

    /// Returns the verified footer of a file, and the offset where its chunks end.
    fn read_verified_footer(
        &self,
        file: &File,
        path: &Path,
        key: SnapshotKey,
    ) -> Result<(SnapshotFooter, u64), StoreError> {
        let (footer, chunks_end) = read_footer(file, path)?;
        if footer.cluster != self.cluster || (footer.meta.index, footer.meta.term) != key {
            return Err(StoreError::corrupt(
                path,
                "the snapshot belongs to another log or position",
            ));
        }
        Ok((footer, chunks_end))
    }

    fn partial_file(&self, meta: &SnapshotMeta) -> PathBuf {
        self.file(meta)
            .with_extension(PARTIAL_SUFFIX.trim_start_matches('.'))
    }

    fn path(&self, (index, term): SnapshotKey) -> PathBuf {
        self.directory
            .join(format!("{index:020}-{term:020}{SUFFIX}"))
    }

    /// The positions of all snapshots, the oldest first.
    fn keys(&self) -> Result<Vec<SnapshotKey>, StoreError> {
        let mut keys: Vec<_> = self
            .file_names()?
            .iter()
            .filter_map(|name| parse_file_name(name))
            .collect();
        keys.sort_unstable();
        Ok(keys)
    }

    fn file_names(&self) -> Result<Vec<String>, StoreError> {
        let listed = match std::fs::read_dir(&self.directory) {
            Ok(listed) => listed,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
            Err(error) => return Err(StoreError::io("list", &self.directory)(error)),
        };
        listed
            .map(|entry| entry.map(|entry| entry.file_name().to_string_lossy().into_owned()))
            .collect::<Result<_, _>>()
            .map_err(StoreError::io("list", &self.directory))
    }
}

fn parse_file_name(name: &str) -> Option<SnapshotKey> {
    let (index, term) = name.strip_suffix(SUFFIX)?.split_once('-')?;
    Some((LogIndex(index.parse().ok()?), Term(term.parse().ok()?)))
}

/// A snapshot that is being written.
pub struct PartialSnapshot<'a> {
    snapshots: &'a LocalSnapshots,
    path: PathBuf,
    file: File,
    /// Covers the chunks written so far.
    footer: SnapshotFooter,
    /// Whether `begin` has created the directory of snapshots, whose parent then needs a sync.
    is_new_dir: bool,
}

impl PartialSnapshot<'_> {
    /// The number of chunks already written.
    pub fn chunks(&self) -> u32 {
        self.footer.chunks
    }

    /// Counts the complete chunks of an earlier attempt, and truncates the rest.
    fn recover_chunks(&mut self) -> io::Result<()> {
        let mut valid_bytes = 0;
        let mut sealed = Vec::new();
        let mut reader = BufReader::with_capacity(1 << 16, &self.file);
        loop {
            next_envelope(&mut reader, &mut sealed)?;
            let Ok(chunk) = format::open_chunk(self.footer.chunks, &sealed) else {
                break;
            };
            add_chunk(&mut self.footer, chunk);
            valid_bytes += sealed.len() as u64;
        }
        self.file.set_len(valid_bytes)?;
        self.file.seek(SeekFrom::Start(valid_bytes)).map(|_| ())
    }

    /// Writes the remaining chunks. The snapshot is durable when this returns.
    pub fn finish(
        mut self,
        chunks: &mut dyn Iterator<Item = io::Result<Vec<u8>>>,
    ) -> Result<(), StoreError> {
        let mut body = Vec::new();
        let mut sealed = Vec::new();
        for chunk in chunks {
            let chunk = chunk.map_err(StoreError::io("receive", &self.path))?;
            assert!(
                chunk.len() <= CHUNK_BYTES_MAX,
                "a chunk of {} bytes",
                chunk.len()
            );
            format::seal_chunk(self.footer.chunks, &chunk, &mut body, &mut sealed);
            self.file
                .write_all(&sealed)
                .map_err(StoreError::io("write", &self.path))?;
            add_chunk(&mut self.footer, &chunk);
        }

        let mut ending = self.footer.seal();
        let footer_bytes = ending.len() as u64;
        ending.extend_from_slice(&footer_bytes.to_le_bytes());
        self.file
            .write_all(&ending)
            .map_err(StoreError::io("write", &self.path))?;

        // Sync the contents before the rename, so that a crash never leaves an incomplete file
        // under the final name. Syncing the directory then makes the rename durable.
        self.file
            .sync_all()
            .map_err(StoreError::io("fsync", &self.path))?;
        let path = self.snapshots.file(&self.footer.meta);
        std::fs::rename(&self.path, path).map_err(StoreError::io("rename", &self.path))?;
        directory::sync(&self.snapshots.directory)?;
        if self.is_new_dir {
            directory::sync_parent(&self.snapshots.directory)?;
        }
        self.snapshots.keep_latest(RETAINED_SNAPSHOTS)
    }
}

impl SnapshotStore for LocalSnapshots {
    fn save(
        &mut self,
        meta: &SnapshotMeta,
        chunks: &mut dyn Iterator<Item = Vec<u8>>,
    ) -> Result<(), StoreError> {
        if let Some(first) = &self.poisoned {
            return Err(StoreError::Poisoned {
                first: first.clone(),
            });
        }
        let saved = self.write(meta, &mut chunks.map(Ok));
        self.poisoned = saved.as_ref().err().map(ToString::to_string);
        saved
    }

    fn load(
        &self,
        meta: &SnapshotMeta,
        visit: &mut dyn FnMut(&[u8]) -> io::Result<()>,
    ) -> Result<(), StoreError> {
        let path = self.file(meta);
        let file = File::open(&path).map_err(StoreError::io("open", &path))?;
        let (footer, chunks_end) =
            self.read_verified_footer(&file, &path, (meta.index, meta.term))?;
        read_chunks(file, &path, footer, chunks_end, visit)
    }

    fn list(&self) -> Result<Vec<SnapshotMeta>, StoreError> {
        self.keys()?
            .into_iter()
            .map(|key| self.read_meta(key))
            .collect()
    }
}

/// Reads the chunks of a snapshot file at any path. They are valid only if this returns `Ok`.
pub fn read_file(
    path: &Path,
    visit: &mut dyn FnMut(&[u8]) -> io::Result<()>,
) -> Result<(), StoreError> {
    let file = File::open(path).map_err(StoreError::io("open", path))?;
    let (footer, chunks_end) = read_footer(&file, path)?;
    read_chunks(file, path, footer, chunks_end, visit)
}

fn read_chunks(
    file: File,
    path: &Path,
    footer: SnapshotFooter,
    chunks_end: u64,
    visit: &mut dyn FnMut(&[u8]) -> io::Result<()>,
) -> Result<(), StoreError> {
    let mut actual = SnapshotFooter {
        chunks: 0,
        bytes: 0,
        digest: Digest::default(),
        ..footer.clone()
    };
    let mut file = BufReader::with_capacity(1 << 16, file).take(chunks_end);
    let mut sealed = Vec::new();
    for number in 0..footer.chunks {
        next_envelope(&mut file, &mut sealed).map_err(StoreError::io("read", path))?;
        let chunk = format::open_chunk(number, &sealed)
            .map_err(|error| StoreError::decode(path, &format!("chunk {number}"), error))?;
        add_chunk(&mut actual, chunk);
        visit(chunk).map_err(|error| StoreError::corrupt(path, error.to_string()))?;
    }

    let has_unread_bytes = file.limit() != 0;
    if actual != footer || has_unread_bytes {
        return Err(StoreError::corrupt(
            path,
            "the chunks do not match the snapshot's footer",
        ));
    }
    Ok(())
}

/// Returns the footer of a file, and the offset where its chunks end.
fn read_footer(file: &File, path: &Path) -> Result<(SnapshotFooter, u64), StoreError> {
    let io = |error| StoreError::io("read", path)(error);
    let length = file.metadata().map_err(io)?.len();
    let mut trailer = [0; TRAILER_BYTES as usize];
    let trailer_offset = length
        .checked_sub(TRAILER_BYTES)
        .ok_or_else(|| StoreError::corrupt(path, "too short"))?;
    file.read_exact_at(&mut trailer, trailer_offset)
        .map_err(io)?;
    let footer_bytes = u64::from_le_bytes(trailer);
    let start = match trailer_offset.checked_sub(footer_bytes) {
        Some(start) if footer_bytes <= FOOTER_BYTES_MAX => start,
        _ => return Err(StoreError::corrupt(path, "the footer is corrupt")),
    };
    let mut sealed = vec![0; footer_bytes as usize];
    file.read_exact_at(&mut sealed, start).map_err(io)?;
    let footer =
        SnapshotFooter::open(&sealed).map_err(|error| StoreError::decode(path, "head", error))?;
    Ok((footer, start))
}

/// The digest is chained, so that it depends on the order and needs no buffering.
fn add_chunk(footer: &mut SnapshotFooter, chunk: &[u8]) {
    footer.chunks += 1;
    footer.bytes += chunk.len() as u64;
    footer.digest = Digest::of(&[footer.digest.0, Digest::of(chunk).0].concat());
}

/// Reads the bytes of one envelope without verifying them; fewer where the file ends.
fn next_envelope(file: &mut impl Read, sealed: &mut Vec<u8>) -> std::io::Result<()> {
    sealed.clear();
    file.by_ref()
        .take(HEADER_BYTES as u64)
        .read_to_end(sealed)?;
    // Bytes 8..12 of the header hold the length of the body.
    let length = sealed.get(8..12).map_or(0, |bytes| {
        u32::from_le_bytes([bytes[0], bytes[1], bytes[2], bytes[3]]) as usize
    });
    // Cap a damaged length at the largest valid body: the chunk's number, then the chunk.
    let length = length.min(size_of::<u32>() + CHUNK_BYTES_MAX);
    file.by_ref().take(length as u64).read_to_end(sealed)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use dagmar_raft::replica::Membership;
    use tempfile::TempDir;

    use super::*;

    #[test]
    fn a_snapshot_does_not_recreate_the_directory_of_a_deleted_log() {
        let dir = TempDir::new().unwrap();
        let deleted = dir.path().join("log");
        let snapshots = LocalSnapshots::new(&deleted, ClusterId(1));
        assert!(
            snapshots
                .write(&SnapshotMeta::default(), &mut std::iter::empty())
                .is_err()
        );
        assert!(!deleted.exists());
    }

    #[test]
    fn a_snapshot_transfer_resumes_after_the_received_chunks() {
        let dir = TempDir::new().unwrap();
        let snapshots = LocalSnapshots::new(dir.path(), ClusterId(1));
        let meta = SnapshotMeta {
            index: LogIndex(7),
            term: Term(1),
            membership: Membership::default(),
        };
        let chunk = |number: u8| Ok(vec![number; 1_000]);
        let broken = io::ErrorKind::ConnectionReset.into();
        let partial = snapshots.begin(&meta, EarlierChunks::Keep).unwrap();
        assert_eq!(partial.chunks(), 0);
        assert!(
            partial
                .finish(&mut [chunk(0), chunk(1), Err(broken)].into_iter())
                .is_err()
        );

        // Half of a chunk is cut off.
        let path = snapshots.partial_file(&meta);
        OpenOptions::new()
            .append(true)
            .open(path)
            .unwrap()
            .write_all(&[1; 500])
            .unwrap();
        let partial = snapshots.begin(&meta, EarlierChunks::Keep).unwrap();
        assert_eq!(partial.chunks(), 2);

        partial.finish(&mut [chunk(2)].into_iter()).unwrap();
        let mut actual = Vec::new();
        let mut visit = |chunk: &[u8]| {
            actual.push(chunk[0]);
            Ok(())
        };
        snapshots.load(&meta, &mut visit).unwrap();
        assert_eq!(actual, [0, 1, 2]);
    }
}
