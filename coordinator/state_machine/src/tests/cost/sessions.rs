//! The cases for the events of a leader: what workers send, and the timeouts of their sessions.
//!
//! Each operation includes the commands that the leader proposes in response.

use dagmar_types::ids::WorkerId;
use dagmar_types::lease::{
    Barrier, BarrierNotice, ExitReason, FromWorker, HeldFence, LeaseState, ProgressQuery,
    ResidentFunction, ReturnedLease, StepRequest, StepRequests, TrialStatus,
};
use dagmar_types::limits::{LOST_AFTER, RECONNECT_GRACE, WORKER_HEARTBEAT_INTERVAL};
use dagmar_types::time::Span;

use super::Case;
use super::cluster::Cluster;
use super::population::{BUSY, task_in};
use crate::command::Command;
use crate::leader::LeaderInput;
use crate::tests::harness::outcome;

pub const BOUNDED: &[Case] = &[
    steady_work,
    failures,
    ranks,
    broken_stream,
    silent_worker,
    unanswered_heartbeats,
    return_after_failover,
];

/// Every result of [`event_name`].
pub const EVENTS: [&str; 13] = [
    "opened",
    "closed",
    "confirmed",
    "not proposed",
    "hello",
    "started",
    "outcomes",
    "returned",
    "idle",
    "at barrier",
    "requests",
    "query progress",
    "heartbeat",
];

/// A new kind of event needs a name here and in [`EVENTS`], and then a case.
pub fn event_name(input: &LeaderInput) -> &'static str {
    match input {
        LeaderInput::StreamOpened { .. } => "opened",
        LeaderInput::StreamClosed { .. } => "closed",
        LeaderInput::Confirmed { .. } => "confirmed",
        LeaderInput::NotProposed(_) => "not proposed",
        LeaderInput::Received { message, .. } => match message.message {
            FromWorker::Hello(_) => "hello",
            FromWorker::Started(_) => "started",
            FromWorker::Outcomes(_) => "outcomes",
            FromWorker::Returned(_) => "returned",
            FromWorker::AtBarrier(_) => "at barrier",
            FromWorker::Idle(_) => "idle",
            FromWorker::Requests(_) => "requests",
            FromWorker::QueryProgress(_) => "query progress",
            FromWorker::Heartbeat(_) => "heartbeat",
        },
    }
}

/// A worker takes its steps from the same queue as the workers of the population.
fn steady_work(cluster: &mut Cluster) {
    let worker = cluster.measure("a worker joins", |cluster| cluster.add_workers(BUSY, 1)[0]);
    cluster.measure("a step ends and a queued one is granted", |cluster| {
        cluster.end_step(worker, TrialStatus::Succeeded);
    });

    let fence = cluster.first_lease(worker);
    let started = cluster.connection(worker).started(fence);
    cluster.measure("a step starts", |cluster| cluster.deliver(vec![started]));

    let idle = FromWorker::Idle(ResidentFunction {
        run: cluster.state.lease(fence).unwrap().run,
        path: Some("module.function".into()),
    });
    cluster.measure("a resident is idle", |cluster| cluster.send(worker, idle));

    let query = FromWorker::QueryProgress(ProgressQuery::first(fence, 0));
    cluster.measure("a step asks for its progress", |cluster| {
        cluster.send(worker, query)
    });
    // Request 0 is missing, so this measures the way to `apply`, which then ignores the message.
    let requests = FromWorker::Requests(StepRequests {
        fence,
        first: 1,
        requests: vec![StepRequest::Wait],
    });
    cluster.measure("a step sends requests", |cluster| {
        cluster.send(worker, requests)
    });

    cluster.pass_with_heartbeats(WORKER_HEARTBEAT_INTERVAL);
    cluster.measure("time passes", |cluster| {
        cluster.pass(WORKER_HEARTBEAT_INTERVAL)
    });
    let heartbeat = cluster.connection(worker).heartbeat();
    cluster.measure("a heartbeat", |cluster| cluster.deliver(vec![heartbeat]));
}

fn ranks(cluster: &mut Cluster) {
    let workers = cluster.add_workers("gang", 2);
    let steps = [task_in("gang", "a").nodes(2), task_in(BUSY, "b").nodes(2)];
    cluster.measure("one step with nodes starts, and one waits", |cluster| {
        cluster.submit(&steps)
    });
    cluster.measure("ranks reach their barrier", |cluster| {
        for &worker in &workers {
            let notice = BarrierNotice {
                fence: cluster.first_lease(worker),
                barrier: Barrier::Start,
                address: None,
                checkpoint: None,
            };
            cluster.send(worker, FromWorker::AtBarrier(notice));
        }
    });
    cluster.measure("ranks end", |cluster| {
        for &worker in &workers {
            cluster.end_step(worker, TrialStatus::Succeeded);
        }
    });
}

fn failures(cluster: &mut Cluster) {
    let worker = cluster.add_busy_worker();
    let returned = FromWorker::Returned(vec![ReturnedLease::new(worker.fence, true)]);
    cluster.measure("a lease is returned", |cluster| {
        cluster.send(worker.id, returned)
    });
    cluster.measure("a step runs out of memory", |cluster| {
        cluster.end_step(worker.id, TrialStatus::Failed(ExitReason::OutOfMemory));
    });

    let worker = cluster.add_busy_worker();
    let outcomes = vec![outcome(worker.fence, TrialStatus::Succeeded, &[])];
    let report = cluster
        .connection(worker.id)
        .message(FromWorker::Outcomes(outcomes));
    cluster.turn(vec![report]);
    let rejection = LeaderInput::NotProposed(cluster.proposals.remove(0));
    cluster.measure("the log rejects a report", |cluster| {
        cluster.deliver(vec![rejection])
    });

    let mut hello = cluster.connection(worker.id).hello.clone();
    hello.incarnation.number += 1;
    let inputs = cluster.connect(hello);
    cluster.measure("a worker restarts", |cluster| cluster.deliver(inputs));
}

fn broken_stream(cluster: &mut Cluster) {
    let worker = cluster.add_busy_worker();
    let mut hello = cluster.connection(worker.id).hello.clone();
    let closed = cluster.disconnect(worker.id);
    cluster.measure("a stream breaks", |cluster| cluster.deliver(vec![closed]));
    cluster.measure("a worker is suspended", |cluster| {
        cluster.pass(RECONNECT_GRACE)
    });

    cluster.pass_with_heartbeats(Span(LOST_AFTER.0 - WORKER_HEARTBEAT_INTERVAL.0));
    cluster.measure("a worker is lost", |cluster| {
        cluster.pass(WORKER_HEARTBEAT_INTERVAL)
    });
    assert!(cluster.state.lease(worker.fence).is_none());

    hello.held.push(HeldFence {
        fence: worker.fence,
        state: LeaseState::Queued,
    });
    let inputs = cluster.connect(hello);
    cluster.measure("a lost worker returns", |cluster| cluster.deliver(inputs));
    assert!(cluster.state.lease(worker.fence).is_some());
}

fn silent_worker(cluster: &mut Cluster) {
    let worker = cluster.add_busy_worker();
    cluster.connections.remove(&worker.id);
    cluster.pass_with_heartbeats(WORKER_HEARTBEAT_INTERVAL);
    cluster.measure("a worker falls silent", |cluster| {
        cluster.pass(WORKER_HEARTBEAT_INTERVAL)
    });
    assert!(!is_ready(cluster, worker.id));
}

fn unanswered_heartbeats(cluster: &mut Cluster) {
    cluster.send_all_heartbeats();
    cluster.measure(
        "an entry while all heartbeats wait for a quorum",
        |cluster| {
            cluster.commit(vec![Command::Continue]);
        },
    );
    cluster.settle();
}

/// This leaves the workers of the population suspended, so it is the last case.
fn return_after_failover(cluster: &mut Cluster) {
    let worker = cluster.add_busy_worker();
    let mut connections = std::mem::take(&mut cluster.connections);
    cluster.elect();
    cluster.apply(Command::Continue);

    let inputs = cluster.connect(connections.remove(&worker.id).unwrap().hello);
    cluster.measure("a worker returns while all others are away", |cluster| {
        cluster.deliver(inputs);
    });
    assert!(is_ready(cluster, worker.id));

    let mut inputs = Vec::new();
    for connection in connections.into_values() {
        inputs.extend(cluster.connect(connection.hello));
    }
    cluster.turn(inputs);
    cluster.measure("an entry while all hellos wait for a quorum", |cluster| {
        cluster.commit(vec![Command::Continue]);
    });
}

fn is_ready(cluster: &Cluster, worker: WorkerId) -> bool {
    let number = cluster.state.worker_no(worker).unwrap();
    cluster
        .state
        .worker(number)
        .unwrap()
        .ready_session
        .is_some()
}
