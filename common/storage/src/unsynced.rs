//! Data that is written without a sync, and so can be trusted only until the host reboots.
//!
//! While the host is up, the kernel serves such data from memory, whichever processes crash. After
//! a power failure the same file can be missing, short, or filled with zeros, even if its size and
//! its times are right. So whatever was not synced is verified or discarded after a reboot
//! (decision 0132), which is recognised by a change of the kernel's boot ID.

use std::path::Path;
use std::sync::LazyLock;
use std::time::SystemTime;
use std::{fs, io};

use crate::files::{AtomicFile, Durability};
use crate::regular_file;

/// The length of a boot ID, which is a UUID.
const BOOT_ID_BYTES: usize = 36;
/// The limit for the files of [`write`], which a step may have replaced.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// Names this boot of the host.
pub fn boot_id() -> &'static str {
    static ID: LazyLock<String> = LazyLock::new(|| {
        if let Ok(text) = fs::read_to_string("/proc/sys/kernel/random/boot_id") {
            return text.trim().to_owned();
        }
        // Nothing shows that the host has stayed up, so each process gets an ID of its own.
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        format!("{:0BOOT_ID_BYTES$}", now.as_nanos())
    });
    &ID
}

/// Replaces a small file atomically and without a sync. Only [`read`] can read it.
pub fn write(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let content = [boot_id().as_bytes(), b"\n", bytes].concat();
    AtomicFile::write(path, &content, Durability::None)?;
    Ok(())
}

/// Returns what [`write`] has written, unless the host has rebooted since.
pub fn read(path: &Path) -> Option<Vec<u8>> {
    let file = regular_file::open(path).ok()?;
    let content = regular_file::read(file, FILE_BYTES_MAX).ok()?;
    let after_id = content.strip_prefix(boot_id().as_bytes())?;
    Some(after_id.strip_prefix(b"\n")?.to_vec())
}

/// Calls `recover`, which verifies or discards unsynced data, unless the file `marker` shows that
/// it has succeeded since the host booted. Two processes may call it at the same time.
pub fn once_per_boot(marker: &Path, recover: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    if read(marker).is_some() {
        return Ok(());
    }
    recover()?;

    // A full disk must not keep a daemon from starting. Without the marker, the next call only
    // repeats the work.
    if let Err(error) = write(marker, &[]) {
        tracing::debug!("cannot write {}: {error}", marker.display());
    }
    Ok(())
}

/// Whether a file is empty or has only zeros, as when none of its data has reached the disk.
pub fn is_blank(content: &[u8]) -> bool {
    content.iter().all(|byte| *byte == 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recovery_repeats_after_a_failure_and_after_a_reboot() {
        let directory = tempfile::tempdir().unwrap();
        let marker = directory.path().join("boot");
        let needs_recovery = || once_per_boot(&marker, || Err(io::Error::other("failed"))).is_err();
        assert!(needs_recovery());
        assert!(needs_recovery());

        for left_by_earlier_boot in ["", "\0\0\0", "01234567-89ab-cdef-0123-456789abcdef\n"] {
            once_per_boot(&marker, || Ok(())).unwrap();
            assert!(!needs_recovery());
            fs::write(&marker, left_by_earlier_boot).unwrap();
            assert!(needs_recovery());
        }
    }
}
