//! What the parts of the coordinator's state machine share: the rule set of the log, the replies
//! and effects of an entry, copy-on-write tables, and the encoding of snapshots.
//!
//! Nothing is decided here. `dagmar-state-machine` describes how the parts work together.

pub mod cow_map;
pub mod cow_table;
pub mod deadlines;
pub mod effect;
pub mod exceeded;
pub mod fifo;
mod invariant;
pub mod payload;
pub mod per_namespace;
pub mod reply;
pub mod ruleset;
pub mod stored;
