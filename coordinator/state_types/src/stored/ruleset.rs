//! Serialises a [`Ruleset`], the version and the constants with which a log is applied. Log entries
//! use bincode, and snapshots use [`Pack`].

use bincode::de::Decoder;
use bincode::enc::Encoder;
use bincode::error::{DecodeError, EncodeError};
use bincode::{Decode, Encode};

use super::pack::{Pack, Reader, RestoreError, Writer};
use crate::ruleset::Ruleset;

const UNKNOWN_RULESET: &str = "an unknown rule set";

/// A rule set is stored as its level and its overrides. An override is the number of a constant
/// that differs from the baseline, and the value of that constant.
impl Encode for Ruleset {
    fn encode<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError> {
        (self.level, self.overrides()).encode(encoder)
    }
}

impl<Context> Decode<Context> for Ruleset {
    fn decode<D: Decoder<Context = Context>>(decoder: &mut D) -> Result<Self, DecodeError> {
        let (level, overrides): (u32, Vec<(u8, u64)>) = Decode::decode(decoder)?;
        Ruleset::from_overrides(level, &overrides).ok_or(DecodeError::Other(UNKNOWN_RULESET))
    }
}

bincode::impl_borrow_decode!(Ruleset);

impl Pack for Ruleset {
    fn pack(&self, writer: &mut Writer<'_>) {
        self.level.pack(writer);
        self.overrides().pack(writer);
    }

    fn unpack(reader: &mut Reader<'_>) -> Result<Self, RestoreError> {
        let level = Pack::unpack(reader)?;
        let overrides = Vec::unpack(reader)?;
        Ruleset::from_overrides(level, &overrides).ok_or(RestoreError::Malformed(UNKNOWN_RULESET))
    }
}
