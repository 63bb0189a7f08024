//! The cost of a step in a large cluster, compared with a small one.
//!
//! Each entry has a single outcome, as on a leader that keeps up with its log. Large batches would
//! hide whatever an entry costs in itself. Between the entries, a viewer reads pages of the state.

use std::collections::VecDeque;
use std::hint::black_box;
use std::time::{Duration, Instant};

use dagmar_scheduler::command::SubmitRun;
use dagmar_scheduler::query::WorkerQuery;
use dagmar_state_machine::State;
use dagmar_state_machine::command::Command;
use dagmar_state_types::effect::Effect;
use dagmar_state_types::payload::{Payload, encode_parameters};
use dagmar_types::graph;
use dagmar_types::ids::{Fence, RequestId, RunId, WorkerId, WorkerNo};
use dagmar_types::namespace::Namespace;

use super::graphs::wide;
use super::harness::{Bench, cpu_time, outcome, resident_kib};

const MEASURED_STEPS: u32 = 100_000;
/// The duration that every step reports. It is too long for steps to be queued on the workers.
const STEP_US: u64 = 300_000_000;
const WORKER_CPUS: u32 = 15;
const FEW_WORKERS: u32 = 100;
const MANY_WORKERS: u32 = 10_000;
const STEPS_PER_VIEW: u32 = 10;
const PAGE_SIZE: usize = 50;

/// A cluster with as many open runs as workers, in which every CPU runs a step.
struct BusyCluster {
    bench: Bench,
    /// The running steps, oldest first.
    running: VecDeque<(WorkerNo, Fence)>,
}

struct Cost {
    step: Duration,
    view: Duration,
}

pub fn compare() {
    println!("{WORKER_CPUS} cpus and one open run for each worker, one outcome in each entry:");
    // The large cluster comes first, because memory that was freed earlier would hide its own.
    let before_kib = resident_kib();
    let mut cluster = BusyCluster::new(MANY_WORKERS);
    let bytes = resident_kib().saturating_sub(before_kib) * 1024;
    println!(
        "  {} bytes for each of {} running steps, with their workers, runs and queued steps",
        bytes / cluster.running.len() as u64,
        cluster.running.len()
    );

    let many = cluster.measure();
    let few = BusyCluster::new(FEW_WORKERS).measure();
    println!(
        "  {MANY_WORKERS} workers against {FEW_WORKERS}: {:.2} × for a step, {:.2} × for a view",
        many.step.div_duration_f64(few.step),
        many.view.div_duration_f64(few.view)
    );
}

impl BusyCluster {
    fn new(workers: u32) -> Self {
        let capacities: Vec<_> = (0..workers)
            .map(|id| (WorkerId(id.into()), WORKER_CPUS * 1_000))
            .collect();
        let mut cluster = BusyCluster {
            bench: Bench::new(&capacities),
            running: VecDeque::new(),
        };

        // The runs have enough steps to keep all workers busy until the end.
        let graph = graph::encode(&wide(WORKER_CPUS + MEASURED_STEPS.div_ceil(workers)));
        for number in 0..workers {
            cluster.apply(Command::Submit(SubmitRun {
                request: RequestId(number.into()),
                run: RunId::new(&format!("run-{number}")),
                is_generated_id: false,
                tag: String::new(),
                graph: Payload::Inline(graph.clone()),
                parameters: Payload::Inline(encode_parameters(&[])),
                context: Vec::new(),
                history: Default::default(),
            }));
            while cluster.bench.state.has_agenda() {
                cluster.apply(Command::Continue);
            }
        }
        cluster
    }

    /// Applies an entry, and asks what a leader asks after each.
    fn apply(&mut self, command: Command) {
        self.bench.apply(vec![command]);
        let state = &self.bench.state;
        for effect in &self.bench.applied.effects {
            if let Effect::Start { worker, fence } = *effect {
                black_box(state.start_message(worker, fence));
                self.running.push_back((worker, fence));
            }
        }
        black_box(state.has_agenda());
        black_box(state.next_deadline());
    }

    fn measure(&mut self) -> Cost {
        self.bench.longest_entry = Duration::ZERO;
        let cpu_before = cpu_time();
        let started_at = Instant::now();
        let mut view_time = Duration::ZERO;
        for _ in 0..MEASURED_STEPS / STEPS_PER_VIEW {
            let view_started_at = Instant::now();
            let copy = view(&mut self.bench.state);
            view_time += view_started_at.elapsed();

            // The viewer keeps its copy meanwhile, so these entries pay for copy-on-write.
            for _ in 0..STEPS_PER_VIEW {
                self.end_oldest_step();
            }
            drop(copy);
        }

        // The CPU clock is too coarse for one view, so the total is divided like the elapsed time.
        let cpu = cpu_time().saturating_sub(cpu_before);
        let view_cpu = cpu.mul_f64(view_time.div_duration_f64(started_at.elapsed()));
        let cost = Cost {
            step: cpu.saturating_sub(view_cpu) / MEASURED_STEPS,
            view: view_cpu / (MEASURED_STEPS / STEPS_PER_VIEW),
        };
        println!(
            "  {} workers: {:.2?} for a step, {:.2?} for a view, longest entry {:.1?}",
            self.bench.state.workers().count(),
            cost.step,
            cost.view,
            self.bench.longest_entry
        );
        cost
    }

    fn end_oldest_step(&mut self) {
        let (worker, fence) = self.running.pop_front().expect("a step is running");
        self.apply(Command::Outcomes {
            worker: WorkerId(worker.0.into()),
            outcomes: vec![outcome(fence, STEP_US)],
        });
    }
}

/// Reads a page of runs, a page of workers and the totals, and returns a copy of one run.
fn view(state: &mut State) -> State {
    let runs = state
        .within_default()
        .newest_runs(&Default::default(), None);
    for run in runs.take(PAGE_SIZE) {
        black_box(run.summary());
    }
    let query = WorkerQuery {
        limit: PAGE_SIZE,
        ..WorkerQuery::default()
    };
    black_box(state.worker_page(&query, |_| true));
    black_box(state.totals());
    state.clone_runs(&Namespace::DEFAULT, &[RunId::new("run-0")])
}
