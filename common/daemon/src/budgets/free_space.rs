//! Free disk space, and the order in which a coordinator gives things up as it runs out.
//!
//! First the caches shrink. Then new runs are refused, so that running ones can finish. Last, files
//! and step output are refused, which leaves the rest of the disk to the Raft log.

use std::path::Path;

use dagmar_types::error::{Code, Error};
use dagmar_types::formatting::format_bytes;

/// The reserve for the Raft log and its snapshots, on a disk that is neither small nor large.
const LOG_RESERVE_BYTES: u64 = 512 << 20;
/// The most that is allocated to the log file before it is needed.
const LOG_PREALLOCATION_BYTES_MAX: u64 = 16 << 20;
/// The largest distance that caches keep from the point at which new runs are refused.
const CACHE_MARGIN_BYTES_MAX: u64 = 128 << 20;

/// The size of a disk and its free part, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    pub free: u64,
    pub total: u64,
}

impl DiskSpace {
    /// The space on a directory's disk; `None` if it cannot be determined.
    pub fn of(directory: &Path) -> Option<DiskSpace> {
        let stats = rustix::fs::statvfs(directory).ok()?;
        // A file system without a fixed capacity reports a size of zero.
        if stats.f_blocks == 0 {
            return None;
        }
        // Like `df`, exclude the blocks reserved for root.
        let used = stats.f_blocks.saturating_sub(stats.f_bfree);
        let bytes = |blocks: u64| blocks.saturating_mul(stats.f_frsize);
        Some(DiskSpace {
            free: bytes(stats.f_bavail),
            total: bytes(used + stats.f_bavail),
        })
    }

    /// The free space that only the Raft log and its snapshots may use.
    pub fn log_reserve(self) -> u64 {
        LOG_RESERVE_BYTES.clamp(self.percent(5), self.percent(20))
    }

    /// How many bytes of entries the log may collect before a snapshot replaces them. The log file
    /// takes up to four times the size of its entries, and snapshots need the rest of the reserve.
    pub fn log_bytes_max(self) -> u64 {
        self.log_reserve() / 8
    }

    pub fn log_preallocation(self) -> u64 {
        LOG_PREALLOCATION_BYTES_MAX.min(self.log_reserve() / 4)
    }

    fn free_min_for_runs(self) -> u64 {
        self.log_reserve() + self.percent(5)
    }

    /// The free space that caches leave, so that they are never the reason to refuse a run.
    pub fn free_min_for_caches(self) -> u64 {
        self.free_min_for_runs() + CACHE_MARGIN_BYTES_MAX.min(self.percent(10))
    }

    fn percent(self, percent: u64) -> u64 {
        self.total / 100 * percent
    }

    fn is_low(self) -> bool {
        self.free < self.free_min_for_runs()
    }
}

/// Whether the disk of `directory` is nearly full.
pub fn is_low(directory: &Path) -> bool {
    DiskSpace::of(directory).is_some_and(DiskSpace::is_low)
}

/// Refuses a new run if the disk of `directory` is nearly full.
pub fn check(directory: &Path) -> Result<(), Error> {
    match DiskSpace::of(directory) {
        Some(space) if space.is_low() => Err(disk_full_error(directory, space)),
        _ => Ok(()),
    }
}

/// Fails if writing this many bytes would use the space that is reserved for the Raft log. The
/// error is transient, so workers keep their data and send it again.
pub fn check_room(directory: &Path, bytes: u64) -> Result<(), Error> {
    let Some(space) = DiskSpace::of(directory) else {
        return Ok(());
    };
    if space.free >= space.log_reserve().saturating_add(bytes) {
        return Ok(());
    }
    let detail = format!(
        "{} has {} free, and {} are reserved for the Raft log",
        directory.display(),
        format_bytes(space.free),
        format_bytes(space.log_reserve())
    );
    Err(
        Error::new(Code::Busy, "the coordinator's disk is nearly full")
            .with_detail(detail)
            .with_help("enlarge the disk, or remove runs with `dagmar rm`")
            .with_help("dagmar coordinator --store URL    keeps files and output in a bucket"),
    )
}

fn disk_full_error(directory: &Path, space: DiskSpace) -> Error {
    let free = format_bytes(space.free);
    let total = format_bytes(space.total);
    let message = "the coordinator is not accepting new runs: its disk is nearly full";
    Error::new(Code::Busy, message)
        .with_detail(format!(
            "{} has {free} free of {total}",
            directory.display()
        ))
        .with_detail(format!(
            "with less than {} free, only existing runs continue",
            format_bytes(space.free_min_for_runs())
        ))
        .with_help("free disk space, then submit again")
        .with_help("dagmar coordinator --keep-runs 30d    removes older runs")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tenth_of_a_large_disk_and_a_quarter_of_a_small_one_must_be_free() {
        for (free, total, is_low) in [
            (0, 1_000, true),
            (249, 1_000, true),
            (250, 1_000, false),
            (9_999_999_999, 100_000_000_000, true),
            (10_000_000_000, 100_000_000_000, false),
            (1_000, 1_000, false),
        ] {
            assert_eq!(
                DiskSpace { free, total }.is_low(),
                is_low,
                "{free} of {total}"
            );
        }
        let space = DiskSpace::of(Path::new(".")).unwrap();
        assert!(0 < space.total && space.free <= space.total);
    }
}
