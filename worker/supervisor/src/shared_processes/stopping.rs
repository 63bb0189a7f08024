//! Ends the items of a shared process, and decides which of them caused a crash or a timeout.
//!
//! An `Item` shares its Python process with others, and cannot be signalled alone. So the process
//! is asked to cancel it, and is killed if the item keeps running. Items and processes are both
//! addressed by their index in the task table.
//!
//! An item must not fail for what another one did. Two causes of an exit express that:
//!
//! - `Stopped`, although nobody has asked for it. The coordinator runs the item again, as after an
//!   eviction. This is for the items that suffer from a known culprit.
//! - `Killed`. The item runs again too, but the coordinator counts a crash, and after a few it runs
//!   the item alone. This finds the culprit when a process dies with several items.

use crate::event_loop::Supervisor;
use crate::limits::{BLOCKED_LOOP_POLL_INTERVAL_US, SHARED_KILL_GRACE_US};
use crate::protocol::{Event, ExitCause, Exited, ProcessExit, Stream, Usage};
use crate::stacks::Purpose;
use crate::sys::Reaped;
use crate::task::{StopRequest, Task, describe_crash};

impl Supervisor {
    pub(crate) fn request_item_stop(&mut self, task_index: u32, request: StopRequest, now: u64) {
        let (cause, grace_us) = match request {
            StopRequest::Stop { grace_us } => (ExitCause::Stopped, grace_us),
            StopRequest::Shutdown { grace_us } => (ExitCause::Shutdown, grace_us),
            StopRequest::Kill => (ExitCause::Killed, SHARED_KILL_GRACE_US),
        };
        self.stop_item(task_index, cause, now.saturating_add(grace_us));
    }

    /// Asks the process to cancel an item. It is killed if the item still runs at `kill_at`.
    fn stop_item(&mut self, task_index: u32, cause: ExitCause, kill_at: u64) {
        let Some(item) = self.item(task_index) else {
            return;
        };
        item.stop(cause, kill_at);
        // After a timeout, the process writes where the item was waiting to its log.
        let request = match cause {
            ExitCause::TimeLimit => "timeout",
            _ => "cancel",
        };
        let message = format!("{request}\0{}\0", item.started.fence);
        self.tasks.update_timer(task_index);

        let Some(shared) = self.shared_process(task_index) else {
            return;
        };
        let is_loaded = shared.is_loaded;
        let process_index = shared.task_index;
        let Some(process) = self.process(process_index) else {
            return;
        };
        if !is_loaded {
            // The process reads no messages yet, and has no other item.
            process.stop(cause, kill_at);
        } else if let Some(resident) = &mut process.resident {
            resident.enqueue_message(&[message.as_bytes()]);
            self.send_to_resident(process_index);
        }
    }

    /// Handles the time limit of an item, or the end of its grace period.
    pub(crate) fn on_item_timer(&mut self, task_index: u32, now: u64) {
        let Some(process_index) = self.process_index(task_index) else {
            return;
        };
        // The item may have finished in time while the process was throttled.
        self.receive_from_shared(process_index, now);
        let on_loop = self.item_on_loop(process_index);

        let Some(Task {
            item: Some(item),
            grace_us,
            ..
        }) = self.tasks.get_mut(task_index)
        else {
            return;
        };
        if item.cause == ExitCause::Natural {
            let Some(cause) = item.time_limit.take_expired(now) else {
                return self.tasks.update_timer(task_index);
            };
            // A process cannot read the request while it is blocked.
            if on_loop == Some(task_index) || cause == ExitCause::LoadTimeLimit {
                let fence = item.started.fence;
                self.stack_reader.request(fence, Purpose::Timeout);
            }
            let kill_at = now.saturating_add(*grace_us);
            self.stop_item(task_index, cause, kill_at);
        } else if item.cause == ExitCause::TimeLimit
            && on_loop.is_some_and(|other| other != task_index)
        {
            // The cancellation may not have reached it. The other item will end or time out itself.
            item.kill_at = Some(now + BLOCKED_LOOP_POLL_INTERVAL_US);
            self.tasks.update_timer(task_index);
        } else {
            item.kill_at = None;
            if let Some(process) = self.process(process_index) {
                process.kill();
            }
        }

        if on_loop == Some(task_index) {
            self.blame_for_blocking(process_index, task_index);
        }
    }

    /// The index of the item whose code the event loop of a process is running at this moment.
    fn item_on_loop(&mut self, process_index: u32) -> Option<u32> {
        let fence = self
            .shared_process(process_index)?
            .probe
            .as_ref()?
            .current_item()?;
        self.item_index(process_index, fence)
    }

    /// Records that `culprit` has blocked the event loop, so that the other items run again if they
    /// time out.
    fn blame_for_blocking(&mut self, process_index: u32, culprit: u32) {
        for task_index in self.item_indices(process_index) {
            if let Some(item) = self.item(task_index) {
                item.was_blocked = task_index != culprit;
            }
        }
    }

    pub(super) fn on_item_finished(&mut self, task_index: u32, code: u8, usage: Usage, now: u64) {
        let Some(process_index) = self.process_index(task_index) else {
            return;
        };
        let Some(process) = self.process(process_index) else {
            return;
        };
        process.meter.observe(usage);
        // The kernel may have killed a child of this item, so its result cannot be trusted.
        if let Some(cause) = process.cgroup_breach() {
            return process.kill_above_limit(cause);
        }
        self.end_item(task_index, ProcessExit::Code(code), now);
    }

    /// Ends the items of a process that has exited. Does nothing if the process was not shared.
    pub(crate) fn on_shared_process_gone(&mut self, process_index: u32, reaped: &Reaped, now: u64) {
        if !self.is_in_shared_set(process_index) {
            return;
        }
        let task_indices = self.item_indices(process_index);
        let is_loaded = self
            .shared_process(process_index)
            .is_some_and(|shared| shared.is_loaded);
        let Some(process) = self.process(process_index) else {
            return;
        };
        process.meter.observe(reaped.usage);
        if let Some(cause) = process.cgroup_breach() {
            process.blame(cause);
        }

        // An item that the process never read cannot have crashed it.
        let has_unread = is_loaded
            && process
                .resident
                .as_ref()
                .is_some_and(|resident| resident.has_unread());
        let has_one_suspect = task_indices.len() == 1 && !has_unread;
        let process_cause = process.cause();

        for task_index in task_indices {
            if let Some(item) = self.item(task_index)
                && item.cause == ExitCause::Natural
            {
                match process_cause {
                    ExitCause::Killed if is_loaded => {
                        let reason = "its process was killed, because another item did not stop";
                        self.mark_for_rerun(task_index, ExitCause::Stopped, reason, now);
                    }
                    ExitCause::Natural if !has_one_suspect => {
                        self.mark_for_rerun(
                            task_index,
                            ExitCause::Killed,
                            &describe_crash(reaped.exit),
                            now,
                        );
                    }
                    // The item was alone, or all items together have exceeded a limit.
                    cause => item.cause = cause,
                }
            }
            self.end_item(task_index, reaped.exit, now);
        }

        if let Some(task) = self.tasks.get(process_index)
            && let Some(set) = self.shared_sets.set_of(task)
        {
            set.process = None;
        }
    }

    /// Sets an exit cause with which the item runs again without using up an attempt, and writes
    /// the reason to its log.
    fn mark_for_rerun(&mut self, task_index: u32, cause: ExitCause, reason: &str, now: u64) {
        if let Some(item) = self.item(task_index) {
            item.cause = cause;
        }
        let line = format!("dagmar: this item will run again: {reason}\n");
        self.push_item_output(task_index, Stream::Stderr, line.as_bytes(), now);
    }

    /// Removes an item, and reports its exit.
    fn end_item(&mut self, task_index: u32, exit: ProcessExit, now: u64) {
        let Some(item) = self.item(task_index) else {
            return;
        };
        let fence = item.started.fence;
        if item.cause == ExitCause::TimeLimit && item.was_blocked {
            self.mark_for_rerun(
                task_index,
                ExitCause::Stopped,
                "another item blocked the event loop",
                now,
            );
        }

        let Some(shared) = self.shared_process(task_index) else {
            return;
        };
        shared.items.remove(&fence);
        let was_last = shared.items.is_empty();
        let process_index = shared.task_index;

        let Some(mut item) = self.tasks.remove(task_index).and_then(|task| task.item) else {
            return;
        };
        item.output.finish(|event| self.outgoing.push(event));
        let usage = self
            .process(process_index)
            .map(|process| process.meter.end_task());
        let exited = Exited {
            fence,
            exit,
            cause: item.cause,
            duration_us: now.saturating_sub(item.started.boot_us),
            omitted: item.output.omitted(),
            usage: usage.unwrap_or_default(),
        };
        self.report_end(fence, Event::Exited(exited));

        if was_last {
            // Queued tasks may have to wait for this process to exit, which the queue must know
            // before it gets the CPUs.
            self.dismiss_released(now);
            if let Some(owner) = self.tasks.get_mut(process_index) {
                self.spawners.release(std::mem::take(&mut owner.cpu_millis));
            }
        }
    }
}
