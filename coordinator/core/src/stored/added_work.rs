//! Stored forms of the frames and calls that running steps have added. As in `rows`, the order of
//! the fields and the numbers of the variants are the file format.

use dagmar_common::lease::{CallFailure, CallKey, CallOutcome, NamedValue};

use super::basic_types::{encoded, fields};
use super::pack::{Pack, Reader, RestoreError, Writer};
use crate::state::added_frames::{AddedFrame, AddedFrames, FrameInput};
use crate::state::calls::{
    AcceptedRequests, CallEnd, CallInputs, CallRow, Caller, Calls, UncompiledDefinition,
};

encoded!(CallKey);
fields!(AcceptedRequests { fence, count });
fields!(AddedFrames {
    is_closed,
    frames,
    queued,
    queued_steps
});
fields!(AddedFrame {
    body,
    input,
    is_cancelled
});
fields!(Calls {
    owner,
    path,
    rows,
    frame_by_key,
    next_frame,
    deliveries,
    next_delivery,
    original_order,
    definitions,
    uncompiled,
    compiling,
    latest_caller,
    unrepeated,
    first_diverging_call
});
fields!(UncompiledDefinition { document, calls });
fields!(CallRow {
    key,
    inputs,
    next_inputs,
    has_explicit_key,
    is_repeated,
    is_provisional,
    follows_cancellation,
    caller,
    is_wanted,
    is_abandoned,
    reserved_delivery,
    end
});
fields!(CallInputs {
    definition,
    arguments,
    producers
});
fields!(Caller {
    fence,
    failed_attempts
});
fields!(CallEnd { delivery, outcome });
fields!(CallFailure {
    step,
    reason,
    last_lines
});
fields!(NamedValue { name, value });

/// The value of a map that serves as a set.
impl Pack for () {
    fn pack(&self, _: &mut Writer<'_>) {}

    fn unpack(_: &mut Reader<'_>) -> Result<Self, RestoreError> {
        Ok(())
    }
}

impl Pack for FrameInput {
    fn pack(&self, writer: &mut Writer<'_>) {
        match self {
            FrameInput::Item(item) => pack_variant(0, item, writer),
            FrameInput::Arguments(arguments) => pack_variant(1, arguments, writer),
        }
    }

    fn unpack(reader: &mut Reader<'_>) -> Result<Self, RestoreError> {
        match reader.varint()? {
            0 => Pack::unpack(reader).map(FrameInput::Item),
            1 => Pack::unpack(reader).map(FrameInput::Arguments),
            _ => Err(RestoreError::Malformed("an unknown input of a frame")),
        }
    }
}

impl Pack for CallOutcome {
    fn pack(&self, writer: &mut Writer<'_>) {
        match self {
            CallOutcome::Succeeded(values) => pack_variant(0, values, writer),
            CallOutcome::Failed(failure) => pack_variant(1, failure, writer),
            CallOutcome::Unknown(failure) => pack_variant(2, failure, writer),
            CallOutcome::Cancelled => writer.varint(3),
            CallOutcome::Expected => writer.varint(4),
        }
    }

    fn unpack(reader: &mut Reader<'_>) -> Result<Self, RestoreError> {
        match reader.varint()? {
            0 => Pack::unpack(reader).map(CallOutcome::Succeeded),
            1 => Pack::unpack(reader).map(CallOutcome::Failed),
            2 => Pack::unpack(reader).map(CallOutcome::Unknown),
            3 => Ok(CallOutcome::Cancelled),
            4 => Ok(CallOutcome::Expected),
            _ => Err(RestoreError::Malformed("an unknown outcome of a call")),
        }
    }
}

fn pack_variant(number: u64, data: &impl Pack, writer: &mut Writer<'_>) {
    writer.varint(number);
    data.pack(writer);
}
