//! The report of `dagmar bench`, as text and as JSON with stable keys.
//!
//! A hop is the time between the starts of two consecutive steps in a chain. Baselines do
//! comparable work without Dagmar, on the same machine.

use std::time::Duration;

use dagmar_types::formatting::format_count;
use serde::Serialize;

/// Throughput and CPU time of repeated work.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Rate {
    pub(crate) per_s: f64,
    /// User and system time of every process involved.
    cpu_us_each: f64,
}

impl Rate {
    /// The rate over both halves of a baseline; None if it was not measured.
    pub fn of(first: Option<Timed>, second: Option<Timed>) -> Option<Rate> {
        let (first, second) = first.zip(second)?;
        let count = f64::from(first.count + second.count);
        Some(Rate {
            per_s: count / (first.wall + second.wall).as_secs_f64().max(1e-9),
            cpu_us_each: (first.cpu + second.cpu).as_secs_f64() * 1e6 / count,
        })
    }
}

/// Count, duration and CPU time of repeated work.
#[derive(Clone, Copy, Debug)]
pub struct Timed {
    pub(crate) count: u32,
    pub(crate) wall: Duration,
    pub(crate) cpu: Duration,
}

/// The result of one benchmark. The keys are public: new ones may be added, none renamed.
#[derive(Clone, Debug, Serialize)]
pub struct BenchReport {
    pub(crate) shape: String,
    pub(crate) function: String,
    pub(crate) tasks: u32,
    pub(crate) cpus: usize,
    pub(crate) wall_s: f64,
    pub(crate) trials_per_s: f64,
    /// From the submission to the first ready trial, both durable.
    pub(crate) submitted_s: f64,
    /// Time between the starts of consecutive steps in a chain; absent for other shapes.
    pub(crate) hop_p50_ms: Option<f64>,
    pub(crate) hop_p99_ms: Option<f64>,
    /// The cluster that was measured; None for the embedded engine.
    pub(crate) cluster: Option<ClusterReport>,
    #[serde(flatten)]
    pub(crate) local: Option<LocalReport>,
}

#[derive(Clone, Debug, Serialize)]
pub struct ClusterReport {
    pub(crate) workers: usize,
    /// The measured run, which stays in the cluster's history.
    pub(crate) run_id: String,
}

/// Measurements that only the process of an embedded engine can take.
#[derive(Clone, Debug, Serialize)]
pub struct LocalReport {
    pub(crate) cpu_us_per_trial: f64,
    /// Growth of resident memory until the first trial is ready, divided by the nodes of the graph.
    pub(crate) bytes_per_node: f64,
    /// Median of a bare durable commit to the log store, measured alongside the benchmark.
    pub(crate) commit_p50_ms: f64,
    pub(crate) commit_p99_ms: f64,
    /// Peak resident memory minus that before the submission.
    pub(crate) memory_growth_mib: f64,
    pub(crate) compared: BaselineReport,
}

/// Baselines measured alongside the benchmark.
#[derive(Clone, Debug, Serialize)]
pub struct BaselineReport {
    /// One append and fdatasync to a plain file.
    pub(crate) append_p50_ms: f64,
    pub(crate) spawn_loop: Option<Rate>,
    pub(crate) xargs: Option<Rate>,
    /// Our trials per second, divided by the baseline's rate.
    pub(crate) to_spawn_loop: Option<f64>,
    pub(crate) to_xargs: Option<f64>,
}

/// Returns a `quantile` of `times` in milliseconds; None if there are none.
pub fn quantile_ms(times: &mut [Duration], quantile: f64) -> Option<f64> {
    times.sort_unstable();
    let index = (times.len().checked_sub(1)? as f64 * quantile).round() as usize;
    Some(times[index].as_secs_f64() * 1e3)
}

impl BenchReport {
    /// Renders at most 80 columns.
    pub fn to_text(&self) -> String {
        let mut text = format!(
            "{} of {} × {}, durable, on {} CPUs\n",
            self.shape, self.tasks, self.function, self.cpus
        );
        for (name, value) in self.rows() {
            text.push_str(&format!("  {name:<18}{value}\n"));
        }
        text
    }

    fn rows(&self) -> Vec<Row> {
        let attempts = format!("{:.0}/s in {:.3} s", self.trials_per_s, self.wall_s);
        let mut rows = vec![("attempts", attempts)];
        if let Some(ClusterReport { workers, run_id }) = &self.cluster {
            let workers = format_count(*workers as u64, "worker");
            rows.push(("cluster", format!("{workers}, run {run_id}")));
        }

        let mut ready = format!("after {:.3} s", self.submitted_s);
        if let Some(local) = &self.local {
            let cpu = format!("{:.1} µs, all processes", local.cpu_us_per_trial);
            rows.push(("CPU per attempt", cpu));
            ready += &format!(", {:.0} bytes per step", local.bytes_per_node);
        }
        rows.push(("first step ready", ready));

        if let (Some(p50), Some(p99)) = (self.hop_p50_ms, self.hop_p99_ms) {
            rows.push(("hop", format!("{p50:.2} ms p50, {p99:.2} ms p99")));
        }
        if let Some(local) = &self.local {
            rows.extend(local.rows());
        }
        rows
    }
}

/// The name of a measurement and its value, in the text report.
type Row = (&'static str, String);

impl LocalReport {
    fn rows(&self) -> Vec<Row> {
        let compared = &self.compared;
        let commit = format!(
            "{:.2} ms p50, {:.2} ms p99",
            self.commit_p50_ms, self.commit_p99_ms
        );
        let append = format!("{:.2} ms p50", compared.append_p50_ms);
        let memory = format!("{:.1} MiB", self.memory_growth_mib);
        let mut rows = vec![
            ("one commit", commit),
            ("bare append", append),
            ("memory growth", memory),
        ];

        let baselines = [
            (
                "bare spawn loop",
                compared.spawn_loop,
                compared.to_spawn_loop,
            ),
            ("xargs", compared.xargs, compared.to_xargs),
        ];
        for (name, rate, ratio) in baselines {
            if let (Some(rate), Some(ratio)) = (rate, ratio) {
                let comparison = format!(
                    "{:.0}/s, {:.0} µs each; Dagmar {ratio:.2} ×",
                    rate.per_s, rate.cpu_us_each
                );
                rows.push((name, comparison));
            }
        }
        rows
    }
}
