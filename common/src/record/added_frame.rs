//! The record of a frame that a running step has added: a call, or an item of a stream.
//!
//! The number of such a frame says only when it was first added. Its key says what it is, so retries
//! and comparisons of runs go by the key (decision 0161).

use bincode::{Decode, Encode};

use crate::ids::Digest;
use crate::lease::{CallKey, NamedValue};
use crate::value::Value;

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct AddedFrame {
    /// Identifies the frame within its composite.
    pub key: Digest,
    /// The step has succeeded without this frame: only an earlier attempt has added it.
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
    pub has_explicit_key: bool,
    /// Whether a later call has tried the same effect again.
    pub is_repeated: bool,
    /// Whether a retry of the function must pass the same arguments to get its result.
    pub is_provisional: bool,
    /// Its place in the order in which the function's calls have ended.
    pub delivery: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ItemRecord {
    pub value: Value,
    /// Its place in the list of the producer's latest attempt.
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
