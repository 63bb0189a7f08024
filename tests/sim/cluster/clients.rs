//! Simulated clients: they submit, cancel and query, and retry each request until it is answered.

use dagmar_common::ids::{RequestId, RunId};
use dagmar_common::record::RunStatus;
use dagmar_common::time::{BootTime, Span};
use dagmar_coordinator_core::State;
use dagmar_coordinator_core::command::{Command, RetryStep};
use dagmar_coordinator_core::effect::{Refusal, Reply};

use super::air::SimEnvironment;
use super::network::{Answer, Asked, NetworkMessage, Place};
use super::requests::{Request, draw_submit, failures_without_consequences};
use crate::linear::{ObservedResult, Open};
use crate::pipelines::GraphPool;

/// More runs at once would only wait for each other.
const LIVE_RUNS_MAX: usize = 20;
/// How long after a response a client may repeat its request; the log deduplicates for longer.
const REPEATS_WITHIN: Span = Span::from_secs(3_600);

/// The part of a request that a ticket refers to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    Whole,
    /// A chunk of a staged graph.
    Chunk,
}

/// The return address of a response; each try has its own.
#[derive(Clone, Copy, Debug)]
pub struct Ticket {
    pub client: usize,
    /// The request's sequence number, per client.
    serial: u64,
    number: u64,
    part: Part,
    request: Option<RequestId>,
}

/// A query for the status of a run.
#[derive(Clone, Debug)]
pub struct Look(pub RunId);

enum Want {
    Request(Box<Request>),
    Look(Look),
}

struct PendingRequest {
    serial: u64,
    want: Want,
    /// The entry in the request history; None when an answered request is repeated.
    open: Option<Open>,
    /// Chunks of this try that are not confirmed yet.
    missing: usize,
    /// The first ticket of the last try, while a response to it is still accepted.
    ticket: Option<u64>,
}

pub struct Client {
    place: usize,
    /// The node that the client sends to.
    target: usize,
    due: BootTime,
    asking: Option<PendingRequest>,
    serials: u64,
    tickets: u64,
    requests: u64,
    /// The last answered request, and the time of its answer.
    answered: Option<(BootTime, Box<Request>)>,
    /// Average pause between two requests, in milliseconds.
    pace: u64,
    pub is_calm: bool,
}

/// Response counters for the statistics.
#[derive(Clone, Copy, Debug, Default)]
pub struct ResponseCounters {
    pub answers: u64,
    pub looks: u64,
    /// Answers to requests whose graph was staged in chunks.
    pub staged: u64,
    /// Failed steps that were retried while their run was live.
    pub retried: u64,
    pub redirects: u64,
}

impl Client {
    pub fn new(place: usize, pace: u64) -> Self {
        Client {
            place,
            target: 0,
            due: BootTime(0),
            asking: None,
            serials: 0,
            tickets: 0,
            requests: 0,
            answered: None,
            pace,
            is_calm: false,
        }
    }

    /// True when the client will send no more requests.
    pub fn is_done(&self) -> bool {
        self.is_calm && self.asking.is_none()
    }

    pub fn wakes_at(&self) -> BootTime {
        if self.is_done() { BootTime(u64::MAX) } else { self.due }
    }

    pub fn turn(&mut self, gallery: &mut GraphPool, air: &mut SimEnvironment) {
        if self.is_done() || self.due > air.now {
            return;
        }
        match self.asking {
            Some(_) => self.target = air.random.below(air.members.len()),
            None => self.wish(gallery, air),
        }
        let patience = Span::from_millis(air.random.pick(&[500, 2_000, 10_000]));
        self.due = air.now + if self.asking.is_some() { patience } else { self.pause(air) };
        self.ask(air);
    }

    fn pause(&self, air: &mut SimEnvironment) -> Span {
        Span::from_millis(1 + air.random.below(2 * self.pace as usize) as u64)
    }

    fn wish(&mut self, gallery: &mut GraphPool, air: &mut SimEnvironment) {
        let live = air.witness.shadow.runs().count();
        let (want, open) = match air.random.below(8) {
            0 | 1 => (Want::Look(draw_look(air)), Some(air.seen.asks())),
            2 => match self.answered.take_if(|(at, _)| air.now < *at + REPEATS_WITHIN) {
                // A client that missed the answer would do the same.
                Some((_, request)) => (Want::Request(request), None),
                None => return,
            },
            3 => {
                let nth = air.random.below(live);
                let Some(run) = air.witness.shadow.runs().nth(nth) else { return };
                let (run, failed) = (run.run_id().clone(), failures_without_consequences(&run));
                let request = match failed.into_iter().next() {
                    Some(path) => Request::retry(self.request(), run, path),
                    None => Request::cancel(self.request(), run),
                };
                (Want::Request(Box::new(request)), Some(air.seen.asks()))
            }
            _ if live >= LIVE_RUNS_MAX => return,
            _ => {
                let request = draw_submit(self.request(), gallery, &mut air.random);
                let open = air.seen.submits(request.run());
                (Want::Request(Box::new(request)), Some(open))
            }
        };
        self.serials += 1;
        self.asking =
            Some(PendingRequest { serial: self.serials, want, open, missing: 0, ticket: None });
    }

    fn request(&mut self) -> RequestId {
        self.requests += 1;
        RequestId((self.place as u128) << 64 | u128::from(self.requests))
    }

    /// Sends the chunks first, and the request itself when all chunks are confirmed.
    fn ask(&mut self, air: &mut SimEnvironment) {
        let Some(asking) = &mut self.asking else { return };
        let (client, serial) = (self.place, asking.serial);
        let is_there = asking.ticket.is_some() && asking.missing == 0;
        let mut first = None;
        let mut send = |part, request, what| {
            self.tickets += 1;
            first = first.or(Some(self.tickets));
            let ticket = Ticket { client, serial, number: self.tickets, part, request };
            let payload = NetworkMessage::Asked { ticket, what };
            air.send(Place::Client(client), Place::Node(self.target), payload);
        };
        match &asking.want {
            Want::Look(look) => send(Part::Whole, None, Asked::Look(look.clone())),
            Want::Request(request) if request.chunks.is_empty() || is_there => {
                let id = Some(request.id);
                send(Part::Whole, id, Asked::Command(Box::new(request.command.clone())));
                // If no answer comes, the next try sends all chunks again.
                asking.missing = request.chunks.len();
            }
            Want::Request(request) => {
                for chunk in &request.chunks {
                    send(Part::Chunk, Some(request.id), Asked::Command(Box::new(chunk.clone())));
                }
                asking.missing = request.chunks.len();
            }
        }
        asking.ticket = first;
    }

    /// Handles an answer, also one to an earlier try.
    pub fn hears(
        &mut self,
        ticket: Ticket,
        answer: Answer,
        air: &mut SimEnvironment,
        served: &mut ResponseCounters,
    ) {
        match (answer, ticket.part) {
            (Answer::NotHere(hint), _) => {
                served.redirects += 1;
                let hinted = |one| air.members.iter().position(|member| *member == one);
                if let Some(place) = hint.and_then(hinted) {
                    self.target = place;
                }
                self.ask_again(ticket, air);
            }
            (Answer::Reply(reply), Part::Chunk) => self.hears_of_chunk(ticket, &reply, air),
            (Answer::Reply(reply), Part::Whole) => self.hears_reply(ticket, &reply, air, served),
            (Answer::ObservedResult(saw), _) => {
                air.history.mix(air.now, format!("{saw:?}").as_bytes());
                let Some(PendingRequest { want: Want::Look(Look(run)), open, .. }) =
                    self.take(ticket)
                else {
                    return;
                };
                served.looks += 1;
                if let Some(open) = open {
                    air.seen.answered(open, &run, saw);
                }
                self.due = air.now + self.pause(air);
            }
        }
    }

    /// Completes the request that the ticket belongs to, if it is still open.
    fn take(&mut self, ticket: Ticket) -> Option<PendingRequest> {
        self.asking.take_if(|asking| asking.serial == ticket.serial)
    }

    fn is_of_last_try(&self, ticket: Ticket) -> bool {
        let asking = self.asking.as_ref().filter(|asking| asking.serial == ticket.serial);
        asking.is_some_and(|asking| asking.ticket.is_some_and(|first| first <= ticket.number))
    }

    fn hears_reply(
        &mut self,
        ticket: Ticket,
        reply: &Reply,
        air: &mut SimEnvironment,
        served: &mut ResponseCounters,
    ) {
        if may_be_asked_again(reply) {
            return self.ask_again(ticket, air);
        }
        let Some(id) = ticket.request else { return };
        air.history.mix(air.now, format!("{reply:?}").as_bytes());
        air.promises.answered(id, reply);
        served.answers += 1;
        let Some(PendingRequest { want: Want::Request(request), open, .. }) = self.take(ticket)
        else {
            return;
        };
        served.staged += u64::from(!request.chunks.is_empty());
        let is_retry = matches!(request.command, Command::RetryStep(_));
        served.retried += u64::from(is_retry && *reply == Reply::Done);
        if let Some(open) = open {
            let (run, saw) = seen_by(&request, reply);
            air.seen.answered(open, &run, saw);
        }
        self.due = air.now + self.pause(air);
        self.answered = Some((air.now, request));
    }

    fn hears_of_chunk(&mut self, ticket: Ticket, reply: &Reply, air: &mut SimEnvironment) {
        if !self.is_of_last_try(ticket) {
            return;
        }
        if *reply != Reply::Done {
            return self.ask_again(ticket, air);
        }
        let Some(asking) = &mut self.asking else { return };
        asking.missing = asking.missing.saturating_sub(1);
        if asking.missing == 0 {
            self.due = air.now;
            self.ask(air);
            self.due = air.now + Span::from_secs(2);
        }
    }

    /// Starts again with the first chunk.
    fn ask_again(&mut self, ticket: Ticket, air: &mut SimEnvironment) {
        if !self.is_of_last_try(ticket) {
            return;
        }
        if let Some(asking) = &mut self.asking {
            asking.ticket = None;
        }
        self.due = air.now + Span::from_millis(air.random.pick(&[1, 50, 200]));
    }
}

fn draw_look(air: &mut SimEnvironment) -> Look {
    // Prefers runs that were acknowledged just now.
    let (count, back) = (air.promises.accepted_count(), air.random.below(4));
    let known = match air.random.chance(1, 2) {
        true => count.saturating_sub(1 + back),
        false => air.random.below(count),
    };
    let made_up = || RunId::new("wanted-1");
    Look(air.promises.accepted(known).cloned().unwrap_or_else(made_up))
}

/// The command was dropped, or waits for its chunks, so the same request can still get any answer.
fn may_be_asked_again(reply: &Reply) -> bool {
    matches!(reply, Reply::Dropped | Reply::Later | Reply::Refused(Refusal::NotStaged))
}

/// Reads the status of a run from a state.
pub fn saw(state: &State, Look(run): &Look) -> ObservedResult {
    let live = state.find_run(run).map(|view| view.status());
    let status = live.or_else(|| state.find_summary(run).map(|summary| summary.status));
    match status {
        None => ObservedResult::Nothing,
        Some(RunStatus::Running) => ObservedResult::Running,
        Some(ended) => ObservedResult::Ended(ended),
    }
}

/// The run that a response refers to, and what it reveals about the run.
fn seen_by(request: &Request, reply: &Reply) -> (RunId, ObservedResult) {
    match (&request.command, reply) {
        (_, Reply::Submitted { run, .. }) => (run.clone(), ObservedResult::Made),
        (_, Reply::Refused(Refusal::RunIdTaken { run })) => (run.clone(), ObservedResult::Taken),
        (_, Reply::Refused(Refusal::NoSuchRun { run })) => (run.clone(), ObservedResult::Nothing),
        (_, Reply::Refused(Refusal::RunEnded { run, status })) => {
            (run.clone(), ObservedResult::Ended(*status))
        }
        (Command::Cancel { run, .. }, Reply::Done) => (run.clone(), ObservedResult::Cancelled),
        (
            Command::RetryStep(RetryStep { run, .. }),
            Reply::Done | Reply::Refused(Refusal::StepNotRetryable { .. }),
        ) => (run.clone(), ObservedResult::Running),
        other => panic!("an answer that nobody expects: {other:?}"),
    }
}
