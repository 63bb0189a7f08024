//! The cost of a trial with many workers, compared with a few.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use dagmar_common::ids::{Fence, WorkerId, WorkerNo};
use dagmar_coordinator_core::command::Command;
use dagmar_coordinator_core::effect::{Effect, RunEvent};

use super::graphs::wide;
use super::harness::{Bench, cpu_time, outcome};

const TRIALS: u32 = 1_000_000;
/// The duration that every trial reports.
const TRIAL_US: u64 = 1_000;
/// Outcomes per entry: slightly fewer than would fill it.
const OUTCOMES_PER_ENTRY: usize = 2_000;
const FEW_WORKERS: u32 = 4;
const MANY_WORKERS: u32 = 10_000;

pub fn compare() {
    println!(
        "{TRIALS} trials of {TRIAL_US} µs, 4 cpus a worker, {OUTCOMES_PER_ENTRY} outcomes an entry:"
    );
    let few = cpu_per_trial(FEW_WORKERS);
    let many = cpu_per_trial(MANY_WORKERS);
    println!(
        "  {MANY_WORKERS} workers: {:.2} × the cost of {FEW_WORKERS}",
        many / few
    );
}

/// Microseconds of CPU time per trial, in `apply` and the queries that follow each entry.
fn cpu_per_trial(workers: u32) -> f64 {
    let capacities: Vec<_> = (1..=u128::from(workers))
        .map(|id| (WorkerId(id), 4_000))
        .collect();
    let mut bench = Bench::new(&capacities);
    let submit = bench.submission(&wide(TRIALS), "[]");
    bench.apply(vec![Command::Submit(submit)]);
    let mut running: VecDeque<(WorkerNo, Fence)> = VecDeque::new();
    let mut cpu_total = Duration::ZERO;
    let mut entries = 0_u64;
    let mut ended = 0_u64;
    bench.longest_entry = Duration::ZERO;
    loop {
        running.extend(
            bench
                .applied
                .effects
                .iter()
                .filter_map(|effect| match effect {
                    Effect::Start { worker, fence } => Some((*worker, *fence)),
                    _ => None,
                }),
        );
        let is_end = |effect: &Effect| matches!(effect, Effect::Event(RunEvent::RunEnded { .. }));
        if bench.applied.effects.iter().any(is_end) {
            break;
        }

        let commands = outcome_commands(&mut running, &mut ended);
        let cpu_before = cpu_time();
        bench.apply(commands);
        std::hint::black_box((bench.state.has_agenda(), bench.state.next_deadline()));
        cpu_total += cpu_time().saturating_sub(cpu_before);
        entries += 1;
    }

    let micros_per_trial = cpu_total.as_secs_f64() * 1e6 / ended as f64;
    println!(
        "  {workers} workers: {ended} trials, {micros_per_trial:.2} µs each, {entries} entries, longest {:.1?}",
        bench.longest_entry
    );
    micros_per_trial
}

/// Ends the oldest running trials, with one command per worker.
fn outcome_commands(running: &mut VecDeque<(WorkerNo, Fence)>, ended: &mut u64) -> Vec<Command> {
    let mut by_worker: BTreeMap<WorkerNo, Vec<_>> = BTreeMap::new();
    for (worker, fence) in running.drain(..running.len().min(OUTCOMES_PER_ENTRY)) {
        by_worker
            .entry(worker)
            .or_default()
            .push(outcome(fence, TRIAL_US));
        *ended += 1;
    }

    let command = |(worker, outcomes): (WorkerNo, _)| {
        let worker = WorkerId(u128::from(worker.0) + 1);
        Command::Outcomes { worker, outcomes }
    };
    by_worker.into_iter().map(command).collect()
}
