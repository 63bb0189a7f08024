//! The calls that a function makes after it was cancelled or has timed out, as in `finally`.
//!
//! The process asks before the first of them. Its earlier calls are then cancelled, and the new ones
//! start when those have stopped. They are treated like the steps of a finalizer: they run although
//! the run or an enclosing section is stopped, until their time is up or a second cancel arrives.
//!
//! `owner` is the row of the function's step, and `group` identifies its calls.

use dagmar_types::ids::Fence;

use super::CallError;
use crate::rules::RunTurn;
use crate::state::calls::Cleanup;
use crate::state::run::RunRow;

impl RunTurn<'_> {
    /// Lets the function at `owner` clean up, unless it is being stopped in order to start again.
    /// The next attempt would get the recorded results of calls that the cleanup has undone.
    pub fn on_clean_up(&mut self, owner: u32, has_timed_out: bool) -> Result<(), CallError> {
        let lease = self.leases.live(Fence(self.run.nodes.get(owner).fence));
        let keeps_lease = lease.is_some_and(|lease| !lease.is_evicted);
        let is_ending = has_timed_out || self.expects_cancellation(owner);
        if !keeps_lease || !is_ending || self.is_cleanup_ruled_out(owner) {
            return Ok(());
        }

        let group = self.ensure_calls_group(owner)?;
        self.cancel_all_calls(group);
        let calls = self.run.calls_mut(group);
        calls.cleanup = Some(Cleanup::Running);
        // This makes the attempt the last one.
        calls.is_unwinding = true;
        calls.raised_by = None;
        let section = self.run.groups.get(group).node;
        self.start_finalizer_timer(section, self.ruleset.finalizer_timeout);
        Ok(())
    }

    fn is_cleanup_ruled_out(&self, owner: u32) -> bool {
        if self.run.is_force_cancelled
            || self.run.refused_steps.contains(&owner)
            || self.run.cleanup_of(owner).is_some()
        {
            return true;
        }

        // Nested functions must not prolong a cleanup whose time is up.
        let mut frame = self.run.frames.get(self.run.nodes.get(owner).frame);
        while !frame.is_root() {
            let group = self.run.groups.get(frame.group);
            if group.cleanup() == Some(Cleanup::Stopped) {
                return true;
            }
            frame = self.run.frames.get(self.run.nodes.get(group.node).frame);
        }
        false
    }

    /// Cancels the calls with which the step at `owner` cleans up, if any, and tells its process.
    pub(crate) fn stop_cleanup(&mut self, owner: u32) {
        let Some(group) = self.run.calls_group(owner) else {
            return;
        };
        if self.run.groups.get(group).is_cleaning_up() {
            self.run.calls_mut(group).cleanup = Some(Cleanup::Stopped);
            self.cancel_all_calls(group);
            self.report_progress(owner);
        }
    }

    fn cancel_all_calls(&mut self, group: u32) {
        let frames: Vec<u32> = self.run.calls(group).rows.keys().copied().collect();
        self.units += frames.len() as u32 / self.ruleset.edges_per_unit;
        for frame in frames {
            self.cancel_call(group, frame);
            if self.run.frame_of_item(group, frame).is_some() {
                self.run.calls_mut(group).stopping.insert(frame);
            }
        }
    }
}

impl RunRow {
    /// None unless the step at `owner` is a function that has begun to clean up.
    pub fn cleanup_of(&self, owner: u32) -> Option<Cleanup> {
        self.groups.get(self.calls_group(owner)?).cleanup()
    }

    pub fn is_cleaning_up(&self, owner: u32) -> bool {
        self.cleanup_of(owner) == Some(Cleanup::Running)
    }
}
