//! The stored form of log entries.
//!
//! The envelope of an entry has the *rule level* of the log as its version. The level identifies
//! the rules by which commands are applied, so a build that does not know those rules refuses the
//! entry. A new level only adds kinds of commands, so one decoder reads all versions.

use dagmar_common::encoding::{self, EncodingError};
use dagmar_common::envelope::{self, EnvelopeError, EnvelopeKind};
use dagmar_common::rule_level::{self, LEVEL, RETIRED_LEVEL};
use thiserror::Error;

use crate::command::CommandBatch;

/// The reason why stored bytes cannot be read. Unreadable bytes are never skipped.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum StoredError {
    #[error(transparent)]
    Envelope(#[from] EnvelopeError),
    /// The checksum holds but the content is invalid: another program wrote it.
    #[error("cannot be read: {0}")]
    Malformed(#[from] EncodingError),
}

/// Appends one entry in its envelope to `out`.
pub fn encode_batch(batch: &CommandBatch, out: &mut Vec<u8>) {
    encode_batch_at(LEVEL, batch, out);
}

/// Like [`encode_batch`], for a log of `level`, which must support all commands of the batch.
pub fn encode_batch_at(level: u32, batch: &CommandBatch, out: &mut Vec<u8>) {
    let mut body = Vec::new();
    encoding::encode_into(batch, &mut body);
    envelope::seal_into(EnvelopeKind::Batch, level as u16, &body, out);
}

pub fn decode_batch(bytes: &[u8]) -> Result<CommandBatch, StoredError> {
    let (level, body) = open_at_level(EnvelopeKind::Batch, bytes)?;
    if u32::from(level) == RETIRED_LEVEL {
        return Err(EnvelopeError::Retired.into());
    }
    Ok(encoding::decode(body)?)
}

/// Opens an envelope whose version is a rule level, and returns that level and the body.
///
/// `RETIRED_LEVEL`, the level of Dagmar 0.1.0, is accepted here, because a snapshot of that level
/// can still be restored if it has no live runs.
pub(super) fn open_at_level(
    kind: EnvelopeKind,
    bytes: &[u8],
) -> Result<(u16, &[u8]), EnvelopeError> {
    // Accept any version at first: `rule_level` decides which ones are supported.
    let (version, body) = envelope::open(kind, u16::MAX, bytes)?;
    let level = u32::from(version);
    if level != RETIRED_LEVEL && !rule_level::is_supported(level) {
        return Err(EnvelopeError::UnsupportedVersion {
            kind: kind as u16,
            found: version,
            max_version: LEVEL as u16,
        });
    }
    Ok((version, body))
}
