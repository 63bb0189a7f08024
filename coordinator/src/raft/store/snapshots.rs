//! Snapshot files. The latest two are kept.
//!
//! A file consists of chunks in envelopes, then the head, then the head's length in eight bytes. It
//! gets its name, which encodes its log position, only once it is durable. An unreadable file with
//! such a name is therefore damaged, never unfinished.

use std::fs::{File, OpenOptions};
use std::io::{self, BufReader, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use dagmar_common::envelope::{EnvelopeError, HEAD_BYTES};
use dagmar_common::ids::{ClusterId, Digest, LogIndex, Term};
use dagmar_replica::SnapshotMeta;

use super::SnapshotStore;
use super::directory;
use super::error::StoreError;
use super::form::{self, Form, SnapshotHead};

/// The largest chunk.
pub const CHUNK_BYTES_MAX: usize = 1 << 20;

const NAME: &str = "snapshots";
const SUFFIX: &str = ".snapshot";
const UNFINISHED: &str = ".unfinished";
/// The last snapshot, and the one before for readers that are still busy with it.
const KEPT: usize = 2;
/// The largest plausible head, whose size depends on the number of members.
const HEAD_BYTES_MAX: u64 = 64 << 10;
/// The size of the head's length at the end of a file.
const TRAILER_BYTES: u64 = 8;

#[derive(Debug)]
pub struct LocalSnapshots {
    directory: PathBuf,
    cluster: ClusterId,
    poisoned: Option<String>,
}

/// The position of a snapshot, also part of its file name, so that a renamed file is noticed.
type Place = (LogIndex, Term);

impl LocalSnapshots {
    /// The snapshots beside the log in the directory `store`, which need not exist yet.
    pub fn new(store: &Path, cluster: ClusterId) -> Self {
        LocalSnapshots { directory: store.join(NAME), cluster, poisoned: None }
    }

    /// Removes files that a crash left unfinished. No other thread may be writing.
    pub(super) fn tidy(&self) -> Result<(), StoreError> {
        for name in self.names()? {
            if name.ends_with(UNFINISHED) {
                let path = self.directory.join(name);
                std::fs::remove_file(&path).map_err(StoreError::io("remove", &path))?;
            }
        }
        Ok(())
    }

    pub(super) fn newest(&self) -> Result<Option<SnapshotMeta>, StoreError> {
        let Some(place) = self.places()?.pop() else { return Ok(None) };
        let path = self.path(place);
        let file = File::open(&path).map_err(StoreError::io("open", &path))?;
        self.head(&file, &path, place).map(|(head, _)| Some(head.meta))
    }

    /// Writes a snapshot; durable when this returns. An error among the chunks leaves none.
    pub fn write(
        &self,
        meta: &SnapshotMeta,
        chunks: &mut dyn Iterator<Item = io::Result<Vec<u8>>>,
    ) -> Result<(), StoreError> {
        self.begin(meta, false)?.finish(chunks)
    }

    /// Starts a snapshot. With `goes_on`, keeps the complete chunks of an earlier attempt in this
    /// process.
    pub fn begin(&self, meta: &SnapshotMeta, goes_on: bool) -> Result<Unfinished<'_>, StoreError> {
        let is_first = !self.directory.exists();
        std::fs::create_dir_all(&self.directory)
            .map_err(StoreError::io("create", &self.directory))?;
        let path = self.path((meta.index, meta.term)).with_extension(&UNFINISHED[1..]);
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(!goes_on)
            .open(&path)
            .map_err(StoreError::io("create", &path))?;
        let head = SnapshotHead {
            cluster: self.cluster,
            meta: meta.clone(),
            chunks: 0,
            bytes: 0,
            digest: Digest::default(),
        };
        let mut begun = Unfinished { snapshots: self, path, file, head, is_first };
        begun.find_whole_chunks().map_err(StoreError::io("read", &begun.path))?;
        Ok(begun)
    }

    /// Removes all but the latest snapshots.
    fn remove_old(&self) -> Result<(), StoreError> {
        let places = self.places()?;
        for place in places.iter().take(places.len().saturating_sub(KEPT)) {
            let path = self.path(*place);
            match std::fs::remove_file(&path) {
                // Our own snapshots and those of a leader are written by different threads.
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

    /// Returns the verified head of a file, and the offset where its chunks end.
    fn head(
        &self,
        file: &File,
        path: &Path,
        place: Place,
    ) -> Result<(SnapshotHead, u64), StoreError> {
        let (head, chunks_end) = head_of(file, path)?;
        if head.cluster != self.cluster || (head.meta.index, head.meta.term) != place {
            return Err(StoreError::corrupt(path, "it is the snapshot of another log or place"));
        }
        Ok((head, chunks_end))
    }

    fn path(&self, (index, term): Place) -> PathBuf {
        self.directory.join(format!("{index:020}-{term:020}{SUFFIX}"))
    }

    /// The positions of all snapshots, the oldest first.
    fn places(&self) -> Result<Vec<Place>, StoreError> {
        let place = |name: &str| -> Option<Place> {
            let (index, term) = name.strip_suffix(SUFFIX)?.split_once('-')?;
            Some((LogIndex(index.parse().ok()?), Term(term.parse().ok()?)))
        };
        let mut places: Vec<_> = self.names()?.iter().filter_map(|name| place(name)).collect();
        places.sort_unstable();
        Ok(places)
    }

    fn names(&self) -> Result<Vec<String>, StoreError> {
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

/// A snapshot that is being written.
pub struct Unfinished<'a> {
    snapshots: &'a LocalSnapshots,
    path: PathBuf,
    file: File,
    /// Covers the chunks written so far.
    head: SnapshotHead,
    /// Whether the directory is new.
    is_first: bool,
}

impl Unfinished<'_> {
    /// The number of chunks already written.
    pub fn chunks(&self) -> u32 {
        self.head.chunks
    }

    /// Counts the complete chunks of an earlier attempt, and truncates the rest.
    fn find_whole_chunks(&mut self) -> io::Result<()> {
        let (mut whole, mut sealed) = (0, Vec::new());
        let mut reader = BufReader::with_capacity(1 << 16, &self.file);
        loop {
            next_envelope(&mut reader, &mut sealed)?;
            let Ok(chunk) = form::open_chunk(self.head.chunks, &sealed) else { break };
            add(&mut self.head, chunk);
            whole += sealed.len() as u64;
        }
        self.file.set_len(whole)?;
        self.file.seek(SeekFrom::Start(whole)).map(|_| ())
    }

    /// Writes the remaining chunks. The snapshot is durable when this returns.
    pub fn finish(
        mut self,
        chunks: &mut dyn Iterator<Item = io::Result<Vec<u8>>>,
    ) -> Result<(), StoreError> {
        let (mut body, mut sealed) = (Vec::new(), Vec::new());
        for chunk in chunks {
            let chunk = chunk.map_err(StoreError::io("receive", &self.path))?;
            assert!(chunk.len() <= CHUNK_BYTES_MAX, "a chunk of {} bytes", chunk.len());
            form::seal_chunk(self.head.chunks, &chunk, &mut body, &mut sealed);
            self.file.write_all(&sealed).map_err(StoreError::io("write", &self.path))?;
            add(&mut self.head, &chunk);
        }
        sealed = self.head.sealed();
        let length = sealed.len() as u64;
        sealed.extend_from_slice(&length.to_le_bytes());
        self.file.write_all(&sealed).map_err(StoreError::io("write", &self.path))?;
        // 1. The bytes, 2. the name, 3. the directory with the name: durable in this order.
        self.file.sync_all().map_err(StoreError::io("fsync", &self.path))?;
        let path = self.snapshots.file(&self.head.meta);
        std::fs::rename(&self.path, path).map_err(StoreError::io("rename", &self.path))?;
        directory::sync(&self.snapshots.directory)?;
        if self.is_first {
            directory::sync_name(&self.snapshots.directory)?;
        }
        self.snapshots.remove_old()
    }
}

impl SnapshotStore for LocalSnapshots {
    fn save(
        &mut self,
        meta: &SnapshotMeta,
        chunks: &mut dyn Iterator<Item = Vec<u8>>,
    ) -> Result<(), StoreError> {
        if let Some(first) = &self.poisoned {
            return Err(StoreError::Poisoned { first: first.clone() });
        }
        let saved = self.write(meta, &mut chunks.map(Ok));
        self.poisoned = saved.as_ref().err().map(ToString::to_string);
        saved
    }

    fn load(
        &self,
        meta: &SnapshotMeta,
        each: &mut dyn FnMut(&[u8]) -> Result<(), String>,
    ) -> Result<(), StoreError> {
        let path = self.file(meta);
        let file = File::open(&path).map_err(StoreError::io("open", &path))?;
        let head = self.head(&file, &path, (meta.index, meta.term))?;
        read_chunks(file, &path, head, each)
    }

    fn kept(&self) -> Result<Vec<SnapshotMeta>, StoreError> {
        let read = |place| {
            let path = self.path(place);
            let file = File::open(&path).map_err(StoreError::io("open", &path))?;
            self.head(&file, &path, place).map(|(head, _)| head.meta)
        };
        self.places()?.into_iter().map(read).collect()
    }
}

/// Reads the chunks of a snapshot file at any path. They are valid only if this returns `Ok`.
pub fn read_file(
    path: &Path,
    each: &mut dyn FnMut(&[u8]) -> Result<(), String>,
) -> Result<(), StoreError> {
    let file = File::open(path).map_err(StoreError::io("open", path))?;
    let (head, chunks_end) = head_of(&file, path)?;
    read_chunks(file, path, (head, chunks_end), each)
}

fn read_chunks(
    file: File,
    path: &Path,
    (head, chunks_end): (SnapshotHead, u64),
    each: &mut dyn FnMut(&[u8]) -> Result<(), String>,
) -> Result<(), StoreError> {
    let mut found = SnapshotHead { chunks: 0, bytes: 0, digest: Digest::default(), ..head.clone() };
    let mut file = BufReader::with_capacity(1 << 16, file).take(chunks_end);
    let mut sealed = Vec::new();
    for number in 0..head.chunks {
        next_envelope(&mut file, &mut sealed).map_err(StoreError::io("read", path))?;
        let chunk = form::open_chunk(number, &sealed)
            .map_err(|error| unreadable(path, &format!("chunk {number}"), error))?;
        add(&mut found, chunk);
        each(chunk).map_err(|why| StoreError::corrupt(path, why))?;
    }
    if found != head || file.limit() != 0 {
        return Err(StoreError::corrupt(path, "its chunks are not those its head names"));
    }
    Ok(())
}

/// Returns the head of a file, and the offset where its chunks end.
fn head_of(file: &File, path: &Path) -> Result<(SnapshotHead, u64), StoreError> {
    let io = |error| StoreError::io("read", path)(error);
    let length = file.metadata().map_err(io)?.len();
    let mut trailer = [0; TRAILER_BYTES as usize];
    let at = length.checked_sub(TRAILER_BYTES);
    let at = at.ok_or_else(|| StoreError::corrupt(path, "it is too short"))?;
    file.read_exact_at(&mut trailer, at).map_err(io)?;
    let head_bytes = u64::from_le_bytes(trailer);
    let start = at.checked_sub(head_bytes).filter(|_| head_bytes <= HEAD_BYTES_MAX);
    let start = start.ok_or_else(|| StoreError::corrupt(path, "its end is damaged"))?;
    let mut sealed = vec![0; head_bytes as usize];
    file.read_exact_at(&mut sealed, start).map_err(io)?;
    let head = SnapshotHead::opened(&sealed).map_err(|error| unreadable(path, "head", error))?;
    Ok((head, start))
}

/// The digest is chained, so that it depends on the order and needs no buffering.
fn add(head: &mut SnapshotHead, chunk: &[u8]) {
    head.chunks += 1;
    head.bytes += chunk.len() as u64;
    head.digest = Digest::of(&[head.digest.0, Digest::of(chunk).0].concat());
}

/// Reads the bytes of one envelope without verifying them; fewer where the file ends.
fn next_envelope(file: &mut impl Read, sealed: &mut Vec<u8>) -> std::io::Result<()> {
    sealed.clear();
    file.by_ref().take(HEAD_BYTES as u64).read_to_end(sealed)?;
    let length = sealed
        .get(8..12)
        .map_or(0, |bytes| u32::from_le_bytes([bytes[0], bytes[1], bytes[2], bytes[3]]) as usize);
    // A damaged length must not make us read more than a chunk can be.
    let length = length.min(CHUNK_BYTES_MAX + 4);
    file.by_ref().take(length as u64).read_to_end(sealed)?;
    Ok(())
}

fn unreadable(path: &Path, what: &str, error: EnvelopeError) -> StoreError {
    let what = format!("its {what} {error}");
    match error {
        EnvelopeError::Newer { .. } => StoreError::Newer { what, path: path.into() },
        _ => StoreError::corrupt(path, what),
    }
}

#[cfg(test)]
mod tests {
    use dagmar_replica::Membership;
    use tempfile::TempDir;

    use super::*;

    #[test]
    fn a_snapshot_transfer_resumes_after_the_received_chunks() {
        let scratch = TempDir::new().unwrap();
        let snapshots = LocalSnapshots::new(scratch.path(), ClusterId(1));
        let meta =
            SnapshotMeta { index: LogIndex(7), term: Term(1), membership: Membership::default() };
        let chunk = |number: u8| Ok(vec![number; 1_000]);
        let broken = io::ErrorKind::ConnectionReset.into();
        let begun = snapshots.begin(&meta, true).unwrap();
        assert_eq!(begun.chunks(), 0);
        assert!(begun.finish(&mut [chunk(0), chunk(1), Err(broken)].into_iter()).is_err());
        // Half of a chunk is cut off.
        let path = snapshots.file(&meta).with_extension(&UNFINISHED[1..]);
        OpenOptions::new().append(true).open(path).unwrap().write_all(&[1; 500]).unwrap();
        let begun = snapshots.begin(&meta, true).unwrap();
        assert_eq!(begun.chunks(), 2);
        begun.finish(&mut [chunk(2)].into_iter()).unwrap();
        let mut found = Vec::new();
        let mut each = |chunk: &[u8]| {
            found.push(chunk[0]);
            Ok(())
        };
        snapshots.load(&meta, &mut each).unwrap();
        assert_eq!(found, [0, 1, 2]);
    }
}
