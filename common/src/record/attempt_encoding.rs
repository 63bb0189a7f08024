//! Encodes and decodes an [`AttemptRecord`] for archives.
//!
//! The code cannot be derived, because archives of Dagmar 0.1.0 lack the field `ranks`, which lists
//! the processes of a step that runs on several machines. An attempt without ranks keeps its old
//! bytes. Otherwise we set a flag in the attempt's number, and append the ranks. This works because
//! bincode's variable-length integers encode a `u32` and an equal `u64` alike.

use bincode::de::Decoder;
use bincode::enc::Encoder;
use bincode::error::{DecodeError, EncodeError};
use bincode::{Decode, Encode, impl_borrow_decode};

use super::AttemptRecord;

/// The lowest bit that an attempt's number cannot use.
const HAS_RANKS: u64 = 1 << u32::BITS;

impl Encode for AttemptRecord {
    fn encode<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError> {
        let flag = if self.ranks.is_empty() { 0 } else { HAS_RANKS };
        (u64::from(self.number) | flag).encode(encoder)?;
        self.status.encode(encoder)?;
        self.reason.encode(encoder)?;
        self.started_at.encode(encoder)?;
        self.duration.encode(encoder)?;
        self.worker.encode(encoder)?;
        self.log.encode(encoder)?;
        self.last_lines.encode(encoder)?;
        self.usage.encode(encoder)?;
        self.parameters.encode(encoder)?;
        self.grant_index.encode(encoder)?;
        self.record_index.encode(encoder)?;
        if !self.ranks.is_empty() {
            self.ranks.encode(encoder)?;
        }
        Ok(())
    }
}

impl<Context> Decode<Context> for AttemptRecord {
    fn decode<D: Decoder<Context = Context>>(decoder: &mut D) -> Result<Self, DecodeError> {
        let number_and_flag = u64::decode(decoder)?;
        let number = u32::try_from(number_and_flag & !HAS_RANKS)
            .map_err(|_| DecodeError::Other("the number of an attempt is too large"))?;
        Ok(AttemptRecord {
            number,
            status: Decode::decode(decoder)?,
            reason: Decode::decode(decoder)?,
            started_at: Decode::decode(decoder)?,
            duration: Decode::decode(decoder)?,
            worker: Decode::decode(decoder)?,
            log: Decode::decode(decoder)?,
            last_lines: Decode::decode(decoder)?,
            usage: Decode::decode(decoder)?,
            parameters: Decode::decode(decoder)?,
            grant_index: Decode::decode(decoder)?,
            record_index: Decode::decode(decoder)?,
            ranks: if number_and_flag & HAS_RANKS == 0 {
                Vec::new()
            } else {
                Decode::decode(decoder)?
            },
        })
    }
}

impl_borrow_decode!(AttemptRecord);
