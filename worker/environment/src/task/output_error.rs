//! The error for outputs that cannot be read, as shown to the owner of the step.

use dagmar_types::error::sanitize;

/// Outputs that cannot be read: the place, the reason, and what to write instead.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{location}: {reason}")]
pub struct BadOutput {
    pub(crate) location: OutputLocation,
    pub(crate) reason: String,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OutputLocation {
    /// Counted from 1.
    #[error("$DAGMAR_OUTPUT line {0}")]
    Line(usize),
    #[error("$DAGMAR_OUTPUT")]
    File,
    #[error("variable {}", sanitize(.0))]
    Variable(String),
    #[error("exported variables")]
    Exports,
    #[error("step outputs")]
    All,
}

impl OutputLocation {
    pub(crate) fn error(self, reason: impl Into<String>) -> BadOutput {
        BadOutput {
            location: self,
            reason: reason.into(),
        }
    }
}
