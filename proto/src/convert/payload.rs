//! The parts of lease messages that a pipeline or a step can influence (lease rule L30).
//!
//! All namespaces share a worker's stream, so these payloads have an error type of their own. It
//! does not convert to [`MalformedMessage`], which ends the stream: whoever decodes a payload has
//! to turn the error into a failure of the lease that it belongs to.

use dagmar_types::error::sanitize;
use dagmar_types::limits::VALUE_DEPTH_MAX;
use dagmar_types::value::Value;
use thiserror::Error;

use super::MalformedMessage;

#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum PayloadError {
    #[error(
        "the value `{name}` is nested more than {VALUE_DEPTH_MAX} levels deep, or is not canonical \
         JSON; each map and each file adds a level"
    )]
    Value { name: String },
    #[error(transparent)]
    Field(#[from] MalformedMessage),
}

/// Rejects JSON that is not canonical, because outcomes are compared by their digests.
pub(super) fn parse_value(name: &str, json: &str) -> Result<Value, PayloadError> {
    match Value::parse(json) {
        Ok(value) if value.raw_json() == json => Ok(value),
        _ => Err(PayloadError::Value {
            name: sanitize(name),
        }),
    }
}
