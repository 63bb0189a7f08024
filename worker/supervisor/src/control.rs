//! The control connection to the daemon, and what happens while there is none.
//!
//! With `OnClose::Keep`, tasks survive a restart of the worker daemon. The supervisor buffers their
//! output and exits, and the next daemon connects to the listening socket and sends `Request::List`
//! to catch up.

use std::os::fd::OwnedFd;

use rustix::io::Errno;
use rustix::net::SocketFlags;
use rustix::net::sockopt::socket_peercred;

use crate::event_loop::Supervisor;
use crate::limits::EXCLUSIVE_GRACE_US;
use crate::protocol::{Event, ExitCause, FrameReader, OnClose};
use crate::task::Task;

impl Supervisor {
    /// Handles a closed control socket. Returns whether the supervisor continues without a daemon.
    pub(crate) fn on_disconnect(&mut self, now: u64) -> bool {
        let OnClose::Keep { for_us } = self.on_close else {
            return false;
        };
        if self.listener.is_none() || self.shutting_down {
            return false;
        }
        self.drop_control();
        self.reconnect_deadline = Some(now.saturating_add(for_us));
        true
    }

    /// Whether a next daemon would find nothing here.
    pub(crate) fn is_drained(&self) -> bool {
        self.tasks.is_empty() && self.unacknowledged.is_empty()
    }

    /// Discards unread requests: the next daemon gets the list of tasks and decides again.
    fn drop_control(&mut self) {
        self.control = None;
        self.frames = FrameReader::default();
        self.hello_received = false;
        self.outgoing.on_disconnect();
    }

    /// Accepts a new daemon and drops the connection of the old one, if there is one: the list that
    /// the new daemon gets must be final.
    pub(crate) fn accept(&mut self) {
        loop {
            let Some(listener) = &self.listener else {
                return;
            };
            let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
            let control = match rustix::net::accept_with(listener, flags) {
                Ok(control) => control,
                Err(Errno::INTR | Errno::CONNABORTED) => continue,
                Err(_) => return,
            };

            if !is_trusted(&control) || self.shutting_down {
                continue;
            }
            if !self.watch_control(&control) {
                continue;
            }

            self.drop_control();
            self.control = Some(control);
            self.has_task_list = false;
            self.reconnect_deadline = None;
        }
    }

    /// Whether events may be sent: a new daemon needs the list of tasks before anything else.
    pub(crate) fn can_send(&self) -> bool {
        self.control.is_some() && self.has_task_list
    }

    /// Sends the tasks that have not ended, then the output that was buffered without a daemon,
    /// then the exits that no daemon has acknowledged.
    pub(crate) fn send_task_list(&mut self) {
        if !self.has_task_list {
            self.has_task_list = true;
            // Events have piled up since the last daemon left. Set their output aside and drop the
            // rest, so that the welcome and the list come first.
            self.outgoing.on_disconnect();
            self.outgoing.unblock();
            self.send_welcome();
        }

        let tasks = self
            .tasks
            .iter()
            .filter(|task| !task.is_idle)
            .map(Task::listed);
        self.outgoing.push(&Event::TaskList(tasks.collect()));
        self.outgoing.push_backlog();
        for end in self.unacknowledged.values() {
            self.outgoing.push(end);
        }
        for fence in self.awaiting_turn.keys().copied() {
            self.outgoing.push(&Event::AwaitsTurn { fence });
        }
    }

    pub(crate) fn send_welcome(&mut self) {
        self.outgoing.push(&Event::Welcome {
            pid: std::process::id(),
        });
    }

    /// Reports the end of a task, and repeats it to every new daemon until one acknowledges it.
    pub(crate) fn report_end(&mut self, fence: u64, end: Event<'static>) {
        let at_once = 0;
        self.report_end_by(fence, end, at_once);
    }

    /// Like `report_end`, but the event may wait until the time `flush_by` to be sent with others.
    pub(crate) fn report_end_by(&mut self, fence: u64, end: Event<'static>, flush_by: u64) {
        self.outgoing.push_lazily(&end, flush_by);
        if self.on_close != OnClose::Kill {
            self.unacknowledged.insert(fence, end);
        }
    }

    /// Stops exclusive tasks at their deadline: after it the coordinator may grant them to another
    /// worker.
    pub(crate) fn stop_overdue(&mut self, now: u64) {
        if !self.tasks.has_exclusive() || self.spawners.deadline().is_none_or(|at| now < at) {
            return;
        }
        for task_index in self.tasks.exclusive_indices() {
            let Some(process) = self.process(task_index) else {
                continue;
            };
            process.stop(ExitCause::Deadline, now.saturating_add(EXCLUSIVE_GRACE_US));
            // Once the main process has exited, `clean_up` owns the timer.
            if process.leader_exit().is_none() {
                self.tasks.update_timer(task_index);
            }
        }
    }
}

/// Whether the peer runs as the user of this supervisor, or as root, which may have started it for
/// another user. Connections of others are refused.
fn is_trusted(control: &OwnedFd) -> bool {
    socket_peercred(control)
        .is_ok_and(|peer| peer.uid.is_root() || peer.uid == rustix::process::geteuid())
}

#[cfg(test)]
mod tests {
    use std::os::linux::net::SocketAddrExt;
    use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};

    use super::*;

    #[test]
    fn a_new_daemon_ends_the_wait_for_one() {
        let name = format!("dagmar-control-{}", std::process::id());
        let address = SocketAddr::from_abstract_name(name).unwrap();
        let listener = UnixListener::bind_addr(&address).unwrap();
        let (first, control) = UnixStream::pair().unwrap();
        let mut supervisor = Supervisor::new(control.into(), Some(listener.into()), None).unwrap();
        supervisor.on_close = OnClose::Keep { for_us: 5 };
        drop(first);
        assert!(supervisor.on_disconnect(10));
        assert_eq!(supervisor.reconnect_deadline, Some(15));

        let _next = UnixStream::connect_addr(&address).unwrap();
        supervisor.accept();
        assert!(supervisor.control.is_some());
        assert_eq!(supervisor.reconnect_deadline, None);
    }
}
