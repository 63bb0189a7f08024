//! The streams between workers and leaders: ordered and without losses until they break.

use std::collections::VecDeque;

use dagmar_raft::member::FIRST_REMOTE_STREAM;
use dagmar_types::collections::SortedMap;
use dagmar_types::ids::StreamNo;
use dagmar_types::lease::{FromWorker, Sequenced, ToWorker};
use dagmar_types::time::BootTime;

/// One stream. Each end detects a break independently, after the messages that arrived before it.
#[derive(Debug, Default)]
pub struct Stream {
    pub to_leader: VecDeque<Sequenced<FromWorker>>,
    pub to_worker: VecDeque<Sequenced<ToWorker>>,
    pub is_broken: bool,
    /// True while the leader's end is open.
    pub is_leader_open: bool,
    pub is_worker_open: bool,
    /// The machines at its two ends.
    pub node: usize,
    pub worker: usize,
    /// The time at which the next message arrives at either end.
    pub leader_delivery_at: Option<BootTime>,
    pub worker_delivery_at: Option<BootTime>,
}

impl Stream {
    pub fn has_for_leader(&self) -> bool {
        self.is_leader_open && (self.is_broken || !self.to_leader.is_empty())
    }

    pub fn has_for_worker(&self) -> bool {
        self.is_worker_open && (self.is_broken || !self.to_worker.is_empty())
    }
}

#[derive(Debug, Default)]
pub struct Streams {
    pub all: SortedMap<StreamNo, Stream>,
    opened: u64,
}

impl Streams {
    pub fn open(&mut self, node: usize, worker: usize) -> StreamNo {
        let number = self.next_number();
        let is_leader_open = true;
        let is_worker_open = true;
        let stream = Stream {
            is_leader_open,
            is_worker_open,
            node,
            worker,
            ..Stream::default()
        };
        self.all.insert(number, stream);
        number
    }

    /// The number for a stream within one process, which needs no network.
    pub fn next_number(&mut self) -> StreamNo {
        self.opened += 1;
        StreamNo(FIRST_REMOTE_STREAM + self.opened)
    }

    /// Breaks a stream. Only the first `to_leader` and `to_worker` messages still arrive.
    pub fn cut(&mut self, stream: StreamNo, to_leader: usize, to_worker: usize) {
        if let Some(stream) = self.all.get_mut(&stream) {
            stream.is_broken = true;
            stream.to_leader.truncate(to_leader);
            stream.to_worker.truncate(to_worker);
        }
    }

    pub fn close_leader_end(&mut self, stream: StreamNo) {
        self.close_end(stream, |stream| {
            stream.is_leader_open = false;
            stream.to_leader.clear();
        });
    }

    pub fn close_worker_end(&mut self, stream: StreamNo) {
        self.close_end(stream, |stream| {
            stream.is_worker_open = false;
            stream.to_worker.clear();
        });
    }

    fn close_end(&mut self, number: StreamNo, change: impl FnOnce(&mut Stream)) {
        let Some(stream) = self.all.get_mut(&number) else {
            return;
        };
        change(stream);
        stream.is_broken = true;
        if !stream.is_leader_open && !stream.is_worker_open {
            self.all.remove(&number);
        }
    }

    pub fn send_to_leader(&mut self, stream: StreamNo, message: Sequenced<FromWorker>) {
        if let Some(stream) = self.all.get_mut(&stream).filter(|stream| !stream.is_broken) {
            stream.to_leader.push_back(message);
        }
    }

    pub fn send_to_worker(&mut self, stream: StreamNo, message: Sequenced<ToWorker>) {
        if let Some(stream) = self.all.get_mut(&stream).filter(|stream| !stream.is_broken) {
            stream.to_worker.push_back(message);
        }
    }

    pub fn numbers(&self) -> Vec<StreamNo> {
        self.all.keys().copied().collect()
    }
}
