//! The [footprint](crate::footprint) of a graph in a coordinator, counted while it is decoded.
//!
//! A few encoded bytes can decode to much memory, so a limit on the size of a submission is not
//! enough. The decoder charges a fixed estimate for each part, and stops at the limit.

use super::DecodeError;
use super::field_numbers::{column, graph_field};
use crate::footprint;

/// A section without its nodes, with what a coordinator derives from it.
const SECTION_BYTES: u64 = 512;
/// A coordinator holds each task twice, and it may need a scheduling class of its own.
const TASK_BYTES: u64 = 2_560;
const COMPOSITE_BYTES: u64 = 448;
/// A parameter, a condition, a wait or a description.
const OTHER_ROW_BYTES: u64 = 128;

/// Each part is counted before it is decoded, so that decoding stops within the limit.
#[derive(Debug, Default)]
pub(super) struct Meter {
    pub(crate) footprint: u64,
    pub(crate) limit: Option<u64>,
}

impl Meter {
    /// Counts one value of a field of the graph.
    pub fn add_row(&mut self, field: u64, encoded: &[u8]) -> Result<(), DecodeError> {
        let content = footprint::of_message(encoded);
        self.add(match field {
            graph_field::TASKS => TASK_BYTES + 2 * content,
            graph_field::COMPOSITES => COMPOSITE_BYTES + content,
            _ => OTHER_ROW_BYTES + content,
        })
    }

    pub fn add_section(&mut self) -> Result<(), DecodeError> {
        self.add(SECTION_BYTES)
    }

    /// Counts a column of a section by its encoded length.
    pub fn add_column(&mut self, field: u64, length: u64) -> Result<(), DecodeError> {
        let memory_per_encoded_byte = match field {
            // At worst, each byte is a varint that becomes a `u32`.
            column::NAME_LENGTHS | column::EDGE_COUNTS | column::TARGETS => 4,
            // Each byte becomes a `NodeKind`, a rank and a count of incoming edges.
            column::KINDS => 16,
            // A reference becomes part of a `NodeKind`, which is already counted.
            column::REFERENCES => 0,
            _ => 1,
        };
        self.add(length.saturating_mul(memory_per_encoded_byte))
    }

    fn add(&mut self, bytes: u64) -> Result<(), DecodeError> {
        self.footprint = self.footprint.saturating_add(bytes);
        if self.limit.is_some_and(|limit| self.footprint > limit) {
            return Err(DecodeError::TooLarge {
                footprint: self.footprint,
            });
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::graph::{Composite, Condition, Parameter, Section, Task, Wait};

    #[test]
    fn prices_cover_the_rows() {
        let other = size_of::<Parameter>()
            .max(size_of::<Condition>())
            .max(size_of::<Wait>());
        let sizes = [
            size_of::<Section>(),
            2 * size_of::<Task>(),
            size_of::<Composite>(),
            other,
        ];
        let prices = [SECTION_BYTES, TASK_BYTES, COMPOSITE_BYTES, OTHER_ROW_BYTES];
        assert!(
            sizes
                .iter()
                .zip(prices)
                .all(|(size, price)| *size as u64 <= price),
            "{sizes:?}"
        );
    }
}
