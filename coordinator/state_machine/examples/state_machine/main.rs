//! Benchmarks of the state machine alone, on one core: `cargo run --release -p
//! dagmar-state-machine --example state_machine`.
#![allow(
    clippy::disallowed_macros,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a benchmark needs a clock and prints its results"
)]

mod graphs;
mod harness;
mod partitions;
mod workers;

use std::time::{Duration, Instant};

use dagmar_state_machine::State;
use dagmar_state_machine::command::Command;
use dagmar_state_types::effect::{Effect, RunEvent};
use dagmar_types::graph::Graph;
use dagmar_types::ids::Fence;
use graphs::{layers, map, wide};
use harness::{Bench, WORKER, cpu_time, outcome, resident_kib};

fn main() {
    let filter = std::env::args().nth(1);
    let is_selected = |name: &str| filter.as_deref().is_none_or(|filter| filter == name);
    if is_selected("wide") {
        report("wide, 1,000,000 no-ops", &wide(1_000_000), "[]");
    }

    if is_selected("layers") {
        report(
            "100 layers of 1,000, 3 parents each",
            &layers(100, 1_000, 3),
            "[]",
        );
    }

    if is_selected("million") {
        report(
            "1,000 layers of 1,000, 3 parents each",
            &layers(1_000, 1_000, 3),
            "[]",
        );
    }

    if is_selected("chain") {
        report("chain of 100,000", &layers(100_000, 1, 1), "[]");
    }
    if is_selected("map") {
        let items: Vec<String> = (0..1_000_000).map(|item: u32| item.to_string()).collect();
        report(
            "map over 1,000,000 stubs",
            &map(),
            &format!("[{}]", items.join(", ")),
        );
    }

    if is_selected("partitions") {
        partitions::measure();
    }
    if is_selected("workers") {
        workers::compare();
    }
}

fn report(name: &str, graph: &Graph, items: &str) {
    let mut bench = Bench::new(&[(WORKER, 4_000)]);
    let nodes = graph.step_count() as u64;
    let submit = bench.submission(graph, items);
    let staged = (bench.total_time, bench.longest_entry);
    let baseline_kib = resident_kib();
    (bench.total_time, bench.longest_entry) = Default::default();
    bench.apply(vec![Command::Submit(submit)]);
    let submitted = bench.total_time;
    bench.total_time = Duration::ZERO;
    bench.longest_entry = Duration::ZERO;
    let mut running: Vec<Fence> = bench.starts().collect();
    let cpu_before = cpu_time();
    let stats = run_to_end(&mut bench, &mut running, baseline_kib);
    let cpu = cpu_time().saturating_sub(cpu_before);
    let counts = bench
        .state
        .runs()
        .next()
        .map(|run| run.counts())
        .unwrap_or_default();
    let done = counts.ended().max(nodes);
    println!("{name}:");
    println!(
        "  staged in {:.1?}, longest entry {:.1?}, submit {submitted:.1?}",
        staged.0, staged.1
    );
    println!(
        "  {done} nodes in {:.2?}, {} entries",
        bench.total_time, stats.entries
    );
    let rate = |count: u64| count as f64 / bench.total_time.as_secs_f64();
    println!(
        "  {:.0} nodes/s, {:.0} outcomes/s",
        rate(done),
        rate(stats.outcomes)
    );

    // CPU time is immune to load on the machine, but includes building the batches.
    println!(
        "  {:.0} nodes/s of CPU time",
        done as f64 / cpu.as_secs_f64()
    );
    println!(
        "  longest entry {:.2?}, longest freeze {:.2?}",
        bench.longest_entry, stats.longest_freeze
    );
    let growth_mib = stats
        .peak_kib
        .max(resident_kib())
        .saturating_sub(baseline_kib) as f64
        / 1024.0;
    let bytes_per_node = growth_mib * 1024.0 * 1024.0 / done as f64;
    println!("  resident memory grew by {growth_mib:.1} MiB, {bytes_per_node:.0} bytes a node");
    report_snapshot(&mut bench.state);
}

struct RunStats {
    outcomes: u64,
    entries: u64,
    peak_kib: u64,
    longest_freeze: Duration,
}

/// Answers every start at once until the run has ended.
fn run_to_end(bench: &mut Bench, running: &mut Vec<Fence>, baseline_kib: u64) -> RunStats {
    let mut stats = RunStats {
        outcomes: 0,
        entries: 0,
        peak_kib: baseline_kib,
        longest_freeze: Duration::ZERO,
    };
    loop {
        let is_end = |effect: &Effect| matches!(effect, Effect::Event(RunEvent::RunEnded { .. }));
        if bench.applied.effects.iter().any(is_end) {
            return stats;
        }
        stats.outcomes += running.len() as u64;
        stats.entries += 1;
        let command = if running.is_empty() {
            Command::Continue
        } else {
            Command::Outcomes {
                worker: WORKER,
                outcomes: running.drain(..).map(|fence| outcome(fence, 1)).collect(),
            }
        };

        bench.apply(vec![command]);
        running.extend(bench.starts());
        if stats.entries.is_multiple_of(64) {
            stats.peak_kib = stats.peak_kib.max(resident_kib());
        }

        if stats.entries.is_multiple_of(997) {
            let started_at = Instant::now();
            drop(bench.state.freeze());
            stats.longest_freeze = stats.longest_freeze.max(started_at.elapsed());
        }
    }
}

fn report_snapshot(state: &mut State) {
    let started_at = Instant::now();
    let frozen = state.freeze();
    let freeze_time = started_at.elapsed();
    let mut chunks = Vec::new();
    let written = frozen.write(&mut |chunk| {
        chunks.push(chunk.to_vec());
        Ok(())
    });
    let write_time = started_at.elapsed();
    let bytes: usize = chunks.iter().map(Vec::len).sum();
    let started_at = Instant::now();
    let restored = State::restore(&chunks).is_ok() && written.is_ok();
    println!(
        "  snapshot of {} MiB: frozen in {freeze_time:.1?}, written in {write_time:.1?}, restored in {:.1?}: \
         {}",
        bytes >> 20,
        started_at.elapsed(),
        if restored { "ok" } else { "failed" }
    );
}
