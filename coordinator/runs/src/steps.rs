//! Traversal of the steps in a run log.

use dagmar_api::{RunLog, RunLogEntries, no_such_step};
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

/// The step at a dot path.
pub fn find_step(run_log: RunLog, path: &str) -> Result<NodeRecord, Error> {
    let mut found = None;
    for_each_step(run_log.entries, |step| {
        if *step.path == *path {
            found = Some(step);
        }
        Ok(())
    })?;
    found.ok_or_else(|| no_such_step(&run_log.record.run_id, path))
}
