//! The watermark `highest_durable`: the furthest position of the log, which detects a rollback.
//!
//! A log that was replaced by an older copy of itself is intact and consistent. So is one in which
//! a single flipped bit made redb choose its previous commit. Only a record outside the log can
//! detect this.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use dagmar_types::envelope::{EnvelopeError, HEADER_BYTES};

use super::error::StoreError;
use super::format::{StoredRecord, Watermark};

pub const FILE_NAME: &str = "highest_durable";

/// The file has two copies of the watermark in separate sectors. They are written alternately, so
/// that a torn write leaves the other intact.
const SECTOR_BYTES: u64 = 512;
/// The size of a watermark in its envelope: the storage id, the sequence and the last index.
const SEALED_BYTES: usize = HEADER_BYTES + size_of::<u128>() + 2 * size_of::<u64>();

/// The watermark file. Every log write updates it without an fsync, which survives a process crash.
/// The caller fsyncs it periodically, to survive a power loss.
#[derive(Debug)]
pub(super) struct WatermarkFile {
    file: File,
    path: PathBuf,
}

impl WatermarkFile {
    pub(super) fn create(directory: &Path, first: Watermark) -> Result<Self, StoreError> {
        let path = directory.join(FILE_NAME);
        let file = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(true)
            .open(&path)
            .map_err(StoreError::io("create", &path))?;
        let mut watermark = WatermarkFile { file, path };
        watermark.write(first)?;
        watermark.sync()?;
        Ok(watermark)
    }

    pub(super) fn open(directory: &Path) -> Result<(Self, Watermark), StoreError> {
        let path = directory.join(FILE_NAME);
        let file = match OpenOptions::new().read(true).write(true).open(&path) {
            Ok(file) => file,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                return Err(StoreError::corrupt(&path, "the file is missing"));
            }
            Err(error) => return Err(StoreError::io("open", &path)(error)),
        };

        let copies = [
            read_sector(&file, 0).map_err(StoreError::io("read", &path))?,
            read_sector(&file, 1).map_err(StoreError::io("read", &path))?,
        ];
        for copy in &copies {
            if let Err(EnvelopeError::UnsupportedVersion(mismatch)) = copy {
                return Err(StoreError::UnsupportedVersion {
                    mismatch: *mismatch,
                    path,
                });
            }
        }

        // Ignore an unreadable copy, which a torn write can leave.
        let highest = copies
            .iter()
            .flatten()
            .max_by_key(|copy| copy.sequence)
            .copied();
        match highest {
            Some(highest) => Ok((WatermarkFile { file, path }, highest)),
            None => Err(StoreError::corrupt(&path, "both sectors are unreadable")),
        }
    }

    pub(super) fn write(&mut self, watermark: Watermark) -> Result<(), StoreError> {
        let offset = (watermark.sequence % 2) * SECTOR_BYTES;
        let written = self.file.write_all_at(&watermark.seal(), offset);
        written.map_err(StoreError::io("write", &self.path))
    }

    pub(super) fn sync(&mut self) -> Result<(), StoreError> {
        self.file
            .sync_data()
            .map_err(StoreError::io("fsync", &self.path))
    }
}

/// The watermark in a sector, or the reason why the sector's bytes are not one.
type SectorContents = Result<Watermark, EnvelopeError>;

fn read_sector(file: &File, sector: u64) -> std::io::Result<SectorContents> {
    let mut bytes = [0; SEALED_BYTES];
    let contents = match file.read_exact_at(&mut bytes, sector * SECTOR_BYTES) {
        Ok(()) => Watermark::open(&bytes),
        Err(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => {
            Err(EnvelopeError::Torn {
                actual_len: 0,
                expected_len: SEALED_BYTES,
            })
        }
        Err(error) => return Err(error),
    };
    Ok(contents)
}
