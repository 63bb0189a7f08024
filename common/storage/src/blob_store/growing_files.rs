//! Hashes a file while an untrusted process is still writing it.
//!
//! The writer can change bytes that were hashed already. So they are read again when the file is
//! adopted, and compared by a checksum. That is GMAC with a secret key, which is several times as
//! fast as SHA-256, and which the writer cannot forge as it could a CRC.

use std::fs::File;
use std::io::{self, ErrorKind, Seek, SeekFrom};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::{LazyLock, PoisonError};
use std::time::Duration;

use aws_lc_rs::aead::{AES_128_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use dagmar_types::ids::{Digest, Sha256};

use super::{BlobStore, hash_into, start_writeback};

const BLOCK_BYTES: usize = 512 << 10;
/// A file that has not grown during this many pauses is no longer followed.
const PAUSES_MAX: u32 = 40;
const PAUSE: Duration = Duration::from_millis(5);
/// Not every file is adopted in the end, so the store forgets all prefixes at this number.
const PREFIXES_MAX: usize = 256;

static KEY: LazyLock<LessSafeKey> = LazyLock::new(|| {
    let mut key = [0; 16];
    getrandom::fill(&mut key).expect("the kernel provides random bytes");
    LessSafeKey::new(UnboundKey::new(&AES_128_GCM, &key).expect("the key has 128 bits"))
});

/// The hash and the checksum of the first `bytes` of a file.
#[derive(Clone, Debug, Default)]
pub(super) struct HashedPrefix {
    bytes: u64,
    hash: Sha256,
    checksum: Sha256,
}

impl BlobStore {
    /// Hashes a file as it grows, so that [`super::BlobWriter::adopt_file`] has less to do.
    pub fn follow(&self, file: &File, is_wanted: &dyn Fn() -> bool) -> io::Result<()> {
        let mut prefix = HashedPrefix::default();
        let mut block = vec![0; BLOCK_BYTES];
        let mut pauses = 0;
        // Adopting the file adds a link.
        while pauses < PAUSES_MAX && file.metadata()?.nlink() == 1 && is_wanted() {
            if !read_block(file, prefix.bytes, &mut block, &mut prefix.checksum)? {
                pauses += 1;
                std::thread::sleep(PAUSE);
                continue;
            }
            pauses = 0;
            prefix.hash.update(&block);
            prefix.bytes += BLOCK_BYTES as u64;
            if !self.is_cache() {
                start_writeback(file);
            }

            let mut prefixes = self.prefixes.lock().unwrap_or_else(PoisonError::into_inner);
            if prefixes.len() >= PREFIXES_MAX {
                prefixes.clear();
            }
            prefixes.insert(file.metadata()?.ino(), prefix.clone());
        }
        Ok(())
    }

    /// The hash of a complete file. It continues after the hashed prefix, if that is unchanged.
    pub(super) fn finish_hash(&self, mut file: &File) -> io::Result<Digest> {
        let mut prefixes = self.prefixes.lock().unwrap_or_else(PoisonError::into_inner);
        let mut prefix = prefixes.remove(&file.metadata()?.ino()).unwrap_or_default();
        drop(prefixes);

        let mut block = vec![0; BLOCK_BYTES];
        let mut checksum = Sha256::new();
        for offset in (0..prefix.bytes).step_by(BLOCK_BYTES) {
            read_block(file, offset, &mut block, &mut checksum)?;
        }
        if checksum.finish() != prefix.checksum.clone().finish() {
            prefix = HashedPrefix::default();
        }
        file.seek(SeekFrom::Start(prefix.bytes))?;
        hash_into(prefix.hash, file, &mut io::sink())
    }
}

/// Fills `block` and adds its tag to `checksum`. Does neither if the file ends too early.
fn read_block(file: &File, at: u64, block: &mut [u8], checksum: &mut Sha256) -> io::Result<bool> {
    match file.read_exact_at(block, at) {
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok(false),
        read => read?,
    }
    // One nonce will do, because nothing is encrypted and no tag leaves this process.
    let nonce = Nonce::assume_unique_for_key([0; 12]);
    let tag = KEY.seal_in_place_separate_tag(nonce, Aad::from(block), &mut []);
    checksum.update(tag.map_err(io::Error::other)?);
    Ok(true)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::fs;
    use std::io::Write;
    use std::path::{Path, PathBuf};

    use tempfile::TempDir;

    use super::*;

    const BLOCK: u64 = BLOCK_BYTES as u64;

    /// A file of three and a half blocks, of which the store has hashed two while it grew.
    fn followed_file(directory: &Path) -> (BlobStore, PathBuf, File) {
        let store = BlobStore::open(&directory.join("store")).unwrap();
        let path = directory.join("object");
        let file = File::create(&path).unwrap();
        let halves = Cell::new(0);
        let grow = || {
            halves.set(halves.get() + 1);
            (&file)
                .write_all(&vec![halves.get(); BLOCK_BYTES / 2])
                .unwrap();
            halves.get() <= 4
        };
        store.follow(&File::open(&path).unwrap(), &grow).unwrap();
        (&file).write_all(&vec![0; BLOCK_BYTES]).unwrap();
        (store, path, file)
    }

    fn adopt(store: &BlobStore, path: &Path) -> Digest {
        let mut writer = store.writer().unwrap();
        let (blob, _) = writer.adopt_file(File::open(path).unwrap(), path).unwrap();
        writer.commit().unwrap();
        blob
    }

    #[test]
    fn an_unchanged_prefix_is_not_hashed_again() {
        let directory = TempDir::new().unwrap();
        let (store, path, _) = followed_file(directory.path());
        // Only the result can show which bytes were hashed, so restart the remembered hash.
        for prefix in store.prefixes.lock().unwrap().values_mut() {
            prefix.hash = Sha256::new();
        }
        let rest = Digest::of(&fs::read(&path).unwrap()[2 * BLOCK_BYTES..]);
        assert_eq!(adopt(&store, &path), rest);
        assert!(store.prefixes.lock().unwrap().is_empty());
    }

    #[test]
    fn a_followed_file_gets_its_true_hash_whatever_its_writer_does() {
        let changes: [fn(&File) -> io::Result<()>; 7] = [
            |_| Ok(()),
            |file| file.write_all_at(b"x", 0),
            |file| file.write_all_at(b"x", 2 * BLOCK - 1),
            |file| file.write_all_at(b"x", 2 * BLOCK),
            |file| file.set_len(2 * BLOCK),
            |file| file.set_len(2 * BLOCK - 1),
            |file| file.set_len(0),
        ];
        for (index, change) in changes.into_iter().enumerate() {
            let directory = TempDir::new().unwrap();
            let (store, path, file) = followed_file(directory.path());
            change(&file).unwrap();
            let expected = Digest::of(&fs::read(&path).unwrap());
            assert_eq!(adopt(&store, &path), expected, "change {index}");
        }
    }
}
