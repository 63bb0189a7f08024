//! One task, from its request to the end of its last process.
//!
//! ```text
//! waiting ──► running ──► stopping (TERM, until its grace is over) ──► killed
//!    │           └────────────┴─────────────┬───────────────────────────┘
//!    └─► dequeued, spawn failed             ▼
//!                                     leader exited ──► removed
//! ```
//!
//! The main process of a task, its group leader, is not reaped until the streams are closed and no
//! other process of the task survives. As a zombie it keeps its pid, so a signal to its process
//! group cannot reach an unrelated process.
//!
//! The task of a resident process can also end while it is running. The entry then stays idle until
//! the next task takes over its process or the process ends.
//!
//! A process that runs many tasks at once has an idle entry all its life. Its tasks have entries
//! without a process; see `shared_processes`.

use std::os::fd::OwnedFd;
use std::sync::Arc;

use rustix::process::{Pid, Signal};

use crate::cgroup::Cgroup;
use crate::clock;
use crate::fork_server::Fork;
use crate::guard::Guard;
use crate::item::Item;
use crate::limit_enforcement::Meter;
use crate::limits::{LINGER_US, TIMEOUT_STACKS_WAIT_US};
use crate::live_usage::Gauge;
use crate::masks::Masks;
use crate::output::{Pipe, TaskOutput};
use crate::procfs::raw_pid;
use crate::protocol::{
    ExitCause, Exited, Limits, ListedTask, ProcessExit, ResidentKind, Spawn, Started, Wait,
};
use crate::resident_processes::Resident;
use crate::spawn::Spawned;
use crate::task_processes::Container;
use crate::time_limit::TimeLimit;

pub struct Task {
    pub(crate) fence: u64,
    output_max: u64,
    pub(crate) cpu_millis: u32,
    /// Set while the task waits for other tasks.
    pub(crate) wait: Option<Wait>,
    /// The CPUs that it has given up for that time. They are not in `cpu_millis`.
    pub(crate) released_millis: u32,
    pub(crate) time_limit_us: Option<u64>,
    pub(crate) grace_us: u64,
    pub(crate) exclusive: bool,
    pub(crate) limits: Limits,
    pub(crate) container: Option<Container>,
    /// The set of its resident process.
    pub(crate) process_set: Option<u64>,
    /// Whether its end was reported, and only its resident process is left.
    pub(crate) is_idle: bool,
    /// A request that arrived while a spawn thread was starting the task.
    pub(crate) stop_request: Option<StopRequest>,
    pub(crate) process: Option<Process>,
    /// Set instead of `process` while the task runs in a shared process.
    pub(crate) item: Option<Box<Item>>,
    /// The secrets in its output, until the process starts.
    pub(crate) masks: Option<Masks>,
    /// When the task's timer expires.
    pub(crate) timer: Option<u64>,
}

#[derive(Clone, Copy, Debug)]
pub enum StopRequest {
    Stop { grace_us: u64 },
    Shutdown { grace_us: u64 },
    Kill,
}

pub struct Process {
    pub(crate) pid: Pid,
    pub(crate) pidfd: OwnedFd,
    pub(crate) pipes: [Pipe; 2],
    pub(crate) output: TaskOutput,
    /// Whether epoll watches its pipes.
    pub(crate) watched: bool,
    pub(crate) guard: Option<Guard>,
    /// For a task that was forked.
    pub(crate) fork: Option<Fork>,
    pub(crate) resident: Option<Box<Resident>>,
    /// Held until all processes of the task have ended, or its resident process is idle.
    pub(crate) lock: Option<Arc<OwnedFd>>,
    cgroup: Option<Cgroup>,
    pub(crate) meter: Meter,
    pub(crate) gauge: Gauge,
    started_wall_us: i64,
    started_at: u64,
    /// `Natural` until the task is stopped or killed.
    cause: ExitCause,
    pub(crate) time_limit: TimeLimit,
    /// Set while the stacks of a task that has timed out are being read.
    delayed_term: Option<DelayedTerm>,
    /// End of the grace, once the task was asked to stop.
    kill_at: Option<u64>,
    leader_exit: Option<LeaderExit>,
}

#[derive(Clone, Copy)]
struct DelayedTerm {
    /// When to send it even without the stacks.
    at: u64,
    grace_us: u64,
}

/// State after the main process has ended.
#[derive(Clone, Copy, Debug)]
pub struct LeaderExit {
    pub(crate) at: u64,
    /// Whether survivors outside the process group were sent TERM.
    survivors_terminated: bool,
    /// When the survivors were killed.
    pub(crate) survivors_killed_at: Option<u64>,
}

impl Task {
    pub fn new(spawn: &Spawn<'_>, masks: Option<Masks>, process_set: Option<u64>) -> Self {
        Task {
            fence: spawn.fence,
            output_max: spawn.output_max,
            cpu_millis: spawn.cpu_millis,
            wait: None,
            released_millis: 0,
            time_limit_us: spawn.time_limit_us,
            grace_us: spawn.grace_us,
            exclusive: spawn.exclusive,
            limits: spawn.limits,
            container: None,
            process_set,
            is_idle: false,
            stop_request: None,
            process: None,
            item: None,
            masks,
            timer: None,
        }
    }

    pub fn start(&mut self, spawned: Spawned) -> &mut Process {
        let [stdout, stderr] = spawned.pipes;
        // The time limit of a short call includes its import, as in a process of its own.
        let resident = spawned.resident.as_ref();
        let is_loading = resident.is_some_and(|resident| resident.kind != ResidentKind::ShortCalls);
        self.process.insert(Process {
            pid: spawned.pid,
            pidfd: spawned.pidfd,
            pipes: [Pipe::new(stdout), Pipe::new(stderr)],
            output: TaskOutput::new(self.fence, self.output_max, self.masks.take()),
            watched: false,
            guard: spawned.guard,
            fork: spawned.fork,
            resident: spawned.resident,
            lock: spawned.lock,
            cgroup: spawned.cgroup,
            meter: Meter::default(),
            gauge: Gauge::starting_at(spawned.boot_us),
            started_wall_us: spawned.wall_us,
            started_at: spawned.boot_us,
            cause: ExitCause::Natural,
            time_limit: TimeLimit::start(self.time_limit_us, is_loading, spawned.boot_us),
            delayed_term: None,
            kill_at: None,
            leader_exit: None,
        })
    }

    /// A second entry for a task that has not started, so that this one can keep its process.
    pub fn split_off(&mut self) -> Task {
        Task {
            is_idle: false,
            stop_request: self.stop_request.take(),
            masks: self.masks.clone(),
            container: self.container.clone(),
            process: None,
            item: None,
            timer: None,
            ..*self
        }
    }

    /// Starts the task in a shared process.
    pub fn start_as_item(
        &mut self,
        started: Started,
        is_loading: bool,
        lock: Option<Arc<OwnedFd>>,
    ) {
        let output = TaskOutput::new(self.fence, self.output_max, self.masks.take());
        let time_limit = TimeLimit::start(self.time_limit_us, is_loading, started.boot_us);
        self.item = Some(Box::new(Item::new(started, output, time_limit, lock)));
    }

    /// How a new daemon learns of the task.
    pub fn listed(&self) -> ListedTask {
        let (started, cause) = match (&self.item, &self.process) {
            (Some(item), _) => (Some(item.started), item.cause),
            (None, Some(process)) => (Some(process.started(self.fence)), process.cause),
            (None, None) => (None, ExitCause::Natural),
        };
        ListedTask {
            fence: self.fence,
            started,
            cause,
        }
    }

    /// Starts the task in the process of an idle one. It keeps its masks, since it may yet need
    /// another process.
    pub fn take_over(&mut self, idle: Task, now: u64) {
        self.process = idle.process.map(|process| Process {
            output: TaskOutput::new(self.fence, self.output_max, self.masks.clone()),
            started_wall_us: clock::wall_us(),
            started_at: now,
            time_limit: process.time_limit.next(self.time_limit_us, now),
            ..process
        });
    }

    pub fn resident(&self) -> Option<&Resident> {
        self.process.as_ref()?.resident.as_deref()
    }

    pub fn resident_mut(&mut self) -> Option<&mut Resident> {
        self.process.as_mut()?.resident.as_deref_mut()
    }

    /// Whether its resident process is alive, and was not told to exit.
    pub fn is_available(&self) -> bool {
        self.process
            .as_ref()
            .is_some_and(|process| process.leader_exit.is_none())
            && self
                .resident()
                .is_some_and(|resident| !resident.is_dismissed())
    }

    /// Tells an idle process to exit, and kills it at `kill_at`. False if it is exiting already.
    pub fn dismiss(&mut self, kill_at: u64) -> bool {
        if !self.is_available() {
            return false;
        }
        if let Some(resident) = self.resident_mut() {
            resident.dismiss();
        }
        if let Some(process) = &mut self.process {
            process.kill_at = Some(kill_at);
        }
        true
    }

    /// The fence in the environment of its processes. A resident process keeps that of its first
    /// task.
    pub fn marked_fence(&self) -> u64 {
        self.resident().map_or(self.fence, |resident| resident.mark)
    }

    /// Handles the expired timer: the time limit, or the end of the grace. Returns true if the task
    /// has just timed out. The caller must then request its stacks, for which TERM waits.
    pub fn on_timer(&mut self, now: u64) -> bool {
        let Some(process) = &mut self.process else {
            return false;
        };
        if process.leader_exit.is_some() {
            return false;
        }

        if process.kill_at.is_some_and(|at| at <= now) {
            process.kill_at = None;
            process.signal(Signal::KILL);
        } else if process.delayed_term.is_some_and(|term| term.at <= now) {
            process.terminate_timed_out(now);
        } else if !self.is_idle
            && let Some(cause) = process.time_limit.take_expired(now)
            && process.cause == ExitCause::Natural
        {
            process.cause = cause;
            process.delayed_term = Some(DelayedTerm {
                at: now + TIMEOUT_STACKS_WAIT_US,
                grace_us: self.grace_us,
            });
            return true;
        }
        false
    }

    /// When the timer must expire. None once the main process has ended, since `cleanup` then sets
    /// the timer itself.
    pub fn due(&self) -> Option<u64> {
        if let Some(item) = &self.item {
            return item.due();
        }
        let process = self.process.as_ref()?;
        if process.leader_exit.is_some() {
            None
        } else if self.is_idle {
            process.kill_at
        } else {
            let term_at = process.delayed_term.map(|term| term.at);
            let signal_at = term_at.into_iter().chain(process.kill_at).min();
            signal_at.or(process.time_limit.expires_at())
        }
    }
}

impl Process {
    /// Sends TERM now, and KILL at `kill_at`. The first cause and the earliest KILL count.
    pub fn stop(&mut self, cause: ExitCause, kill_at: u64) {
        if self.leader_exit.is_some() {
            return;
        }
        if self.cause == ExitCause::Natural || self.delayed_term.take().is_some() {
            self.blame(cause);
            self.signal(Signal::TERM);
            // A process stopped by SIGSTOP handles TERM only after it continues.
            self.signal(Signal::CONT);
        }
        if self.cause != ExitCause::Killed {
            self.kill_at = Some(self.kill_at.map_or(kill_at, |at| at.min(kill_at)));
        }
    }

    /// Stops a task that has timed out, unless that has happened already.
    pub fn terminate_timed_out(&mut self, now: u64) {
        if let Some(term) = self.delayed_term {
            self.stop(self.cause, now.saturating_add(term.grace_us));
        }
    }

    /// Moves the end of the grace. Returns false unless the task was stopped or has timed out, and
    /// its main process still has time left.
    pub fn move_kill(&mut self, kill_at: u64) -> bool {
        let is_movable = matches!(self.cause, ExitCause::Stopped | ExitCause::TimeLimit)
            && self.leader_exit.is_none()
            && self.kill_at.is_some();
        if is_movable {
            self.kill_at = Some(kill_at);
        }
        is_movable
    }

    pub fn kill(&mut self) {
        if self.leader_exit.is_none() {
            self.cause = ExitCause::Killed;
            self.kill_at = None;
        }
        self.signal(Signal::KILL);
    }

    /// Kills a task that has exceeded a limit.
    pub fn kill_above_limit(&mut self, cause: ExitCause) {
        self.blame(cause);
        self.signal(Signal::KILL);
    }

    /// Records why the task ends, unless a cause is recorded already.
    pub fn blame(&mut self, cause: ExitCause) {
        if self.cause == ExitCause::Natural {
            self.cause = cause;
        }
    }

    /// If an earlier task may have caused this exit, lets the current one run again without using
    /// up an attempt, as after an eviction. Returns a line for its log.
    pub fn excuse_crash(&mut self, exit: ProcessExit) -> Option<String> {
        let resident = self.resident.as_ref()?;
        if self.cause != ExitCause::Natural || !resident.has_crashed_after_sharing(exit) {
            return None;
        }
        self.cause = ExitCause::Stopped;
        let reason = describe_crash(exit);
        Some(format!(
            "dagmar: this call will run again alone: {reason}\n"
        ))
    }

    pub fn cgroup_breach(&self) -> Option<ExitCause> {
        self.cgroup.as_ref()?.breach()
    }

    pub fn cgroup_members(&self) -> Vec<u32> {
        self.cgroup
            .as_ref()
            .map(Cgroup::members)
            .unwrap_or_default()
    }

    /// Signals the whole process group. The main process is reaped after the last signal, so its
    /// pid cannot have been reused.
    pub fn signal(&self, signal: Signal) {
        // Fails if the group is gone or runs as another user (setuid); nothing more can be done
        // then.
        let _ = rustix::process::kill_process_group(self.pid, signal);
    }

    pub fn record_leader_exit(&mut self, now: u64) {
        self.terminate_timed_out(now);
        if self.leader_exit.is_none() {
            self.leader_exit = Some(LeaderExit {
                at: now,
                survivors_terminated: false,
                survivors_killed_at: None,
            });
        }
    }

    pub fn leader_exit(&self) -> Option<LeaderExit> {
        self.leader_exit
    }

    /// Returns whether the caller must now send TERM to the survivors outside the process group.
    /// They get it once, and only if the group got it too.
    pub fn mark_survivors_terminated(&mut self) -> bool {
        let Some(leader_exit) = &mut self.leader_exit else {
            return false;
        };
        let is_first_call = !leader_exit.survivors_terminated;
        leader_exit.survivors_terminated = true;
        is_first_call && self.is_stopping()
    }

    /// Kills the rest of the process group, and remembers when it first did.
    pub fn kill_survivors(&mut self, now: u64) {
        self.signal(Signal::KILL);
        if let Some(leader_exit) = &mut self.leader_exit {
            leader_exit.survivors_killed_at.get_or_insert(now);
        }
    }

    /// Until when the rest of the group may run after the main process: the end of the grace if the
    /// task was asked to stop, else a moment.
    pub fn survivor_deadline(&self, leader_exit: &LeaderExit) -> u64 {
        if self.is_stopping() {
            // `on_timer` clears `kill_at` when the grace is over, and then no time is left.
            self.kill_at.unwrap_or(leader_exit.at)
        } else {
            leader_exit.at.saturating_add(LINGER_US)
        }
    }

    /// Whether the task was sent TERM and given a grace period, as opposed to being killed at once.
    pub fn is_stopping(&self) -> bool {
        matches!(
            self.cause,
            ExitCause::Stopped
                | ExitCause::TimeLimit
                | ExitCause::LoadTimeLimit
                | ExitCause::Shutdown
                | ExitCause::Deadline
        )
    }

    pub fn streams_closed(&self) -> bool {
        self.pipes.iter().all(Pipe::is_closed)
    }

    pub fn cause(&self) -> ExitCause {
        self.cause
    }

    /// The pid of the main process, which is also the id of its process group.
    pub fn leader(&self) -> u32 {
        raw_pid(self.pid)
    }

    pub fn guard_pid(&self) -> Option<u32> {
        self.guard.as_ref().map(Guard::pid)
    }

    pub fn started(&self, fence: u64) -> Started {
        Started {
            fence,
            pid: self.leader(),
            wall_us: self.started_wall_us,
            boot_us: self.started_at,
        }
    }

    pub fn exited(&mut self, fence: u64, exit: ProcessExit, at_us: u64) -> Exited {
        let duration_us = at_us.saturating_sub(self.started_at);
        let omitted = self.output.omitted();
        let usage = self.meter.end_task();
        Exited {
            fence,
            exit,
            cause: self.cause,
            duration_us,
            omitted,
            usage,
        }
    }
}

pub fn describe_crash(exit: ProcessExit) -> String {
    match exit {
        ProcessExit::Code(code) => format!("its shared process exited with code {code}"),
        ProcessExit::Signal(signal) => format!("its shared process was ended by signal {signal}"),
    }
}
