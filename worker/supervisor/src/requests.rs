//! Handling of the daemon's requests.
//!
//! A task is named by its *fence*, the unique number of its lease. Optional settings, such as
//! `Lock` and `Secrets`, arrive as separate requests, and are kept under that fence until the
//! `Spawn` follows.

use std::sync::Arc;

use rustix::io::Errno;

use crate::cgroup::CgroupParents;
use crate::control::TaskEnd;
use crate::event_loop::{Supervisor, TaskFd, token};
use crate::fork_servers::ForkKey;
use crate::limits::EXIT_WAIT_US;
use crate::locks::Lock;
use crate::packed::PackedView;
use crate::protocol::{Event, ExitCause, FrameReader, OnClose, Request, Spawn};
use crate::resident_processes::ResidentJob;
use crate::spawn::{CgroupJob, Job, SpawnError};
use crate::task::{StopRequest, Task};

impl Supervisor {
    /// Reads and handles all requests that have arrived. An error means that the daemon is gone or
    /// does not speak this protocol.
    pub(crate) fn read_requests(&mut self, now: u64) -> Result<(), ()> {
        loop {
            let Some(control) = &self.control else {
                return Ok(());
            };
            match self.frames.read_from(control) {
                Ok(0) => return Err(()),
                Ok(_) => {}
                Err(Errno::AGAIN) => return Ok(()),
                Err(Errno::INTR) => continue,
                Err(_) => return Err(()),
            }

            // Moved out, because requests borrow from the buffer while they change `self`.
            let mut frames = std::mem::take(&mut self.frames);
            let result = self.handle_frames(&mut frames, now);
            self.frames = frames;
            result?;
        }
    }

    /// Handles the requests in all complete frames.
    fn handle_frames(&mut self, frames: &mut FrameReader, now: u64) -> Result<(), ()> {
        while let Some(body) = frames.next_body().transpose() {
            match body.and_then(Request::decode) {
                Ok(request) => self.handle_request(request, now)?,
                Err(error) => {
                    eprintln!("supervisor: the daemon sent {error}; killing all tasks");
                    return Err(());
                }
            }
        }
        Ok(())
    }

    fn handle_request(&mut self, request: Request<'_>, now: u64) -> Result<(), ()> {
        if self.hello_received == matches!(request, Request::Hello { .. }) {
            eprintln!("supervisor: expected one hello, as the first request; killing all tasks");
            return Err(());
        }
        match request {
            Request::Hello {
                on_close,
                cpu_millis,
                mark,
            } => self.accept_hello(on_close, cpu_millis, mark, now),
            Request::DefineEnvironment {
                id,
                base_id,
                entries,
            } => {
                self.environments.define(id, base_id, entries);
            }
            Request::UseCgroups { version, parents } => {
                self.cgroups = CgroupParents::new(version, parents).map(Arc::new);
            }
            Request::RemoveEnvironment { id } => self.environments.remove(id),
            Request::Lock { fence, lock } => {
                if let Some(lock) = Lock::new(lock) {
                    self.locks.insert(fence, lock);
                }
            }
            Request::Secrets { fence, values } => self.set_secrets(fence, values)?,
            Request::Fork {
                fence,
                environment,
                changes,
                argv,
            } => self.set_fork_key(fence, environment, changes, argv),
            Request::Resident { fence, process_set } => {
                self.process_sets.insert(fence, process_set);
            }
            Request::AwaitReleased { fence } => {
                self.awaiting_released.insert(fence);
            }
            Request::ReleaseProcessSet { process_set } => {
                self.released_process_sets.insert(process_set);
                self.dismiss_released(now);
            }
            Request::Spawn(spawn) => self.start(&spawn),
            Request::Stop { fence, grace_us } => {
                self.request_stop_by_fence(fence, StopRequest::Stop { grace_us }, now);
            }
            Request::Kill { fence } => self.request_stop_by_fence(fence, StopRequest::Kill, now),
            Request::Recall { fence } => self.recall_task(fence),
            Request::List => self.send_task_list(),
            Request::Acknowledge { fence } => {
                self.unacknowledged.remove(&fence);
            }
            Request::Deadline { at_us } => self.spawners.extend_deadline(at_us),
            Request::Shutdown { grace_us } => self.begin_shutdown(grace_us, now),
        }
        Ok(())
    }

    fn accept_hello(&mut self, on_close: OnClose, cpu_millis: u32, mark: &[u8], now: u64) {
        self.hello_received = true;
        self.on_close = on_close;
        self.cgroups = None;
        self.outgoing.outlives_daemon = on_close != OnClose::Kill;
        self.spawners.resize(cpu_millis);
        self.release_all_process_sets(now);

        // The first mark stays, because running processes carry it.
        if self.environments.mark().is_empty() {
            self.environments.set_mark(mark);
        }

        if self.has_task_list {
            self.send_welcome();
            // Before anything starts: a task may kill this process at once. An error shows again
            // at the next flush.
            let _ = self.flush(now);
        }
    }

    fn set_secrets(&mut self, fence: u64, values: PackedView<'_>) -> Result<(), ()> {
        let Ok(masks) = self.mask_cache.get(values) else {
            eprintln!("supervisor: the daemon sent too many secrets; killing all tasks");
            return Err(());
        };
        if let Some(masks) = masks {
            self.masks.insert(fence, masks);
        }
        Ok(())
    }

    fn set_fork_key(
        &mut self,
        fence: u64,
        environment: u32,
        changes: PackedView<'_>,
        argv: PackedView<'_>,
    ) {
        let Some(environment) = self.environments.get(environment) else {
            return;
        };
        let key = ForkKey {
            environment: Arc::clone(environment),
            changes: changes.to_packed(),
            argv: argv.to_packed(),
        };
        self.fork_keys.insert(fence, key);
    }

    /// Drops a task if it is still queued.
    fn recall_task(&mut self, fence: u64) {
        if let Some(slot) = self.tasks.slot_of(fence)
            && self.spawners.dequeue(slot)
        {
            self.report_dequeued(slot);
        }
    }

    fn begin_shutdown(&mut self, grace_us: u64, now: u64) {
        self.shutting_down = true;
        self.drop_queued();
        for slot in self.tasks.slots() {
            self.request_stop(slot, StopRequest::Shutdown { grace_us }, now);
        }
    }

    fn start(&mut self, spawn: &Spawn<'_>) {
        // Take the settings first, so that a rejected spawn leaves none behind.
        let lock = self.locks.remove(&spawn.fence);
        let masks = self.masks.remove(&spawn.fence);
        let fork_key = self.fork_keys.remove(&spawn.fence);
        let process_set = self.process_sets.remove(&spawn.fence);
        let awaits_released = self.awaiting_released.remove(&spawn.fence);

        let environment = match self.environments.get(spawn.environment) {
            Some(environment) if !self.shutting_down => Arc::clone(environment),
            _ => {
                self.outgoing.push(&Event::Rejected {
                    fence: spawn.fence,
                    started: false,
                });
                return;
            }
        };
        if !self.started_fences.insert(spawn.fence) {
            self.outgoing.push(&Event::Rejected {
                fence: spawn.fence,
                started: true,
            });
            return;
        }

        let slot = self.tasks.insert(Task::new(spawn, masks, process_set));
        // A resident process does not exit with its task, so there is no exit to wait for.
        let exit_wait_us = if process_set.is_some() {
            0
        } else {
            EXIT_WAIT_US
        };
        let fence = spawn.fence;
        let limits = spawn.limits;
        let needs_cgroup = limits.memory.is_some() || limits.processes.is_some();
        let cgroup = match &self.cgroups {
            Some(parents) if needs_cgroup => Some(CgroupJob {
                parents: Arc::clone(parents),
                fence,
            }),
            _ => None,
        };
        let job = Job {
            slot,
            cpu_millis: spawn.cpu_millis,
            exit_wait_us: spawn
                .time_limit_us
                .map_or(exit_wait_us, |limit| limit.min(exit_wait_us)),
            guarded: spawn
                .exclusive
                .then(|| (self.environments.mark().to_vec(), spawn.fence)),
            token: token(slot, TaskFd::Process),
            environment,
            additions: spawn.additions.to_packed(),
            directory: spawn.directory.to_packed(),
            argv: spawn.argv.to_packed(),
            fork_key,
            limits,
            resident: process_set.map(|process_set| ResidentJob {
                process_set,
                fence: spawn.fence,
            }),
            awaits_released,
            cgroup,
            lock: None,
        };
        let Some(lock) = lock else {
            return self.spawners.push(job);
        };
        if let Err(error) = self.spawners.push_locked(job, lock) {
            let errno = Errno::from_io_error(&error).unwrap_or(Errno::AGAIN);
            self.report_spawn_failure(slot, SpawnError::lock_failed(errno));
        }
    }

    /// A task that has ended is not found: its exit is on its way.
    fn request_stop_by_fence(&mut self, fence: u64, stop_request: StopRequest, now: u64) {
        if let Some(slot) = self.tasks.slot_of(fence) {
            self.request_stop(slot, stop_request, now);
        }
    }

    /// Drops all queued jobs.
    fn drop_queued(&mut self) {
        for slot in self.spawners.dequeue_all() {
            self.report_dequeued(slot);
        }
    }

    pub(crate) fn report_dequeued(&mut self, slot: u32) {
        if let Some(task) = self.tasks.remove(slot) {
            self.report_end(TaskEnd::Dequeued { fence: task.fence });
        }
    }

    pub(crate) fn request_stop(&mut self, slot: u32, stop_request: StopRequest, now: u64) {
        let Some(task) = self.tasks.get_mut(slot) else {
            return;
        };
        let Some(process) = &mut task.process else {
            if self.spawners.dequeue(slot) {
                self.report_dequeued(slot);
            } else {
                // A spawn thread is starting the process. `track` applies the request afterwards.
                task.stop_request = Some(stop_request);
            }
            return;
        };

        match stop_request {
            StopRequest::Stop { grace_us } => {
                process.stop(ExitCause::Stopped, now.saturating_add(grace_us));
            }
            StopRequest::Shutdown { grace_us } => {
                process.stop(ExitCause::Shutdown, now.saturating_add(grace_us));
            }
            StopRequest::Kill => {
                process.kill();
                if process.leader_exit().is_some() {
                    // The main process has ended; the rest of its group gets no more time.
                    process.kill_survivors(now);
                    self.clean_up(slot, now);
                    return;
                }
            }
        }

        if process.leader_exit().is_none() {
            let due = task.due();
            self.tasks.set_timer(slot, due);
        }
    }
}
