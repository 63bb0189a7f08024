//! Opens the envelopes of log entries and snapshots, whose version is the rule level of the log.

use dagmar_types::encoding::EncodingError;
use dagmar_types::envelope::{self, EnvelopeError, EnvelopeKind};
use dagmar_types::rule_level::{self, LEVEL};
use thiserror::Error;

/// The reason why stored bytes cannot be read. Unreadable bytes are never skipped.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum StoredError {
    #[error(transparent)]
    Envelope(#[from] EnvelopeError),
    /// The checksum holds but the content is invalid: another program wrote it.
    #[error("cannot be read: {0}")]
    Malformed(#[from] EncodingError),
}

/// Opens an envelope whose version is a rule level, and returns that level and the body.
pub fn open_at_level(kind: EnvelopeKind, bytes: &[u8]) -> Result<(u16, &[u8]), EnvelopeError> {
    // An envelope of an unsupported level is refused as not being of this build's level.
    let level = envelope::peek_version(bytes)
        .filter(|found| rule_level::is_supported(u32::from(*found)))
        .unwrap_or(LEVEL as u16);
    Ok((level, envelope::open(kind, level, bytes)?))
}
