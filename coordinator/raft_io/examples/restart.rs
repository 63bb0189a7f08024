//! Measures the restart time of a replica with a million-node snapshot and 64 MiB of log after it.
//!
//! `cargo run --release -p dagmar-raft-io --example restart -- DIRECTORY`

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Context;
use bytes::Bytes;
use dagmar_raft::replica::durable::{EntryKind, HardState};
use dagmar_raft::replica::{LogEntry, PersistRequest, RecoveredLog, SnapshotMeta, WriteToken};
use dagmar_raft_io::replay;
use dagmar_raft_io::store::{LocalLogStore, LocalSnapshots, LogOwner, RaftLogStore, SnapshotStore};
use dagmar_scheduler::command::{SubmitRun, WorkerHello};
use dagmar_state_machine::command::{Command, CommandBatch, LogPosition};
use dagmar_state_machine::{State, stored};
use dagmar_state_types::effect::{ApplyOutput, Effect};
use dagmar_state_types::payload::{Payload, StagedChunk, StagedPart, encode_parameters};
use dagmar_state_types::reply::Reply;
use dagmar_types::graph::{self, EdgeKind, Function, Graph, NodeKind, SectionBuilder, Task};
use dagmar_types::ids::{
    ClusterId, Digest, Fence, Incarnation, LogIndex, NodeNo, ReplicaId, RequestId, RunId, Session,
    StorageId, TaskNo, WorkerId,
};
use dagmar_types::lease::{Outcome, TrialStatus};
use dagmar_types::limits::STAGE_CHUNK_BYTES;
use dagmar_types::namespace::Namespace;
use dagmar_types::time::{LogTime, Span, WallTime};
use rustix::time::{ClockId, clock_gettime};

const OWNER: LogOwner = LogOwner {
    cluster: ClusterId(1),
    replica: ReplicaId(1),
    storage: StorageId(1),
};
const WORKER: WorkerId = WorkerId(1);
const NODES: u32 = 1_000_000;
const LAYER_WIDTH: u32 = 1_000;
const LOG_BYTES: usize = 64 << 20;
/// Entries per transaction. Commit latency does not matter here.
const ENTRIES_PER_WRITE: usize = 64;
const RESTARTS: usize = 3;

fn main() -> anyhow::Result<()> {
    let parent = std::env::args()
        .nth(1)
        .context("name a directory on the disk to measure")?;
    let directory = Path::new(&parent).join(format!("dagmar-restart-{}", std::process::id()));
    let measured = write(&directory).and_then(|()| measure(&directory));
    std::fs::remove_dir_all(&directory)?;
    measured
}

fn measure(directory: &Path) -> anyhow::Result<()> {
    for _ in 0..RESTARTS {
        let started_at = Instant::now();
        let cpu_at_start = cpu_time();
        let opened = LocalLogStore::open(directory)?;
        let opening = started_at.elapsed();
        let RecoveredLog {
            base, mut entries, ..
        } = opened.recovered;
        let mut state = replay::restore(&opened.snapshots, &base)?;
        let restored = started_at.elapsed();
        let mut applied = ApplyOutput::default();
        let mut bytes = 0;
        entries.retain(|entry| entry.index > state.last_applied());
        entries.retain(|entry| {
            bytes < LOG_BYTES && {
                bytes += entry.data.len();
                true
            }
        });
        for (position, batch) in replay::decode_batches(&entries, state.last_applied()) {
            state.apply(position, batch?, &mut applied);
        }

        anyhow::ensure!(
            bytes >= LOG_BYTES,
            "{bytes} bytes of log behind the snapshot"
        );
        let total = started_at.elapsed();
        println!(
            "restart in {total:.2?}, {:.2?} of them on a processor: opened and verified in \
             {opening:.2?}, snapshot restored in {:.2?}, {} MiB replayed in {:.2?}",
            cpu_time().saturating_sub(cpu_at_start),
            restored - opening,
            bytes >> 20,
            total - restored
        );
    }
    Ok(())
}

/// CPU time of all threads, which is meaningful even on a busy machine.
fn cpu_time() -> Duration {
    let now = clock_gettime(ClockId::ProcessCPUTime);
    Duration::new(
        now.tv_sec.unsigned_abs(),
        u32::try_from(now.tv_nsec).unwrap_or(0),
    )
}

/// Writes the snapshot and the log after it.
fn write(directory: &Path) -> anyhow::Result<()> {
    let (mut log, mut snapshots) = Log::create(directory)?;
    log.submit(1)?;
    log.flush()?;
    let index = log.state.last_applied();
    let term = log.base.term;
    let meta = SnapshotMeta {
        index,
        term,
        membership: log.base.membership.clone(),
    };
    let started_at = Instant::now();
    let frozen = log.state.freeze();
    let frozen_in = started_at.elapsed();
    let mut chunks = Vec::new();
    frozen.write(&mut |chunk| {
        chunks.push(chunk.to_vec());
        Ok(())
    })?;
    let packed = started_at.elapsed();
    let size = chunks.iter().map(Vec::len).sum::<usize>();
    snapshots.save(&meta, &mut chunks.into_iter())?;
    println!(
        "snapshot of {NODES} live nodes: {} MiB, frozen in {frozen_in:.2?}, packed in {packed:.2?}, \
         durable in {:.2?}",
        size >> 20,
        started_at.elapsed()
    );
    log.bytes = 0;
    let mut runs = 1;
    while log.bytes < LOG_BYTES {
        if !log.complete_trials()? {
            runs += 1;
            log.submit(runs)?;
        }
    }

    log.flush()?;
    println!(
        "{} MiB of log behind it: trials and submissions of {runs} runs",
        log.bytes >> 20
    );
    Ok(())
}

/// A leader's state and log, without Raft.
struct Log {
    store: LocalLogStore,
    base: SnapshotMeta,
    hard_state: HardState,
    pending: Vec<LogEntry>,
    state: State,
    applied: ApplyOutput,
    bytes: usize,
}

impl Log {
    fn create(directory: &Path) -> anyhow::Result<(Self, LocalSnapshots)> {
        let RecoveredLog {
            base, hard_state, ..
        } = RecoveredLog::bootstrap(&[OWNER.replica]);
        let mut state = State::new();
        let mut applied = ApplyOutput::default();
        let commands = vec![Command::leader_up(), Command::Hello(hello())];
        let entry = apply(&mut state, &base, commands, &mut applied);
        let entries = vec![entry];
        let first = PersistRequest {
            token: WriteToken::UNSOLICITED,
            snapshot: None,
            entries,
            hard_state,
        };
        let (store, snapshots) = LocalLogStore::create(directory, OWNER, &base, &first)?;
        let pending = Vec::new();
        Ok((
            Log {
                store,
                base,
                hard_state,
                pending,
                state,
                applied,
                bytes: 0,
            },
            snapshots,
        ))
    }

    fn add(&mut self, commands: Vec<Command>) -> anyhow::Result<()> {
        let entry = apply(&mut self.state, &self.base, commands, &mut self.applied);
        self.bytes += entry.data.len();
        self.pending.push(entry);
        if self.pending.len() >= ENTRIES_PER_WRITE {
            self.flush()
        } else {
            Ok(())
        }
    }

    fn flush(&mut self) -> anyhow::Result<()> {
        let entries = std::mem::take(&mut self.pending);
        let Some(last) = entries.last() else {
            return Ok(());
        };
        self.hard_state.commit = last.index;
        let hard_state = self.hard_state;
        let persist = PersistRequest {
            token: WriteToken::UNSOLICITED,
            snapshot: None,
            entries,
            hard_state,
        };
        Ok(self.store.persist(&persist)?)
    }

    /// Stages and starts a run of [`NODES`] no-ops in layers.
    fn submit(&mut self, number: u32) -> anyhow::Result<()> {
        let bytes = graph::encode(&layered_graph(number));
        let part = StagedPart::Graph;
        let digest = Digest::of(&bytes);
        let total = bytes.len() as u64;
        for (index, chunk) in (0..).zip(bytes.chunks(STAGE_CHUNK_BYTES)) {
            let offset = index * STAGE_CHUNK_BYTES as u64;
            let bytes = chunk.to_vec();
            self.add(vec![Command::Stage {
                namespace: Namespace::DEFAULT,
                chunk: StagedChunk {
                    part,
                    digest,
                    offset,
                    total,
                    bytes,
                },
            }])?;
        }

        while self.state.has_agenda() {
            self.add(vec![Command::Continue])?;
        }
        self.add(vec![Command::Submit(SubmitRun {
            request: RequestId(number.into()),
            run: RunId::new(&format!("run-{number}")),
            is_generated_id: false,
            tag: String::new(),
            graph: Payload::Staged(digest),
            parameters: Payload::Inline(encode_parameters(&[])),
            context: Default::default(),
            history: Default::default(),
        })])?;
        let is_submitted = matches!(self.applied.replies[..], [Reply::Submitted { .. }]);
        anyhow::ensure!(is_submitted, "{:?}", self.applied.replies);
        Ok(())
    }

    /// Reports success for all started trials; false if there were none.
    fn complete_trials(&mut self) -> anyhow::Result<bool> {
        let starts = self
            .applied
            .effects
            .iter()
            .filter_map(|effect| match effect {
                Effect::Start { fence, .. } => Some(outcome(*fence)),
                _ => None,
            });
        let outcomes: Vec<_> = starts.collect();
        if outcomes.is_empty() {
            return Ok(false);
        }

        self.add(vec![Command::Outcomes {
            worker: WORKER,
            outcomes,
        }])?;
        Ok(true)
    }
}

fn apply(
    state: &mut State,
    base: &SnapshotMeta,
    commands: Vec<Command>,
    applied: &mut ApplyOutput,
) -> LogEntry {
    let index = LogIndex(state.last_applied().max(base.index).0 + 1);
    let term = base.term;
    let at = LogTime(index.0 * 100);
    let batch = CommandBatch {
        term,
        at,
        wall: WallTime(1_700_000_000_000_000),
        commands,
    };
    let mut data = Vec::new();
    stored::encode_batch(&batch, &mut data);
    state.apply(LogPosition { index, term }, batch, applied);
    LogEntry {
        index,
        term,
        kind: EntryKind::Data,
        data: Bytes::from(data),
    }
}

fn layered_graph(number: u32) -> Graph {
    let task = Task {
        guarantees: Default::default(),
        function: Function::Noop,
        max_attempts: 1,
        backoff: None,
        time_limit: None,
        resources: Default::default(),
        mutex: None,
        ..Task::default()
    };
    let name = format!("restart-{number}");
    let mut graph = Graph {
        name,
        tasks: vec![task],
        ..Graph::default()
    };
    let mut section = SectionBuilder::default();
    for node in 0..NODES {
        section.node(&format!("t{node}"), NodeKind::Task(TaskNo(0)), true);
    }

    for node in LAYER_WIDTH..NODES {
        for parent in 0..3 {
            let parent =
                node / LAYER_WIDTH * LAYER_WIDTH - LAYER_WIDTH + (node + parent * 7) % LAYER_WIDTH;
            section.edge(NodeNo(parent), EdgeKind::Needs, NodeNo(node));
        }
    }
    graph.sections.push(section.finish());
    graph.finish()
}

fn outcome(fence: Fence) -> Outcome {
    Outcome {
        fence,
        status: TrialStatus::Succeeded,
        started_at: WallTime(1_700_000_000_000_000),
        duration: Span(1),
        outputs: Vec::new(),
        artifacts: Vec::new(),
        metadata: Default::default(),
        log: None,
        last_lines: Default::default(),
        usage: None,
    }
}

fn hello() -> WorkerHello {
    WorkerHello {
        worker: WORKER,
        incarnation: Incarnation {
            number: 1,
            nonce: 1,
        },
        name: "restart".into(),
        cpu_millis: 4_000,
        labels: Vec::new(),
        held: Vec::new(),
        local_session: Some(Session(1)),
        lost_after: None,
        ..WorkerHello::default()
    }
}
