//! Simulated clients: they submit, cancel and query, and retry each request until it is answered.

use dagmar_run_log::RunStatus;
use dagmar_scheduler::command::RetryStep;
use dagmar_state_machine::State;
use dagmar_state_machine::command::Command;
use dagmar_state_types::reply::{Refusal, Reply};
use dagmar_types::ids::{RequestId, RunId};
use dagmar_types::time::{BootTime, Span};

use super::environment::SimEnvironment;
use super::network::{ClientRequest, ClientResponse, Endpoint, NetworkMessage};
use super::workload::{Request, draw_submit, retryable_failures};
use crate::linearizability::{Invocation, ObservedResult};
use crate::pipelines::GraphPool;

/// More runs at once would only wait for each other.
const LIVE_RUNS_MAX: usize = 20;
/// How long after a response a client may repeat its request; the log deduplicates for longer.
const REPEAT_WINDOW: Span = Span::from_secs(3_600);

/// The part of a request that a ticket refers to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestPart {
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
    part: RequestPart,
    request: Option<RequestId>,
}

/// A query for the status of a run.
#[derive(Clone, Debug)]
pub struct StatusQuery(pub RunId);

enum Operation {
    Request(Box<Request>),
    Query(StatusQuery),
}

struct PendingRequest {
    serial: u64,
    operation: Operation,
    /// The entry in the request history; None when an answered request is repeated.
    invocation: Option<Invocation>,
    /// Chunks of this try that are not confirmed yet.
    unconfirmed_chunks: usize,
    /// The first ticket of the last try, while a response to it is still accepted.
    first_ticket: Option<u64>,
}

pub struct Client {
    index: usize,
    /// The node that the client sends to.
    target: usize,
    due: BootTime,
    pending: Option<PendingRequest>,
    last_serial: u64,
    last_ticket: u64,
    last_request: u64,
    /// The last answered request, and the time of its answer.
    last_completed: Option<(BootTime, Box<Request>)>,
    /// Average pause between two requests, in milliseconds.
    think_time_millis: u64,
    pub faults_stopped: bool,
}

/// Response counters for the statistics.
#[derive(Clone, Copy, Debug, Default)]
pub struct ResponseCounters {
    pub responses: u64,
    pub queries: u64,
    /// Answers to requests whose graph was staged in chunks.
    pub staged: u64,
    /// Failed steps that were retried while their run was live.
    pub retried: u64,
    pub redirects: u64,
}

impl Client {
    pub fn new(index: usize, think_time_millis: u64) -> Self {
        Client {
            index,
            target: 0,
            due: BootTime(0),
            pending: None,
            last_serial: 0,
            last_ticket: 0,
            last_request: 0,
            last_completed: None,
            think_time_millis,
            faults_stopped: false,
        }
    }

    /// True when the client will send no more requests.
    pub fn is_done(&self) -> bool {
        self.faults_stopped && self.pending.is_none()
    }

    pub fn wakes_at(&self) -> BootTime {
        if self.is_done() {
            BootTime(u64::MAX)
        } else {
            self.due
        }
    }

    pub fn step(&mut self, graphs: &mut GraphPool, env: &mut SimEnvironment) {
        if self.is_done() || self.due > env.now {
            return;
        }
        match self.pending {
            Some(_) => self.target = env.random.below(env.members.len()),
            None => self.draw_operation(graphs, env),
        }

        let timeout = Span::from_millis(env.random.pick(&[500, 2_000, 10_000]));
        self.due = env.now
            + if self.pending.is_some() {
                timeout
            } else {
                self.draw_think_time(env)
            };
        self.send_pending(env);
    }

    fn draw_think_time(&self, env: &mut SimEnvironment) -> Span {
        Span::from_millis(1 + env.random.below(2 * self.think_time_millis as usize) as u64)
    }

    fn draw_operation(&mut self, graphs: &mut GraphPool, env: &mut SimEnvironment) {
        let live_runs = env.replication_checker.state.runs().count();
        let (operation, invocation) = match env.random.below(8) {
            0 | 1 => (
                Operation::Query(draw_query(env)),
                Some(env.history.invoke()),
            ),
            2 => match self
                .last_completed
                .take_if(|(at, _)| env.now < *at + REPEAT_WINDOW)
            {
                // A client that missed the answer would do the same.
                Some((_, request)) => (Operation::Request(request), None),
                None => return,
            },
            // Only a run that lasts for a while loses the worker of its function or producer.
            3 if env.added_work_judge.is_some() && env.random.chance(49, 50) => return,
            3 => {
                let nth = env.random.below(live_runs);
                let Some(run) = env.replication_checker.state.runs().nth(nth) else {
                    return;
                };

                // The history that must be linearizable has only the runs of clients.
                if run.context().deployment.is_some() {
                    return;
                }
                let run_id = run.run_id().clone();
                let failed = retryable_failures(&run);
                let request = match failed.into_iter().next() {
                    Some(path) => Request::retry(self.next_request_id(), run_id, path),
                    None => Request::cancel(self.next_request_id(), run_id),
                };
                (
                    Operation::Request(Box::new(request)),
                    Some(env.history.invoke()),
                )
            }
            _ if live_runs >= LIVE_RUNS_MAX => return,
            _ => {
                let request = draw_submit(self.next_request_id(), graphs, &mut env.random);
                let invocation = env.history.invoke_submit(request.run());
                (Operation::Request(Box::new(request)), Some(invocation))
            }
        };

        self.last_serial += 1;
        self.pending = Some(PendingRequest {
            serial: self.last_serial,
            operation,
            invocation,
            unconfirmed_chunks: 0,
            first_ticket: None,
        });
    }

    fn next_request_id(&mut self) -> RequestId {
        self.last_request += 1;
        RequestId((self.index as u128) << 64 | u128::from(self.last_request))
    }

    /// Sends the chunks first, and the request itself when all chunks are confirmed.
    fn send_pending(&mut self, env: &mut SimEnvironment) {
        let Some(pending) = &mut self.pending else {
            return;
        };
        let client = self.index;
        let serial = pending.serial;
        let is_staged = pending.first_ticket.is_some() && pending.unconfirmed_chunks == 0;
        let mut first = None;
        let mut send = |part, request, request_body| {
            self.last_ticket += 1;
            first = first.or(Some(self.last_ticket));
            let ticket = Ticket {
                client,
                serial,
                number: self.last_ticket,
                part,
                request,
            };
            let payload = NetworkMessage::Request {
                ticket,
                request: request_body,
            };
            env.send(
                Endpoint::Client(client),
                Endpoint::Node(self.target),
                payload,
            );
        };

        match &pending.operation {
            Operation::Query(query) => send(
                RequestPart::Whole,
                None,
                ClientRequest::Query(query.clone()),
            ),
            Operation::Request(request) if request.chunks.is_empty() || is_staged => {
                let id = Some(request.id);
                send(
                    RequestPart::Whole,
                    id,
                    ClientRequest::Command(Box::new(request.command.clone())),
                );
                // If no answer comes, the next try sends all chunks again.
                pending.unconfirmed_chunks = request.chunks.len();
            }
            Operation::Request(request) => {
                for chunk in &request.chunks {
                    send(
                        RequestPart::Chunk,
                        Some(request.id),
                        ClientRequest::Command(Box::new(chunk.clone())),
                    );
                }
                pending.unconfirmed_chunks = request.chunks.len();
            }
        }
        pending.first_ticket = first;
    }

    /// Handles an answer, also one to an earlier try.
    pub fn on_response(
        &mut self,
        ticket: Ticket,
        response: ClientResponse,
        env: &mut SimEnvironment,
        counters: &mut ResponseCounters,
    ) {
        match (response, ticket.part) {
            (ClientResponse::NotLeader(hint), _) => {
                counters.redirects += 1;
                let index_of = |replica| env.members.iter().position(|member| *member == replica);
                if let Some(index) = hint.and_then(index_of) {
                    self.target = index;
                }
                self.schedule_retry(ticket, env);
            }
            (ClientResponse::Reply(reply), RequestPart::Chunk) => {
                self.on_chunk_reply(ticket, &reply, env)
            }
            (ClientResponse::Reply(reply), RequestPart::Whole) => {
                self.on_reply(ticket, &reply, env, counters)
            }
            (ClientResponse::Status(observed), _) => {
                env.trace
                    .record(env.now, format!("{observed:?}").as_bytes());
                let Some(PendingRequest {
                    operation: Operation::Query(StatusQuery(run)),
                    invocation,
                    ..
                }) = self.take_pending(ticket)
                else {
                    return;
                };

                counters.queries += 1;
                if let Some(invocation) = invocation {
                    env.history.complete(invocation, &run, observed);
                }
                self.due = env.now + self.draw_think_time(env);
            }
        }
    }

    /// Completes the request that the ticket belongs to, if it is still open.
    fn take_pending(&mut self, ticket: Ticket) -> Option<PendingRequest> {
        self.pending
            .take_if(|pending| pending.serial == ticket.serial)
    }

    fn is_latest_try(&self, ticket: Ticket) -> bool {
        let pending = self
            .pending
            .as_ref()
            .filter(|pending| pending.serial == ticket.serial);
        pending.is_some_and(|pending| {
            pending
                .first_ticket
                .is_some_and(|first| first <= ticket.number)
        })
    }

    fn on_reply(
        &mut self,
        ticket: Ticket,
        reply: &Reply,
        env: &mut SimEnvironment,
        counters: &mut ResponseCounters,
    ) {
        if is_retryable(reply) {
            return self.schedule_retry(ticket, env);
        }
        let Some(id) = ticket.request else { return };
        env.trace.record(env.now, format!("{reply:?}").as_bytes());
        env.guarantee_checker.on_response(id, reply);
        counters.responses += 1;
        let Some(PendingRequest {
            operation: Operation::Request(request),
            invocation,
            ..
        }) = self.take_pending(ticket)
        else {
            return;
        };

        counters.staged += u64::from(!request.chunks.is_empty());
        let is_retry = matches!(request.command, Command::RetryStep(_));
        counters.retried += u64::from(is_retry && *reply == Reply::Done);
        if let Some(invocation) = invocation {
            let (run, observed) = observed_result(&request, reply);
            env.history.complete(invocation, &run, observed);
        }
        self.due = env.now + self.draw_think_time(env);
        self.last_completed = Some((env.now, request));
    }

    fn on_chunk_reply(&mut self, ticket: Ticket, reply: &Reply, env: &mut SimEnvironment) {
        if !self.is_latest_try(ticket) {
            return;
        }
        if *reply != Reply::Done {
            return self.schedule_retry(ticket, env);
        }
        let Some(pending) = &mut self.pending else {
            return;
        };

        pending.unconfirmed_chunks = pending.unconfirmed_chunks.saturating_sub(1);
        if pending.unconfirmed_chunks == 0 {
            self.due = env.now;
            self.send_pending(env);
            self.due = env.now + Span::from_secs(2);
        }
    }

    /// Starts again with the first chunk.
    fn schedule_retry(&mut self, ticket: Ticket, env: &mut SimEnvironment) {
        if !self.is_latest_try(ticket) {
            return;
        }
        if let Some(pending) = &mut self.pending {
            pending.first_ticket = None;
        }
        self.due = env.now + Span::from_millis(env.random.pick(&[1, 50, 200]));
    }
}

fn draw_query(env: &mut SimEnvironment) -> StatusQuery {
    // Prefers runs that were acknowledged just now.
    let count = env.guarantee_checker.accepted_count();
    let age = env.random.below(4);
    let index = if env.random.chance(1, 2) {
        count.saturating_sub(1 + age)
    } else {
        env.random.below(count)
    };

    let fallback = || RunId::new("wanted-1");
    StatusQuery(
        env.guarantee_checker
            .accepted_run(index)
            .cloned()
            .unwrap_or_else(fallback),
    )
}

/// The command was dropped, or waits for its chunks, so the same request can still get any answer.
fn is_retryable(reply: &Reply) -> bool {
    matches!(
        reply,
        Reply::Dropped | Reply::RetryLater | Reply::Refused(Refusal::NotStaged)
    )
}

/// Reads the status of a run from a state.
pub fn query_status(state: &State, StatusQuery(run): &StatusQuery) -> ObservedResult {
    let live_runs = state
        .within_default()
        .find_run(run)
        .map(|view| view.status());
    let status = live_runs.or_else(|| {
        state
            .within_default()
            .find_summary(run)
            .map(|summary| summary.status)
    });
    match status {
        None => ObservedResult::NotFound,
        Some(RunStatus::Running) => ObservedResult::Running,
        Some(ended) => ObservedResult::Ended(ended),
    }
}

/// The run that a response refers to, and what it reveals about the run.
fn observed_result(request: &Request, reply: &Reply) -> (RunId, ObservedResult) {
    match (&request.command, reply) {
        (_, Reply::Submitted { run, .. }) => (run.clone(), ObservedResult::Created),
        (_, Reply::Refused(Refusal::RunIdTaken { run })) => {
            (run.clone(), ObservedResult::AlreadyExists)
        }
        (_, Reply::Refused(Refusal::NoSuchRun { run })) => (run.clone(), ObservedResult::NotFound),
        (_, Reply::Refused(Refusal::RunEnded { run, status })) => {
            (run.clone(), ObservedResult::Ended(*status))
        }
        (Command::Cancel { run, .. }, Reply::Done) => (run.clone(), ObservedResult::Cancelled),
        (
            Command::RetryStep(RetryStep { run, .. }),
            Reply::Done | Reply::Refused(Refusal::StepNotRetryable { .. }),
        ) => (run.clone(), ObservedResult::Running),
        other => panic!("unexpected response: {other:?}"),
    }
}
