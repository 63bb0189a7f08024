//! The hello handshake: reconciles a worker's trials with its leases, then makes it ready.

use std::collections::BTreeSet;

use dagmar_common::ids::{Fence, StreamNo, WorkerNo};
use dagmar_common::lease::{HeldAs, HeldFence, Hello, HelloAnswer, ToWorker, Verdict};

use super::facts::{Facts, WorkerFacts};
use super::quorum::Urgency;
use super::session::{Answered, PendingHello, Phase};
use super::{CloseReason, Leader, LeaderOutput};
use crate::command::{Command, WorkerHello};

impl Leader {
    /// Accepts a hello. Older streams of the same incarnation are closed, since the worker no
    /// longer reads them.
    pub(super) fn on_hello(
        &mut self,
        stream: StreamNo,
        mut hello: Hello,
        out: &mut Vec<LeaderOutput>,
    ) {
        hello.lost_after = hello.lost_after.or(self.lost_after);
        let known = self.workers.entry(hello.worker).or_default();
        let older: Vec<StreamNo> = known.streams.clone();
        for other in older {
            let of = self.sessions.get(&other).and_then(|session| session.worker());
            if of == Some((hello.worker, hello.incarnation)) {
                self.close(other, CloseReason::Superseded, out);
            }
        }
        let Some(session) = self.sessions.get_mut(&stream) else { return };
        self.workers.entry(hello.worker).or_default().streams.push(stream);
        let round = self.rounds.request(Urgency::Now);
        let (is_proposed, behind) = (false, Vec::new());
        session.phase =
            Phase::HelloReceived(Box::new(PendingHello { hello, round, is_proposed, behind }));
        self.hellos.insert(stream);
    }

    /// Answers each hello whose quorum round is settled and whose worker has no pending command.
    pub(super) fn answer_hellos(&mut self, state: &impl Facts, out: &mut Vec<LeaderOutput>) {
        if !self.is_up {
            return;
        }
        let waiting: Vec<StreamNo> = self.hellos.iter().copied().collect();
        for stream in waiting {
            let Some(session) = self.sessions.get_mut(&stream) else { continue };
            let Phase::HelloReceived(pending) = &mut session.phase else { continue };
            let known = self.workers.entry(pending.hello.worker).or_default();
            let is_busy = known.is_busy();
            let is_settled = self.rounds.is_settled(pending.round);
            if is_busy || !is_settled {
                continue;
            }
            let worker = state.worker(pending.hello.worker);
            let is_older =
                worker.is_some_and(|worker| worker.is_removed || is_older(&pending.hello, &worker));
            match worker {
                Some(worker) if is_older || is_known(&pending.hello, &worker, state) => {
                    self.answer(stream, worker, is_older, state, out);
                }
                _ if pending.is_proposed => self.close(stream, CloseReason::HelloRejected, out),
                _ => {
                    pending.is_proposed = true;
                    let command = registration(&pending.hello);
                    self.propose(command, out);
                }
            }
        }
    }

    fn answer(
        &mut self,
        stream: StreamNo,
        worker: WorkerFacts,
        is_stale: bool,
        state: &impl Facts,
        out: &mut Vec<LeaderOutput>,
    ) {
        let number = self.next_session();
        self.hellos.remove(&stream);
        let Some(session) = self.sessions.get_mut(&stream) else { return };
        let Phase::HelloReceived(pending) = std::mem::replace(&mut session.phase, Phase::Open)
        else {
            return;
        };
        let PendingHello { hello, behind, .. } = *pending;
        let of = |state: HeldAs| hello.held.iter().filter(move |held| held.state == state);
        of(HeldAs::Running).for_each(|held| session.has_begun(held.fence, None));
        let waits: BTreeSet<Fence> = of(HeldAs::Queued)
            .chain(of(HeldAs::Running))
            .map(|held| held.fence)
            .filter(|fence| state.waits_under(worker.number, *fence))
            .collect();
        let verdicts: Vec<(Fence, Verdict)> = hello
            .held
            .iter()
            .map(|held| (held.fence, verdict(held, worker.number, &waits, state)))
            .collect();
        let reports = verdicts.iter().filter(|(_, verdict)| *verdict == Verdict::Report);
        let expected: BTreeSet<Fence> = reports.map(|(fence, _)| *fence).collect();
        session.phase = Phase::Answered(Answered {
            number,
            worker: hello.worker,
            incarnation: hello.incarnation,
            is_stale,
            expected,
            regains: if is_stale { BTreeSet::new() } else { waits },
            is_ready_proposed: false,
        });
        session.last_heard = self.now.boot;
        session.enqueue_message(ToWorker::HelloAnswer(HelloAnswer { session: number, verdicts }));
        if is_stale {
            session.enqueue_message(ToWorker::Stale);
        } else {
            let held: BTreeSet<Fence> = hello.held.iter().map(|held| held.fence).collect();
            for fence in state.leases_of(worker.number) {
                if held.contains(&fence) {
                    continue;
                }
                if state.lease(fence).is_some_and(|lease| lease.is_cancelled) {
                    session.send_fence(ToWorker::Cancel, fence);
                } else if let Some(start) = state.start(worker.number, fence) {
                    session.send_start(start);
                }
            }
            self.not_ready.insert(stream);
            let known = self.workers.entry(hello.worker).or_default();
            known.disconnected = None;
            known.begun.clear();
            known.unsent.clear();
        }
        self.to_flush.insert(stream);
        for message in behind {
            self.read(stream, message, state, out);
        }
    }

    /// Proposes `WorkerReady` once every outcome that came with the hello is applied.
    pub(super) fn propose_ready(&mut self, out: &mut Vec<LeaderOutput>) {
        let not_ready: Vec<StreamNo> = self.not_ready.iter().copied().collect();
        for stream in not_ready {
            let session = self.sessions.get_mut(&stream);
            let Some(answered) = session.and_then(|session| session.answered_mut()) else {
                continue;
            };
            if answered.expected.is_empty() {
                answered.is_ready_proposed = true;
                let (worker, session) = (answered.worker, answered.number);
                let incarnation = answered.incarnation;
                self.not_ready.remove(&stream);
                let regains = std::mem::take(&mut answered.regains).into_iter().collect();
                self.propose(Command::WorkerReady { worker, incarnation, session, regains }, out);
            }
        }
    }
}

/// Whether the hello is of a stale incarnation: a lower number, or the same with another nonce.
fn is_older(hello: &Hello, worker: &WorkerFacts) -> bool {
    let (claimed, known) = (hello.incarnation, worker.incarnation);
    claimed.number < known.number || claimed.number == known.number && claimed.nonce != known.nonce
}

fn is_known(hello: &Hello, worker: &WorkerFacts, state: &impl Facts) -> bool {
    hello.incarnation == worker.incarnation && state.matches_hello(hello)
}

/// Decides what a worker must do with a trial that it holds. Ended trials are always reported,
/// leased or not: the log decides whether the outcome counts.
fn verdict(
    held: &HeldFence,
    worker: WorkerNo,
    waits: &BTreeSet<Fence>,
    state: &impl Facts,
) -> Verdict {
    match held.state {
        HeldAs::Finished | HeldAs::Gone => Verdict::Report,
        HeldAs::Queued | HeldAs::Running => match state.lease(held.fence) {
            Some(lease) if lease.worker == worker && lease.is_cancelled => Verdict::Cancel,
            Some(lease) if lease.worker == worker => Verdict::Keep,
            // The worker gets this lease back with its readiness, unless another worker is granted
            // the trial first. A stale worker finishes what runs, and the outcome may still count.
            // A trial queued now may be running by the time the worker reads the answer.
            None if waits.contains(&held.fence) => Verdict::Keep,
            _ => Verdict::Kill,
        },
    }
}

fn registration(hello: &Hello) -> Command {
    let hello = hello.clone();
    Command::Hello(WorkerHello {
        worker: hello.worker,
        incarnation: hello.incarnation,
        name: hello.name,
        cpu_millis: hello.cpu_millis,
        labels: hello.labels,
        program: hello.program,
        protocol: hello.protocol,
        resources: hello.resources,
        held: hello.held,
        born_ready: None,
        lost_after: hello.lost_after,
        unhealthy: hello.unhealthy,
    })
}
