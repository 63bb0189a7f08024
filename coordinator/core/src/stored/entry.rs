//! The stored form of log entries.
//!
//! The envelope of an entry has the *rule level* of the log as its version. The level identifies
//! the rules by which commands are applied, so a build that does not know those rules refuses the
//! entry. A new level only adds kinds of commands, so one decoder reads all versions.

use dagmar_common::encoding::{self, EncodingError};
use dagmar_common::envelope::{self, EnvelopeError, EnvelopeKind};
use dagmar_common::rule_level::{self, LEVEL};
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
    let (_level, body) = open_at_level(EnvelopeKind::Batch, bytes)?;
    Ok(encoding::decode(body)?)
}

/// Opens an envelope whose version is a rule level, and returns that level and the body.
pub(super) fn open_at_level(
    kind: EnvelopeKind,
    bytes: &[u8],
) -> Result<(u16, &[u8]), EnvelopeError> {
    // An envelope of an unsupported level is refused as not being of this build's level.
    let level = envelope::peek_version(bytes)
        .filter(|found| rule_level::is_supported(u32::from(*found)))
        .unwrap_or(LEVEL as u16);
    Ok((level, envelope::open(kind, level, bytes)?))
}
