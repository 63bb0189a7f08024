//! Remembers the hashes of a directory's files by their metadata, like git's index, so that the
//! next submission reads only the files that changed. It also remembers which pack (a blob of
//! concatenated small files) holds each file.
//!
//! The file is a sequence of envelopes, each after its length. New hashes are appended while an
//! upload runs, and the file is rewritten at its end. It is only a cache: reading stops at the first
//! damage, and a failed write costs time at the next submission.
//!
//! Hashes count only until the host reboots. A power failure can replace the content of a file with
//! zeros, and leave its metadata as it was.

use std::collections::HashMap;
use std::fs::{self, File, Metadata};
use std::io::{self, BufReader, Read, Seek, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bincode::{Decode, Encode};
use dagmar_types::data::{FileContent, FileLocation, Pack};
use dagmar_types::encoding;
use dagmar_types::envelope::{self, EnvelopeKind};
use dagmar_types::ids::Digest;
use dagmar_types::time::WallTime;
use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};

use crate::files::{self, AtomicFile, Durability};
use crate::transfer::ChunkList;
use crate::tree::as_tree_content;
use crate::unsynced::boot_id;

const VERSION: u16 = 2;
const BLOCK_FILES_MAX: usize = 4_096;
const BLOCK_BYTES_MAX: u32 = 1 << 20;
/// File times are coarse, so a file this young can change again and keep its [`FileStamp`].
const SETTLING_TIME: Duration = Duration::from_secs(2);
/// Memos that have not been written for this long are deleted.
const RETENTION: Duration = Duration::from_secs(90 * 24 * 3600);

/// The metadata that changes with the content of a file. The default matches no file.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Encode,
    Decode,
    Serialize,
    Deserialize,
)]
pub struct FileStamp {
    inode: u64,
    pub size: u64,
    /// In nanoseconds.
    modified: i64,
    changed: i64,
}

fn nanoseconds(seconds: i64, nanos: i64) -> i64 {
    seconds.saturating_mul(1_000_000_000).saturating_add(nanos)
}

impl FileStamp {
    pub fn of(metadata: &Metadata) -> FileStamp {
        FileStamp {
            inode: metadata.ino(),
            size: metadata.len(),
            modified: nanoseconds(metadata.mtime(), metadata.mtime_nsec()),
            changed: nanoseconds(metadata.ctime(), metadata.ctime_nsec()),
        }
    }

    pub fn of_stat(stat: &rustix::fs::Stat) -> FileStamp {
        FileStamp {
            inode: stat.st_ino,
            size: stat.st_size as u64,
            modified: nanoseconds(stat.st_mtime, stat.st_mtime_nsec as i64),
            changed: nanoseconds(stat.st_ctime, stat.st_ctime_nsec as i64),
        }
    }

    /// Whether the stamps differ at most in the time of the last status change, as they do after a
    /// hard link was made or removed. An edit that restores the modification time looks the same, so
    /// only hashes can tell whether the content is equal.
    pub fn equals_except_ctime(self, other: FileStamp) -> bool {
        FileStamp {
            changed: other.changed,
            ..self
        } == other
    }

    pub fn is_same_file(self, other: FileStamp) -> bool {
        self.inode == other.inode
    }

    /// Unlike the modification time, this also reveals `cp -p` and `mv`.
    pub fn is_changed_since(self, time: WallTime) -> bool {
        self.changed >= time.0.saturating_mul(1_000)
    }

    pub fn is_modified_since(self, time: WallTime) -> bool {
        self.modified >= time.0.saturating_mul(1_000)
    }

    /// The stamp under which to remember content that is read after `now`. If the file changed so
    /// recently that its stamp cannot be trusted, this is the default stamp. The file is then
    /// hashed again next time, but the memo still knows which pack has its content.
    pub fn if_settled(self, now: SystemTime) -> FileStamp {
        let latest = u64::try_from(self.modified.max(self.changed)).unwrap_or_default();
        let settled_at = SystemTime::UNIX_EPOCH + Duration::from_nanos(latest) + SETTLING_TIME;
        if settled_at < now {
            self
        } else {
            FileStamp::default()
        }
    }
}

/// The content of one envelope of the file.
#[derive(Default, Encode, Decode)]
struct Block {
    /// The boot of the host in which the files were read.
    boot: String,
    packs: Vec<Pack>,
    files: Vec<Record>,
}

#[derive(Encode, Decode)]
struct Record {
    stamp: FileStamp,
    hash: Digest,
    /// None for a file that is not in a pack.
    position: Option<PackPosition>,
}

#[derive(Clone, Copy, Encode, Decode)]
struct PackPosition {
    /// An index into the `packs` of the [`Block`] or the [`KnownFiles`] that has the record.
    pack_index: u32,
    offset: u32,
}

/// What an earlier submission has remembered.
#[derive(Default)]
pub struct KnownFiles {
    packs: Vec<Arc<Pack>>,
    /// Sorted by stamp.
    files: Vec<Record>,
}

impl KnownFiles {
    pub fn count(&self) -> usize {
        self.files.len()
    }

    pub fn hash(&self, stamp: FileStamp) -> Option<Digest> {
        let index = self
            .files
            .binary_search_by_key(&stamp, |record| record.stamp)
            .ok()?;
        // Files that were too young to be trusted all share the default stamp.
        (stamp != FileStamp::default()).then(|| self.files[index].hash)
    }

    /// The hashes and places of packed files, for `TreeWriter::reuse`.
    pub fn packed(&self) -> impl Iterator<Item = FileContent> {
        self.files.iter().filter_map(|record| {
            let PackPosition { pack_index, offset } = record.position?;
            let pack = self.packs.get(pack_index as usize)?.clone();
            Some(FileContent {
                hash: record.hash,
                size: record.stamp.size,
                is_executable: false,
                location: FileLocation::Packed { pack, offset },
            })
        })
    }

    /// The sizes of all packs, and of the files that are not packed.
    pub fn blob_sizes(&self) -> HashMap<Digest, u64> {
        let whole = self.files.iter().filter(|record| record.position.is_none());
        let packs = self.packs.iter().map(|pack| (pack.blob, pack.size.into()));
        whole
            .map(|record| (record.hash, record.stamp.size))
            .chain(packs)
            .collect()
    }
}

/// The memo of one file or directory. The default remembers nothing.
#[derive(Debug, Default)]
pub struct HashMemo {
    path: Option<PathBuf>,
}

impl HashMemo {
    /// The memo for the canonical path `source`, in a directory that holds only memos.
    pub fn new(directory: &Path, source: &Path) -> HashMemo {
        if files::create_private_dir(directory).is_err() {
            return HashMemo::default();
        }
        let name = Digest::of(source.as_os_str().as_bytes()).to_string();
        HashMemo {
            path: Some(directory.join(name)),
        }
    }

    pub fn load(&self) -> KnownFiles {
        let mut known = KnownFiles::default();
        let Some(Ok(file)) = self.path.as_ref().map(File::open) else {
            return known;
        };
        let mut reader = BufReader::new(file);
        let mut valid_length = 0;
        while let Some(Block { boot, packs, files }) = Block::read(&mut reader) {
            valid_length = reader.stream_position().unwrap_or_default();
            // Pack indices are local to a block. Shift them to index the combined list.
            let first_pack = known.packs.len() as u32;
            known.packs.extend(packs.into_iter().map(Arc::new));
            for mut record in files {
                if let Some(position) = &mut record.position {
                    position.pack_index = first_pack.saturating_add(position.pack_index);
                }
                if boot != boot_id() {
                    // This stamp matches no file. The pack still saves an upload.
                    record.stamp = FileStamp {
                        size: record.stamp.size,
                        ..FileStamp::default()
                    };
                }
                known.files.push(record);
            }
        }

        // Blocks that are appended after damage would never be read.
        if reader.stream_position().is_ok_and(|end| end > valid_length) {
            self.write_with(|path| {
                let file = File::options()
                    .write(true)
                    .custom_flags(OFlags::NOFOLLOW.bits() as i32)
                    .open(path)?;
                file.set_len(valid_length)
            });
        }
        known.files.sort_unstable_by_key(|record| record.stamp);
        known
    }

    /// Remembers one hash at once, so that it survives an interruption.
    pub fn append(&self, stamp: FileStamp, hash: Digest) {
        self.append_all(&[(stamp, hash)]);
    }

    /// Remembers many hashes in few blocks, which load faster than a block for each.
    pub fn append_all(&self, hashes: &[(FileStamp, Digest)]) {
        for chunk in hashes.chunks(BLOCK_FILES_MAX) {
            let records = chunk.iter().map(|&(stamp, hash)| Record {
                stamp,
                hash,
                position: None,
            });
            let block = Block {
                boot: boot_id().to_owned(),
                packs: Vec::new(),
                files: records.collect(),
            };
            self.write_with(|path| {
                let file = File::options()
                    .append(true)
                    .create(true)
                    .mode(0o600)
                    .open(path)?;
                block.write(&file)
            });
        }
    }

    /// Replaces all that is remembered.
    pub fn replace<'a>(&self, contents: impl Iterator<Item = (FileStamp, &'a FileContent)>) {
        self.write_with(|path| {
            let file = AtomicFile::create_private(path)?;
            let mut contents = contents.peekable();
            while contents.peek().is_some() {
                Block::of(contents.by_ref().take(BLOCK_FILES_MAX)).write(file.as_file())?;
            }
            file.commit(Durability::None)?;
            path.parent().map_or(Ok(()), remove_expired)
        });
    }

    fn write_with(&self, write: impl FnOnce(&Path) -> io::Result<()>) {
        if let Some(path) = &self.path
            && let Err(error) = write(path)
        {
            tracing::debug!("cannot write {}: {error}", path.display());
        }
    }
}

/// The lists of chunks that this user has computed. The list in a store may be forged, so without
/// these an upload would have to read an unchanged large file again.
#[derive(Debug)]
pub struct ChunkListMemo {
    directory: Option<PathBuf>,
}

impl ChunkListMemo {
    /// Remembers nothing.
    pub const NONE: ChunkListMemo = ChunkListMemo { directory: None };

    /// `directory` should be that of the hash memos, so that the lists expire together with them.
    pub fn new(directory: Option<PathBuf>) -> ChunkListMemo {
        ChunkListMemo { directory }
    }

    /// A list has a checksum, so one that a power cut has damaged is ignored.
    pub(crate) fn load(&self, file: Digest) -> Option<ChunkList> {
        let path = list_path(self.directory.as_ref()?, file);
        ChunkList::from_bytes(file, &fs::read(path).ok()?).ok()
    }

    pub(crate) fn save(&self, list: &ChunkList) {
        if let Some(directory) = &self.directory
            && files::create_private_dir(directory).is_ok()
            && let Err(error) = files::replace(&list_path(directory, list.file()), &list.to_bytes())
        {
            tracing::debug!("{error}");
        }
    }
}

fn list_path(directory: &Path, file: Digest) -> PathBuf {
    directory.join(format!("{file}.chunks"))
}

/// Memos are in the user's cache, because several projects and clusters may read the same data.
pub fn memo_dir() -> Option<PathBuf> {
    let variable = |name| {
        std::env::var_os(name)
            .map(PathBuf::from)
            .filter(|path| path.is_absolute())
    };
    let cache = variable("XDG_CACHE_HOME").or_else(|| Some(variable("HOME")?.join(".cache")))?;
    Some(cache.join("dagmar").join("hashes"))
}

fn remove_expired(directory: &Path) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let modified = entry.metadata()?.modified()?;
        if modified.elapsed().is_ok_and(|age| age > RETENTION) {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

impl Block {
    fn of<'a>(contents: impl Iterator<Item = (FileStamp, &'a FileContent)>) -> Block {
        let mut block = Block {
            boot: boot_id().to_owned(),
            ..Block::default()
        };
        let mut indices = HashMap::new();
        for (stamp, content) in contents {
            let mut position = None;
            if let FileLocation::Packed { pack, offset } = as_tree_content(content.clone()).location
            {
                let pack_index = *indices.entry(*pack).or_insert_with(|| {
                    block.packs.push(*pack);
                    block.packs.len() as u32 - 1
                });
                position = Some(PackPosition { pack_index, offset });
            }
            block.files.push(Record {
                stamp,
                hash: content.hash,
                position,
            });
        }
        block
    }

    fn read(reader: &mut impl Read) -> Option<Block> {
        let mut length = [0; 4];
        reader.read_exact(&mut length).ok()?;
        // A corrupt length must not cause a huge allocation. Opening the envelope detects it.
        let mut bytes = vec![0; u32::from_le_bytes(length).min(BLOCK_BYTES_MAX) as usize];
        reader.read_exact(&mut bytes).ok()?;
        let body = envelope::open(EnvelopeKind::HashMemo, VERSION, &bytes).ok()?;
        encoding::decode(body).ok()
    }

    /// Appends the block with a single write, so that the blocks of two processes do not
    /// interleave.
    fn write(&self, mut file: &File) -> io::Result<()> {
        let sealed = envelope::seal_encoded(EnvelopeKind::HashMemo, VERSION, self);
        file.write_all(&[&(sealed.len() as u32).to_le_bytes(), &sealed[..]].concat())
    }
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;
    use crate::tree::PACKED_FILE_BYTES_MAX;

    fn stamp(inode: u64) -> FileStamp {
        FileStamp {
            inode,
            size: 1,
            modified: 5_000_000_000,
            changed: 7_000_000_000,
        }
    }

    fn packed(number: u32) -> FileContent {
        let pack = Arc::new(Pack {
            blob: Digest::of(&(number / 100).to_le_bytes()),
            size: 100,
        });
        let location = FileLocation::Packed {
            pack,
            offset: number % 100,
        };
        let hash = Digest::of(&number.to_be_bytes());
        FileContent {
            hash,
            size: 1,
            is_executable: false,
            location,
        }
    }

    #[test]
    fn hashes_and_packs_are_remembered_across_blocks() {
        let dir = TempDir::new().unwrap();
        let memo = HashMemo::new(dir.path(), Path::new("/data"));
        let contents: Vec<FileContent> = (0..BLOCK_FILES_MAX as u32 + 500).map(packed).collect();
        memo.replace((1..).map(stamp).zip(&contents));
        memo.append(stamp(0), Digest::of(b"large"));
        let known = memo.load();
        assert_eq!(known.count(), contents.len() + 1);
        assert_eq!(known.packed().collect::<Vec<_>>(), contents);
        assert_eq!(known.hash(stamp(0)), Some(Digest::of(b"large")));
        assert_eq!(known.hash(stamp(3)), Some(contents[2].hash));
        assert_eq!(
            known.hash(FileStamp {
                changed: 8,
                ..stamp(3)
            }),
            None
        );
    }

    #[test]
    fn a_file_that_has_just_changed_is_not_remembered() {
        let at = |seconds| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        assert_eq!(stamp(1).if_settled(at(10)), stamp(1));
        let dir = TempDir::new().unwrap();
        let memo = HashMemo::new(dir.path(), dir.path());
        let young = stamp(1).if_settled(at(8));
        memo.append(young, Digest::of(b"x"));
        assert_eq!(
            [young, stamp(1)].map(|stamp| memo.load().hash(stamp)),
            [None, None]
        );
    }

    #[test]
    fn a_power_failure_discards_hashes_and_keeps_packs() {
        let dir = TempDir::new().unwrap();
        let memo = HashMemo::new(dir.path(), dir.path());
        let content = packed(1);
        let mut block = Block::of([(stamp(1), &content)].into_iter());
        block.boot = "an earlier boot".to_owned();
        let mut file = File::create(memo.path.as_ref().unwrap()).unwrap();
        block.write(&file).unwrap();
        file.write_all(&[0; 100]).unwrap();

        assert_eq!(memo.load().hash(stamp(1)), None);
        assert_eq!(Vec::from_iter(memo.load().packed()), [packed(1)]);
        memo.append(stamp(1), content.hash);
        assert_eq!(memo.load().hash(stamp(1)), Some(content.hash));
    }

    #[test]
    fn a_flipped_byte_never_changes_a_hash() {
        let dir = TempDir::new().unwrap();
        let memo = HashMemo::new(dir.path(), dir.path());
        let hash = Digest::of(b"x");
        memo.append(stamp(1), hash);
        let path = memo.path.as_ref().unwrap();
        let intact = fs::read(path).unwrap();
        for index in 0..intact.len() {
            let mut bytes = intact.clone();
            bytes[index] ^= 0x80;
            fs::write(path, bytes).unwrap();
            assert_eq!(memo.load().hash(stamp(1)), None, "byte {index}");
        }
    }

    #[test]
    fn stamps_tell_a_new_link_from_an_edit_and_from_another_file() {
        let old = stamp(1);
        let stamps = [
            FileStamp { changed: 8, ..old },
            FileStamp { modified: 8, ..old },
            FileStamp { size: 8, ..old },
            stamp(2),
        ];
        assert_eq!(
            stamps.map(|new| new.equals_except_ctime(old)),
            [true, false, false, false]
        );
        assert_eq!(
            stamps.map(|new| new.is_same_file(old)),
            [true, true, true, false]
        );
    }

    #[test]
    fn a_change_since_a_time_includes_one_at_that_time() {
        let times = [5_000_000, 5_000_001, 7_000_000, 7_000_001].map(WallTime);
        assert_eq!(
            times.map(|time| stamp(1).is_modified_since(time)),
            [true, false, false, false]
        );
        assert_eq!(
            times.map(|time| stamp(1).is_changed_since(time)),
            [true, true, true, false]
        );
    }

    #[test]
    fn only_a_small_blob_is_remembered_as_a_pack() {
        let dir = TempDir::new().unwrap();
        let memo = HashMemo::new(dir.path(), dir.path());
        for (size, pack_count) in [(PACKED_FILE_BYTES_MAX, 1), (PACKED_FILE_BYTES_MAX + 1, 0)] {
            let content = FileContent {
                size,
                location: FileLocation::Blob,
                ..packed(1)
            };
            memo.replace([(FileStamp { size, ..stamp(1) }, &content)].into_iter());

            let known = memo.load();
            assert_eq!(known.packed().count(), pack_count);
            assert_eq!(known.blob_sizes(), HashMap::from([(content.hash, size)]));
        }
    }

    #[test]
    fn replacing_a_memo_deletes_the_expired_ones() {
        let dir = TempDir::new().unwrap();
        let others = [("recent", RETENTION / 2), ("old", RETENTION * 2)];
        for (name, age) in others {
            let file = File::create(dir.path().join(name)).unwrap();
            file.set_modified(SystemTime::now() - age).unwrap();
        }

        HashMemo::new(dir.path(), dir.path()).replace(std::iter::empty());
        assert_eq!(
            others.map(|(name, _)| dir.path().join(name).exists()),
            [true, false]
        );
    }
}
