//! `dagmar bench`: one graph through the embedded engine or a cluster, compared with baselines.
//!
//! The tasks do next to nothing, so the result is the engine's own overhead. Throughput is counted
//! in trials (executions of a task). Latency is measured in hops: the time between the starts of
//! two consecutive steps in a chain.

mod baseline;
mod cluster;
mod report;
mod resource_usage;
mod shapes;

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use clap::{Args, ValueEnum};
use dagmar_api::{RunAccess, new_request_id};
use dagmar_raft_io::handle::{DriverHandle, WatchFilter, WatchItem};
use dagmar_run_log::{RunLogEntry, RunStatus, Submission};
use dagmar_standalone::Project;
use dagmar_standalone::embedded::EmbeddedCluster;
use dagmar_state_types::effect::RunEvent;
use dagmar_submission::run_names;
use dagmar_types::error::{Code, Error};
use dagmar_types::graph::encode;
use dagmar_types::ids::{RunId, RunNo};

use self::report::{BaselineReport, BenchReport, LocalReport, Rate, quantile_ms};
use self::resource_usage::{CpuTime, resident};
use crate::options::OutputFormat;
use crate::session::{Session, print_line};

/// How many durable commits to a bare log store are timed. A hop needs one commit, so this time is
/// the baseline for hops.
const COMMITS: usize = 100;

#[derive(Clone, Debug, Args)]
pub struct BenchArguments {
    /// Shape of the graph
    #[arg(long, value_enum, default_value_t = Shape::Wide)]
    shape: Shape,
    /// Number of tasks
    #[arg(long, default_value_t = 10_000)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=4_000_000))]
    tasks: u32,
    /// What each task runs
    #[arg(long, value_enum, default_value_t = BenchFunction::Noop)]
    function: BenchFunction,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = OutputFormat::Table)]
    output: OutputFormat,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Shape {
    /// All tasks at once
    Wide,
    /// One task at a time
    Chain,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum BenchFunction {
    /// No process: the worker completes the task immediately
    Noop,
    /// A process: /bin/true
    True,
}

/// The name of a value on the command line.
fn value_name(value: impl ValueEnum) -> String {
    value
        .to_possible_value()
        .map(|value| value.get_name().to_owned())
        .unwrap_or_default()
}

/// Benchmarks the embedded engine, in a temporary directory next to the runs.
pub fn embedded(project: &Project, arguments: &BenchArguments) -> Result<(), Error> {
    measure_and_print(arguments, || {
        measure_in_temporary_directory(project, arguments)
    })
}

/// Benchmarks the session's cluster from the outside.
pub fn cluster(session: &Session, arguments: &BenchArguments) -> Result<(), Error> {
    measure_and_print(arguments, || cluster::measure(session, arguments))
}

fn measure_and_print(
    arguments: &BenchArguments,
    measure: impl FnOnce() -> anyhow::Result<BenchReport>,
) -> Result<(), Error> {
    let printed = measure().and_then(|report| {
        let text = match arguments.output {
            OutputFormat::Json => format!("{}\n", serde_json::to_string_pretty(&report)?),
            OutputFormat::Table => report.to_text(),
        };
        print_line(text.trim_end()).context("cannot write the benchmark results")
    });
    printed.map_err(to_dagmar_error)
}

/// Keeps an [`Error`] as it is. Any other becomes an internal error, with its causes as details.
fn to_dagmar_error(error: anyhow::Error) -> Error {
    let other = match error.downcast::<Error>() {
        Ok(error) => return error,
        Err(other) => other,
    };
    let mut internal = Error::new(Code::Internal, other.to_string());
    for cause in other.chain().skip(1) {
        internal = internal.with_detail(cause.to_string());
        // Its message already describes its own causes.
        if cause.is::<Error>() {
            break;
        }
    }
    internal
}

fn measure_in_temporary_directory(
    project: &Project,
    arguments: &BenchArguments,
) -> anyhow::Result<BenchReport> {
    project.prepare()?;
    let directory = project
        .state_dir()
        .join("bench")
        .join(std::process::id().to_string());
    std::fs::create_dir_all(&directory).with_context(|| format!("{}", directory.display()))?;
    let report = measure_with_baselines(arguments, &directory);
    // A leftover directory only costs disk space.
    let _ = std::fs::remove_dir_all(&directory);
    report
}

fn measure_with_baselines(
    arguments: &BenchArguments,
    directory: &Path,
) -> anyhow::Result<BenchReport> {
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let mut appends = baseline::appends(directory)?;
    let mut commits = dagmar_raft_io::store::time_commits(
        &directory.join("bare-store"),
        COMMITS,
        baseline::APPEND_BYTES,
    )?;

    // Half of each baseline runs before the benchmark and half after it, to cancel out drift.
    let starts_processes = arguments.function == BenchFunction::True;
    let half = if starts_processes {
        arguments.tasks.div_ceil(2)
    } else {
        0
    };
    let bare_before = baseline::spawn_loop(half, threads)?;
    let xargs_before = baseline::xargs(half, threads)?;
    let measured = measure_embedded(directory, arguments)?;
    let spawn_loop = Rate::of(bare_before, baseline::spawn_loop(half, threads)?);
    let xargs = Rate::of(xargs_before, baseline::xargs(half, threads)?);
    let mut hops = measured.hops;
    let tasks = f64::from(arguments.tasks);
    let rate = tasks / measured.wall.as_secs_f64();
    let compared = BaselineReport {
        append_p50_ms: quantile_ms(&mut appends, 0.5).context("no append was timed")?,
        spawn_loop,
        xargs,
        to_spawn_loop: spawn_loop.map(|bare| rate / bare.per_s),
        to_xargs: xargs.map(|xargs| rate / xargs.per_s),
    };
    Ok(BenchReport {
        shape: value_name(arguments.shape),
        function: value_name(arguments.function),
        tasks: arguments.tasks,
        cpus: threads,
        wall_s: measured.wall.as_secs_f64(),
        trials_per_s: rate,
        submitted_s: measured.time_until_ready.as_secs_f64(),
        hop_p50_ms: quantile_ms(&mut hops, 0.5),
        hop_p99_ms: quantile_ms(&mut hops, 0.99),
        cluster: None,
        local: Some(LocalReport {
            cpu_us_per_trial: measured.cpu.as_secs_f64() * 1e6 / tasks,
            bytes_per_node: measured.memory_growth_until_ready as f64 / tasks,
            commit_p50_ms: quantile_ms(&mut commits, 0.5).context("no commit was timed")?,
            commit_p99_ms: quantile_ms(&mut commits, 0.99).context("no commit was timed")?,
            memory_growth_mib: measured.peak_memory_growth as f64 / f64::from(1 << 20),
            compared,
        }),
    })
}

struct Measured {
    wall: Duration,
    cpu: Duration,
    /// From the submission until the first step is ready.
    time_until_ready: Duration,
    /// Growth of resident memory in that time, in bytes.
    memory_growth_until_ready: u64,
    peak_memory_growth: u64,
    /// Time between consecutive steps, if the shape is a chain.
    hops: Vec<Duration>,
}

fn measure_embedded(directory: &Path, arguments: &BenchArguments) -> anyhow::Result<Measured> {
    let mut embedded = open_embedded(directory)?;
    let handle = embedded.handle().clone();
    // Subscribe before submitting, so that the end of a short run is not missed.
    let watched = handle.watch(WatchFilter::Lifecycle)?;
    let submission = submission(arguments)?;

    resource_usage::trim_memory_and_reset_peak();
    // The encoded graph is already in memory, but should count as part of the run's cost.
    let memory_before = resident().saturating_sub(submission.graph.len() as u64);
    let cpu = CpuTime::now();
    let started_at = Instant::now();
    let run = embedded.runs().submit(submission)?;
    let number = run_number(&handle, run.clone())?;
    wait_until_ready(&handle, number)?;
    let time_until_ready = started_at.elapsed();
    let memory_ready = resident();

    let status = wait_for_end(&handle, &watched, number)?;
    let wall = started_at.elapsed();
    if status != RunStatus::Succeeded {
        bail!("the benchmark run ended with status {status:?}");
    }

    // Take the peak before reading the run log, which needs memory of its own.
    let memory_peak = resource_usage::resident_peak();
    let hops = check_and_read_hops(&embedded.runs(), &run, arguments)?;

    // Stop before reading the CPU time: child processes count only once they have been reaped.
    embedded.stop();
    if let Some(reason) = embedded.failure() {
        bail!("the engine failed: {reason}");
    }
    drop(embedded);
    Ok(Measured {
        wall,
        cpu: cpu.elapsed(),
        time_until_ready,
        memory_growth_until_ready: memory_ready.saturating_sub(memory_before),
        peak_memory_growth: memory_peak.saturating_sub(memory_before),
        hops,
    })
}

fn open_embedded(directory: &Path) -> anyhow::Result<EmbeddedCluster> {
    let live = directory.join("live");
    std::fs::create_dir_all(&live).with_context(|| format!("{}", live.display()))?;
    Ok(EmbeddedCluster::in_directory(live, directory.to_owned())?)
}

fn run_number(handle: &DriverHandle, run: RunId) -> anyhow::Result<RunNo> {
    let number = handle.read(move |state| {
        state
            .within_default()
            .find_run(&run)
            .map(|view| view.number())
    })?;
    number.context("benchmark run not found")
}

fn submission(arguments: &BenchArguments) -> Result<Submission, Error> {
    Ok(Submission {
        request: new_request_id()?,
        run: RunId::new(&format!("bench-{}", run_names::generate())),
        is_id_generated: true,
        tag: "bench".to_owned(),
        graph: encode(&shapes::graph(arguments)).into(),
        parameters: Vec::new(),
        context: Default::default(),
    })
}

/// Waits until any node of the run is ready or has ended.
fn wait_until_ready(handle: &DriverHandle, number: RunNo) -> anyhow::Result<()> {
    loop {
        let counts = handle.read(move |state| state.run(number).map(|run| run.counts()))?;
        let counts = counts.context("the benchmark run is no longer live")?;
        if counts.active + counts.ended() > 0 {
            return Ok(());
        }
    }
}

fn wait_for_end(
    handle: &DriverHandle,
    watched: &crossbeam_channel::Receiver<WatchItem>,
    number: RunNo,
) -> anyhow::Result<RunStatus> {
    loop {
        match watched
            .recv()
            .context("the engine stopped during the benchmark")?
        {
            WatchItem::Event(RunEvent::RunEnded { run, status, .. }) if run == number => {
                return Ok(status);
            }
            WatchItem::Event(_) => {}
            WatchItem::Reset { .. } => {
                // Events were dropped, perhaps the end of the run among them.
                let status = handle.read(move |state| state.run(number).map(|run| run.status()));
                match status?.context("the benchmark run is no longer live")? {
                    RunStatus::Running => {}
                    status => return Ok(status),
                }
            }
        }
    }
}

/// Fails unless all tasks have succeeded. For a chain, returns the time from the start of each trial
/// to the start of the next.
fn check_and_read_hops(
    runs: &dyn RunAccess,
    run: &RunId,
    arguments: &BenchArguments,
) -> anyhow::Result<Vec<Duration>> {
    let succeeded = runs.summary(run)?.counts.succeeded;
    if succeeded < u64::from(arguments.tasks) {
        bail!("{succeeded} of {} steps succeeded", arguments.tasks);
    }
    if arguments.shape != Shape::Chain {
        return Ok(Vec::new());
    }

    // The run log of a chain lists the steps in the order in which they ran.
    let mut started_at = Vec::new();
    for entry in runs.run_log(run)?.entries {
        if let RunLogEntry::Node(node) = entry? {
            started_at.extend(node.attempts.first().map(|attempt| attempt.started_at));
        }
    }
    let hops = started_at
        .windows(2)
        .map(|pair| Duration::from_micros(pair[1].0.abs_diff(pair[0].0)));
    Ok(hops.collect())
}
