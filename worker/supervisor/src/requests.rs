//! Handling of the daemon's requests.
//!
//! A task is named by its fence. Optional settings, such as `Lock` and `Secrets`, arrive as
//! separate requests, and are kept under that fence until the `Spawn` follows.

use std::sync::Arc;

use rustix::io::Errno;

use crate::cgroup::CgroupParents;
use crate::environment::Environment;
use crate::event_loop::Supervisor;
use crate::fork_servers::ForkKey;
use crate::limits::EXIT_WAIT_US;
use crate::locks::Lock;
use crate::masks::Masks;
use crate::pacing::Pace;
use crate::packed::PackedView;
use crate::protocol::{Event, ExitCause, FrameReader, OnClose, Request, ResidentKind, Spawn};
use crate::resident_processes::ResidentJob;
use crate::spawn::{Job, SpawnError};
use crate::spawners::PendingJob;
use crate::stacks::Purpose;
use crate::task::{StopRequest, Task};
use crate::task_processes::Container;

/// The optional settings of a task, each from a request of its own.
#[derive(Default)]
pub(crate) struct SpawnSettings {
    lock: Option<Lock>,
    pace: Option<Pace>,
    masks: Option<Masks>,
    fork_key: Option<ForkKey>,
    container: Option<Container>,
    resident: Option<ResidentJob>,
    /// Whether the task waits until the idle processes of released process sets are gone.
    awaits_released: bool,
}

/// The daemon is gone, or does not speak this protocol.
pub(crate) struct Disconnected;

impl Supervisor {
    /// Reads and handles all requests that have arrived.
    pub(crate) fn read_requests(&mut self, now: u64) -> Result<(), Disconnected> {
        loop {
            let Some(control) = &self.control else {
                return Ok(());
            };
            match self.frames.read_from(control) {
                Ok(0) => return Err(Disconnected),
                Ok(_) => {}
                Err(Errno::AGAIN) => return Ok(()),
                Err(Errno::INTR) => continue,
                Err(_) => return Err(Disconnected),
            }

            // Moved out, because requests borrow from the buffer while they change `self`.
            let mut frames = std::mem::take(&mut self.frames);
            let result = self.handle_frames(&mut frames, now);
            self.frames = frames;
            result?;
        }
    }

    /// Handles the requests in all complete frames.
    fn handle_frames(&mut self, frames: &mut FrameReader, now: u64) -> Result<(), Disconnected> {
        while let Some(body) = frames.next_body().transpose() {
            match body.and_then(Request::decode) {
                Ok(request) => self.handle_request(request, now)?,
                Err(error) => {
                    eprintln!("supervisor: the daemon sent {error}; killing all tasks");
                    return Err(Disconnected);
                }
            }
        }
        Ok(())
    }

    fn handle_request(&mut self, request: Request<'_>, now: u64) -> Result<(), Disconnected> {
        let is_hello = matches!(request, Request::Hello { .. });
        let expects_hello = !self.hello_received;
        if is_hello != expects_hello {
            eprintln!("supervisor: expected one hello, as the first request; killing all tasks");
            return Err(Disconnected);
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
                    self.settings_for(fence).lock = Some(lock);
                }
            }
            Request::KeepLock { fence } => {
                if let Some(kept) = self.settings_for(fence).lock.as_mut().map(Lock::keep) {
                    self.kept_locks.insert(fence, kept);
                }
            }
            Request::ReleaseLock { fence } => {
                self.kept_locks.remove(&fence);
            }
            Request::Pace {
                fence,
                pool,
                spacing_us,
            } => {
                self.settings_for(fence).pace = Some(Pace::Spacing { pool, spacing_us });
            }
            Request::Secrets { fence, values } => self.set_secrets(fence, values)?,
            Request::Fork {
                fence,
                environment,
                changes,
                argv,
                run,
            } => {
                if let Some(environment) = self.environments.get(environment).cloned() {
                    self.settings_for(fence).fork_key = Some(ForkKey {
                        environment,
                        changes: changes.to_packed(),
                        argv: argv.to_packed(),
                        run,
                    });
                }
            }
            Request::ReleaseForkServers { run } => {
                self.fork_servers.release(|key| key.run == Some(run));
            }
            Request::SetMemoryShare { bytes } => self.fork_servers.set_memory_share(bytes),
            Request::Resident {
                fence,
                process_set,
                kind,
            } => {
                self.settings_for(fence).resident = Some(ResidentJob {
                    process_set,
                    fence,
                    kind,
                });
            }
            Request::AwaitReleased { fence } => {
                self.settings_for(fence).awaits_released = true;
            }
            Request::ReleaseProcessSet { process_set } => {
                self.released_process_sets.insert(process_set);
                self.dismiss_released(now);
            }
            Request::Spawn(spawn) => self.queue_task(&spawn, now),
            Request::Stop { fence, grace_us } => {
                self.request_stop_by_fence(fence, StopRequest::Stop { grace_us }, now);
            }
            Request::Kill { fence } => self.request_stop_by_fence(fence, StopRequest::Kill, now),
            Request::SetGrace { fence, grace_us } => {
                self.move_kill(fence, now.saturating_add(grace_us))
            }
            Request::Recall { fence } => self.recall_task(fence),
            Request::SetWaiting { fence, wait } => self.set_waiting(fence, wait, now),
            Request::GiveTurn { fence } => {
                if let Some(pending) = self.awaiting_turn.remove(&fence) {
                    self.pass_to_spawners(pending);
                }
            }
            Request::InContainer { fence, variable } => {
                self.settings_for(fence).container = Some(Container {
                    variable: variable.to_vec(),
                    first_pid: None,
                });
            }
            Request::ReadStacks { fence } => self.stack_reader.request(fence, Purpose::Request),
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
        // A new daemon defines its own environments, so none of its keys equals an earlier one.
        self.fork_servers.release(|_| true);

        // The first mark stays, because running processes carry it.
        if self.environments.mark().is_empty() {
            self.environments.set_mark(mark);
        }

        // A daemon that still needs the list of tasks gets its welcome together with that list.
        if self.has_task_list {
            self.send_welcome();
            // Send the welcome before any task starts, since a task may kill this process at once.
            // If sending fails, the loop's next flush fails too and handles the error.
            let _ = self.flush(now);
        }
    }

    fn settings_for(&mut self, fence: u64) -> &mut SpawnSettings {
        self.spawn_settings.entry(fence).or_default()
    }

    fn set_secrets(&mut self, fence: u64, values: PackedView<'_>) -> Result<(), Disconnected> {
        let Ok(masks) = self.mask_cache.get(values) else {
            eprintln!("supervisor: the daemon sent too many secrets; killing all tasks");
            return Err(Disconnected);
        };
        if let Some(masks) = masks {
            self.settings_for(fence).masks = Some(masks);
        }
        Ok(())
    }

    /// Drops a task if it is still queued.
    fn recall_task(&mut self, fence: u64) {
        if let Some(task_index) = self.tasks.index_of(fence)
            && self.dequeue(task_index)
        {
            self.report_dequeued(task_index);
        }
    }

    fn begin_shutdown(&mut self, grace_us: u64, now: u64) {
        self.shutting_down = true;
        for task_index in self.spawners.dequeue_all() {
            self.report_dequeued(task_index);
        }
        for task_index in self.tasks.indices() {
            self.request_stop(task_index, StopRequest::Shutdown { grace_us }, now);
        }
    }

    fn queue_task(&mut self, spawn: &Spawn<'_>, now: u64) {
        let fence = spawn.fence;
        // Take the settings first, so that a rejected spawn leaves none behind.
        let SpawnSettings {
            lock,
            pace,
            masks,
            fork_key,
            container,
            resident,
            awaits_released,
        } = self.spawn_settings.remove(&fence).unwrap_or_default();
        let Some(environment) = self.admit_or_reject(spawn) else {
            return;
        };

        let process_set = resident.map(|resident| resident.process_set);
        let mut task = Task::new(spawn, masks, process_set);
        task.container = container;
        let task_index = self.tasks.insert(task);
        let has_limit = spawn.limits.memory.is_some() || spawn.limits.processes.is_some();
        let job = Job {
            task_index,
            cpu_millis: spawn.cpu_millis,
            exit_wait_us: exit_wait_us(spawn, process_set),
            fence,
            guard_mark: spawn.exclusive.then(|| self.environments.mark().to_vec()),
            environment,
            additions: spawn.additions.to_packed(),
            directory: spawn.directory.to_packed(),
            argv: spawn.argv.to_packed(),
            server: None,
            limits: spawn.limits,
            resident,
            awaits_released,
            cgroup_parents: self.cgroups.as_ref().filter(|_| has_limit).cloned(),
            // `push_when_locked` sets this once the lock is held.
            lock: None,
        };

        if spawn.limits.memory.is_some() {
            self.fork_servers.note_less_room();
        }
        let mut pending = PendingJob { job, lock, pace };
        if let Some(key) = fork_key {
            let servers = &mut self.fork_servers;
            let Some(assigned) = servers.request(spawn, key, pending, &self.spawners, now) else {
                return;
            };
            pending = assigned;
        }
        self.hold_or_queue(pending);
    }

    /// Takes a job that no longer waits for a fork server.
    pub(crate) fn hold_or_queue(&mut self, pending: PendingJob) {
        match pending.job.resident {
            Some(ResidentJob {
                process_set,
                fence,
                kind: ResidentKind::Concurrent,
            }) => self.shared_sets.hold(process_set, fence, pending),
            _ => self.queue_job(pending),
        }
    }

    /// Removes the job of a task from wherever it waits; false if it has started.
    fn dequeue(&mut self, task_index: u32) -> bool {
        let Some(fence) = self.tasks.get(task_index).map(|task| task.fence) else {
            return false;
        };
        self.fork_servers.withdraw(fence)
            || self.awaiting_turn.remove(&fence).is_some()
            || self.withdraw_held(task_index)
            || self.spawners.dequeue(task_index)
    }

    pub(crate) fn queue_job(&mut self, pending: PendingJob) {
        // Only the leader knows when the tasks of this pool start on other workers.
        if pending.pace.is_some()
            && let Some(task) = self.tasks.get(pending.job.task_index)
        {
            self.outgoing.push(&Event::AwaitsTurn { fence: task.fence });
            self.awaiting_turn.insert(task.fence, pending);
        } else {
            self.pass_to_spawners(pending);
        }
    }

    fn pass_to_spawners(&mut self, PendingJob { job, lock, pace }: PendingJob) {
        let task_index = job.task_index;
        if let Err(error) = self.spawners.push_when_locked(job, lock, pace) {
            let errno = Errno::from_io_error(&error).unwrap_or(Errno::AGAIN);
            self.report_spawn_failure(task_index, SpawnError::lock_failed(errno));
        }
    }

    /// Records the fence as started and returns the task's environment. If the task must not start,
    /// tells the daemon and returns None.
    fn admit_or_reject(&mut self, spawn: &Spawn<'_>) -> Option<Arc<Environment>> {
        let fence = spawn.fence;
        let environment = self.environments.get(spawn.environment);
        let started = match environment.filter(|_| !self.shutting_down) {
            Some(environment) if self.started_fences.insert(fence) => {
                return Some(environment.clone());
            }
            Some(_) => true,
            None => false,
        };
        self.outgoing.push(&Event::Rejected { fence, started });
        None
    }

    /// Does nothing if the task has ended, since the daemon then gets its exit anyway.
    fn request_stop_by_fence(&mut self, fence: u64, stop_request: StopRequest, now: u64) {
        if let Some(task_index) = self.tasks.index_of(fence) {
            self.request_stop(task_index, stop_request, now);
        }
    }

    fn move_kill(&mut self, fence: u64, kill_at: u64) {
        if let Some(task_index) = self.tasks.index_of(fence)
            && let Some(process) = self.process(task_index)
            && process.move_kill(kill_at)
        {
            self.tasks.update_timer(task_index);
        }
    }

    pub(crate) fn report_dequeued(&mut self, task_index: u32) {
        if let Some(task) = self.tasks.remove(task_index) {
            self.report_end(task.fence, Event::Dequeued { fence: task.fence });
        }
    }

    pub(crate) fn request_stop(&mut self, task_index: u32, stop_request: StopRequest, now: u64) {
        let Some(task) = self.tasks.get_mut(task_index) else {
            return;
        };
        if task.item.is_some() {
            return self.request_item_stop(task_index, stop_request, now);
        }
        let Some(process) = &mut task.process else {
            if self.dequeue(task_index) {
                self.report_dequeued(task_index);
            } else if let Some(task) = self.tasks.get_mut(task_index) {
                // A spawn thread is starting the process. `track_running` applies the request.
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
                    self.clean_up(task_index, now);
                    return;
                }
            }
        }

        // Once the main process has exited, `clean_up` owns the timer.
        if process.leader_exit().is_none() {
            self.tasks.update_timer(task_index);
        }
    }
}

/// How long the spawn thread waits for the process to exit. No timer runs for the task meanwhile,
/// so the wait must not exceed its time limit.
fn exit_wait_us(spawn: &Spawn<'_>, process_set: Option<u64>) -> u64 {
    if process_set.is_some() {
        // A resident process does not exit with its task.
        return 0;
    }
    spawn
        .time_limit_us
        .map_or(EXIT_WAIT_US, |limit_us| limit_us.min(EXIT_WAIT_US))
}
