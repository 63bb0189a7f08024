//! Checks that a disk has room for inputs, before anything is fetched or written.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use dagmar_types::error::{Code, Error};
use dagmar_types::formatting::{format_bytes, format_count};

/// File sizes are rounded up to this. The block size of the file system is not used, because
/// network file systems report their much larger unit of transfer.
const BLOCK_BYTES: u64 = 4_096;

/// The space that files are about to take.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Footprint {
    pub bytes: u64,
    pub inodes: u64,
}

impl Footprint {
    /// Adds a file, a link or a directory. Sizes come from submissions, so they may be absurd.
    pub fn add_entry(&mut self, size: u64) {
        self.add(Footprint {
            bytes: size.div_ceil(BLOCK_BYTES).saturating_mul(BLOCK_BYTES),
            inodes: 1,
        });
    }

    pub fn add(&mut self, other: Footprint) {
        self.bytes = self.bytes.saturating_add(other.bytes);
        self.inodes = self.inodes.saturating_add(other.inodes);
    }
}

/// A measurement of the file system of a directory.
#[derive(Clone, Debug)]
pub struct Disk {
    dir: PathBuf,
    device: u64,
    pub total_bytes: u64,
    pub free: Footprint,
}

impl Disk {
    pub fn measure(dir: &Path) -> Result<Disk, Error> {
        let to_error = |error| Error::storage("measure the disk of", dir, &error);
        let device = fs::metadata(dir).map_err(to_error)?.dev();
        let stats = rustix::fs::statvfs(dir).map_err(|errno| to_error(errno.into()))?;

        // File systems without a fixed capacity report a total of zero.
        let available = |total: u64, free: u64| if total == 0 { u64::MAX } else { free };
        let free = Footprint {
            bytes: available(
                stats.f_blocks,
                stats.f_bavail.saturating_mul(stats.f_frsize),
            ),
            inodes: available(stats.f_files, stats.f_favail),
        };
        let total_bytes = stats.f_blocks.saturating_mul(stats.f_frsize);
        Ok(Disk {
            dir: dir.to_owned(),
            device,
            total_bytes,
            free,
        })
    }

    pub fn is_same(&self, other: &Disk) -> bool {
        self.device == other.device
    }

    pub fn check(&self, needed: Footprint) -> Result<(), Error> {
        let (needed, free) = if needed.bytes > self.free.bytes {
            (format_bytes(needed.bytes), format_bytes(self.free.bytes))
        } else if needed.inodes > self.free.inodes {
            (
                format_count(needed.inodes, "inode"),
                format_count(self.free.inodes, "inode"),
            )
        } else {
            return Ok(());
        };
        Err(Error::new(
            Code::Storage,
            format!("needs {needed} for inputs, {free} free"),
        )
        .with_detail(format!("on the disk of {}", self.dir.display()))
        .with_help("free up space, or run the step on a larger disk"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_bytes_and_inodes_must_fit() {
        let free = Footprint {
            bytes: 12_000_000_000,
            inodes: 5,
        };
        let disk = Disk {
            dir: "/data".into(),
            device: 1,
            total_bytes: 1 << 40,
            free,
        };
        let check = |bytes, inodes| {
            disk.check(Footprint { bytes, inodes })
                .map_err(|error| error.message)
        };
        assert_eq!(check(free.bytes, 5), Ok(()));
        assert_eq!(
            check(40_000_000_000, 1).unwrap_err(),
            "needs 40.0 GB for inputs, 12.0 GB free"
        );
        assert_eq!(
            check(0, 6).unwrap_err(),
            "needs 6 inodes for inputs, 5 inodes free"
        );
    }
}
