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
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use clap::{Args, ValueEnum};
use dagmar_api::{RunAccess, RunLog};
use dagmar_daemon::clock;
use dagmar_raft_io::handle::{DriverHandle, WatchFilter, WatchItem};
use dagmar_run_log::{RunLogEntry, RunRecord, RunStatus, Submission};
use dagmar_standalone::Project;
use dagmar_standalone::embedded::{EmbeddedCluster, EmbeddedConfig, OpenMode};
use dagmar_state_types::effect::RunEvent;
use dagmar_types::error::{Code, Error};
use dagmar_types::graph::encode;
use dagmar_types::ids::{RequestId, RunId, RunNo};
use dagmar_types::time::WallTime;

use self::report::{
    BaselineReport, BenchReport, ConcurrentHops, LocalReport, Rate, Timed, quantile_ms,
};
use self::resource_usage::{CpuTime, resident};
use self::shapes::Workload;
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
    /// Measure chain latency while a second run with this many stub steps executes
    #[arg(long, value_name = "STUBS", value_parser = clap::value_parser!(u32).range(1..=4_000_000))]
    concurrent: Option<u32>,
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
    /// Layers of 1,000, each task with 3 parents
    Layers,
    /// Items of one map
    Map,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum BenchFunction {
    /// No process: the worker completes the task immediately
    Noop,
    /// A process: /bin/true
    True,
    /// A process started by a shell: sh -c /bin/true
    ShTrue,
    /// No task: the coordinator completes the step
    Stub,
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
    if arguments.concurrent.is_some() && arguments.shape != Shape::Chain {
        let error = Error::new(Code::Usage, "--concurrent requires --shape chain");
        return Err(error.with_help("dagmar bench --shape chain --concurrent STUBS"));
    }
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
    let work = shapes::workload(arguments.shape, arguments.function, arguments.tasks);
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let mut appends = baseline::appends(directory)?;
    let mut commits = dagmar_raft_io::store::time_commits(
        &directory.join("bare-store"),
        COMMITS,
        baseline::APPEND_BYTES,
    )?;
    let nodes = work.nodes;
    let is_chain = arguments.shape == Shape::Chain;

    // Half of each baseline runs before the benchmark and half after it, to cancel out drift.
    let before = BaselineTimings::measure_half(arguments, threads)?;
    let measured = measure_embedded(directory, work, is_chain, arguments.concurrent)?;
    let baselines = before.add(BaselineTimings::measure_half(arguments, threads)?);
    let mut hops = measured.hops;
    let rate = nodes as f64 / measured.wall.as_secs_f64();
    let spawn_loop = baselines.spawn_loop.map(Rate::from_timed);
    let xargs = baselines.xargs.map(Rate::from_timed);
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
        concurrent: measured.concurrent_hops,
        hop_p50_ms: quantile_ms(&mut hops, 0.5),
        hop_p99_ms: quantile_ms(&mut hops, 0.99),
        cluster: None,
        local: Some(LocalReport {
            cpu_us_per_trial: measured.cpu.as_secs_f64() * 1e6 / nodes as f64,
            bytes_per_node: measured.memory_growth_until_ready as f64 / nodes as f64,
            commit_p50_ms: quantile_ms(&mut commits, 0.5).context("no commit was timed")?,
            commit_p99_ms: quantile_ms(&mut commits, 0.99).context("no commit was timed")?,
            memory_growth_mib: measured.peak_memory_growth as f64 / f64::from(1 << 20),
            compared,
        }),
    })
}

/// The time to start the tasks' processes without Dagmar. A baseline is None if it does not
/// apply to the function of the tasks.
struct BaselineTimings {
    spawn_loop: Option<Timed>,
    xargs: Option<Timed>,
}

impl BaselineTimings {
    /// Starts half as many processes as the benchmark has tasks.
    fn measure_half(arguments: &BenchArguments, threads: usize) -> anyhow::Result<BaselineTimings> {
        let argv: &[&str] = match arguments.function {
            BenchFunction::True => &["/bin/true"],
            BenchFunction::ShTrue => &["/bin/sh", "-e", "-c", "/bin/true"],
            BenchFunction::Noop | BenchFunction::Stub => {
                return Ok(BaselineTimings {
                    spawn_loop: None,
                    xargs: None,
                });
            }
        };

        let half = arguments.tasks.div_ceil(2);
        let spawn_loop = Some(baseline::spawn_loop(argv, half, threads)?);
        let xargs = match arguments.function {
            BenchFunction::True => baseline::xargs(half, threads)?,
            _ => None,
        };
        Ok(BaselineTimings { spawn_loop, xargs })
    }

    fn add(self, other: BaselineTimings) -> BaselineTimings {
        let both = |first: Option<Timed>, other: Option<Timed>| Some(first? + other?);
        BaselineTimings {
            spawn_loop: both(self.spawn_loop, other.spawn_loop),
            xargs: both(self.xargs, other.xargs),
        }
    }
}

struct Measured {
    wall: Duration,
    cpu: Duration,
    /// From the submission until the first step is ready.
    time_until_ready: Duration,
    /// Growth of resident memory in that time, in bytes.
    memory_growth_until_ready: u64,
    peak_memory_growth: u64,
    concurrent_hops: Option<ConcurrentHops>,
    /// Time between consecutive steps, if the shape is a chain.
    hops: Vec<Duration>,
}

fn measure_embedded(
    directory: &Path,
    work: Workload,
    is_chain: bool,
    concurrent_stubs: Option<u32>,
) -> anyhow::Result<Measured> {
    let nodes = work.nodes;
    let mut embedded = open_embedded(directory)?;
    let handle = embedded.handle().clone();
    // Subscribe before submitting, so that the end of a short run is not missed.
    let watched = handle.watch(WatchFilter::Lifecycle)?;
    let submission = submission(RequestId(1), "bench", work);
    let second_submission = concurrent_stubs.map(submission_of_stubs);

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

    let runs = embedded.runs();
    let submitter = second_submission
        .map(|second| std::thread::spawn(move || (clock::wall(), runs.submit(second))));
    let status = wait_for_end(&handle, &watched, number)?;
    let wall = started_at.elapsed();
    if status != RunStatus::Succeeded {
        bail!("the benchmark run ended with status {status:?}");
    }

    check_succeeded(&handle, number, nodes)?;
    // Take the peak before reading the run log, which needs memory of its own.
    let memory_peak = resource_usage::resident_peak();
    let runs = embedded.runs();
    let hops = if is_chain {
        hops_of(runs.run_log(&run)?)?
    } else {
        Vec::new()
    };

    let concurrent_hops = match submitter.map(JoinHandle::join) {
        None => None,
        Some(Err(_)) => bail!("the second submission failed"),
        Some(Ok((submitted_at, second_run))) => {
            let other = runs.run_log(&second_run?)?.record;
            Some(concurrent_hops(&hops, submitted_at, &other)?)
        }
    };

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
        concurrent_hops,
        hops: hops.iter().map(|hop| hop.duration).collect(),
    })
}

fn open_embedded(directory: &Path) -> anyhow::Result<EmbeddedCluster> {
    let live = directory.join("live");
    std::fs::create_dir_all(&live).with_context(|| format!("{}", live.display()))?;
    let config = EmbeddedConfig {
        directory: live,
        project: directory.to_owned(),
        working_tree: None,
        share: None,
    };
    Ok(EmbeddedCluster::open(&config, OpenMode::New)?)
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

fn submission(request: RequestId, run: &str, work: Workload) -> Submission {
    Submission {
        request,
        run: RunId::new(run),
        is_id_generated: false,
        tag: String::new(),
        graph: encode(&work.graph).into(),
        parameters: work.parameters,
        context: Default::default(),
    }
}

/// The second run of `--concurrent`.
fn submission_of_stubs(stubs: u32) -> Submission {
    submission(
        RequestId(2),
        "concurrent",
        shapes::workload(Shape::Layers, BenchFunction::Stub, stubs),
    )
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

/// Fails unless at least `nodes` nodes succeeded.
fn check_succeeded(handle: &DriverHandle, number: RunNo, nodes: u64) -> anyhow::Result<()> {
    let counts = handle.read(move |state| state.run(number).map(|run| run.counts()))?;
    let counts = counts.context("the benchmark run is no longer live")?;
    if counts.succeeded < nodes {
        bail!("{} of {nodes} steps succeeded", counts.succeeded);
    }
    Ok(())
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

/// The time from the start of one trial in a chain to the start of the next.
struct Hop {
    ended_at: WallTime,
    duration: Duration,
}

/// The run must be a chain, whose run log lists the steps in the order in which they ran.
fn hops_of(run_log: RunLog) -> anyhow::Result<Vec<Hop>> {
    let mut started_at = Vec::new();
    for entry in run_log.entries {
        if let RunLogEntry::Node(node) = entry? {
            started_at.extend(node.attempts.first().map(|attempt| attempt.started_at));
        }
    }
    let hops = started_at.windows(2).map(|pair| Hop {
        ended_at: pair[1],
        duration: Duration::from_micros(pair[1].0.abs_diff(pair[0].0)),
    });
    Ok(hops.collect())
}

/// Summarises the hops between the submission of another run and its end.
fn concurrent_hops(
    hops: &[Hop],
    submitted_at: WallTime,
    other: &RunRecord,
) -> anyhow::Result<ConcurrentHops> {
    let unmeasurable = |reason, help| Error::new(Code::Usage, reason).with_help(help);
    let ended = other.ended_at.ok_or_else(|| {
        unmeasurable(
            "the chain finished before the second run",
            "increase --tasks",
        )
    })?;
    let mut times: Vec<Duration> = hops
        .iter()
        .filter(|hop| (submitted_at..=ended).contains(&hop.ended_at))
        .map(|hop| hop.duration)
        .collect();
    let mut hop_ms = |quantile| {
        quantile_ms(&mut times, quantile).ok_or_else(|| {
            unmeasurable(
                "the second run finished before the first hop of the chain",
                "increase --concurrent",
            )
        })
    };

    let p50 = hop_ms(0.5)?;
    let p99 = hop_ms(0.99)?;
    let max = hop_ms(1.0)?;
    Ok(ConcurrentHops {
        took_s: ended.0.abs_diff(submitted_at.0) as f64 / 1e6,
        hops: times.len(),
        hop_p50_ms: p50,
        hop_p99_ms: p99,
        hop_most_ms: max,
    })
}
