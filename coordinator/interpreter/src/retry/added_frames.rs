//! Carries the records of calls and streamed items over into the retry of a run.
//!
//! Both are frames that a running step has added, each with a number and a key. [`RetryPlan`]
//! passes the entries of the run log through this module.
//!
//! Steps are imported by path, and a path contains the number of its call or item. So every added
//! frame is imported, at least to reserve its number for its key. It also keeps its status if none
//! of its steps runs again.

use dagmar_run_log::{FrameContent, FrameRecord, NodeStatus, RunLogEntry};
use dagmar_types::graph::is_inside;

use super::{RetryPlan, encode_frame};
use crate::state::imported::added_frame_key;

impl RetryPlan {
    /// Imports added frames, and clears the status of those that contain a step that runs again.
    /// Must be called with the entries of the newest generation, in order.
    pub(super) fn track_added_frames(&mut self, entry: &RunLogEntry) {
        self.leave_added_frames_before(entry);
        let runs_again = match entry {
            RunLogEntry::Frame(frame) if frame.added.is_some() => return self.import_frame(frame),
            RunLogEntry::Frame(_) => false,
            RunLogEntry::Node(node) => {
                !self.added_frames.is_empty() && self.rerun.contains(&node.path)
            }
            RunLogEntry::Repeated(repeated) => self.rerun.intersects(repeated),
        };
        if !runs_again {
            return;
        }
        for frame in self.added_frames.iter_mut().rev() {
            if frame.status.has_ended() {
                *frame = frame.clone().reserved();
                self.steps
                    .insert(added_frame_key(frame), encode_frame(frame.clone()));
            }
            // The frames further out have ended without this one.
            if frame.is_dropped() {
                break;
            }
        }
    }

    /// Reserves the numbers of the frames that only an older generation has.
    pub(super) fn track_earlier_added_frames(&mut self, entry: &RunLogEntry) {
        self.leave_added_frames_before(entry);
        if let RunLogEntry::Frame(frame) = entry
            && frame.added.is_some()
        {
            let frame = frame.clone().reserved();
            // A call gets a new number if a retry has lost its definition. The newest one counts.
            if self.claim_key(&frame) {
                let record = self.steps.entry(added_frame_key(&frame));
                record.or_insert_with(|| encode_frame(frame.clone()));
            }
            self.added_frames.push(frame);
        }
    }

    /// Returns false for a call whose key has been imported already. Equal items do share a key.
    fn claim_key(&mut self, frame: &FrameRecord) -> bool {
        match &frame.added {
            Some(added) if frame.is_call() => {
                let keys = self
                    .call_keys
                    .entry(frame.composite().to_owned())
                    .or_default();
                keys.insert(added.key)
            }
            _ => true,
        }
    }

    /// Removes the frames that do not contain `entry` from the stack of enclosing frames.
    fn leave_added_frames_before(&mut self, entry: &RunLogEntry) {
        self.added_frames
            .retain(|outer| is_inside(entry.path(), &outer.path));
    }

    fn import_frame(&mut self, frame: &FrameRecord) {
        if let Some(added) = &frame.added {
            self.frame_values
                .extend(added.values().into_iter().cloned());
        }
        self.claim_key(frame);

        let call = frame.added.as_ref().and_then(|added| added.call());
        let has_final_status = matches!(frame.status, NodeStatus::Succeeded | NodeStatus::Failed)
            || (self.source.is_none() && call.is_some_and(|call| call.is_repeated));
        let restarts =
            self.rerun.contains(frame.composite()) || self.rerun.is_in_rerun_path(&frame.path);
        let mut frame = if has_final_status && !restarts {
            frame.clone()
        } else {
            frame.clone().reserved()
        };
        let starts_afresh = restarts && self.rerun.fresh_starts.contains(frame.composite());
        let is_edited = self.rerun.edited_sections.contains(frame.composite());
        if let Some(added) = &mut frame.added
            && let FrameContent::Call(call) = &mut added.content
        {
            call.precedes_edit |= is_edited;
            if starts_afresh {
                // A service that knew the old idempotency key would ignore a request that was
                // undone since.
                call.fresh_starts = call.fresh_starts.saturating_add(1);
                call.is_unwinding = false;
            }
        }
        self.steps
            .insert(added_frame_key(&frame), encode_frame(frame.clone()));
        self.added_frames.push(frame);
    }
}
