//! Converts frame records to and from protobuf messages.
//!
//! A running step can add frames: for a task that it calls, or for an item that it yields to a
//! stream.

use dagmar_run_log::{AddedFrame, CallRecord, FrameContent, FrameRecord, ItemRecord};
use dagmar_types::lease::NamedValue;
use dagmar_types::value::Value;

use super::fields::{WireField, required_field, step_path, wire_field, wire_struct};
use super::scalars::named_value;
use crate::v1;
use crate::v1::added_frame::Content;

wire_struct! {
    FrameRecord <=> FrameRecord {
        path with step_path,
        label,
        status,
        added,
    }
}

wire_struct! {
    AddedFrame <=> AddedFrame {
        key,
        is_dropped,
        content with required_field,
    }
}

wire_field! {
    FrameContent => Content,
    |content| match content {
        FrameContent::Call(call) => Content::Call(call.into()),
        FrameContent::Item(item) => Content::Item(item.into()),
    },
    |content| match content {
        Content::Call(call) => call.try_into().map(FrameContent::Call),
        Content::Item(item) => item.try_into().map(FrameContent::Item),
    }
}

wire_struct! {
    CallRecord <=> CallRecord {
        definition,
        arguments,
        producers,
        has_explicit_key,
        is_repeated,
        ends_seen,
        is_unwinding,
        fresh_starts,
        precedes_edit,
        is_inserted,
        delivery => end_order,
    }
}

wire_struct! {
    ItemRecord <=> ItemRecord {
        value with required_field,
        position,
    }
}

wire_field! {
    NamedValue => v1::NamedValue,
    |named| named_value(&named.name, &named.value),
    |message| WireField::from_wire(message).map(|(name, value)| NamedValue { name, value })
}

wire_field! {
    Value => v1::NamedValue,
    |value| named_value("", value),
    |message| NamedValue::from_wire(message).map(|named| named.value)
}
