//! What the workers and viewers of a load test observe, and the report that is made from it.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use dagmar_types::collections::SortedMap;
use dagmar_types::ids::{NodeNo, RunNo};
use dagmar_types::lease::TrialName;
use serde::Serialize;

use super::workload::URGENT_RUN;

/// The result of a load test. It is also the JSON output of the command.
#[derive(Debug, Serialize)]
pub struct LoadReport {
    pub seconds: f64,
    /// Whether a signal has ended the measurement early.
    pub interrupted: bool,
    pub leader_changes: u64,
    pub mean_open_runs: f64,
    /// None if the cluster's own workers ran the steps.
    pub simulated: Option<FleetReport>,
    /// The submissions and the requests of viewers, by method.
    pub requests: SortedMap<&'static str, RequestReport>,
}

#[derive(Debug, Serialize)]
pub struct FleetReport {
    pub mean_running_steps: f64,
    pub busy_percent: f64,
    pub finished_steps: u64,
    /// Steps that started a second time, also before the measurement.
    pub repeated_steps: u64,
    pub replaced_workers: u64,
    /// Workers that were out of contact when the measurement ended.
    pub disconnected_workers: u64,
    /// The times from losing the leader to being accepted again.
    pub reconnects: Latencies,
    /// The same, only for workers that were running an exclusive step.
    pub exclusive_reconnects: Latencies,
    /// The times from submission to start, for the urgent steps that have started.
    pub urgent_starts: Latencies,
}

#[derive(Debug, Serialize)]
pub struct RequestReport {
    pub succeeded: Latencies,
    pub failed: u64,
    pub last_error: Option<String>,
}

/// A summary of durations. The times are None if there are no durations.
#[derive(Debug, Serialize)]
pub struct Latencies {
    pub count: usize,
    pub median_seconds: Option<f64>,
    pub p99_seconds: Option<f64>,
    pub max_seconds: Option<f64>,
}

impl Latencies {
    fn of(mut durations: Vec<Duration>) -> Latencies {
        durations.sort_unstable();
        let percentile = |percent: usize| {
            let rank = (durations.len() * percent).div_ceil(100);
            Some(durations[rank.checked_sub(1)?].as_secs_f64())
        };
        Latencies {
            count: durations.len(),
            median_seconds: percentile(50),
            p99_seconds: percentile(99),
            max_seconds: percentile(100),
        }
    }
}

/// The present state of the simulated workers, and what has happened during the measurement.
#[derive(Default)]
pub struct Observations {
    pub offered_cpu_millis: u64,
    used_cpu_millis: u64,
    running_steps: u64,
    pub open_runs: u64,
    pub disconnected_workers: u64,
    /// Repeats are found with this set, so that the count does not rely on the cluster under test.
    started: HashSet<(RunNo, NodeNo)>,
    repeated_steps: u64,
    pub measurement: Measurement,
}

/// The part of the observations that is reset when the measurement starts.
#[derive(Default)]
pub struct Measurement {
    started_at: Option<Instant>,
    pub finished_steps: u64,
    pub replaced_workers: u64,
    pub leader_changes: u64,
    pub reconnects: Vec<Duration>,
    pub exclusive_reconnects: Vec<Duration>,
    urgent_starts: Vec<Duration>,
    requests: SortedMap<&'static str, Requests>,
    sums: SampleSums,
}

#[derive(Default)]
struct Requests {
    durations: Vec<Duration>,
    failed: u64,
    last_error: Option<String>,
}

#[derive(Default)]
struct SampleSums {
    samples: u64,
    offered_cpu_millis: u64,
    used_cpu_millis: u64,
    running_steps: u64,
    open_runs: u64,
}

impl Observations {
    pub fn start_measurement(&mut self) {
        self.measurement = Measurement {
            started_at: Some(Instant::now()),
            ..Measurement::default()
        };
    }

    pub fn step_started(&mut self, name: &TrialName, cpu_millis: u32) {
        self.running_steps += 1;
        self.used_cpu_millis += u64::from(cpu_millis);
        if !self.started.insert((name.run, name.node)) {
            self.repeated_steps += 1;
        } else if name.run_id.as_str() == URGENT_RUN
            && let Some(submitted_at) = self.measurement.started_at
        {
            self.measurement.urgent_starts.push(submitted_at.elapsed());
        }
    }

    pub fn step_ended(&mut self, cpu_millis: u32) {
        self.running_steps -= 1;
        self.used_cpu_millis -= u64::from(cpu_millis);
    }

    pub fn request_succeeded(&mut self, method: &'static str, duration: Duration) {
        let requests = self.measurement.requests.entry(method).or_default();
        requests.durations.push(duration);
    }

    pub fn request_failed(&mut self, method: &'static str, error: String) {
        let requests = self.measurement.requests.entry(method).or_default();
        requests.failed += 1;
        requests.last_error = Some(error);
    }

    /// Adds the present state to the means of the report.
    pub fn sample(&mut self) {
        let sums = &mut self.measurement.sums;
        sums.samples += 1;
        sums.offered_cpu_millis += self.offered_cpu_millis;
        sums.used_cpu_millis += self.used_cpu_millis;
        sums.running_steps += self.running_steps;
        sums.open_runs += self.open_runs;
    }

    /// None if the measurement has not started.
    pub fn end_measurement(&mut self) -> Option<LoadReport> {
        let measurement = std::mem::take(&mut self.measurement);
        let sums = measurement.sums;
        let fleet = FleetReport {
            mean_running_steps: ratio(sums.running_steps, sums.samples),
            busy_percent: 100.0 * ratio(sums.used_cpu_millis, sums.offered_cpu_millis),
            finished_steps: measurement.finished_steps,
            repeated_steps: self.repeated_steps,
            replaced_workers: measurement.replaced_workers,
            disconnected_workers: self.disconnected_workers,
            reconnects: Latencies::of(measurement.reconnects),
            exclusive_reconnects: Latencies::of(measurement.exclusive_reconnects),
            urgent_starts: Latencies::of(measurement.urgent_starts),
        };
        let requests = measurement.requests.into_iter();
        Some(LoadReport {
            seconds: measurement.started_at?.elapsed().as_secs_f64(),
            interrupted: false,
            leader_changes: measurement.leader_changes,
            mean_open_runs: ratio(sums.open_runs, sums.samples),
            simulated: Some(fleet),
            requests: requests
                .map(|(method, requests)| (method, requests.into_report()))
                .collect(),
        })
    }
}

impl Requests {
    fn into_report(self) -> RequestReport {
        RequestReport {
            succeeded: Latencies::of(self.durations),
            failed: self.failed,
            last_error: self.last_error,
        }
    }
}

fn ratio(part: u64, whole: u64) -> f64 {
    part as f64 / whole.max(1) as f64
}
