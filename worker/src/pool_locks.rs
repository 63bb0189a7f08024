//! The pools and mutexes of a directory, which its runs share as files that supervisors lock.
//!
//! A mutex is one file. A pool is a directory with its size and one file for each slot that was
//! ever in use.

use std::fs;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use dagmar_common::pool::{HOLDERS_LISTED_MAX, PoolId, PoolOccupancy};
use dagmar_storage::regular_file;
pub use dagmar_supervisor::locks::size_file;
use dagmar_supervisor::locks::{pool_size, slot_file};
use rustix::fs::{FlockOperation, Mode, OFlags};
use rustix::io::Errno;

/// The longest name of a holder that is read.
const HOLDER_BYTES_MAX: u64 = 4 << 10;

/// The directory of all pools. No mutex has this name.
pub fn pools_directory(locks: &Path) -> PathBuf {
    locks.join("_pools")
}

pub fn path(locks: &Path, pool: &PoolId) -> PathBuf {
    if pool.is_mutex {
        locks.join(&pool.name)
    } else {
        pools_directory(locks).join(&pool.name)
    }
}

/// Creates the file of a mutex or the directory of a pool, and returns it.
pub fn create(locks: &Path, pool: &PoolId) -> io::Result<PathBuf> {
    let path = path(locks, pool);
    // Created here, not by the supervisor: under `sudo` it has to belong to the caller.
    if pool.is_mutex {
        fs::create_dir_all(locks)?;
        let flags = regular_file::FLAGS | OFlags::WRONLY | OFlags::CREATE;
        rustix::fs::open(&path, flags, Mode::RUSR | Mode::WUSR)?;
    } else {
        fs::create_dir_all(&path)?;
    }
    Ok(path)
}

pub fn occupancy(locks: &Path, pool: &PoolId) -> PoolOccupancy {
    let path = path(locks, pool);
    let (size, mut holders): (_, Vec<String>) = if pool.is_mutex {
        (Some(1), holder(&path).into_iter().collect())
    } else {
        // Supervisors try the slots in order, so the numbers of the files have no gaps.
        let slots = (0..)
            .map(|slot| slot_file(&path, slot))
            .take_while(|file| file.exists());
        (
            pool_size(&path),
            slots.filter_map(|file| holder(&file)).collect(),
        )
    };

    let used = holders.len() as u32;
    holders.sort_unstable();
    holders.truncate(HOLDERS_LISTED_MAX);
    PoolOccupancy {
        size,
        used,
        holders,
    }
}

/// The trial that holds a mutex, as `RUN/STEP`; None if the mutex is free.
pub fn mutex_holder(locks: &Path, name: &str) -> Option<String> {
    holder(&path(locks, &PoolId::mutex(name)))
}

fn holder(file: &Path) -> Option<String> {
    let file = regular_file::open(file).ok()?;
    // A shared lock is refused while anybody has the exclusive one.
    let result = rustix::fs::flock(&file, FlockOperation::NonBlockingLockShared);
    if result != Err(Errno::WOULDBLOCK) {
        return None;
    }
    let mut holder = String::new();
    file.take(HOLDER_BYTES_MAX)
        .read_to_string(&mut holder)
        .ok()?;
    Some(holder)
}
