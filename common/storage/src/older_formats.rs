//! Refuses a directory or a store that an older version of Dagmar has written.
//!
//! Each envelope in an older version is refused when it is read. A directory also holds files
//! without an envelope, and cleanup would delete what it does not know. So a directory is checked as
//! a whole before anything is written to it.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use dagmar_types::envelope::{self, EnvelopeError, EnvelopeKind, VersionMismatch};
use dagmar_types::error::{Error, shell_quote};

/// Most files start with their envelope. The watermark file of a Raft log has two records, and the
/// first may still be all zeros, so enough is read to reach the second.
const PROBED_BYTES: u64 = 1 << 10;
/// A larger sample is left to its regular reader.
const SAMPLE_BYTES_MAX: u64 = 64 << 20;

/// A file whose version stands for that of its whole directory.
pub struct FormatSample {
    pub file: PathBuf,
    pub kind: EnvelopeKind,
    /// The version that this build writes.
    pub version: u16,
}

impl FormatSample {
    /// None for a file that cannot be read, too: its regular reader reports that.
    fn older_version(&self) -> Option<VersionMismatch> {
        // Opening a FIFO would block.
        if !self.file.is_file() {
            return None;
        }
        let file = File::open(&self.file).ok()?;
        let mut bytes = Vec::new();
        (&file).take(PROBED_BYTES).read_to_end(&mut bytes).ok()?;
        // Skip an empty first record; see `PROBED_BYTES`.
        let start = bytes.iter().position(|byte| *byte != 0)?;
        if envelope::peek_version(&bytes[start..])? >= self.version {
            return None;
        }

        // Only the checksum tells an older version from a damaged header.
        file.take(SAMPLE_BYTES_MAX).read_to_end(&mut bytes).ok()?;
        older_version(self.kind, self.version, &bytes[start..])
    }
}

/// Some if `bytes` start with an intact envelope whose version is below `version`.
pub fn older_version(kind: EnvelopeKind, version: u16, bytes: &[u8]) -> Option<VersionMismatch> {
    match envelope::open_first(kind, version, bytes) {
        Err(EnvelopeError::UnsupportedVersion(mismatch)) if mismatch.is_older() => Some(mismatch),
        _ => None,
    }
}

/// Refuses a directory if one of these files in it has an older version.
pub fn check_directory(
    directory: &Path,
    samples: impl IntoIterator<Item = FormatSample>,
) -> Result<(), Error> {
    for sample in samples {
        let Some(mismatch) = sample.older_version() else {
            continue;
        };
        let name = directory.display().to_string();
        let from = shell_quote(&name);
        let to = shell_quote(&format!("{}.old", name.trim_end_matches('/')));
        return Err(mismatch
            .to_error(&name)
            .at(sample.file.display().to_string())
            .with_help(format!(
                "mv {from} {to}    to keep the old data and start from scratch"
            )));
    }
    Ok(())
}
