//! The watermark: how many bytes of the records are durable. A shorter records file was truncated,
//! and may lack the start of a trial that must not run twice.

use std::ffi::OsString;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::{fmt, io};

use dagmar_common::envelope::{self, EnvelopeKind};

use super::format::{UUID_BYTES, VERSION};
use crate::supervisor::SupervisorMark;

/// The watermark file is damaged. The records themselves are intact.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DamagedWatermark;

impl fmt::Display for DamagedWatermark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the watermark file is corrupt")
    }
}

impl std::error::Error for DamagedWatermark {}

/// The tag of the watermark record; distinct from all tags in the records file.
const TAG: u8 = 5;

/// The writer of the watermark.
///
/// It is not fsynced: if a power failure loses it, the length is just not checked. Its mark ties it
/// to one records file, so that a stale watermark does not apply to newer records.
pub(super) struct Watermark {
    path: PathBuf,
    file_mark: SupervisorMark,
    file: Option<File>,
}

impl Watermark {
    pub fn new(records: &Path, file_mark: SupervisorMark) -> Self {
        Watermark {
            path: watermark_path(records),
            file_mark,
            file: None,
        }
    }

    /// Records that `length` bytes of the records are durable.
    pub fn record(&mut self, length: u64) -> io::Result<()> {
        let file = match &mut self.file {
            Some(file) => file,
            none => none.insert(File::create(&self.path)?),
        };
        let mut body = vec![TAG];
        body.extend_from_slice(self.file_mark.0.as_bytes());
        body.extend(length.to_le_bytes());
        file.write_all_at(
            &envelope::seal(EnvelopeKind::WorkerRecord, VERSION, &body),
            0,
        )
    }

    /// Resets the watermark before the records shrink.
    pub fn reset(&mut self) -> io::Result<()> {
        if self.file.is_none() && !self.path.exists() {
            return Ok(());
        }
        self.record(0)?;
        self.file.as_ref().map_or(Ok(()), File::sync_data)
    }
}

/// Compares the watermark with the length of the intact records.
pub(super) fn check(
    records: &Path,
    file_mark: &SupervisorMark,
    intact_length: u64,
) -> io::Result<()> {
    let bytes = match fs::read(watermark_path(records)) {
        Ok(bytes) if !bytes.is_empty() => bytes,
        Ok(_) => return Ok(()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error),
    };

    let damaged = || io::Error::new(io::ErrorKind::InvalidData, DamagedWatermark);
    let (_, body) =
        envelope::open(EnvelopeKind::WorkerRecord, VERSION, &bytes).map_err(|_| damaged())?;
    let (mark, length) = decode(body).ok_or_else(damaged)?;
    if mark == file_mark.0.as_bytes() && intact_length < length {
        let message =
            format!("the file is truncated: expected {length} bytes, found {intact_length}");
        return Err(io::Error::new(io::ErrorKind::InvalidData, message));
    }
    Ok(())
}

fn decode(body: &[u8]) -> Option<(&[u8], u64)> {
    let fields = body.strip_prefix(&[TAG])?;
    let (mark, length) = fields.split_at_checked(UUID_BYTES)?;
    Some((mark, u64::from_le_bytes(length.try_into().ok()?)))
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
        let mark = "m".repeat(UUID_BYTES);
        Watermark::new(&records, SupervisorMark(mark.clone()))
            .record(258)
            .unwrap();
        let written = fs::read(watermark_path(&records)).unwrap();
        let golden = dagmar_golden::frozen("worker-watermark-v1.bin", &written);
        assert_eq!(
            decode(&golden[envelope::HEADER_BYTES..]),
            Some((mark.as_bytes(), 258))
        );
    }
}
