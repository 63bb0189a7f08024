//! Loads records that a step or a submitter can forge, and reserves their memory while they grow.
//!
//! The size of a file says little about that memory: an empty string is one byte in the file, and 24
//! in a list. So each field is charged as it is decoded.

use std::fs::File;
use std::io;

use bincode::{Decode, Encode};
use dagmar_types::encoding::{self, EncodingError};
use dagmar_types::envelope::{self, EnvelopeError, EnvelopeKind};
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::Digest;

use crate::load_budget::{Charge, Load};
use crate::{BlobSource, regular_file};

/// Memory is reserved in steps of this size, since each reservation takes a lock.
const RESERVATION_BYTES: usize = 64 << 10;

/// A record that holds its part of a [`LoadBudget`](crate::LoadBudget) until it is dropped.
pub trait MeteredRecord: Encode + Decode<()> {
    const KIND: EnvelopeKind;
    const VERSION: u16;
    const FILE_BYTES_MAX: u64;
    /// The memory that is charged for each decoded field, in addition to its encoded length. It
    /// must be high enough that no record takes more memory in total than it is charged.
    /// `tests/fuzz/expansion.rs` compares it with what the allocator sees.
    const FIELD_BYTES: usize;

    fn set_charge(&mut self, charge: Charge);
}

#[derive(Debug, thiserror::Error)]
pub enum RecordError {
    #[error(transparent)]
    Read(#[from] io::Error),
    #[error(transparent)]
    Envelope(#[from] EnvelopeError),
    #[error(transparent)]
    Encoding(#[from] EncodingError),
    /// The memory for decoding was refused. This says nothing about whether the record is valid.
    #[error("{}", .0.message)]
    NoMemory(Error),
}

pub fn seal<T: MeteredRecord>(record: &T) -> Vec<u8> {
    envelope::seal_encoded(T::KIND, T::VERSION, record)
}

pub(crate) fn load<T: MeteredRecord>(source: &dyn BlobSource, blob: Digest) -> Result<T, Error> {
    // Callers such as garbage collection skip a blob that is invalid (`BadProject`). A failed read,
    // a lack of memory or another version needs another code, or a valid record would be skipped too.
    read(source.open_for_loading(blob)?, source).map_err(|error| match error {
        RecordError::NoMemory(error) => error,
        RecordError::Envelope(EnvelopeError::UnsupportedVersion(mismatch)) => {
            mismatch.to_error(&format!("blob {blob}"))
        }
        RecordError::Read(error) if error.kind() != io::ErrorKind::FileTooLarge => {
            Error::storage("read", blob.to_string().as_ref(), &error)
        }
        invalid => Error::new(
            Code::BadProject,
            format!("blob {blob} is not a valid trace"),
        )
        .with_detail(invalid.to_string()),
    })
}

/// Reads a record, within the memory that `source` allows.
pub fn read<T: MeteredRecord>(file: File, source: &dyn BlobSource) -> Result<T, RecordError> {
    let file_bytes = file.metadata()?.len();
    if file_bytes > T::FILE_BYTES_MAX {
        return Err(io::Error::from(io::ErrorKind::FileTooLarge).into());
    }

    let mut meter = Meter {
        source,
        load: Load::start(source.load_budget()),
        used: 0,
        reserved: 0,
    };
    meter.add(file_bytes as usize)?;
    let bytes = regular_file::read(file, file_bytes)?;
    let body = envelope::open(T::KIND, T::VERSION, &bytes)?;

    let mut record: T =
        encoding::decode_metered(body, |length| meter.add(length + T::FIELD_BYTES))?;
    // The encoded bytes are about to be dropped, so only the decoded record stays charged.
    meter.load.shrink_to(meter.used - file_bytes as usize);
    record.set_charge(meter.load.finish());
    Ok(record)
}

struct Meter<'a> {
    source: &'a dyn BlobSource,
    load: Load,
    used: usize,
    reserved: usize,
}

impl Meter<'_> {
    fn add(&mut self, bytes: usize) -> Result<(), RecordError> {
        self.used += bytes;
        if self.used <= self.reserved {
            return Ok(());
        }

        let needed = self.used + RESERVATION_BYTES;
        self.source
            .hold_for_decoding(needed)
            .and_then(|()| self.load.grow(needed - self.reserved))
            .map_err(RecordError::NoMemory)?;
        self.reserved = needed;
        Ok(())
    }
}
