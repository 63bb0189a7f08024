//! The dependency of one pipeline on the partitions of another.

use std::fmt;

use bincode::{Decode, Encode};

use super::Mapping;

/// A pipeline that must succeed first, and for which periods.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct Dependency {
    /// It can be the dependant itself, if the mapping is to earlier periods.
    pub pipeline: String,
    pub mapping: Mapping,
}

impl Dependency {
    /// A dependency without an offset or a window.
    pub fn on(pipeline: impl Into<String>) -> Self {
        Dependency {
            pipeline: pipeline.into(),
            mapping: Mapping::default(),
        }
    }
}

/// Writes `orders`, or for example `orders (offset -1, window 7)`.
impl fmt::Display for Dependency {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.pipeline)?;
        match (self.mapping.offset, self.mapping.window) {
            (0, 1) => Ok(()),
            (0, window) => write!(formatter, " (window {window})"),
            (offset, 1) => write!(formatter, " (offset {offset})"),
            (offset, window) => write!(formatter, " (offset {offset}, window {window})"),
        }
    }
}
