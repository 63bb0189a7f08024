//! Stored forms of the frames and calls that running steps have added. As in `rows`, the order of
//! the fields and the numbers of the variants are the file format.

use dagmar_state_types::fields;
use dagmar_state_types::stored::{Pack, Reader, RestoreError, Writer};

use crate::state::added_frames::{AddedFrame, AddedFrames, FrameInput};
use crate::state::calls::{
    AcceptedRequests, CallEnd, CallInputs, CallRow, Calls, Cleanup, KeptCalls, UncompiledDefinition,
};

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
    first_moved_delivery,
    fresh_starts,
    stopping,
    raised_by,
    is_unwinding,
    has_started_call,
    latest_caller,
    unrepeated,
    changed_files,
    first_diverging_call,
    kept,
    cleanup
});
fields!(KeptCalls {
    precede_edit,
    first_new_call,
    first_new_result,
    checked_below
});
fields!(UncompiledDefinition { document, calls });
fields!(CallRow {
    key,
    inputs,
    next_inputs,
    has_explicit_key,
    is_repeated,
    ends_seen,
    is_unwinding,
    fresh_starts,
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
fields!(CallEnd {
    delivery,
    outcome,
    is_withheld
});

impl Pack for Cleanup {
    fn pack(&self, writer: &mut Writer<'_>) {
        (*self == Cleanup::Running).pack(writer);
    }

    fn unpack(reader: &mut Reader<'_>) -> Result<Self, RestoreError> {
        let is_running = bool::unpack(reader)?;
        Ok(if is_running {
            Cleanup::Running
        } else {
            Cleanup::Stopped
        })
    }
}

impl Pack for FrameInput {
    fn pack(&self, writer: &mut Writer<'_>) {
        match self {
            FrameInput::Item(item) => writer.variant(0, item),
            FrameInput::Arguments(arguments) => writer.variant(1, arguments),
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
