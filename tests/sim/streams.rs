//! The streams between workers and leaders: ordered and without losses until they break.

use std::collections::{BTreeMap, VecDeque};

use dagmar_common::ids::StreamNo;
use dagmar_common::lease::{FromWorker, Sequenced, ToWorker};
use dagmar_common::time::BootTime;
use dagmar_member::FIRST_REMOTE_STREAM;

/// One stream. Each end detects a break independently, after the messages that arrived before it.
#[derive(Debug, Default)]
pub struct Stream {
    pub to_leader: VecDeque<Sequenced<FromWorker>>,
    pub to_worker: VecDeque<Sequenced<ToWorker>>,
    pub is_broken: bool,
    /// True while the leader's end is open.
    pub leader_has_it: bool,
    pub worker_has_it: bool,
    /// The machines at its two ends.
    pub node: usize,
    pub worker: usize,
    /// The time at which the next message arrives at either end.
    pub leader_hears_at: Option<BootTime>,
    pub worker_hears_at: Option<BootTime>,
}

impl Stream {
    pub fn has_for_leader(&self) -> bool {
        self.leader_has_it && (self.is_broken || !self.to_leader.is_empty())
    }

    pub fn has_for_worker(&self) -> bool {
        self.worker_has_it && (self.is_broken || !self.to_worker.is_empty())
    }
}

#[derive(Debug, Default)]
pub struct Streams {
    pub all: BTreeMap<StreamNo, Stream>,
    opened: u64,
}

impl Streams {
    pub fn open(&mut self, node: usize, worker: usize) -> StreamNo {
        let number = self.number();
        let (leader_has_it, worker_has_it) = (true, true);
        let stream = Stream { leader_has_it, worker_has_it, node, worker, ..Stream::default() };
        self.all.insert(number, stream);
        number
    }

    /// The number for a stream within one process, which needs no network.
    pub fn number(&mut self) -> StreamNo {
        self.opened += 1;
        StreamNo(FIRST_REMOTE_STREAM + self.opened)
    }

    /// Breaks a stream. Only `to_leader` and `to_worker` of the in-flight messages still arrive.
    pub fn cut(&mut self, stream: StreamNo, to_leader: usize, to_worker: usize) {
        if let Some(stream) = self.all.get_mut(&stream) {
            stream.is_broken = true;
            stream.to_leader.truncate(to_leader);
            stream.to_worker.truncate(to_worker);
        }
    }

    pub fn leader_leaves(&mut self, stream: StreamNo) {
        self.leaves(stream, |stream| {
            stream.leader_has_it = false;
            stream.to_leader.clear();
        });
    }

    pub fn worker_leaves(&mut self, stream: StreamNo) {
        self.leaves(stream, |stream| {
            stream.worker_has_it = false;
            stream.to_worker.clear();
        });
    }

    fn leaves(&mut self, number: StreamNo, change: impl FnOnce(&mut Stream)) {
        let Some(stream) = self.all.get_mut(&number) else { return };
        change(stream);
        stream.is_broken = true;
        if !stream.leader_has_it && !stream.worker_has_it {
            self.all.remove(&number);
        }
    }

    pub fn say_to_leader(&mut self, stream: StreamNo, message: Sequenced<FromWorker>) {
        if let Some(stream) = self.all.get_mut(&stream).filter(|stream| !stream.is_broken) {
            stream.to_leader.push_back(message);
        }
    }

    pub fn say_to_worker(&mut self, stream: StreamNo, message: Sequenced<ToWorker>) {
        if let Some(stream) = self.all.get_mut(&stream).filter(|stream| !stream.is_broken) {
            stream.to_worker.push_back(message);
        }
    }

    pub fn numbers(&self) -> Vec<StreamNo> {
        self.all.keys().copied().collect()
    }
}
