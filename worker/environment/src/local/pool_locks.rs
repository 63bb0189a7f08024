//! The lock files with which the local runs of one project share pools and mutexes.
//!
//! A pool limits how many steps run at once. Local runs have no common coordinator, so the
//! supervisor of a step locks a file, and writes `RUN/STEP` into it. This module creates those
//! paths below the directory `locks`, and reads who holds them.
//!
//! A mutex is one file. A pool is a directory with its size, its rate, and one file for each slot
//! that was ever in use.

use std::fs;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use dagmar_storage::regular_file;
pub use dagmar_supervisor::locks::size_file;
use dagmar_supervisor::locks::{pool_size, slot_file};
pub use dagmar_supervisor::pacing::rate_file;
use dagmar_types::ids::RunId;
use dagmar_types::pool::{HOLDERS_LISTED_MAX, PoolId, PoolOccupancy, Rate};
use rustix::fs::{FlockOperation, Mode, OFlags};
use rustix::io::Errno;

/// The longest name of a holder that is read.
const HOLDER_BYTES_MAX: u64 = 4 << 10;

/// The slots of a pool that belong to other runs.
pub struct UseByOtherRuns {
    pub pool_size: u32,
    pub held: u32,
}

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

/// None if the pool is not defined.
pub fn size(locks: &Path, pool: &PoolId) -> Option<u32> {
    if pool.is_mutex {
        Some(1)
    } else {
        pool_size(&path(locks, pool))
    }
}

pub fn occupancy(locks: &Path, pool: &PoolId) -> PoolOccupancy {
    let path = path(locks, pool);
    let (size, mut holders): (_, Vec<String>) = if pool.is_mutex {
        (Some(1), holder(&path).into_iter().collect())
    } else {
        (pool_size(&path), slot_holders(&path))
    };

    let used = holders.len() as u32;
    holders.sort_unstable();
    holders.truncate(HOLDERS_LISTED_MAX);
    PoolOccupancy {
        size,
        rate: rate(locks, pool),
        used,
        holders,
    }
}

/// None if the pool is not defined.
pub fn use_by_other_runs(locks: &Path, pool: &str, own: &RunId) -> Option<UseByOtherRuns> {
    let directory = pools_directory(locks).join(pool);
    let pool_size = pool_size(&directory)?;
    let own_prefix = format!("{own}/");
    let mut holders = slot_holders(&directory);
    holders.retain(|holder| !holder.starts_with(&own_prefix));

    Some(UseByOtherRuns {
        pool_size,
        held: holders.len() as u32,
    })
}

fn slot_holders(pool: &Path) -> Vec<String> {
    // Supervisors try the slots in order, so the numbers of the files have no gaps.
    (0..)
        .map(|slot| slot_file(pool, slot))
        .take_while(|file| file.exists())
        .filter_map(|file| holder(&file))
        .collect()
}

/// The content of a [`rate_file`]: a line for supervisors, and one with the rate as users write it.
pub fn rate_text(rate: Rate) -> String {
    format!("{}\n{rate}\n", rate.interval().0)
}

pub fn rate(locks: &Path, pool: &PoolId) -> Option<Rate> {
    let text = fs::read_to_string(rate_file(&path(locks, pool))).ok()?;
    Rate::parse(text.lines().nth(1)?)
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
