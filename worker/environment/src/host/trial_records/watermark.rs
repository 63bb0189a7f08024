//! The watermark: a file beside the trial records that says how many of their bytes were fsynced.
//!
//! `Leftovers::read` uses it to judge a damaged records file. Damage within those bytes is
//! corruption, and may hide the start of a trial that must not run twice. Damage beyond them is
//! expected after a power failure.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use dagmar_storage::files::{AtomicFile, Durability, if_exists};
use dagmar_types::envelope::{self, EnvelopeKind};

use super::format::VERSION;

/// The watermark file is damaged. The records themselves are intact.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the watermark file is corrupt")]
pub struct DamagedWatermark;

/// The writer of the watermark.
///
/// It is synced after the records, and reset before they are replaced. So it never claims more than
/// is durable, and it covers the start of each trial that must not run twice before that trial runs.
pub(super) struct Watermark {
    path: PathBuf,
    file: Option<File>,
}

impl Watermark {
    pub fn new(records: &Path) -> Self {
        Watermark {
            path: watermark_path(records),
            file: None,
        }
    }

    /// Records that `length` bytes of the records are durable.
    pub fn record(&mut self, length: u64) -> io::Result<()> {
        // The size must be fixed, because the file is overwritten in place.
        let sealed = envelope::seal(EnvelopeKind::WorkerRecord, VERSION, &length.to_le_bytes());

        let Some(file) = &self.file else {
            self.file = Some(AtomicFile::write(&self.path, &sealed, Durability::Full)?);
            return Ok(());
        };
        // The content fits in one sector, which a disk replaces atomically.
        file.write_all_at(&sealed, 0)?;
        file.sync_data()
    }

    /// Resets the watermark before the records shrink.
    pub fn reset(&mut self) -> io::Result<()> {
        if self.file.is_none() && !self.path.exists() {
            return Ok(());
        }
        self.record(0)
    }
}

/// How many bytes at the start of the file `records` are known to be durable.
pub fn synced_length(records: &Path) -> io::Result<u64> {
    let Some(bytes) = if_exists(fs::read(watermark_path(records)))? else {
        return Ok(0);
    };

    let damaged = || io::Error::new(io::ErrorKind::InvalidData, DamagedWatermark);
    let body =
        envelope::open(EnvelopeKind::WorkerRecord, VERSION, &bytes).map_err(|_| damaged())?;
    let length = body.try_into().map_err(|_| damaged())?;
    Ok(u64::from_le_bytes(length))
}

pub fn watermark_path(records: &Path) -> PathBuf {
    let mut name = OsString::from(records);
    name.push(".synced");
    PathBuf::from(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_watermark_matches_the_golden_file() {
        let directory = tempfile::tempdir().unwrap();
        let records = directory.path().join("records");
        Watermark::new(&records).record(258).unwrap();
        let written = fs::read(watermark_path(&records)).unwrap();
        let golden = dagmar_support::golden::frozen("worker-watermark-v4.bin", &written);
        fs::write(watermark_path(&records), golden).unwrap();
        assert_eq!(synced_length(&records).unwrap(), 258);
    }
}
