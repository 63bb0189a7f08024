//! Resident processes: each runs one task after another.
//!
//! The daemon assigns a task to a set of interchangeable processes. When its CPUs are free, the
//! task goes to an idle process of that set. If there is none it starts like any other, and its
//! process joins the set. A process keeps its pipes and its entry in the task table for life, so
//! the tasks move to that entry.
//!
//! File 3 of the process is a socket:
//!
//! - The process sends [`LOADED`] once, and then one of the other messages for each task. Each
//!   message is one byte for its kind, one for the exit code, and the usage of the process so far.
//! - The supervisor sends each task after the first as a length and a list of strings: the number
//!   of arguments, the arguments (none if they are the same again), and the changes to the
//!   environment. It ends the stream to make the process exit.
//!
//! `sdk/python/src/dagmar/runtime/resident.py` is the other side.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::event::epoll::EventFlags;
use rustix::io::Errno;
use rustix::net::{RecvFlags, SendFlags, Shutdown};

use crate::environment::{Environment, RESIDENT_VARIABLE};
use crate::event_loop::Supervisor;
use crate::fork_server::socket_pair;
use crate::limits::{DRAIN_BYTES_MAX, LAZY_FLUSH_US, RESIDENT_EXIT_GRACE_US};
use crate::packed::{PackedStrings, PackedView};
use crate::protocol::{Event, ExitCause, ProcessExit, ResidentKind, Stream, Usage};
use crate::spawn::Job;
use crate::task::Task;

/// The task has ended. The second byte is its exit code.
const FINISHED: u8 = 0;
/// The import and the constructor have succeeded, and the task's own time starts.
const LOADED: u8 = 1;
/// The task ends with the process, which is about to exit.
const EXITING: u8 = 2;
/// The process is about to exit without having started the task.
const DECLINED: u8 = 3;
const MESSAGE_BYTES: usize = 2 + 2 * size_of::<u64>();

/// What a process has sent since the last read.
#[derive(Debug, Default, PartialEq, Eq)]
struct Messages {
    has_loaded: bool,
    exit_code: Option<u8>,
    announced_exit: Option<AnnouncedExit>,
    usage: Usage,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AnnouncedExit {
    BeforeTask,
    WithTask,
}

impl Messages {
    /// One read is enough: a task causes at most two messages, and the next task is sent only after
    /// they were read.
    fn receive(socket: BorrowedFd<'_>) -> Self {
        let mut bytes = [0; 2 * MESSAGE_BYTES];
        let mut messages = Messages::default();
        let received = rustix::net::recv(socket, &mut bytes, RecvFlags::DONTWAIT);
        let length = received.map_or(0, |(length, _)| length);
        for message in bytes[..length].chunks(MESSAGE_BYTES) {
            let [kind, code, usage @ ..] = message else {
                continue;
            };
            let Some(usage) = Usage::from_ne_bytes(usage) else {
                continue;
            };
            messages.usage = usage;
            match *kind {
                FINISHED => messages.exit_code = Some(*code),
                LOADED => messages.has_loaded = true,
                EXITING => messages.announced_exit = Some(AnnouncedExit::WithTask),
                DECLINED => messages.announced_exit = Some(AnnouncedExit::BeforeTask),
                _ => {}
            }
        }
        messages
    }
}

/// A task for a resident process.
#[derive(Clone, Copy, Debug)]
pub struct ResidentJob {
    pub(crate) process_set: u64,
    pub(crate) fence: u64,
    pub(crate) kind: ResidentKind,
}

impl ResidentJob {
    /// The variables of a new process: those of its first task, and its mark.
    pub fn marked(self, environment: &Environment) -> Environment {
        environment.with_variable(RESIDENT_VARIABLE, self.fence.to_string().as_bytes())
    }
}

/// The connection to a resident process.
pub struct Resident {
    /// The value of [`RESIDENT_VARIABLE`] in the process and in all that it starts.
    pub(crate) mark: u64,
    pub(crate) kind: ResidentKind,
    socket: OwnedFd,
    /// A copy of the process's end of the socket. It shows whether a dead process left its task
    /// unread.
    peer: OwnedFd,
    /// The rest of a task that did not fit into the socket.
    unsent: Vec<u8>,
    /// The events for which epoll watches the socket.
    pub(crate) watched_events: EventFlags,
    /// Whether its messages stay unread, because they carry output for which there is no room.
    pub(crate) is_throttled: bool,
    is_dismissed: bool,
    announced_exit: Option<AnnouncedExit>,
    /// The job of the current task, unless the process was started for it.
    later_job: Option<Job>,
    /// What the latest task was given.
    environment: Environment,
    argv: PackedStrings,
}

impl Resident {
    /// The connection to the process that `job` is about to start.
    pub fn new(job: &Job, ResidentJob { fence, kind, .. }: ResidentJob) -> Result<Self, Errno> {
        let (socket, peer) = socket_pair()?;
        Ok(Resident {
            mark: fence,
            kind,
            socket,
            peer,
            unsent: Vec::new(),
            watched_events: EventFlags::IN,
            is_throttled: false,
            is_dismissed: false,
            announced_exit: None,
            later_job: None,
            environment: job.full_environment().after_launchers(),
            argv: job.argv.clone(),
        })
    }

    pub fn socket(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }

    pub fn peer(&self) -> BorrowedFd<'_> {
        self.peer.as_fd()
    }

    pub fn has_unsent(&self) -> bool {
        !self.unsent.is_empty()
    }

    /// Whether the process has not read all of its latest task, and so cannot have run it.
    pub fn has_unread(&self) -> bool {
        self.has_unsent() || rustix::io::ioctl_fionread(&self.peer).is_ok_and(|bytes| bytes > 0)
    }

    /// After the exit of the process: the job that it was given, but has not started.
    pub fn take_unstarted_job(&mut self) -> Option<Job> {
        if self.has_unread() || self.announced_exit == Some(AnnouncedExit::BeforeTask) {
            self.later_job.take()
        } else {
            None
        }
    }

    /// Whether an earlier task may be to blame for this exit, although no option has let it stay.
    pub fn has_crashed_after_sharing(&self, exit: ProcessExit) -> bool {
        let is_crash = exit != ProcessExit::Code(0) && self.announced_exit.is_none();
        is_crash && self.kind == ResidentKind::ShortCalls && self.later_job.is_some()
    }

    pub fn is_dismissed(&self) -> bool {
        self.is_dismissed
    }

    /// Tells the process that no task will follow.
    pub fn dismiss(&mut self) {
        self.is_dismissed = true;
        // If this fails, the process is killed at the end of its grace.
        let _ = rustix::net::shutdown(&self.socket, Shutdown::Write);
    }

    pub fn enqueue(&mut self, job: &Job) {
        let argv = if job.argv == self.argv {
            PackedView::default()
        } else {
            job.argv.view()
        };

        let environment = job.full_environment().after_launchers();
        let changes = self.environment.changes_to(&environment);

        let count = format!("{}\0", argv.iter().count());
        self.enqueue_message(&[count.as_bytes(), argv.bytes(), changes.view().bytes()]);

        self.environment = environment;
        self.argv.clone_from(&job.argv);
    }

    pub fn enqueue_message(&mut self, parts: &[&[u8]]) {
        let length: usize = parts.iter().map(|part| part.len()).sum();
        self.unsent.extend((length as u32).to_ne_bytes());
        for part in parts {
            self.unsent.extend_from_slice(part);
        }
    }

    /// Sends as much as the socket takes.
    fn send(&mut self) {
        let flags = SendFlags::DONTWAIT | SendFlags::NOSIGNAL;
        while self.has_unsent() {
            match rustix::net::send(&self.socket, &self.unsent, flags) {
                Ok(sent) => drop(self.unsent.drain(..sent)),
                Err(Errno::INTR) => {}
                Err(_) => return,
            }
        }
    }
}

impl Supervisor {
    /// Starts the resident tasks whose CPUs are free. This is done here, and not by a spawn thread,
    /// so that the end of one task and the start of the next cost one wakeup.
    pub(crate) fn start_resident_tasks(&mut self, now: u64) {
        while let Some((job, resident)) = self.spawners.pop_resident() {
            if resident.kind == ResidentKind::Concurrent {
                self.start_item(job, resident, now);
                continue;
            }
            let Some(task_index) =
                self.tasks
                    .start_in_idle_process(job.task_index, resident.process_set, now)
            else {
                self.spawners.start_process(job);
                continue;
            };
            if let Some(process) = self.tasks.process_mut(task_index) {
                process.lock.clone_from(&job.lock);
                let started = Event::Started(process.started(resident.fence));
                self.outgoing.push_lazily(&started, now + LAZY_FLUSH_US);
                if let Some(resident) = &mut process.resident {
                    resident.enqueue(&job);
                    resident.later_job = Some(job);
                }
            }
            self.tasks.update_timer(task_index);
            self.send_to_resident(task_index);
        }
    }

    /// Starts a new process for a task whose previous one has exited without starting it.
    pub(crate) fn restart_task(&mut self, mut task: Task, mut job: Job) {
        task.cpu_millis = job.cpu_millis;
        self.spawners.take_back(job.cpu_millis);
        job.task_index = self.tasks.insert(task);
        self.spawners.start_process(job);
    }

    pub(crate) fn send_to_resident(&mut self, task_index: u32) {
        if let Some(resident) = self.tasks.get_mut(task_index).and_then(Task::resident_mut) {
            resident.send();
            self.watch_socket(task_index);
        }
    }

    /// Starts the time of a task whose process has loaded, and ends a task that has finished.
    pub(crate) fn receive_from_resident(&mut self, task_index: u32, now: u64) {
        if self.is_in_shared_set(task_index) {
            return self.receive_from_shared(task_index, now);
        }
        let Some(task) = self.tasks.get_mut(task_index) else {
            return;
        };
        let Some(process) = &mut task.process else {
            return;
        };
        let Some(resident) = &mut process.resident else {
            return;
        };

        let Messages {
            has_loaded,
            exit_code,
            announced_exit,
            usage,
        } = Messages::receive(resident.socket());
        resident.announced_exit = resident.announced_exit.or(announced_exit);
        process.meter.observe(usage);
        if has_loaded {
            process.time_limit.end_loading(now);
        }

        if let Some(code) = exit_code
            && !task.is_idle
        {
            self.on_resident_task_finished(task_index, code, now);
        } else if has_loaded && let Some(due) = task.due() {
            self.tasks.set_timer(task_index, Some(due));
        }
    }

    /// Keeps the process for another task. Otherwise the task is reported when the process exits.
    fn on_resident_task_finished(&mut self, task_index: u32, code: u8, now: u64) {
        // The process sees only its children, and not the daemons that these have started.
        let resident = self.tasks.get(task_index).and_then(Task::resident);
        let is_short_call =
            resident.is_some_and(|resident| resident.kind == ResidentKind::ShortCalls);
        let must_kill_survivors = is_short_call && !self.survivors(task_index).is_empty();

        let Some(process) = self.process(task_index) else {
            return;
        };
        // The cgroup outlives the task, so a breach that is not handled now would fail the next one.
        if let Some(cause) = process.cgroup_breach() {
            process.kill_above_limit(cause);
        }
        // A signal has gone to the whole process group, including any helper processes.
        let was_signalled = process.cause() != ExitCause::Natural;
        if was_signalled || must_kill_survivors {
            if let Some(resident) = &mut process.resident {
                resident.announced_exit = Some(AnnouncedExit::WithTask);
                resident.dismiss();
            }
            return;
        }
        self.report_and_make_idle(task_index, code, now);
    }

    fn report_and_make_idle(&mut self, task_index: u32, code: u8, now: u64) {
        // All that the task wrote is in the pipes by now.
        for stream in [Stream::Stdout, Stream::Stderr] {
            self.read_pipe(task_index, stream, DRAIN_BYTES_MAX, now);
            self.unqueue_pipe(task_index, stream);
        }
        let flush_by = self.flush_by(now);
        let Some(task) = self.tasks.make_idle(task_index) else {
            return;
        };

        let fence = task.fence;
        // Leave 0, so that the exit of the idle process does not release the CPUs again.
        let cpu_millis = std::mem::take(&mut task.cpu_millis);
        let Some(process) = &mut task.process else {
            return;
        };

        process.lock = None;
        if let Some(resident) = &mut process.resident {
            resident.later_job = None;
        }
        process
            .output
            .finish(|event| self.outgoing.push_lazily(event, flush_by));
        let exited = process.exited(fence, ProcessExit::Code(code), now);
        self.report_end_by(fence, Event::Exited(exited), flush_by);

        // If the set was released, queued tasks may have to wait for this process to exit. The
        // queue must know that before it gets the CPUs, or it would start them.
        self.dismiss_released(now);
        self.spawners.release(cpu_millis);
    }

    /// A new daemon knows no process set of its predecessor.
    pub(crate) fn release_all_process_sets(&mut self, now: u64) {
        self.released_process_sets
            .extend(self.tasks.iter().filter_map(|task| task.process_set));
        self.released_process_sets.extend(self.shared_sets.ids());
        self.dismiss_released(now);
    }

    /// Dismisses the idle processes of released sets, and reports the sets that are gone.
    pub(crate) fn dismiss_released(&mut self, now: u64) {
        if self.released_process_sets.is_empty() {
            return;
        }
        let mut is_any_exiting = false;
        for process_set in self.released_process_sets.clone() {
            let tasks = || {
                self.tasks
                    .iter()
                    .filter(|task| task.process_set == Some(process_set))
            };
            if tasks().next().is_none() {
                self.released_process_sets.remove(&process_set);
                self.shared_sets.remove(process_set);
                self.outgoing
                    .push(&Event::ProcessSetReleased { process_set });
                continue;
            }

            // Keep the processes while a task of the set is queued, or it would need a new one.
            if tasks().any(|task| task.process.is_none()) {
                continue;
            }
            for task_index in self.tasks.idle_indices(process_set) {
                is_any_exiting = true;
                self.dismiss_idle(task_index, now);
            }
        }
        self.spawners.set_residents_exiting(is_any_exiting);
    }

    fn dismiss_idle(&mut self, task_index: u32, now: u64) {
        let Some(task) = self.tasks.get_mut(task_index) else {
            return;
        };
        if task.dismiss(now + RESIDENT_EXIT_GRACE_US) {
            self.tasks.update_timer(task_index);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_arrive_one_by_one_or_together() {
        let (socket, peer) = socket_pair().unwrap();
        let receive = |bytes: &[u8]| {
            let usage = [7_u64.to_ne_bytes(), 8_u64.to_ne_bytes()].concat();
            for message in bytes.chunks(2) {
                rustix::io::write(&peer, &[message, &usage].concat()).unwrap();
            }
            let Messages {
                has_loaded,
                exit_code,
                usage,
                ..
            } = Messages::receive(socket.as_fd());
            assert_eq!(
                usage,
                Usage {
                    cpu_us: 7,
                    peak_memory: 8
                }
            );
            (has_loaded, exit_code)
        };

        assert_eq!(receive(&[LOADED, 0]), (true, None));
        assert_eq!(receive(&[FINISHED, LOADED]), (false, Some(LOADED)));
        assert_eq!(receive(&[LOADED, 0, FINISHED, 0]), (true, Some(0)));
        assert_eq!(Messages::receive(socket.as_fd()), Messages::default());
    }
}
