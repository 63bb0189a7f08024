//! Stored forms of the state of streams. As in `rows`, the order of the fields and the numbers of
//! the variants are the file format.

use dagmar_state_types::fields;
use dagmar_state_types::stored::{Pack, Reader, RestoreError, Writer};

use crate::state::stream::{Element, ForcedEnd, Received, StreamInbox, StreamItems, StreamPhase};

fields!(ForcedEnd { status, reason });
fields!(StreamInbox {
    phase,
    received,
    has_tried_to_start,
    is_scheduled
});
fields!(Received {
    fence,
    count,
    is_complete,
    pending,
    next_position,
    batch,
    batch_bytes
});
fields!(StreamItems {
    keys,
    next_number,
    order,
    positions,
    unlisted,
    is_order_outdated,
    dropped,
    forced_end
});

impl Pack for Element {
    fn pack(&self, writer: &mut Writer<'_>) {
        match self {
            Element::Value(value) => (0_u8, value.clone()).pack(writer),
            Element::Failure => 1_u8.pack(writer),
            Element::Gap => 2_u8.pack(writer),
        }
    }

    fn unpack(reader: &mut Reader<'_>) -> Result<Self, RestoreError> {
        Ok(match u8::unpack(reader)? {
            0 => Element::Value(Pack::unpack(reader)?),
            1 => Element::Failure,
            2 => Element::Gap,
            _ => return Err(RestoreError::Malformed("an unknown element of a stream")),
        })
    }
}

impl Pack for StreamPhase {
    fn pack(&self, writer: &mut Writer<'_>) {
        match self {
            StreamPhase::Receiving => 0_u8.pack(writer),
            StreamPhase::Draining => 1_u8.pack(writer),
            StreamPhase::AwaitingList => 2_u8.pack(writer),
            StreamPhase::Reading { list, cursor } => {
                3_u8.pack(writer);
                list.pack(writer);
                cursor.pack(writer);
            }
            StreamPhase::Dropping => 4_u8.pack(writer),
            StreamPhase::Cancelling { from } => (5_u8, *from).pack(writer),
            StreamPhase::Closed => 6_u8.pack(writer),
        }
    }

    fn unpack(reader: &mut Reader<'_>) -> Result<Self, RestoreError> {
        Ok(match u8::unpack(reader)? {
            0 => StreamPhase::Receiving,
            1 => StreamPhase::Draining,
            2 => StreamPhase::AwaitingList,
            3 => StreamPhase::Reading {
                list: Pack::unpack(reader)?,
                cursor: Pack::unpack(reader)?,
            },
            4 => StreamPhase::Dropping,
            5 => StreamPhase::Cancelling {
                from: Pack::unpack(reader)?,
            },
            6 => StreamPhase::Closed,
            _ => return Err(RestoreError::Malformed("an unknown phase of a stream")),
        })
    }
}
