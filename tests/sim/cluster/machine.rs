//! The machine of one replica: its clock, disk and streams, and in a local run a worker.

use dagmar_common::ids::{LogIndex, Session, StreamNo};
use dagmar_common::lease::{Sequenced, ToWorker};
use dagmar_common::time::{BootTime, Span};
use dagmar_member::{FromStream, SnapshotPolicy};
use dagmar_worker_core::{AgentInput, AgentOutput, Leaving};

use super::air::SimEnvironment;
use super::clock::Clock;
use super::fuse::CrashPlan;
use crate::disk::Disk;
use crate::working::Worker;

/// A process halts if a sync takes this long.
pub const HANGS: Span = Span::from_secs(40);

pub struct Machine {
    pub place: usize,
    /// True if there is no other replica.
    pub is_alone: bool,
    pub clock: Clock,
    pub disk: Disk,
    pub fuse: CrashPlan,
    pub snapshots: SnapshotPolicy,
    pub elect_after: Span,
    /// CPU time for one entry.
    pub entry_takes: Span,
    pub paused_until: BootTime,
    /// The last entry that any process of this replica has applied.
    pub applied: LogIndex,
    /// A worker in the process of its only coordinator; both die together.
    pub inner: Option<Worker>,
    pub arrived: Vec<(StreamNo, FromStream)>,
}

impl Machine {
    /// A process may halt only for a disk that hangs, not for a slow one.
    pub fn hung(&self, air: &mut SimEnvironment) {
        assert!(self.disk.sync_takes >= HANGS, "a process halts, and its disk does not hang");
        air.told.halts += 1;
    }

    /// Closes this machine's end of every stream. The other ends notice after `silence`.
    pub fn leaves_all(&mut self, silence: Span, air: &mut SimEnvironment) {
        for number in air.streams.numbers() {
            if air.stream(number).is_some_and(|stream| stream.node == self.place) {
                air.leader_leaves(number, silence);
            }
        }
        self.arrived.clear();
    }

    pub fn connected(
        &mut self,
        stream: StreamNo,
        session: Option<Session>,
        air: &mut SimEnvironment,
    ) {
        air.note(|| format!("the worker within opens stream {stream}"));
        if let Some(inner) = &mut self.inner {
            inner.connected(stream, session);
        }
    }

    pub fn send(
        &mut self,
        stream: StreamNo,
        message: Sequenced<ToWorker>,
        air: &mut SimEnvironment,
    ) {
        if let ToWorker::Start(starts) = &message.message {
            starts.iter().for_each(|start| air.judge.sent(start));
        }
        match &mut self.inner {
            Some(inner) => {
                air.judge.delivered(&message.message);
                inner.hears(AgentInput::Received { stream, message });
            }
            None => air.say_to_worker(stream, message),
        }
    }

    pub fn close(&mut self, stream: StreamNo, air: &mut SimEnvironment) {
        match &mut self.inner {
            Some(inner) => {
                inner.hears(AgentInput::Disconnected { stream });
                self.ended_within(stream, air);
            }
            None => air.leader_leaves(stream, Span(0)),
        }
    }

    /// Opens a new stream within one process after the agent or the leader has closed the old one.
    /// Does nothing if both have closed it and the new stream is open already.
    fn ended_within(&mut self, stream: StreamNo, air: &mut SimEnvironment) {
        if self.inner.as_ref().is_none_or(|inner| inner.stream != Some(stream)) {
            return;
        }
        let stream = air.streams.number();
        self.arrived.push((stream, FromStream::Opened));
        self.connected(stream, None, air);
    }

    /// Runs the inner worker, which answers within the turn.
    pub fn inner_turn(&mut self, air: &mut SimEnvironment) {
        let Some(inner) = &mut self.inner else { return };
        let boot = self.clock.boot(air.now);
        inner.executor.advance(boot, &mut air.random);
        let mut outputs = Vec::new();
        inner.turn(boot, &mut air.random, &mut outputs);
        air.saw(inner);
        let (id, incarnation) = (inner.id, inner.incarnation);
        for output in outputs {
            match output {
                AgentOutput::Send { stream, message } => {
                    self.arrived.push((stream, FromStream::Message(message)));
                }
                AgentOutput::Close { stream, why } => {
                    air.note(|| format!("the worker within leaves stream {stream}: {why:?}"));
                    air.judge.worker_left(why);
                    air.told.endings += 1;
                    assert_ne!(why, Leaving::Replaced, "two streams within one process");
                    self.arrived.push((stream, FromStream::Closed));
                    self.ended_within(stream, air);
                }
                AgentOutput::Stop { fence, why } => air.stopped(id, incarnation, fence, why),
                AgentOutput::Run(_)
                | AgentOutput::TakeBack(_)
                | AgentOutput::Deadline(_)
                | AgentOutput::Forget(_)
                | AgentOutput::Rejoin => {}
            }
        }
    }

    /// The inner worker's next wake-up, in global time.
    pub fn inner_wakes_at(&self) -> Option<BootTime> {
        let inner = self.inner.as_ref()?;
        inner.agent.as_ref()?;
        let boot = inner.wakes_at().into_iter().chain(inner.executor.wakes_at()).min()?;
        Some(self.clock.world(boot))
    }
}
