//! One state machine with timing.

use std::time::{Duration, Instant};

use dagmar_scheduler::command::{SubmitRun, WorkerHello};
use dagmar_state_machine::State;
use dagmar_state_machine::command::{Command, CommandBatch, LogPosition};
use dagmar_state_types::effect::{ApplyOutput, Effect};
use dagmar_state_types::payload::{Payload, StagedChunk, StagedPart, encode_parameters};
use dagmar_types::graph::{self, Graph};
use dagmar_types::ids::{
    Digest, Fence, Incarnation, LogIndex, RequestId, RunId, Session, Term, WorkerId,
};
use dagmar_types::lease::{Outcome, TrialStatus};
use dagmar_types::limits::STAGE_CHUNK_BYTES;
use dagmar_types::namespace::Namespace;
use dagmar_types::time::{LogTime, Span, WallTime};
use dagmar_types::value::Value;

pub struct Bench {
    pub(crate) state: State,
    index: u64,
    pub(crate) wall: WallTime,
    pub(crate) total_time: Duration,
    pub(crate) longest_entry: Duration,
    pub(crate) applied: ApplyOutput,
}

pub const WORKER: WorkerId = WorkerId(1);
const START: WallTime = WallTime(1_700_000_000_000_000);

impl Bench {
    /// Starts a leader and these workers, with their capacities in milli-CPUs.
    pub fn new(workers: &[(WorkerId, u32)]) -> Self {
        let state = State::new();
        let applied = ApplyOutput::default();
        let (total_time, longest_entry) = Default::default();
        let mut bench = Bench {
            state,
            index: 0,
            wall: START,
            total_time,
            longest_entry,
            applied,
        };
        bench.apply(vec![Command::leader_up()]);
        bench.apply(
            workers
                .iter()
                .map(|worker| Command::Hello(hello(*worker)))
                .collect(),
        );
        bench
    }

    /// Stages the graph and its parameter `items`.
    pub fn submission(&mut self, graph: &Graph, items: &str) -> SubmitRun {
        let parameters = [("items".into(), Value::from_raw_json(items))];
        SubmitRun {
            request: RequestId(1),
            run: RunId::new("bench"),
            is_generated_id: false,
            tag: String::new(),
            graph: self.stage(StagedPart::Graph, &graph::encode(graph)),
            parameters: self.stage(StagedPart::Parameters, &encode_parameters(&parameters)),
            context: Default::default(),
            history: Default::default(),
        }
    }

    pub fn apply(&mut self, commands: Vec<Command>) {
        self.index += 1;
        let term = Term(1);
        let at = LogTime(self.index * 100) + self.wall.since(START);
        let batch = CommandBatch {
            term,
            at,
            wall: self.wall,
            commands,
        };
        let position = LogPosition {
            index: LogIndex(self.index),
            term,
        };
        let started_at = Instant::now();
        self.state.apply(position, batch, &mut self.applied);
        let elapsed = started_at.elapsed();
        self.total_time += elapsed;
        self.longest_entry = self.longest_entry.max(elapsed);
    }

    pub fn starts(&self) -> impl Iterator<Item = Fence> + '_ {
        self.applied
            .effects
            .iter()
            .filter_map(|effect| match effect {
                Effect::Start { fence, .. } => Some(*fence),
                _ => None,
            })
    }

    fn stage(&mut self, part: StagedPart, bytes: &[u8]) -> Payload {
        let digest = Digest::of(bytes);
        for (number, chunk) in bytes.chunks(STAGE_CHUNK_BYTES).enumerate() {
            let offset = (number * STAGE_CHUNK_BYTES) as u64;
            let total = bytes.len() as u64;
            let bytes = chunk.to_vec();
            self.apply(vec![Command::Stage {
                namespace: Namespace::DEFAULT,
                chunk: StagedChunk {
                    part,
                    digest,
                    offset,
                    total,
                    bytes,
                },
            }]);
        }

        while self.state.has_agenda() {
            self.apply(vec![Command::Continue]);
        }
        Payload::Staged(digest)
    }
}

pub fn outcome(fence: Fence, duration_us: u64) -> Outcome {
    Outcome {
        fence,
        status: TrialStatus::Succeeded,
        started_at: START,
        duration: Span(duration_us),
        outputs: Vec::new(),
        artifacts: Vec::new(),
        metadata: Default::default(),
        log: None,
        last_lines: Default::default(),
        usage: None,
    }
}

fn hello((worker, cpu_millis): (WorkerId, u32)) -> WorkerHello {
    WorkerHello {
        worker,
        incarnation: Incarnation {
            number: 1,
            nonce: 1,
        },
        name: "bench".into(),
        cpu_millis,
        labels: Vec::new(),
        held: Vec::new(),
        local_session: Some(Session(1)),
        lost_after: None,
        ..WorkerHello::default()
    }
}

/// The CPU time of this thread.
pub fn cpu_time() -> Duration {
    let stat = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    let nanos = stat.split(' ').next().and_then(|nanos| nanos.parse().ok());
    Duration::from_nanos(nanos.unwrap_or(0))
}

/// Resident memory of this process, in KiB.
pub fn resident_kib() -> u64 {
    let status = std::fs::read_to_string("/proc/self/statm").unwrap_or_default();
    let pages = status
        .split(' ')
        .nth(1)
        .and_then(|pages| pages.parse::<u64>().ok());
    pages.unwrap_or(0) * 4
}
