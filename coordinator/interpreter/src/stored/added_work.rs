//! Stored forms of the frames and calls that running steps have added. As in `rows`, the order of
//! the fields and the numbers of the variants are the file format.

use dagmar_state_types::{fields, numbered};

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

numbered!(Cleanup { Stopped = 0, Running = 1 });

numbered!(FrameInput { Item(item) = 0, Arguments(arguments) = 1 });
