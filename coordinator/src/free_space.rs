//! Free disk space. New runs are refused while it is low, so that running ones can finish.

use std::path::Path;

use dagmar_common::error::{Code, Error};
use dagmar_common::record::display::format_bytes;

/// The share of a disk that must be free for a new run.
const FREE_PERCENT_MIN: u64 = 10;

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
        // Like `df`, exclude the blocks reserved for root.
        let used = stats.f_blocks.saturating_sub(stats.f_bfree);
        let bytes = |blocks: u64| blocks.saturating_mul(stats.f_frsize);
        Some(DiskSpace {
            free: bytes(stats.f_bavail),
            total: bytes(used + stats.f_bavail),
        })
    }

    fn is_low(self) -> bool {
        // `free / total < FREE_PERCENT_MIN / 100`, rearranged for integers without overflow.
        self.free / FREE_PERCENT_MIN < self.total / 100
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
            "with less than {FREE_PERCENT_MIN} % free, only existing runs continue"
        ))
        .with_help("free disk space, then submit again")
        .with_help("dagmar coordinator --keep-runs 30d    removes older runs")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tenth_of_the_disk_must_be_free() {
        for (free, total, is_low) in [
            (0, 1_000, true),
            (99, 1_000, true),
            (100, 1_000, false),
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
