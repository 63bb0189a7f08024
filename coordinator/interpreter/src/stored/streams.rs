//! Stored forms of the state of streams. As in `rows`, the order of the fields and the numbers of
//! the variants are the file format.

use dagmar_state_types::{fields, numbered};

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

numbered!(Element { Value(value) = 0, Failure = 1, Gap = 2 });

numbered!(StreamPhase {
    Receiving = 0,
    Draining = 1,
    AwaitingList = 2,
    Reading { list, cursor } = 3,
    Dropping = 4,
    Cancelling { from } = 5,
    Closed = 6,
});
