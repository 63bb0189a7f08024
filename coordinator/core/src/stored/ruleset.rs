//! The stored form of a rule set, in entries and in snapshots.

use bincode::de::Decoder;
use bincode::enc::Encoder;
use bincode::error::{DecodeError, EncodeError};
use bincode::{Decode, Encode};

use super::pack::{Pack, Reader, RestoreError, Writer};
use crate::ruleset::Ruleset;

const UNKNOWN: &str = "a rule set that no release wrote";

/// The level, and the constants that differ from their baseline, by their numbers.
impl Encode for Ruleset {
    fn encode<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError> {
        (self.level, self.named()).encode(encoder)
    }
}

impl<Context> Decode<Context> for Ruleset {
    fn decode<D: Decoder<Context = Context>>(decoder: &mut D) -> Result<Self, DecodeError> {
        let (level, named): (u32, Vec<(u8, u64)>) = Decode::decode(decoder)?;
        Ruleset::from_named(level, &named).ok_or(DecodeError::Other(UNKNOWN))
    }
}

bincode::impl_borrow_decode!(Ruleset);

impl Pack for Ruleset {
    fn pack(&self, out: &mut Writer<'_>) {
        self.level.pack(out);
        self.named().pack(out);
    }

    fn unpack(from: &mut Reader<'_>) -> Result<Self, RestoreError> {
        let (level, named) = (Pack::unpack(from)?, Vec::unpack(from)?);
        Ruleset::from_named(level, &named).ok_or(RestoreError::Malformed(UNKNOWN))
    }
}
