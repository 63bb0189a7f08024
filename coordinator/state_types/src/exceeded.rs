//! The refusal of a request that would take a namespace beyond one of its limits.

use std::fmt;

use bincode::{Decode, Encode};
use dagmar_types::formatting::format_bytes;
use dagmar_types::namespace::Namespace;

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct LimitExceeded {
    namespace: Namespace,
    pub limit: NamespaceLimit,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum NamespaceLimit {
    /// The request does not fit beside the other runs. All numbers are bytes. `allowed` is the part
    /// of the state limit `limit` that requests of this kind may fill.
    State {
        needed: u64,
        used: u64,
        allowed: u64,
        limit: u64,
    },
    /// The request would not fit into an empty namespace either.
    Size {
        needed: u64,
        allowed: u64,
        limit: u64,
    },
    QueuedRuns(u32),
    DueRuns(u32),
    /// Distinct requirements of steps, each of which is a scheduling class.
    Requirements(u32),
    /// Partitions with the record of a build or an object, and adopted ones.
    Partitions(u64),
}

impl LimitExceeded {
    pub fn new(namespace: &Namespace, limit: NamespaceLimit) -> Self {
        LimitExceeded {
            namespace: namespace.clone(),
            limit,
        }
    }
}

impl fmt::Display for LimitExceeded {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let namespace = &self.namespace;
        match self.limit {
            NamespaceLimit::State {
                needed,
                used,
                allowed,
                limit,
            } => write!(
                formatter,
                "namespace {namespace} is too close to its state limit of {}: it holds {}, this \
                 needs {} more, and new work may fill {}",
                format_bytes(limit),
                format_bytes(used),
                format_bytes(needed),
                format_bytes(allowed)
            ),
            NamespaceLimit::Size {
                needed,
                allowed,
                limit,
            } => write!(
                formatter,
                "too large for the state limit of {}: this needs at least {}, and new work may \
                 fill {}",
                format_bytes(limit),
                format_bytes(needed),
                format_bytes(allowed)
            ),
            NamespaceLimit::QueuedRuns(limit) => {
                write!(
                    formatter,
                    "namespace {namespace} has reached its limit of {limit} queued runs"
                )
            }
            NamespaceLimit::DueRuns(limit) => write!(
                formatter,
                "namespace {namespace} has reached its limit of {limit} due runs, and this would \
                 trigger more"
            ),
            NamespaceLimit::Requirements(limit) => write!(
                formatter,
                "the steps in namespace {namespace} would exceed its limit of {limit} different \
                 requirements"
            ),
            // The advice is in the message, because a blocked pipeline shows nothing else.
            NamespaceLimit::Partitions(limit) => write!(
                formatter,
                "namespace {namespace} would exceed its limit of {limit} recorded partitions; \
                 remove a pipeline that is no longer needed, or have an operator add 1 GB to \
                 `--state-limit`"
            ),
        }
    }
}

impl std::error::Error for LimitExceeded {}

/// The partitions that a pipeline adds in a day, and those that one scheduled time makes due.
pub const NEW_PARTITIONS_MAX: u64 = 100_000;
/// The upstream partitions that the partitions of one period need together.
pub const INPUTS_MAX: u64 = 1_000_000;
/// The inputs of all partitions that need one upstream period. The leader checks them again
/// whenever that period is built.
pub const RECHECKED_INPUTS_MAX: u64 = 200_000_000;

/// Why the definition of a pipeline is too large. Variants are stored by their position, so new ones
/// go at the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode, thiserror::Error)]
pub enum ExcessiveSize {
    #[error("it has {0} partitions a day; the limit is {max}", max = NEW_PARTITIONS_MAX)]
    PartitionsPerDay(u64),
    #[error("each period needs {0} upstream partitions; the limit is {max}", max = INPUTS_MAX)]
    Inputs(u64),
    #[error(
        "the partitions that need one upstream period have {0} inputs together; the limit is {max}",
        max = RECHECKED_INPUTS_MAX
    )]
    RecheckedInputs(u64),
}
