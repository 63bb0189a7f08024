//! Events on their way to the daemon: batched, never blocking, bounded.
//!
//! A successful send does not mean that the daemon has stored an event, so the latest batches are
//! kept for its successor. The bound is backpressure: while the buffer is full, the event loop
//! stops reading the pipes of tasks.

use std::collections::VecDeque;
use std::os::fd::AsFd;

use rustix::io::Errno;
use rustix::net::SendFlags;

use crate::limits::{OUTGOING_BYTES_MAX, UNREAD_BYTES_MAX, UNSTORED_BYTES_MAX};
use crate::protocol::{Event, EventBatch};

/// A due time that has always passed.
const AT_ONCE: u64 = 0;

#[derive(Default)]
pub struct Outgoing {
    /// The events to send next.
    batch: EventBatch,
    /// How much of `batch` the socket has taken.
    sent_bytes: usize,
    /// When buffered events must have been sent; None if there are none.
    due: Option<u64>,
    /// Nothing can be sent: the socket is full, or no daemon is ready for events.
    blocked: bool,
    /// Output that waits for the next daemon.
    backlog: EventBatch,
    /// Batches that were sent lately, the oldest first. A daemon may die before it reads them.
    recent: VecDeque<EventBatch>,
    recent_bytes: usize,
    /// Whether tasks outlive the daemon, so that the next one needs what this one did not store.
    pub(crate) outlives_daemon: bool,
}

impl Outgoing {
    /// Adds an urgent event.
    pub fn push(&mut self, event: &Event<'_>) {
        self.batch.push(event);
        self.due = Some(AT_ONCE);
    }

    /// Adds an event that may wait until `flush_by` for others.
    pub fn push_lazily(&mut self, event: &Event<'_>, flush_by: u64) {
        self.batch.push(event);
        self.schedule_flush(flush_by);
    }

    fn schedule_flush(&mut self, flush_by: u64) {
        self.due = Some(self.due.map_or(flush_by, |due| due.min(flush_by)));
    }

    pub fn is_full(&self) -> bool {
        let pending_bytes = self.batch.bytes().len() + self.backlog.bytes().len() - self.sent_bytes;
        pending_bytes >= OUTGOING_BYTES_MAX
    }

    pub fn is_empty(&self) -> bool {
        self.batch.is_empty()
    }

    /// Handles a lost connection: keeps the latest output for the next daemon, and drops the other
    /// events, which the list of tasks replaces.
    pub fn on_disconnect(&mut self) {
        self.recent_bytes = 0;
        let sent = std::mem::take(&mut self.recent);
        for mut batch in sent.into_iter().chain([std::mem::take(&mut self.batch)]) {
            self.backlog.append(&batch.take_outputs());
        }
        self.sent_bytes = 0;
        self.due = None;
        self.blocked = true;
    }

    /// Adds the output that was kept; call it after adding the list of tasks.
    pub fn push_backlog(&mut self) {
        let backlog = std::mem::take(&mut self.backlog);
        self.batch.append(&backlog);
    }

    pub fn is_blocked(&self) -> bool {
        self.blocked
    }

    pub fn unblock(&mut self) {
        self.blocked = false;
    }

    /// When [`Outgoing::flush`] has something to do.
    pub fn due(&self) -> Option<u64> {
        if self.blocked || self.batch.is_empty() {
            None
        } else {
            self.due
        }
    }

    /// Sends what is due. An error means that the daemon is gone.
    pub fn flush(&mut self, now: u64, socket: impl AsFd) -> Result<(), Errno> {
        if self.due().is_none_or(|due| due > now) {
            return Ok(());
        }
        let flags = SendFlags::DONTWAIT | SendFlags::NOSIGNAL;
        while self.sent_bytes < self.batch.bytes().len() {
            match rustix::net::send(&socket, &self.batch.bytes()[self.sent_bytes..], flags) {
                Ok(sent) => self.sent_bytes += sent,
                Err(Errno::INTR) => {}
                Err(Errno::AGAIN) => {
                    self.blocked = true;
                    return Ok(());
                }
                Err(errno) => return Err(errno),
            }
        }

        self.move_batch_to_recent();
        self.sent_bytes = 0;
        self.due = None;
        Ok(())
    }

    /// Leaves `batch` empty. If an old batch has to make room, `batch` reuses its memory.
    fn move_batch_to_recent(&mut self) {
        let sent = std::mem::take(&mut self.batch);
        self.recent_bytes += sent.bytes().len();
        self.recent.push_back(sent);
        let recent_bytes_max = if self.outlives_daemon {
            UNSTORED_BYTES_MAX
        } else {
            UNREAD_BYTES_MAX
        };

        while self.recent_bytes > recent_bytes_max {
            let Some(mut oldest) = self.recent.pop_front() else {
                return;
            };
            self.recent_bytes -= oldest.bytes().len();
            oldest.clear();
            self.batch = oldest;
        }
    }

    /// All events that the daemon may not have read.
    pub fn unread(&self) -> impl Iterator<Item = &EventBatch> {
        self.recent.iter().chain([&self.batch])
    }
}
