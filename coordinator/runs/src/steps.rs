//! Traversal of the steps in a run log.

use dagmar_api::RunLogEntries;
use dagmar_common::error::Error;
use dagmar_common::record::{NodeRecord, RunLogEntry, unfold};

/// Visits every step, including each step of frames that are stored folded.
pub fn for_each_step(
    entries: RunLogEntries,
    mut visit: impl FnMut(NodeRecord) -> Result<(), Error>,
) -> Result<(), Error> {
    for entry in entries {
        unfold(entry?, &mut |entry| match entry {
            RunLogEntry::Node(step) => visit(step),
            RunLogEntry::Frame(_) | RunLogEntry::Repeated(_) => Ok(()),
        })?;
    }
    Ok(())
}
