//! The removal of output: that of some attempts, and all that is old.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::time::SystemTime;

use dagmar_common::ids::Fence;
use dagmar_storage::segments::{LogError, redact, segment_path, segments_in};

use super::Segments;

impl Segments {
    /// Blanks the output of attempts that have ended. Segments from before `since` have none of it.
    pub fn blank(&self, attempts: &BTreeSet<Fence>, since: SystemTime) -> Result<(), LogError> {
        if attempts.is_empty() {
            return Ok(());
        }
        // Chunks that wait in memory come behind those that are read here.
        self.write();
        let directory = self.directory();
        let numbers = segments_in(&directory).map_err(LogError::Read)?;
        numbers.into_iter().try_for_each(|number| redact(&directory, number, attempts, since))
    }

    /// Removes segments that were last written before this time.
    pub fn remove_before(&self, time: SystemTime) -> io::Result<()> {
        let mut inner = self.lock();
        for number in segments_in(&inner.directory)? {
            let path = segment_path(&inner.directory, number);
            let is_old = fs::metadata(&path)?.modified()? < time;
            let is_in_use = |it: &super::Segment| it.attempts > 0 || !it.pending.is_empty();
            if is_old && !inner.open.get(&number).is_some_and(is_in_use) {
                inner.open.remove(&number);
                // New output never goes into a segment that a coordinator knows as longer.
                inner.current = inner.current.max(number + 1);
                fs::remove_file(path)?;
            }
        }
        Ok(())
    }
}
