//! Data that is written without a sync, and so can be trusted only until the host reboots.
//!
//! While the host is up, the kernel serves such data from memory, whichever processes crash. After
//! a power failure the same file can be missing, short, or filled with zeros, even if its size and
//! its times are right. So whatever was not synced is verified or discarded after a reboot,
//! which is recognised by a change of the kernel's boot ID.

use std::path::Path;
use std::sync::LazyLock;
use std::time::SystemTime;
use std::{fs, io};

use dagmar_types::envelope::{self, EnvelopeError, EnvelopeKind};

use crate::files::{AtomicFile, Durability};
use crate::regular_file;

/// The length of a boot ID, which is a UUID.
const BOOT_ID_BYTES: usize = 36;
const MARKER_VERSION: u16 = 1;
/// The limit for a marker, which a step may have replaced.
const MARKER_BYTES_MAX: u64 = 1 << 10;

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

/// Writes a file that names this boot, atomically and without a sync.
pub fn mark_boot(marker: &Path) -> io::Result<()> {
    let id = boot_id().as_bytes();
    let content = envelope::seal(EnvelopeKind::BootMarker, MARKER_VERSION, id);
    AtomicFile::write(marker, &content, Durability::None)?;
    Ok(())
}

/// Whether [`mark_boot`] has written the file since the host booted. Fails if the file is corrupt in
/// a way that a power failure does not explain.
pub fn is_from_this_boot(marker: &Path) -> Result<bool, EnvelopeError> {
    let content = regular_file::open(marker)
        .and_then(|file| regular_file::read(file, MARKER_BYTES_MAX))
        .unwrap_or_default();
    if is_blank(&content) {
        return Ok(false);
    }
    match envelope::open(EnvelopeKind::BootMarker, MARKER_VERSION, &content) {
        Ok(id) => Ok(id == boot_id().as_bytes()),
        Err(EnvelopeError::Torn { .. }) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Calls `recover`, which verifies or discards unsynced data, unless the file `marker` shows that
/// it has succeeded since the host booted. Two processes may call it at the same time.
pub fn once_per_boot(marker: &Path, recover: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    if is_from_this_boot(marker) == Ok(true) {
        return Ok(());
    }
    recover()?;

    // A full disk must not keep a daemon from starting. Without the marker, the next call only
    // repeats the work.
    if let Err(error) = mark_boot(marker) {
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
    fn a_golden_marker_is_from_an_earlier_boot_and_no_flipped_bit_looks_like_one() {
        let directory = tempfile::tempdir().unwrap();
        let marker = directory.path().join("boot");
        let earlier = envelope::seal(EnvelopeKind::BootMarker, MARKER_VERSION, b"earlier");
        fs::write(
            &marker,
            dagmar_support::golden::frozen("boot-marker-v1.bin", &earlier),
        )
        .unwrap();
        assert_eq!(is_from_this_boot(&marker), Ok(false));

        mark_boot(&marker).unwrap();
        assert_eq!(is_from_this_boot(&marker), Ok(true));
        let intact = fs::read(&marker).unwrap();
        for bit in 0..8 * intact.len() {
            let mut flipped = intact.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            fs::write(&marker, flipped).unwrap();
            assert!(is_from_this_boot(&marker).is_err(), "bit {bit}");
        }
    }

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
