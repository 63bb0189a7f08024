//! Protobuf encodings of [`Digest`] and [`WallTime`], which let generated messages hold them
//! directly.

use bytes::{Buf, BufMut};
use prost::encoding::{self, DecodeContext, WireType};
use prost::{DecodeError, Message};

use crate::ids::Digest;
use crate::time::WallTime;

const MICROS_PER_SECOND: i64 = 1_000_000;
const NANOS_PER_MICRO: i32 = 1_000;

// The field numbers of the two messages.
const SHA256_TAG: u32 = 1;
const SECONDS_TAG: u32 = 1;
const NANOS_TAG: u32 = 2;

// prost offers no other way for a hand-written message to reject a value.
#[allow(deprecated)]
fn invalid(reason: &'static str) -> DecodeError {
    DecodeError::new(reason)
}

/// `dagmar.v1.Digest`
impl Message for Digest {
    fn encode_raw(&self, buf: &mut impl BufMut) {
        encoding::encode_key(SHA256_TAG, WireType::LengthDelimited, buf);
        encoding::encode_varint(self.0.len() as u64, buf);
        buf.put_slice(&self.0);
    }

    fn merge_field(
        &mut self,
        tag: u32,
        wire_type: WireType,
        buf: &mut impl Buf,
        context: DecodeContext,
    ) -> Result<(), DecodeError> {
        if tag != SHA256_TAG {
            return encoding::skip_field(wire_type, tag, buf, context);
        }
        let mut bytes = Vec::<u8>::new();
        encoding::bytes::merge(wire_type, &mut bytes, buf, context)?;
        self.0 = bytes
            .try_into()
            .map_err(|_| invalid("a digest must have 32 bytes"))?;
        Ok(())
    }

    fn encoded_len(&self) -> usize {
        encoding::key_len(SHA256_TAG)
            + encoding::encoded_len_varint(self.0.len() as u64)
            + self.0.len()
    }

    fn clear(&mut self) {
        *self = Digest::default();
    }
}

fn seconds_and_nanos(time: WallTime) -> (i64, i32) {
    // Protobuf requires non-negative nanoseconds, also for times before 1970.
    let micros = time.0.rem_euclid(MICROS_PER_SECOND) as i32;
    (
        time.0.div_euclid(MICROS_PER_SECOND),
        micros * NANOS_PER_MICRO,
    )
}

/// `google.protobuf.Timestamp`, truncated to microseconds.
impl Message for WallTime {
    fn encode_raw(&self, buf: &mut impl BufMut) {
        let (seconds, nanos) = seconds_and_nanos(*self);
        encoding::int64::encode(SECONDS_TAG, &seconds, buf);
        encoding::int32::encode(NANOS_TAG, &nanos, buf);
    }

    fn merge_field(
        &mut self,
        tag: u32,
        wire_type: WireType,
        buf: &mut impl Buf,
        context: DecodeContext,
    ) -> Result<(), DecodeError> {
        // Fields arrive one at a time and in any order, so keep the half that is already decoded.
        let (mut seconds, mut nanos) = seconds_and_nanos(*self);
        match tag {
            SECONDS_TAG => encoding::int64::merge(wire_type, &mut seconds, buf, context)?,
            NANOS_TAG => encoding::int32::merge(wire_type, &mut nanos, buf, context)?,
            _ => return encoding::skip_field(wire_type, tag, buf, context),
        }
        self.0 = seconds
            .checked_mul(MICROS_PER_SECOND)
            .and_then(|micros| micros.checked_add((nanos / NANOS_PER_MICRO).into()))
            .ok_or_else(|| invalid("the timestamp is out of range"))?;
        Ok(())
    }

    fn encoded_len(&self) -> usize {
        let (seconds, nanos) = seconds_and_nanos(*self);
        encoding::int64::encoded_len(SECONDS_TAG, &seconds)
            + encoding::int32::encoded_len(NANOS_TAG, &nanos)
    }

    fn clear(&mut self) {
        *self = WallTime::default();
    }
}
