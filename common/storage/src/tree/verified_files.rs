//! Remembers the files in packs that this process has hashed.
//!
//! A listing may be forged, so a reader must check that a pack really has a file with the listed
//! hash at the listed offset. Once is enough, and building the pack counts too. A pack is named by
//! its hash and is verified when it is opened, so this knowledge never gets stale, and holds for
//! every store. A checksum, which is much cheaper than a hash, still detects damage that happens
//! later.

use std::collections::HashMap;
use std::sync::{LazyLock, Mutex, MutexGuard, PoisonError};

use dagmar_types::ids::Digest;

/// The table is cleared when it would exceed this many files, which take about 10 MB.
const FILES_MAX: usize = 100_000;

/// The CRC-32C of each file, by its pack and its place there.
type Checksums = HashMap<(Digest, PackedFile), u32>;

static CHECKSUMS: LazyLock<Mutex<Checksums>> = LazyLock::new(Mutex::default);

#[cfg(test)]
thread_local! {
    /// How many bytes [`verify`] has hashed on this thread.
    pub(super) static HASHED_BYTES: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct PackedFile {
    pub(crate) offset: u32,
    pub(crate) size: u64,
    pub(crate) hash: Digest,
}

fn checksums() -> MutexGuard<'static, Checksums> {
    CHECKSUMS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Records a file whose hash was computed from `bytes`, which are its part of the pack.
pub(super) fn remember(pack: Digest, file: PackedFile, bytes: &[u8]) {
    let checksum = crc32c::crc32c(bytes);
    let mut checksums = checksums();
    if checksums.len() >= FILES_MAX {
        checksums.clear();
    }
    checksums.insert((pack, file), checksum);
}

/// Whether `bytes`, which were read from the file's place in a verified pack, are that file.
pub(super) fn verify(pack: Digest, file: PackedFile, bytes: &[u8]) -> bool {
    let known = checksums().get(&(pack, file)).copied();
    if let Some(checksum) = known {
        return crc32c::crc32c(bytes) == checksum;
    }

    #[cfg(test)]
    HASHED_BYTES.set(HASHED_BYTES.get() + bytes.len());
    let is_intact = Digest::of(bytes) == file.hash;
    if is_intact {
        remember(pack, file, bytes);
    }
    is_intact
}
