//! The field numbers of `proto/dagmar/v1/graph.proto`, for code that reads a graph without prost.

/// The fields of the message `Graph`.
pub(super) mod graph_field {
    pub const VERSION: u64 = 1;
    pub const NAME: u64 = 2;
    pub const DESCRIPTION: u64 = 3;
    pub const PARAMETERS: u64 = 4;
    pub const TASKS: u64 = 5;
    pub const COMPOSITES: u64 = 6;
    pub const SECTIONS: u64 = 7;
    pub const TIME_LIMIT: u64 = 8;
    pub const FAIL_FAST: u64 = 9;
    pub const CONDITIONS: u64 = 10;
    pub const WAITS: u64 = 11;
    pub const STEP_DESCRIPTIONS: u64 = 12;
    pub const RESULT: u64 = 13;
    pub const SETTINGS: u64 = 14;
    pub const LAST: u64 = SETTINGS;

    /// Whether the field may occur more than once. `FAIL_FAST` is packed into one occurrence.
    pub fn is_repeated(field: u64) -> bool {
        matches!(
            field,
            PARAMETERS | TASKS | COMPOSITES | SECTIONS | CONDITIONS | WAITS | STEP_DESCRIPTIONS
        )
    }
}

/// The fields of the message `Section`.
pub(super) mod column {
    pub const NAMES: u64 = 1;
    pub const NAME_LENGTHS: u64 = 2;
    pub const KINDS: u64 = 3;
    pub const REFERENCES: u64 = 4;
    pub const HEADS: u64 = 5;
    pub const EDGE_COUNTS: u64 = 6;
    pub const TARGETS: u64 = 7;
    pub const EDGE_KINDS: u64 = 8;
    pub const LAST: u64 = EDGE_KINDS;
}
