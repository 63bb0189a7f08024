//! The limits on the paths of steps.
//!
//! The lengths of names, the depth of nesting and the number of steps multiply. Without these
//! limits, a graph of a few megabytes could have gigabytes of paths.

use thiserror::Error;

use super::{Graph, NodeKind, SectionRole};
use crate::error::sanitize;
use crate::ids::{NodeNo, SectionNo};
use crate::limits::{GRAPH_PATHS_BYTES_MAX, STEP_PATH_BYTES_MAX};

/// The lengths of the paths in a graph, as [`Graph::path`] writes them without indices.
#[derive(Clone, Copy, Debug, Default)]
pub struct PathSizes {
    pub total_bytes: usize,
    longest_bytes: usize,
    pub longest_step: (SectionNo, NodeNo),
}

#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum PathSizeError {
    #[error(
        "the path of the step `{name}` has {bytes} bytes, but the limit is {STEP_PATH_BYTES_MAX}; \
         shorten the names of the steps around it, or nest fewer levels"
    )]
    TooLong { name: String, bytes: usize },
    #[error(
        "the paths of all steps together exceed {} MiB; shorten the names of the outer steps, or \
         replace repeated steps with a map",
        GRAPH_PATHS_BYTES_MAX >> 20
    )]
    TotalTooLarge,
}

impl PathSizes {
    /// `graph` is the one that was measured.
    pub fn check(&self, graph: &Graph) -> Result<(), PathSizeError> {
        if self.longest_bytes > STEP_PATH_BYTES_MAX {
            let (section, node) = self.longest_step;
            return Err(PathSizeError::TooLong {
                name: sanitize(graph.section(section).name(node)),
                bytes: self.longest_bytes,
            });
        }
        if self.total_bytes > GRAPH_PATHS_BYTES_MAX {
            return Err(PathSizeError::TotalTooLarge);
        }
        Ok(())
    }
}

impl Graph {
    pub fn path_sizes(&self) -> PathSizes {
        self.path_sizes_after(0)
    }

    /// The sizes that the paths of `generated` would have as a section of the composite at `node`.
    pub fn path_sizes_of_generated(
        &self,
        (section, node): (SectionNo, NodeNo),
        role: SectionRole,
        generated: &Graph,
    ) -> PathSizes {
        let composite_bytes = self.path(section, node, &[]).len();
        generated.path_sizes_after(frame_prefix_bytes(composite_bytes, role.wildcard_key()))
    }

    /// Needs no derived columns, only that each section comes after its parent.
    fn path_sizes_after(&self, root_prefix_bytes: usize) -> PathSizes {
        let mut sizes = PathSizes::default();
        let mut prefix_bytes = vec![root_prefix_bytes; self.sections.len()];
        for (number, section) in (0..).map(SectionNo).zip(&self.sections) {
            for node in section.nodes() {
                let bytes = prefix_bytes[number.0 as usize] + section.name(node).len();
                sizes.total_bytes += bytes;
                if bytes > sizes.longest_bytes {
                    sizes.longest_bytes = bytes;
                    sizes.longest_step = (number, node);
                }

                let NodeKind::Composite(composite) = section.kind(node) else {
                    continue;
                };
                let composite = self.composite(composite);
                for (position, body) in (0..).zip(composite.sections()) {
                    let key = composite.wildcard_key(position, body);
                    prefix_bytes[body.0 as usize] = frame_prefix_bytes(bytes, &key);
                }
            }
        }
        sizes
    }
}

/// The length of `COMPOSITE.KEY.`, which precedes the names in a frame.
fn frame_prefix_bytes(composite_bytes: usize, key: &str) -> usize {
    composite_bytes + key.len() + 2
}
