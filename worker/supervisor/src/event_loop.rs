//! The supervisor's main loop: requests, events, processes, pipes and timers.

use std::collections::{BTreeMap, VecDeque};
use std::io::{self, Write as _};
use std::os::fd::OwnedFd;
use std::sync::Arc;

use rustix::event::epoll::{self, EventData, EventFlags};
use rustix::event::{EventfdFlags, Timespec};
use rustix::io::Errno;

use crate::clock;
use crate::control::TaskEnd;
use crate::environment::Environments;
use crate::fences::Started as StartedFences;
use crate::fork_servers::ForkKey;
use crate::limits::{
    BUSY_FLUSH_US, LAZY_FLUSH_US, ORPHANS_EVERY_US, TURN_BYTES_MAX, TURN_EVERY_US,
};
use crate::locks::Lock;
use crate::masks::Masks;
use crate::outgoing::Outgoing;
use crate::output::ReadResult;
use crate::procfs::Orphans;
use crate::protocol::{Event, Frames, OnClose, Stream};
use crate::shutdown;
use crate::spawn::{NotStarted, Spawned};
use crate::spawners::{Finished, Outcome, Spawners};
use crate::task::Process;
use crate::task_table::TaskTable;

/// Epoll tokens of files that belong to no task.
const CONTROL: u64 = u64::MAX;
const WAKER: u64 = u64::MAX - 1;
const LISTENER: u64 = u64::MAX - 2;
pub const FORK_SERVER: u64 = u64::MAX - 3;

const CONTROL_READS: EventFlags = EventFlags::IN.union(EventFlags::RDHUP).union(EventFlags::ET);

/// The epoll token of a task's file: its slot and which file it is.
pub fn token(slot: u32, task_fd: TaskFd) -> u64 {
    u64::from(slot) << 2 | task_fd as u64
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TaskFd {
    Process = 0,
    Stdout = 1,
    Stderr = 2,
}

/// The state of a supervisor.
pub struct Supervisor {
    /// None while no daemon is connected.
    pub(crate) control: Option<OwnedFd>,
    /// Whether the daemon knows what runs: it started this supervisor, or asked for the list.
    pub(crate) is_listed: bool,
    /// The socket to which later daemons connect.
    pub(crate) listener: Option<OwnedFd>,
    /// The file for events that a dead daemon did not read.
    unread: Option<OwnedFd>,
    pub(crate) on_close: OnClose,
    /// When everything is killed unless another daemon has connected.
    pub(crate) gives_up_at: Option<u64>,
    /// Ends of tasks that no daemon has acknowledged, by fence.
    pub(crate) unacknowledged: BTreeMap<u64, TaskEnd>,
    pub(crate) frames: Frames,
    /// Whether the hello of this connection was read.
    pub(crate) greeted: bool,
    /// Whether a shutdown was requested; no task starts any more.
    pub(crate) closing: bool,
    pub(crate) environments: Environments,
    pub(crate) started: StartedFences,
    /// Locks of tasks that are about to be spawned, by fence.
    pub(crate) locks: BTreeMap<u64, Lock>,
    /// Secrets of tasks that are about to be spawned, by fence.
    pub(crate) masks: BTreeMap<u64, Masks>,
    /// Kinds of tasks that are about to be spawned and can be forks, by fence.
    pub(crate) kinds: BTreeMap<u64, ForkKey>,
    pub(crate) tasks: TaskTable,
    pub(crate) spawners: Spawners,
    pub(crate) outgoing: Outgoing,
    pub(crate) orphans: Orphans,
    polling: Polling,
}

/// State of the event loop.
struct Polling {
    epoll: Arc<OwnedFd>,
    waker: Arc<OwnedFd>,
    finished: Vec<Finished>,
    /// Pipes with data to read.
    readable: VecDeque<(u32, u64, Stream)>,
    buffer: Vec<u8>,
    orphans_at: u64,
    control_ready: bool,
    /// Whether epoll is watching for the control socket to become writable.
    awaits_writable: bool,
}

/// Why the loop ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    /// The daemon is gone, or does not speak this protocol.
    Closed,
    /// A shutdown was requested, and every task has ended.
    Shutdown,
}

impl Supervisor {
    pub fn new(
        control: OwnedFd,
        listener: Option<OwnedFd>,
        unread: Option<OwnedFd>,
    ) -> io::Result<Self> {
        let epoll = Arc::new(epoll::create(epoll::CreateFlags::CLOEXEC)?);
        let waker = rustix::event::eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        let waker = Arc::new(waker);
        rustix::io::ioctl_fionbio(&control, true)?;
        epoll::add(&*epoll, &control, EventData::new_u64(CONTROL), CONTROL_READS)?;
        epoll::add(&*epoll, &*waker, EventData::new_u64(WAKER), EventFlags::IN | EventFlags::ET)?;
        if let Some(listener) = &listener {
            rustix::io::ioctl_fionbio(listener, true)?;
            epoll::add(&*epoll, listener, EventData::new_u64(LISTENER), EventFlags::IN)?;
        }
        Ok(Supervisor {
            control: Some(control),
            is_listed: true,
            listener,
            unread,
            on_close: OnClose::Kill,
            gives_up_at: None,
            unacknowledged: BTreeMap::new(),
            frames: Frames::default(),
            greeted: false,
            closing: false,
            environments: Environments::default(),
            started: StartedFences::default(),
            locks: BTreeMap::new(),
            masks: BTreeMap::new(),
            kinds: BTreeMap::new(),
            tasks: TaskTable::default(),
            spawners: Spawners::start(epoll.clone(), waker.clone())?,
            outgoing: Outgoing::default(),
            orphans: Orphans::of_this_process(),
            polling: Polling {
                epoll,
                waker,
                finished: Vec::new(),
                readable: VecDeque::new(),
                buffer: Vec::new(),
                orphans_at: 0,
                control_ready: true,
                awaits_writable: false,
            },
        })
    }

    /// Runs until the daemon is gone, then kills every process that was started.
    pub fn run(mut self) -> Ending {
        let ending = self.turn_until_closed();
        // A job that starts from now on would run again, since the file lacks its end.
        shutdown::cancel_queued(&mut self);
        if ending == Ending::Closed {
            self.leave_unread();
        }
        shutdown::kill_everything(&mut self);
        ending
    }

    /// Writes the events that the daemon may not have read to a file for the next one. Tasks are
    /// killed afterwards, so every exit in the file is a task's own.
    fn leave_unread(&mut self) {
        let Some(file) = self.unread.take() else { return };
        self.collect_spawned(clock::boot_us());
        let mut file = std::fs::File::from(file);
        for batch in self.outgoing.unread() {
            // Without this file, the last tasks run again.
            if file.write_all(batch.bytes()).is_err() {
                return;
            }
        }
    }

    fn turn_until_closed(&mut self) -> Ending {
        let mut events = Vec::with_capacity(256);
        loop {
            let timeout = self.timeout(clock::boot_us());
            match epoll::wait(
                &*self.polling.epoll,
                rustix::buffer::spare_capacity(&mut events),
                timeout.as_ref(),
            ) {
                Ok(_) | Err(Errno::INTR) => {}
                Err(_) => return Ending::Closed,
            }
            let now = clock::boot_us();
            self.collect_spawned(now);
            for event in events.drain(..) {
                self.handle_event(event, now);
            }
            self.read_pipes(now);
            self.fire_timers(now);
            // After all events, so that none of them meets a slot that was reused.
            if self.polling.control_ready {
                self.polling.control_ready = false;
                if self.read_requests(now).is_err() && !self.lose_control(now) {
                    return Ending::Closed;
                }
            }
            self.stop_overdue(now);
            self.look_for_orphans(now);
            if self.flush(now).is_err() && !self.lose_control(now) {
                return Ending::Closed;
            }
            if self.gives_up_at.is_some_and(|at| now >= at || self.has_nothing_left()) {
                return Ending::Closed;
            }
            if self.closing && self.tasks.is_empty() && self.outgoing.is_empty() {
                return Ending::Shutdown;
            }
        }
    }

    /// Sends what is due. Epoll watches for writability only while the socket is full; otherwise
    /// every read by the daemon would wake this loop.
    pub(crate) fn flush(&mut self, now: u64) -> Result<(), Errno> {
        let Some(control) = &self.control else { return Ok(()) };
        self.outgoing.flush(now, control)?;
        let blocked = self.outgoing.is_blocked();
        if std::mem::replace(&mut self.polling.awaits_writable, blocked) == blocked {
            return Ok(());
        }
        let flags = if blocked { CONTROL_READS | EventFlags::OUT } else { CONTROL_READS };
        let data = EventData::new_u64(CONTROL);
        epoll::modify(&*self.polling.epoll, control, data, flags)
    }

    fn timeout(&self, now: u64) -> Option<Timespec> {
        let polling = &self.polling;
        let finished = self.spawners.is_busy().then_some(now + BUSY_FLUSH_US);
        let orphans = (!self.tasks.is_empty()).then_some(polling.orphans_at);
        let readable = (!polling.readable.is_empty() && !self.outgoing.is_full()).then_some(now);
        let exclusive = self.tasks.has_exclusive().then(|| self.spawners.deadline()).flatten();
        let deadline = exclusive.filter(|at| *at > now);
        let next = [finished, orphans, readable, self.tasks.next_alarm(), self.outgoing.due()];
        let next = next.into_iter().chain([deadline, self.gives_up_at]);
        let wait = next.flatten().min()?.saturating_sub(now).min(TURN_EVERY_US);
        Some(Timespec {
            tv_sec: (wait / 1_000_000) as i64,
            tv_nsec: (wait % 1_000_000 * 1_000) as i64,
        })
    }

    fn handle_event(&mut self, event: epoll::Event, now: u64) {
        // The struct is packed, so its fields are copied before use.
        let (data, flags) = (event.data, event.flags);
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
            FORK_SERVER => {
                for why in self.spawners.fork_servers().forget_ended() {
                    self.outgoing.push(&Event::StartsCold { why: &why });
                }
            }
            token => {
                let slot = (token >> 2) as u32;
                match token & 3 {
                    0 => self.leader_ended(slot, now),
                    1 => self.queue_pipe(slot, Stream::Stdout),
                    _ => self.queue_pipe(slot, Stream::Stderr),
                }
            }
        }
    }

    /// Watches a new control socket; false if epoll refuses.
    pub(crate) fn watch_control(&mut self, control: &OwnedFd) -> bool {
        let data = EventData::new_u64(CONTROL);
        if epoll::add(&*self.polling.epoll, control, data, CONTROL_READS).is_err() {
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
        self.spawners.finished(&mut finished);
        for Finished { slot, outcome } in finished.drain(..) {
            match outcome {
                Outcome::Running(spawned) => self.track(slot, spawned, now),
                Outcome::Exited { spawned, exit, at_us } => {
                    self.report_start(slot, spawned, now);
                    self.finish(slot, exit, at_us, now);
                }
                Outcome::NotStarted(failure) => self.not_started(slot, failure),
                Outcome::TooLate => self.never_began(slot),
            }
        }
        self.polling.finished = finished;
    }

    fn report_start(&mut self, slot: u32, mut spawned: Spawned, now: u64) {
        let Some(task) = self.tasks.get(slot) else { return };
        let (fence, early) = (task.fence, std::mem::take(&mut spawned.early));
        let process = task.begin(spawned);
        let event = Event::Started(process.started(fence));
        let by = now + LAZY_FLUSH_US;
        self.outgoing.push_lazily(&event, by);
        for (stream, bytes) in [Stream::Stdout, Stream::Stderr].into_iter().zip(&early) {
            if !bytes.is_empty() {
                let send = |event: &Event<'_>| self.outgoing.push_lazily(event, by);
                process.output.take(stream, bytes, send);
            }
        }
    }

    fn track(&mut self, slot: u32, spawned: Spawned, now: u64) {
        self.report_start(slot, spawned, now);
        let Some(task) = self.tasks.get(slot) else { return };
        let (due, stop_request) = (task.due(), task.stop_request.take());
        self.tasks.set_alarm(slot, due);
        self.watch(slot);
        if let Some(stop_request) = stop_request {
            self.request_stop(slot, stop_request, now);
        }
    }

    pub(crate) fn not_started(&mut self, slot: u32, failure: NotStarted) {
        let Some(task) = self.tasks.get(slot) else { return };
        if task.stop_request.is_some() {
            return self.never_began(slot);
        }
        let (fence, NotStarted { step, errno }) = (task.fence, failure);
        self.tasks.remove(slot);
        self.report_end(TaskEnd::NotStarted { fence, step, errno });
    }

    /// When an exit that is reported now must be sent.
    pub(crate) fn flush_by(&self, now: u64) -> u64 {
        if self.spawners.is_saturated() { now + BUSY_FLUSH_US } else { now }
    }

    pub(crate) fn watch(&mut self, slot: u32) {
        let Some(process) = self.tasks.get(slot).and_then(|task| task.process.as_mut()) else {
            return;
        };
        if std::mem::replace(&mut process.watched, true) {
            return;
        }
        for (pipe, task_fd) in process.pipes.iter().zip([TaskFd::Stdout, TaskFd::Stderr]) {
            let Some(file) = pipe.file() else { continue };
            let data = EventData::new_u64(token(slot, task_fd));
            // Fails only without memory; then the pipe is read when its task ends.
            let _ = epoll::add(&*self.polling.epoll, file, data, EventFlags::IN | EventFlags::ET);
        }
    }

    fn queue_pipe(&mut self, slot: u32, stream: Stream) {
        let Some(task) = self.tasks.get(slot) else { return };
        let fence = task.fence;
        let Some(process) = &mut task.process else { return };
        let pipe = &mut process.pipes[stream as usize];
        if !std::mem::replace(&mut pipe.queued, true) {
            self.polling.readable.push_back((slot, fence, stream));
        }
    }

    fn read_pipes(&mut self, now: u64) {
        for _ in 0..self.polling.readable.len() {
            if self.outgoing.is_full() {
                return;
            }
            let Some((slot, fence, stream)) = self.polling.readable.pop_front() else { return };
            if self.tasks.get(slot).is_none_or(|task| task.fence != fence) {
                continue;
            }
            match self.read_pipe(slot, stream, TURN_BYTES_MAX, now) {
                ReadResult::More => self.polling.readable.push_back((slot, fence, stream)),
                ReadResult::Empty => self.unqueue(slot, stream),
                ReadResult::Closed => self.clean_up(slot, now),
            }
        }
    }

    fn unqueue(&mut self, slot: u32, stream: Stream) {
        if let Some(process) = self.tasks.get(slot).and_then(|task| task.process.as_mut()) {
            process.pipes[stream as usize].queued = false;
        }
    }

    pub(crate) fn read_pipe(
        &mut self,
        slot: u32,
        stream: Stream,
        budget: usize,
        now: u64,
    ) -> ReadResult {
        let by = self.flush_by(now);
        let Some(task) = self.tasks.get(slot) else { return ReadResult::Closed };
        let Some(Process { pipes, output, .. }) = &mut task.process else {
            return ReadResult::Closed;
        };
        let mut send = |event: &Event<'_>| self.outgoing.push_lazily(event, by);
        pipes[stream as usize].read(budget, &mut self.polling.buffer, |bytes| {
            output.take(stream, bytes, &mut send);
        })
    }

    fn fire_timers(&mut self, now: u64) {
        while let Some(slot) = self.tasks.take_due(now) {
            let Some(task) = self.tasks.get(slot) else { continue };
            task.on_timer(now);
            let due = task.due();
            self.tasks.set_alarm(slot, due);
            self.clean_up(slot, now);
        }
    }

    fn look_for_orphans(&mut self, now: u64) {
        if now >= self.polling.orphans_at && !self.tasks.is_empty() {
            self.polling.orphans_at = now + ORPHANS_EVERY_US;
            self.sweep_orphans();
        }
    }
}
