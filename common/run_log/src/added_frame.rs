//! The run log's record of a frame that a running step has added.
//!
//! Most frames are known when their composite starts, but a running step can add two kinds: a call
//! of a task by a dynamic function, and an item that a generator yields to a map with
//! `stream: true`.
//!
//! The number of such a frame depends on timing. Retries and comparisons of runs therefore match
//! these frames by their keys.

use bincode::{Decode, Encode};
use dagmar_types::ids::Digest;
use dagmar_types::lease::{CallKey, NamedValue};
use dagmar_types::value::Value;

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct AddedFrame {
    /// Identifies the frame within its composite.
    pub key: Digest,
    /// True if only an earlier attempt added this frame, and the step then succeeded without it or
    /// started afresh. A dropped frame is not part of the result.
    pub is_dropped: bool,
    pub content: FrameContent,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum FrameContent {
    Call(CallRecord),
    Item(ItemRecord),
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct CallRecord {
    /// The `source_digest` of the generated section that the call runs.
    pub definition: Digest,
    pub arguments: Vec<NamedValue>,
    /// The calls whose results are among the arguments.
    pub producers: Vec<CallKey>,
    /// Whether the user identified the call with `key=`, instead of by its arguments.
    pub has_explicit_key: bool,
    /// Whether the function made this call again after it failed or was cancelled; see
    /// [`Call::repeats`](dagmar_types::lease::Call::repeats).
    pub is_repeated: bool,
    /// The function made this call after it had seen the ends of the calls with a lower `delivery`
    /// than this.
    pub ends_seen: u64,
    /// See [`Call::is_unwinding`](dagmar_types::lease::Call::is_unwinding).
    pub is_unwinding: bool,
    /// How often the function had started afresh. It is a part of the call's idempotency keys.
    pub fresh_starts: u32,
    /// Whether the function has got other code or inputs since it last made this call.
    pub precedes_edit: bool,
    /// Whether a retried function has made it before calls that it had not repeated yet.
    pub is_inserted: bool,
    /// The position of this call in the order in which the function's calls ended.
    pub delivery: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ItemRecord {
    pub value: Value,
    /// The index of the item in the list that the producing step's latest attempt has yielded.
    pub position: Option<u32>,
}

impl AddedFrame {
    pub fn call(&self) -> Option<&CallRecord> {
        match &self.content {
            FrameContent::Call(call) => Some(call),
            FrameContent::Item(_) => None,
        }
    }

    /// The arguments or the item. They can refer to data that no step has among its outputs.
    pub fn values(&self) -> Vec<&Value> {
        match &self.content {
            FrameContent::Call(call) => call.arguments.iter().map(|named| &named.value).collect(),
            FrameContent::Item(item) => vec![&item.value],
        }
    }
}
