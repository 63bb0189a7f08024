//! The hello handshake: reconciles a worker's trials with its leases, then makes it ready.
//!
//! A worker starts every stream with a hello that lists the leases it holds. The leader confirms
//! with a quorum that it still leads, and answers with a verdict for each: keep, cancel, kill or
//! report. Once the requested reports are applied, it proposes `WorkerReady`, and grants resume.

use dagmar_scheduler::command::WorkerHello;
use dagmar_types::collections::SortedSet;
use dagmar_types::ids::{Fence, StreamNo, WorkerId, WorkerNo};
use dagmar_types::lease::{HeldFence, Hello, HelloResponse, LeaseState, LeaseVerdict, ToWorker};
use dagmar_types::limits::{WORKER_FENCES_MAX, WORKER_STREAMS_MAX};

use super::quorum::Urgency;
use super::session::{Established, PendingHello, SessionPhase, WorkerSession};
use super::state_view::{StateView, WorkerInfo};
use super::{CloseReason, Leader};
use crate::command::Command;

impl Leader {
    /// Accepts a hello. Older streams of the same incarnation are closed, since the worker no
    /// longer reads them.
    pub(super) fn on_hello(&mut self, stream: StreamNo, mut hello: Hello) {
        hello.lost_after = hello.lost_after.or(self.lost_after);
        let known_worker = self.workers.entry(hello.worker).or_default();
        let older: Vec<StreamNo> = known_worker.streams.clone();
        for other in older {
            let identity = self
                .sessions
                .get(&other)
                .and_then(|session| session.worker());
            if identity == Some((hello.worker, hello.incarnation)) {
                self.close(other, CloseReason::Superseded);
            }
        }

        let streams = &mut self.workers.entry(hello.worker).or_default().streams;
        if streams.len() >= WORKER_STREAMS_MAX || hello.held.len() > WORKER_FENCES_MAX {
            self.close(stream, CloseReason::LimitExceeded);
            return;
        }

        let Some(session) = self.sessions.get_mut(&stream) else {
            return;
        };
        streams.push(stream);
        session.phase = SessionPhase::HelloReceived(Box::new(PendingHello {
            hello,
            round: self.rounds.request(Urgency::Now),
            is_proposed: false,
            backlog: Vec::new(),
            backlog_bytes: 0,
        }));
        self.pending_hellos.extend(session.queued_hello(stream));
    }

    /// Has the unanswered hellos of a worker looked at again, after a command about it has ended.
    pub(super) fn requeue_hellos_of(&mut self, worker: WorkerId) {
        let Some(known_worker) = self.workers.get(&worker) else {
            return;
        };
        for stream in &known_worker.streams {
            if let Some(session) = self.sessions.get(stream) {
                self.pending_hellos.extend(session.queued_hello(*stream));
            }
        }
    }

    /// Handles each hello whose quorum round is complete and whose worker has no pending command.
    ///
    /// If the state does not yet describe the worker as its hello does, this proposes
    /// `Command::Hello`. The hello then stays pending, and is handled again once that is applied.
    pub(super) fn respond_to_hellos(&mut self, state: &impl StateView) {
        if !self.is_up {
            return;
        }
        // Verdicts from an outdated state could kill a trial whose lease is valid.
        while let Some(&pending) = self.pending_hellos.first()
            && self.rounds.is_settled(pending.round)
        {
            self.pending_hellos.pop_first();
            let stream = pending.stream;
            let Some(session) = self.sessions.get_mut(&stream) else {
                continue;
            };
            let SessionPhase::HelloReceived(pending) = &mut session.phase else {
                continue;
            };

            let known_worker = self.workers.entry(pending.hello.worker).or_default();
            let is_busy = known_worker.has_pending_commands();
            // The state is about to change. The end of that command queues the hello again.
            if is_busy {
                continue;
            }

            let worker = state.worker(pending.hello.worker);
            let is_stale = worker.is_some_and(|worker| {
                worker.is_removed
                    || pending
                        .hello
                        .incarnation
                        .is_superseded_by(worker.incarnation)
            });
            match worker {
                Some(worker) if is_stale || is_registered(&pending.hello, &worker, state) => {
                    self.respond_to_hello(stream, worker, is_stale, state);
                }
                // The hello was applied and the state still differs, so `apply` has refused it.
                _ if pending.is_proposed => self.close(stream, CloseReason::HelloRejected),
                _ => {
                    pending.is_proposed = true;
                    let command = hello_command(&pending.hello);
                    self.propose(command);
                }
            }
        }
    }

    /// Establishes the session and sends the verdicts. A stale worker, which was removed or has a
    /// newer incarnation, may still report its trials but gets no work.
    fn respond_to_hello(
        &mut self,
        stream: StreamNo,
        worker: WorkerInfo,
        is_stale: bool,
        state: &impl StateView,
    ) {
        let number = self.next_session();
        self.restart_timeout(stream, self.now.boot);
        let Some(session) = self.sessions.get_mut(&stream) else {
            return;
        };

        // `Open` is only a placeholder until the session is established below.
        let SessionPhase::HelloReceived(pending) =
            std::mem::replace(&mut session.phase, SessionPhase::Open)
        else {
            return;
        };

        let PendingHello { hello, backlog, .. } = *pending;
        for held in held_as(&hello, LeaseState::Running) {
            session.mark_started(held.fence, None);
        }
        self.running.note_worker(hello.worker);

        let reacquirable = reacquirable_fences(&hello, worker.number, state);
        let mut verdicts = Vec::new();
        let mut awaited_reports = SortedSet::new();
        for held in &hello.held {
            let verdict = verdict(held, worker.number, &reacquirable, state);
            if verdict == LeaseVerdict::Report {
                awaited_reports.insert(held.fence);
            }
            verdicts.push((held.fence, verdict));
        }

        session.phase = SessionPhase::Established(Established {
            number,
            worker: hello.worker,
            incarnation: hello.incarnation,
            is_stale,
            awaited_reports,
            reacquire: if is_stale {
                SortedSet::new()
            } else {
                reacquirable
            },
            is_ready_proposed: false,
        });
        session.enqueue_message(ToWorker::HelloResponse(HelloResponse {
            session: number,
            verdicts,
        }));

        if is_stale {
            session.enqueue_message(ToWorker::Stale);
        } else {
            send_missing_leases(session, &hello, worker.number, state);
            self.maybe_ready.insert(stream);
            let known_worker = self.workers.entry(hello.worker).or_default();
            known_worker.disconnected = None;
            known_worker.running.clear();
            known_worker.unsent.clear();
        }

        self.to_flush.insert(stream);
        for message in backlog {
            self.handle_message(stream, message, state);
        }
    }

    /// Proposes `WorkerReady` once every outcome that came with the hello is applied.
    pub(super) fn propose_ready(&mut self) {
        for stream in std::mem::take(&mut self.maybe_ready) {
            let session = self.sessions.get_mut(&stream);
            let Some(established) = session.and_then(|session| session.established_mut()) else {
                continue;
            };
            if established.awaits_readiness() && established.awaited_reports.is_empty() {
                established.is_ready_proposed = true;
                let worker = established.worker;
                let session = established.number;
                let incarnation = established.incarnation;
                let reacquire = std::mem::take(&mut established.reacquire)
                    .into_iter()
                    .collect();
                self.propose(Command::WorkerReady {
                    worker,
                    incarnation,
                    session,
                    reacquire,
                });
            }
        }
    }
}

fn is_registered(hello: &Hello, worker: &WorkerInfo, state: &impl StateView) -> bool {
    hello.incarnation == worker.incarnation && state.matches_hello(hello)
}

fn held_as(hello: &Hello, state: LeaseState) -> impl Iterator<Item = &HeldFence> {
    hello.held.iter().filter(move |held| held.state == state)
}

fn reacquirable_fences(
    hello: &Hello,
    worker: WorkerNo,
    state: &impl StateView,
) -> SortedSet<Fence> {
    held_as(hello, LeaseState::Queued)
        .chain(held_as(hello, LeaseState::Running))
        .map(|held| held.fence)
        .filter(|fence| state.can_reacquire(worker, *fence))
        .collect()
}

/// Starts or cancels the leases of the worker that its hello does not list.
fn send_missing_leases(
    session: &mut WorkerSession,
    hello: &Hello,
    worker: WorkerNo,
    state: &impl StateView,
) {
    let held: SortedSet<Fence> = hello.held.iter().map(|held| held.fence).collect();
    for fence in state.leases_of(worker) {
        if held.contains(&fence) {
            continue;
        }
        if state.lease(fence).is_some_and(|lease| lease.is_cancelled) {
            session.send_fence(ToWorker::Cancel, fence);
        } else if let Some(start) = state.start_message(worker, fence) {
            session.send_start(start);
        }
    }
}

/// Decides what a worker must do with a trial that it holds. Ended trials are always reported,
/// leased or not: the log decides whether the outcome counts.
fn verdict(
    held: &HeldFence,
    worker: WorkerNo,
    reacquirable: &SortedSet<Fence>,
    state: &impl StateView,
) -> LeaseVerdict {
    match held.state {
        LeaseState::Finished | LeaseState::Gone => LeaseVerdict::Report,
        LeaseState::Queued | LeaseState::Running => match state.lease(held.fence) {
            Some(lease) if lease.worker == worker && lease.is_cancelled => LeaseVerdict::Cancel,
            Some(lease) if lease.worker == worker => LeaseVerdict::Keep,
            // The lease has expired, but no other worker has the trial yet, so `WorkerReady` can
            // give the lease back. A stale worker never becomes ready, but its outcome may still
            // count. A queued trial is kept too: it may be running when this answer arrives.
            None if reacquirable.contains(&held.fence) => LeaseVerdict::Keep,
            _ => LeaseVerdict::Kill,
        },
    }
}

fn hello_command(hello: &Hello) -> Command {
    let hello = hello.clone();
    Command::Hello(WorkerHello {
        worker: hello.worker,
        incarnation: hello.incarnation,
        name: hello.name,
        cpu_millis: hello.cpu_millis,
        labels: hello.labels,
        binary_version: hello.binary_version,
        enforcement: hello.enforcement,
        namespaces: hello.namespaces,
        protocol_version: hello.protocol_version,
        resources: hello.resources,
        held: hello.held,
        local_session: None,
        lost_after: hello.lost_after,
        unhealthy_reason: hello.unhealthy_reason,
        enforces_pools: false,
        certificate: hello.certificate,
    })
}
