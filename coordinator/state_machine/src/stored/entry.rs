//! The stored form of log entries.
//!
//! The envelope of an entry has the rule level of the log as its version. A build that does not
//! know that level refuses the entry. A new level only adds kinds of commands, so one decoder reads
//! all versions.

use dagmar_state_types::stored::{StoredError, open_at_level};
use dagmar_types::envelope::EnvelopeKind;
use dagmar_types::rule_level::LEVEL;
use dagmar_types::{encoding, envelope};

use crate::command::CommandBatch;

/// Appends one entry in its envelope to `out`.
pub fn encode_batch(batch: &CommandBatch, out: &mut Vec<u8>) {
    encode_batch_at(LEVEL, batch, out);
}

/// Like [`encode_batch`], for a log of `level`, which must support all commands of the batch.
pub fn encode_batch_at(level: u32, batch: &CommandBatch, out: &mut Vec<u8>) {
    let body = encoding::encode(batch);
    envelope::seal_into(EnvelopeKind::Batch, level as u16, &body, out);
}

pub fn decode_batch(bytes: &[u8]) -> Result<CommandBatch, StoredError> {
    let (_level, body) = open_at_level(EnvelopeKind::Batch, bytes)?;
    Ok(encoding::decode(body)?)
}
