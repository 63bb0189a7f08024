//! Traversal of the steps in a run log.

use dagmar_api::Entries;
use dagmar_common::error::Error;
use dagmar_common::record::{NodeRecord, RunLogEntry, spread};

/// Visits every step, including each step of frames that are stored folded.
pub fn each_step(
    entries: Entries,
    mut visit: impl FnMut(NodeRecord) -> Result<(), Error>,
) -> Result<(), Error> {
    for entry in entries {
        spread(entry?, &mut |entry| match entry {
            RunLogEntry::Node(step) => visit(step),
            RunLogEntry::Frame(_) | RunLogEntry::Alike(_) => Ok(()),
        })?;
    }
    Ok(())
}
