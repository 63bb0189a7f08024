//! A benchmark of the agent with no-op trials: batches of starts in, one message of outcomes out.
//!
//! `cargo run --release -p dagmar-leases --example noops`

// Unlike the core, a benchmark needs a clock and prints its result.
#![allow(
    clippy::disallowed_macros,
    clippy::disallowed_methods,
    clippy::disallowed_types
)]

use std::sync::Arc;
use std::time::{Duration, Instant};

use dagmar_leases::{Agent, AgentInput, AgentOutput, WorkerIdentity};
use dagmar_types::graph::{Function, Resources, Task};
use dagmar_types::ids::{Fence, LogIndex, NodeNo, RunId, RunNo, Session, StreamNo};
use dagmar_types::lease::{FromWorker, Sequenced, StartTrial, ToWorker, TrialName};
use dagmar_types::namespace::Namespace;
use dagmar_types::time::{BootTime, Now, WallTime};

const BATCH: u64 = 512;
const BATCHES: u64 = 4_000;

fn main() {
    let mut agent = Agent::new(WorkerIdentity {
        worker: Default::default(),
        incarnation: Default::default(),
        name: "bench".into(),
        cpu_millis: 2_000,
        labels: Vec::new(),
        ..WorkerIdentity::default()
    });
    let stream = StreamNo(1);
    let task = task();
    let mut inputs = Vec::new();
    let mut out = Vec::new();
    inputs.push(AgentInput::Connected {
        stream,
        local_session: Some(Session(1)),
    });
    let mut elapsed = Duration::ZERO;
    let mut number = 0;
    let mut outcomes = 0;
    let mut receive = |message| {
        number += 1;
        AgentInput::Received {
            stream,
            message: Sequenced {
                sequence: number,
                message,
            },
        }
    };

    for batch in 0..BATCHES {
        let fences = batch * BATCH + 1..(batch + 1) * BATCH + 1;
        let starts = fences
            .clone()
            .map(|fence| start(Fence(fence), &task))
            .collect();
        inputs.push(receive(ToWorker::Start(starts)));
        let now = Now {
            boot: BootTime(batch * 100),
            wall: WallTime(0),
        };
        let started_at = Instant::now();
        agent.turn(now, &mut inputs, &mut out);
        elapsed += started_at.elapsed();
        for output in out.drain(..) {
            if let AgentOutput::Send { message, .. } = output
                && let FromWorker::Outcomes(reported) = message.message
            {
                outcomes += reported.len();
            }
        }

        inputs.push(receive(ToWorker::Recorded(fences.map(Fence).collect())));
        let started_at = Instant::now();
        agent.turn(now, &mut inputs, &mut out);
        elapsed += started_at.elapsed();
    }

    assert_eq!(outcomes as u64, BATCH * BATCHES);
    let nanos_per_trial = elapsed.as_nanos() / u128::from(BATCH * BATCHES);
    println!(
        "{nanos_per_trial} ns for a no-op: started, reported and acknowledged, in batches of {BATCH}"
    );
}

fn task() -> Arc<Task> {
    Arc::new(Task {
        function: Function::Noop,
        max_attempts: 1,
        backoff: None,
        time_limit: None,
        resources: Resources::default(),
        guarantees: Default::default(),
        mutex: None,
        ..Task::default()
    })
}

fn start(fence: Fence, task: &Arc<Task>) -> StartTrial {
    let name = TrialName {
        namespace: Namespace::DEFAULT,
        run: RunNo(1),
        run_id: RunId::new("bench"),
        origin: Default::default(),
        tag: "".into(),
        scheduled_time: None,
        tracker_variables: Vec::new(),
        path: format!("wide.{fence}").into(),
        node: NodeNo(0),
        attempt: 1,
        indices: Arc::from([]),
        maps: Arc::default(),
        call_identity: None,
        is_in_stream: false,
        granted: LogIndex(1),
    };
    StartTrial {
        fence,
        name,
        task: task.clone(),
        scope: Default::default(),
        kinds: Default::default(),
        code_snapshot: None,
        preceding_steps: None,
        project: Arc::default(),
        in_place_snapshot: None,
        surroundings: Default::default(),
        reuse: Default::default(),
        has_namespaces: false,
        may_have_checkpoint: false,
        added_work: None,
        shared_gpu: None,
        rank: None,
        start_spacing: None,
        process: None,
        outdated_checkpoint: None,
        build_inputs: None,
        occurrence: None,
    }
}
