//! The supervisor's main loop: requests, events, processes, pipes and timers.
//!
//! One thread owns all task state and waits on epoll. Starting processes and reading /proc can
//! block, so `spawners`, `limit_enforcement` and `stacks` do that on other threads. The daemon names
//! a task by its fence. The loop uses its index in the task table, which is reused once the task has
//! ended.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::{self, Write as _};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

use rustix::event::epoll::{self, EventData, EventFlags};
use rustix::event::{EventfdFlags, Timespec};
use rustix::io::Errno;

use crate::cgroup::CgroupParents;
use crate::environment::Environments;
use crate::fork_servers::ForkServers;
use crate::limit_enforcement::Watchdog;
use crate::limits::{
    BUSY_FLUSH_US, LAZY_FLUSH_US, ORPHAN_SWEEP_INTERVAL_US, PIPE_READ_BYTES_MAX,
    POLL_TIMEOUT_MAX_US,
};
use crate::live_usage::ReportWindow;
use crate::locks::KeptLock;
use crate::masks::MaskCache;
use crate::outgoing::Outgoing;
use crate::output::PipeState;
use crate::procfs::Orphans;
use crate::protocol::{Event, FrameReader, OnClose, Stream, unread_file};
use crate::requests::SpawnSettings;
use crate::shared_processes::SharedSets;
use crate::spawn::{SpawnError, Spawned};
use crate::spawners::{FinishedJob, JobOutcome, PendingJob, Spawners};
use crate::stacks::{Purpose, StackReader};
use crate::started_fences::StartedFences;
use crate::task::{Process, Task};
use crate::task_table::TaskTable;
use crate::{clock, shutdown};

/// Epoll tokens of files that belong to no task.
const CONTROL: u64 = u64::MAX;
const WAKER: u64 = u64::MAX - 1;
const LISTENER: u64 = u64::MAX - 2;
pub const FORK_SERVER: u64 = u64::MAX - 3;

const CONTROL_READ_FLAGS: EventFlags = EventFlags::IN
    .union(EventFlags::RDHUP)
    .union(EventFlags::ET);

/// The low bits of a task's epoll token are a [`TaskFd`], and the others are its index.
const TASK_FD_BITS: u32 = 2;

pub fn token(task_index: u32, task_fd: TaskFd) -> u64 {
    u64::from(task_index) << TASK_FD_BITS | task_fd as u64
}

/// Makes epoll report the events of a file with this token.
pub fn watch(epoll: &OwnedFd, file: impl AsFd, token: u64, flags: EventFlags) -> Result<(), Errno> {
    epoll::add(epoll, file, EventData::new_u64(token), flags)
}

/// The inverse of [`token`].
fn split_token(token: u64) -> (u32, TaskFd) {
    let task_fd = match token % (1 << TASK_FD_BITS) {
        0 => TaskFd::Process,
        1 => TaskFd::Stdout,
        2 => TaskFd::Stderr,
        _ => TaskFd::Socket,
    };
    ((token >> TASK_FD_BITS) as u32, task_fd)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TaskFd {
    Process = 0,
    Stdout = 1,
    Stderr = 2,
    /// The socket of a resident process.
    Socket = 3,
}

/// The state of a supervisor.
pub struct Supervisor {
    /// None while no daemon is connected.
    pub(crate) control: Option<OwnedFd>,
    /// Whether the daemon knows what runs: it started this supervisor, or asked for the list.
    pub(crate) has_task_list: bool,
    /// The socket to which later daemons connect.
    pub(crate) listener: Option<OwnedFd>,
    /// The file for events that a dead daemon did not read.
    unread_file: Option<OwnedFd>,
    pub(crate) on_close: OnClose,
    /// When everything is killed unless another daemon has connected.
    pub(crate) reconnect_deadline: Option<u64>,
    /// Ends of tasks that no daemon has acknowledged, by fence.
    pub(crate) unacknowledged: BTreeMap<u64, Event<'static>>,
    pub(crate) frames: FrameReader,
    /// Whether the hello of this connection was read.
    pub(crate) hello_received: bool,
    /// Whether a shutdown was requested; no task starts any more.
    pub(crate) shutting_down: bool,
    pub(crate) environments: Environments,
    pub(crate) started_fences: StartedFences,
    /// Settings that have arrived ahead of their `Spawn` request, by fence.
    pub(crate) spawn_settings: BTreeMap<u64, SpawnSettings>,
    /// The locks that outlive their tasks, by fence.
    pub(crate) kept_locks: BTreeMap<u64, KeptLock>,
    pub(crate) mask_cache: MaskCache,
    /// Released process sets that still have processes or tasks.
    pub(crate) released_process_sets: BTreeSet<u64>,
    pub(crate) shared_sets: SharedSets,
    /// The jobs that wait for `Request::GiveTurn`, by their fences.
    pub(crate) awaiting_turn: BTreeMap<u64, PendingJob>,
    pub(crate) fork_servers: ForkServers,
    pub(crate) tasks: TaskTable,
    pub(crate) spawners: Spawners,
    pub(crate) outgoing: Outgoing,
    pub(crate) orphans: Orphans,
    pub(crate) cgroups: Option<Arc<CgroupParents>>,
    pub(crate) watchdog: Watchdog,
    pub(crate) report_window: ReportWindow,
    pub(crate) stack_reader: StackReader,
    polling: PollState,
}

/// State of the event loop.
struct PollState {
    epoll: Arc<OwnedFd>,
    waker: Arc<OwnedFd>,
    /// The buffer of `collect_spawned`, kept to reuse its memory.
    finished: Vec<FinishedJob>,
    /// Pipes with data to read.
    readable: VecDeque<ReadablePipe>,
    buffer: Vec<u8>,
    next_orphan_sweep: u64,
    /// Whether the control socket may have requests to read.
    control_ready: bool,
    /// Whether epoll is watching for the control socket to become writable.
    awaits_writable: bool,
}

#[derive(Debug, Clone, Copy)]
struct ReadablePipe {
    task_index: u32,
    /// Detects that the index has gone to another task while the pipe was queued.
    fence: u64,
    stream: Stream,
}

/// Why the loop ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LoopExit {
    /// The daemon is gone, or does not speak this protocol.
    Disconnected,
    /// A shutdown was requested, and every task has ended.
    Shutdown,
}

impl Supervisor {
    pub fn new(
        control: OwnedFd,
        listener: Option<OwnedFd>,
        unread_file: Option<OwnedFd>,
    ) -> io::Result<Self> {
        let epoll = Arc::new(epoll::create(epoll::CreateFlags::CLOEXEC)?);
        let waker = rustix::event::eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        let waker = Arc::new(waker);
        rustix::io::ioctl_fionbio(&control, true)?;
        watch(&epoll, &control, CONTROL, CONTROL_READ_FLAGS)?;
        watch(&epoll, &*waker, WAKER, EventFlags::IN | EventFlags::ET)?;
        if let Some(listener) = &listener {
            rustix::io::ioctl_fionbio(listener, true)?;
            watch(&epoll, listener, LISTENER, EventFlags::IN)?;
        }

        Ok(Supervisor {
            control: Some(control),
            has_task_list: true,
            listener,
            unread_file,
            on_close: OnClose::Kill,
            reconnect_deadline: None,
            unacknowledged: BTreeMap::new(),
            frames: FrameReader::default(),
            hello_received: false,
            shutting_down: false,
            environments: Environments::default(),
            started_fences: StartedFences::default(),
            spawn_settings: BTreeMap::new(),
            kept_locks: BTreeMap::new(),
            mask_cache: MaskCache::default(),
            released_process_sets: BTreeSet::new(),
            shared_sets: SharedSets::default(),
            awaiting_turn: BTreeMap::new(),
            fork_servers: ForkServers::default(),
            tasks: TaskTable::default(),
            spawners: Spawners::start(epoll.clone(), waker.clone())?,
            outgoing: Outgoing::default(),
            orphans: Orphans::current(),
            cgroups: None,
            watchdog: Watchdog::start(waker.clone())?,
            report_window: ReportWindow::default(),
            stack_reader: StackReader::start(waker.clone())?,
            polling: PollState {
                epoll,
                waker,
                finished: Vec::new(),
                readable: VecDeque::new(),
                buffer: Vec::new(),
                next_orphan_sweep: 0,
                control_ready: true,
                awaits_writable: false,
            },
        })
    }

    /// Runs until the daemon is gone, then kills every process that was started.
    pub fn run(mut self) {
        let reason = self.run_loop();
        // Cancel first: the exit of a job that started now would be missing from the file of unread
        // events, so the next daemon would run the job again.
        shutdown::cancel_queued(&mut self);
        if reason == LoopExit::Disconnected {
            self.save_unread();
        }
        shutdown::dismiss_residents(&mut self);
        shutdown::kill_everything(&mut self);
    }

    /// Writes the events that the daemon may not have read to a file for the next one. Tasks are
    /// killed afterwards, so the file has no exit that this shutdown caused.
    fn save_unread(&mut self) {
        let Some(file) = self.unread_file.take() else {
            return;
        };
        self.collect_spawned(clock::boot_us());
        let mut file = std::fs::File::from(file);
        for batch in self.outgoing.unread() {
            // Without this file, the last tasks run again.
            if file.write_all(&unread_file::encode(batch)).is_err() {
                return;
            }
        }
    }

    fn run_loop(&mut self) -> LoopExit {
        let mut events = Vec::with_capacity(256);
        loop {
            let timeout = self.timeout(clock::boot_us());
            match epoll::wait(
                &*self.polling.epoll,
                rustix::buffer::spare_capacity(&mut events),
                timeout.as_ref(),
            ) {
                Ok(_) | Err(Errno::INTR) => {}
                Err(_) => return LoopExit::Disconnected,
            }

            let now = clock::boot_us();
            // Before the events, which may include the exit of a process that was just spawned.
            self.collect_spawned(now);
            for event in events.drain(..) {
                self.handle_event(event, now);
            }

            self.read_pipes(now);
            self.fire_timers(now);
            // Requests come after the events: a spawn may reuse a free index, and a stale event for
            // that index would then be applied to the wrong task.
            if self.polling.control_ready {
                self.polling.control_ready = false;
                if self.read_requests(now).is_err() && !self.on_disconnect(now) {
                    return LoopExit::Disconnected;
                }
            }

            self.dismiss_released(now);
            self.queue_held_items();
            self.start_resident_tasks(now);
            self.stop_overdue(now);
            self.sweep_orphans_if_due(now);
            self.watch_usage(now);
            self.serve_stacks(now);
            self.fork_servers.stop_surplus(&self.tasks);
            if self.flush(now).is_err() && !self.on_disconnect(now) {
                return LoopExit::Disconnected;
            }

            self.throttle_shared_processes();

            if self
                .reconnect_deadline
                .is_some_and(|at| now >= at || self.is_drained())
            {
                return LoopExit::Disconnected;
            }

            if self.shutting_down && self.tasks.is_empty() && self.outgoing.is_empty() {
                return LoopExit::Shutdown;
            }
        }
    }

    /// Sends what is due. Epoll watches for writability only while the socket is full; otherwise
    /// every read by the daemon would wake this loop.
    pub(crate) fn flush(&mut self, now: u64) -> Result<(), Errno> {
        let Some(control) = &self.control else {
            return Ok(());
        };
        self.outgoing.flush(now, control)?;
        let blocked = self.outgoing.is_blocked();
        if self.polling.awaits_writable == blocked {
            return Ok(());
        }
        self.polling.awaits_writable = blocked;

        let flags = if blocked {
            CONTROL_READ_FLAGS | EventFlags::OUT
        } else {
            CONTROL_READ_FLAGS
        };
        let data = EventData::new_u64(CONTROL);
        epoll::modify(&*self.polling.epoll, control, data, flags)
    }

    /// How long the loop may sleep: until the earliest work for which epoll has no event.
    fn timeout(&self, now: u64) -> Option<Timespec> {
        let polling = &self.polling;
        // Spawn threads wake the loop only for urgent results, so poll for the others.
        let spawn_results = self.spawners.is_busy().then_some(now + BUSY_FLUSH_US);
        let orphan_sweep = (!self.tasks.is_empty()).then_some(polling.next_orphan_sweep);
        // Pipes are edge-triggered: epoll does not report again the data that was left unread.
        let unread_pipes =
            (!polling.readable.is_empty() && !self.outgoing.is_full()).then_some(now);
        let exclusive_deadline = if self.tasks.has_exclusive() {
            // A deadline in the past would make the loop spin while the tasks are being stopped.
            self.spawners.deadline().filter(|at| *at > now)
        } else {
            None
        };
        let samples = if self.tasks.is_empty() {
            None
        } else {
            self.watchdog.next_round()
        };
        let wakeups = [
            spawn_results,
            orphan_sweep,
            unread_pipes,
            self.tasks.next_timer(),
            self.fork_servers.due(),
            self.outgoing.due(),
            exclusive_deadline,
            samples,
            self.reconnect_deadline,
        ];
        let next = wakeups.into_iter().flatten().min()?;
        let wait = next.saturating_sub(now).min(POLL_TIMEOUT_MAX_US);
        Some(clock::timespec(wait))
    }

    fn handle_event(&mut self, event: epoll::Event, now: u64) {
        // The struct is packed, so its fields are copied before use.
        let data = event.data;
        let flags = event.flags;
        match data.u64() {
            CONTROL => {
                if flags.intersects(EventFlags::OUT) && self.can_send() {
                    self.outgoing.unblock();
                }
                let read = EventFlags::IN | EventFlags::RDHUP | EventFlags::HUP | EventFlags::ERR;
                self.polling.control_ready |= flags.intersects(read);
            }
            LISTENER => self.accept(),
            WAKER => {
                let _ = rustix::io::read(&*self.polling.waker, &mut [0; 8]);
            }
            FORK_SERVER => self.refresh_fork_servers(now),
            token => {
                let (task_index, task_fd) = split_token(token);
                match task_fd {
                    TaskFd::Process => self.on_leader_exit(task_index, now),
                    TaskFd::Stdout => self.queue_pipe(task_index, Stream::Stdout),
                    TaskFd::Stderr => self.queue_pipe(task_index, Stream::Stderr),
                    TaskFd::Socket => {
                        self.send_to_resident(task_index);
                        self.receive_from_resident(task_index, now);
                    }
                }
            }
        }
    }

    pub(crate) fn refresh_fork_servers(&mut self, now: u64) {
        for reason in self.fork_servers.refresh(now) {
            self.outgoing
                .push(&Event::ForkUnavailable { reason: &reason });
        }
        for pending in self.fork_servers.end_waits(now) {
            self.hold_or_queue(pending);
        }
    }

    /// Watches a new control socket; false if epoll refuses.
    pub(crate) fn watch_control(&mut self, control: &OwnedFd) -> bool {
        if watch(&self.polling.epoll, control, CONTROL, CONTROL_READ_FLAGS).is_err() {
            return false;
        }
        self.polling.awaits_writable = false;
        // Requests may have arrived before epoll watched the socket.
        self.polling.control_ready = true;
        true
    }

    /// Takes the results of the spawn threads.
    pub(crate) fn collect_spawned(&mut self, now: u64) {
        let mut finished = std::mem::take(&mut self.polling.finished);
        self.spawners.take_finished(&mut finished);
        for FinishedJob {
            task_index,
            outcome,
        } in finished.drain(..)
        {
            match outcome {
                JobOutcome::Running(spawned) if self.is_in_shared_set(task_index) => {
                    self.track_shared_process(task_index, spawned, now);
                }
                JobOutcome::Running(spawned) => self.track_running(task_index, spawned, now),
                JobOutcome::Exited {
                    spawned,
                    reaped,
                    at_us,
                } => {
                    self.report_start(task_index, spawned, now);
                    self.finish(task_index, reaped, at_us, now);
                }
                JobOutcome::SpawnFailed(failure) => self.report_spawn_failure(task_index, failure),
                JobOutcome::DeadlineTooClose => self.report_dequeued(task_index),
            }
        }
        self.polling.finished = finished;
    }

    fn report_start(&mut self, task_index: u32, mut spawned: Spawned, now: u64) {
        let Some(task) = self.tasks.get_mut(task_index) else {
            return;
        };
        let fence = task.fence;
        let early_output = std::mem::take(&mut spawned.early_output);
        let process = task.start(spawned);
        let event = Event::Started(process.started(fence));
        let flush_by = now + LAZY_FLUSH_US;
        self.outgoing.push_lazily(&event, flush_by);
        for stream in [Stream::Stdout, Stream::Stderr] {
            let bytes = &early_output[stream as usize];
            if !bytes.is_empty() {
                let send = |event: &Event<'_>| self.outgoing.push_lazily(event, flush_by);
                process.output.push(stream, bytes, send);
            }
        }
    }

    fn track_running(&mut self, task_index: u32, spawned: Spawned, now: u64) {
        self.report_start(task_index, spawned, now);
        let Some(task) = self.tasks.get_mut(task_index) else {
            return;
        };
        let stop_request = task.stop_request.take();
        let is_waiting = task.wait.is_some();
        self.tasks.update_timer(task_index);
        self.watch_pipes(task_index);
        if is_waiting {
            self.apply_wait(task_index, now);
        }
        // This request arrived during the spawn, when there was no process to signal yet.
        if let Some(stop_request) = stop_request {
            self.request_stop(task_index, stop_request, now);
        }
    }

    pub(crate) fn report_spawn_failure(&mut self, task_index: u32, failure: SpawnError) {
        let Some(task) = self.tasks.get_mut(task_index) else {
            return;
        };
        if task.stop_request.is_some() {
            return self.report_dequeued(task_index);
        }

        let fence = task.fence;
        let SpawnError { stage, errno } = failure;
        self.tasks.remove(task_index);
        let failed = Event::SpawnFailed {
            fence,
            stage,
            errno,
        };
        self.report_end(fence, failed);
    }

    /// When an exit that is reported now must be sent.
    pub(crate) fn flush_by(&self, now: u64) -> u64 {
        if self.spawners.is_saturated() {
            now + BUSY_FLUSH_US
        } else {
            now
        }
    }

    pub(crate) fn watch_pipes(&mut self, task_index: u32) {
        let Some(process) = self.tasks.process_mut(task_index) else {
            return;
        };

        if process.watched {
            return;
        }
        process.watched = true;
        let epoll = &self.polling.epoll;

        for (pipe, task_fd) in process.pipes.iter().zip([TaskFd::Stdout, TaskFd::Stderr]) {
            let Some(file) = pipe.file() else { continue };
            let token = token(task_index, task_fd);
            // Fails only without memory; then the pipe is read when its task ends.
            let _ = watch(epoll, file, token, EventFlags::IN | EventFlags::ET);
        }

        if let Some(resident) = &mut process.resident {
            let token = token(task_index, TaskFd::Socket);
            if watch(epoll, resident.socket(), token, EventFlags::IN).is_err() {
                // Nothing would wake the loop for the result of the task. So the process is told to
                // exit after the task, and the result is read then.
                resident.dismiss();
            }
        }
    }

    /// Updates the events for which epoll watches the socket of a resident process.
    pub(crate) fn watch_socket(&mut self, task_index: u32) {
        let Some(resident) = self.tasks.get_mut(task_index).and_then(Task::resident_mut) else {
            return;
        };
        let mut flags = EventFlags::empty();
        flags.set(EventFlags::IN, !resident.is_throttled);
        flags.set(EventFlags::OUT, resident.has_unsent());
        if resident.watched_events != flags {
            resident.watched_events = flags;
            let data = EventData::new_u64(token(task_index, TaskFd::Socket));
            // Unlike adding a registration, changing one needs no memory, so it does not fail.
            let _ = epoll::modify(&*self.polling.epoll, resident.socket(), data, flags);
        }
    }

    fn queue_pipe(&mut self, task_index: u32, stream: Stream) {
        let Some(task) = self.tasks.get_mut(task_index) else {
            return;
        };
        let fence = task.fence;
        let Some(process) = &mut task.process else {
            return;
        };
        let pipe = &mut process.pipes[stream as usize];
        if !pipe.queued {
            pipe.queued = true;
            self.polling.readable.push_back(ReadablePipe {
                task_index,
                fence,
                stream,
            });
        }
    }

    fn read_pipes(&mut self, now: u64) {
        // One turn for each pipe, so that a task that never stops writing cannot hold up the loop.
        for _ in 0..self.polling.readable.len() {
            if self.outgoing.is_full() {
                return;
            }
            let Some(pipe) = self.polling.readable.pop_front() else {
                return;
            };
            let (task_index, stream) = (pipe.task_index, pipe.stream);
            let task = self.tasks.get(task_index);
            if task.is_none_or(|task| task.fence != pipe.fence) {
                continue;
            }

            match self.read_pipe(task_index, stream, PIPE_READ_BYTES_MAX, now) {
                PipeState::More => self.polling.readable.push_back(pipe),
                PipeState::Empty => self.unqueue_pipe(task_index, stream),
                PipeState::Closed => self.clean_up(task_index, now),
            }
        }
    }

    pub(crate) fn unqueue_pipe(&mut self, task_index: u32, stream: Stream) {
        if let Some(process) = self.tasks.process_mut(task_index) {
            process.pipes[stream as usize].queued = false;
        }
    }

    pub(crate) fn read_pipe(
        &mut self,
        task_index: u32,
        stream: Stream,
        budget: usize,
        now: u64,
    ) -> PipeState {
        if self.is_in_shared_set(task_index) {
            return self.read_shared_pipe(task_index, stream, budget, now);
        }
        let flush_by = self.flush_by(now);
        let Some(task) = self.tasks.get_mut(task_index) else {
            return PipeState::Closed;
        };
        let Some(Process { pipes, output, .. }) = &mut task.process else {
            return PipeState::Closed;
        };

        let mut send = |event: &Event<'_>| self.outgoing.push_lazily(event, flush_by);
        pipes[stream as usize].read(budget, &mut self.polling.buffer, |bytes| {
            // What a resident process writes between its tasks belongs in no log.
            if !task.is_idle {
                output.push(stream, bytes, &mut send);
            }
        })
    }

    fn fire_timers(&mut self, now: u64) {
        if self.fork_servers.due().is_some_and(|at| at <= now) {
            self.refresh_fork_servers(now);
        }
        while let Some(task_index) = self.tasks.pop_expired(now) {
            let Some(task) = self.tasks.get_mut(task_index) else {
                continue;
            };
            if task.item.is_some() {
                self.on_item_timer(task_index, now);
                continue;
            }
            if task.on_timer(now) {
                self.stack_reader.request(task.fence, Purpose::Timeout);
            }
            self.tasks.update_timer(task_index);
            self.clean_up(task_index, now);
        }
    }

    fn sweep_orphans_if_due(&mut self, now: u64) {
        if now >= self.polling.next_orphan_sweep && !self.tasks.is_empty() {
            self.polling.next_orphan_sweep = now + ORPHAN_SWEEP_INTERVAL_US;
            self.sweep_orphans();
        }
    }
}
