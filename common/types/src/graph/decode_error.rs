//! The error for bytes that are not an acceptable graph. Any client can submit such bytes, so these
//! messages reach users.

use thiserror::Error;

use super::invariants::VerifyError;
use super::wire::VERSION;
use crate::limits::WILDCARD_PATTERNS_MAX;

/// Why bytes are not a valid graph for this build.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum DecodeError {
    #[error("malformed graph: {0}")]
    Malformed(String),
    #[error("the graph has version {found}, but this build reads version {VERSION}")]
    UnsupportedVersion { found: u32 },
    #[error("the graph is not in canonical form: encoding it again produces different bytes")]
    NotCanonical,
    #[error(
        "a coordinator in this cluster is too old to support `{key}`: upgrade all coordinators, \
         then submit again"
    )]
    LevelTooLow { key: &'static str },
    #[error("a step has more than {WILDCARD_PATTERNS_MAX} patterns with wildcards in one list")]
    TooManyPatterns,
    #[error("the graph takes at least {footprint} bytes of memory, which is too much")]
    TooLarge { footprint: u64 },
    #[error("invalid graph: {0}")]
    Invalid(#[from] VerifyError),
}

impl From<prost::DecodeError> for DecodeError {
    fn from(error: prost::DecodeError) -> Self {
        DecodeError::Malformed(error.to_string())
    }
}

pub(super) fn malformed(message: &str) -> DecodeError {
    DecodeError::Malformed(message.to_owned())
}
