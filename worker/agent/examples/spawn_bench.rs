//! The cost of starting a process through the supervisor, compared with bare spawn loops.
//!
//! `spawn_bench [TASKS] [ROUNDS] [WINDOW]`; WINDOW is how many trials are in flight at once. With
//! no rounds it runs ours once and measures nothing, for a profiler.

// The bare loops start processes themselves.
#![allow(clippy::disallowed_methods)]

use std::process::{Command, ExitCode, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::channel;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use dagmar_agent::executor::TrialReport;
use dagmar_agent::executor::process::{ExecutorConfig, TrialRunner};
use dagmar_types::collections::SortedMap;
use dagmar_types::graph::{self, Function, Resources, Shell, Task};
use dagmar_types::ids::{Fence, LogIndex, NodeNo, RunId, RunNo};
use dagmar_types::lease::{StartTrial, TrialName, TrialStatus};
use dagmar_types::namespace::Namespace;
use dagmar_types::scope::Scope;

fn main() -> ExitCode {
    if std::env::args().nth(1).as_deref() == Some(dagmar_supervisor::ARGUMENT) {
        return dagmar_supervisor::main();
    }
    match measure() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("spawn_bench: {error:#}");
            ExitCode::FAILURE
        }
    }
}

struct Sizes {
    tasks: usize,
    threads: usize,
    window: usize,
}

/// The time of one round, for each task.
#[derive(Clone, Copy)]
struct Timing {
    wall_us: f64,
    cpu_us: f64,
}

fn measure() -> Result<()> {
    let mut numbers = std::env::args().skip(1).map(|text| text.parse::<usize>());
    let mut number = |default| numbers.next().unwrap_or(Ok(default)).context("a number");
    let threads = std::thread::available_parallelism()?.get();
    let tasks = number(10_000)?;
    let rounds = number(3)?;
    let profiled = rounds == 0;
    let sizes = Sizes {
        tasks,
        threads,
        window: number(threads)?,
    };
    let true_argv: &[&str] = &["/bin/true"];
    let shell: &[&str] = &["/bin/sh", "-e", "-c", "/bin/true", "sh"];
    type Contender<'a> = (&'a str, Box<dyn Fn() -> Result<()> + 'a>);
    if profiled {
        // Ours alone, for a profiler.
        return supervised(&sizes, &exec(true_argv));
    }

    let contenders: Vec<Contender<'_>> = vec![
        ("bare [/bin/true]", Box::new(|| bare(&sizes, true_argv))),
        ("xargs [/bin/true]", Box::new(|| xargs(&sizes))),
        (
            "dagmar [/bin/true]",
            Box::new(|| supervised(&sizes, &exec(true_argv))),
        ),
        ("bare sh -e", Box::new(|| bare(&sizes, shell))),
        (
            "dagmar \"/bin/true\"",
            Box::new(|| supervised(&sizes, &script("/bin/true"))),
        ),
    ];
    let mut timings: SortedMap<usize, Vec<Timing>> = SortedMap::new();
    for _ in 0..rounds {
        for (index, (_, run)) in contenders.iter().enumerate() {
            timings.entry(index).or_default().push(time(tasks, run)?);
        }
    }

    println!(
        "{tasks} tasks, {rounds} rounds, {threads} threads, {} under way",
        sizes.window
    );
    let names: Vec<&str> = contenders.iter().map(|(name, _)| *name).collect();
    let medians: Vec<Timing> = timings.values().map(|rounds| median(rounds)).collect();
    print_medians(&names, &medians);
    Ok(())
}

fn print_medians(names: &[&str], medians: &[Timing]) {
    println!(
        "{:20} {:>10} {:>12} {:>12}",
        "medians", "tasks/s", "wall us", "cpu us"
    );
    for (name, timings) in names.iter().zip(medians) {
        let rate = 1e6 / timings.wall_us;
        println!(
            "{name:20} {rate:10.0} {:12.1} {:12.1}",
            timings.wall_us, timings.cpu_us
        );
    }

    for (name, ours, other) in [
        ("xargs", 2, 1),
        ("bare", 2, 0),
        ("bare, both with sh", 4, 3),
    ] {
        let ours = medians[ours];
        let other = medians[other];
        let rate = other.wall_us / ours.wall_us;
        let cpu = other.cpu_us / ours.cpu_us;
        println!("dagmar / {name}: {rate:.2} in rate, {cpu:.2} by cpu");
    }
}

fn time(tasks: usize, run: &dyn Fn() -> Result<()>) -> Result<Timing> {
    let started_at = Instant::now();
    let cpu = cpu_us()?;
    run()?;
    let per_task = |us: f64| us / tasks as f64;
    Ok(Timing {
        wall_us: per_task(started_at.elapsed().as_secs_f64() * 1e6),
        cpu_us: per_task(cpu_us()? - cpu),
    })
}

fn median(timings: &[Timing]) -> Timing {
    let middle = |field: fn(&Timing) -> f64| {
        let mut values: Vec<f64> = timings.iter().map(field).collect();
        values.sort_by(f64::total_cmp);
        values[values.len() / 2]
    };
    Timing {
        wall_us: middle(|timing| timing.wall_us),
        cpu_us: middle(|timing| timing.cpu_us),
    }
}

/// CPU time of this process and of all descendants that have been waited for.
fn cpu_us() -> Result<f64> {
    let text = std::fs::read_to_string("/proc/self/stat")?;
    let fields = text.rsplit(')').next().context("a name in brackets")?;
    let times: Result<Vec<f64>, _> = fields
        .split_ascii_whitespace()
        .skip(11)
        .take(4)
        .map(str::parse)
        .collect();
    Ok(times?.iter().sum::<f64>() * 10_000.0)
}

fn bare(sizes: &Sizes, argv: &[&str]) -> Result<()> {
    let remaining = AtomicUsize::new(sizes.tasks);
    let decrement = |remaining: usize| remaining.checked_sub(1);
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..sizes.threads)
            .map(|_| {
                scope.spawn(|| -> Result<()> {
                    while remaining
                        .fetch_update(Ordering::Relaxed, Ordering::Relaxed, decrement)
                        .is_ok()
                    {
                        let status = Command::new(argv[0]).args(&argv[1..]).status()?;
                        ensure!(status.success(), "{argv:?} failed");
                    }
                    Ok(())
                })
            })
            .collect();
        for thread in threads {
            thread
                .join()
                .map_err(|_| anyhow::anyhow!("a thread panicked"))??;
        }
        Ok(())
    })
}

fn xargs(sizes: &Sizes) -> Result<()> {
    let mut numbers = Command::new("seq")
        .arg(sizes.tasks.to_string())
        .stdout(Stdio::piped())
        .spawn()?;
    let input = numbers.stdout.take().context("a pipe")?;
    let status = Command::new("xargs")
        .args([format!("-P{}", sizes.threads).as_str(), "-n1", "/bin/true"])
        .stdin(input)
        .status()?;
    numbers.wait()?;
    ensure!(status.success(), "xargs failed");
    Ok(())
}

fn supervised(sizes: &Sizes, function: &Function) -> Result<()> {
    let root = tempfile::tempdir()?;
    let config = ExecutorConfig::in_place(root.path().to_owned(), std::env::current_dir()?);
    let (sender, reports) = channel();
    let cpu_millis = 1_000 * sizes.threads as u32;
    let processes = TrialRunner::start(&config, cpu_millis, move |reports| {
        // The end of the channel is the end of this round.
        let _ = sender.send(reports);
    })?;
    let task = Arc::new(Task {
        function: function.clone(),
        max_attempts: 1,
        backoff: None,
        time_limit: None,
        resources: Resources::default(),
        guarantees: Default::default(),
        mutex: None,
        ..Task::default()
    });
    let mut started = 0;
    let mut ended = 0;
    let mut start = |count: usize| -> Result<()> {
        let last = sizes.tasks.min(started + count);
        let starts: Vec<StartTrial> = (started..last).map(|number| trial(number, &task)).collect();
        started = last;
        ensure!(processes.run(&starts).is_empty(), "a trial did not start");
        Ok(())
    };

    start(sizes.window)?;
    while ended < sizes.tasks {
        let mut finished = 0;
        for report in reports.recv()? {
            match report {
                TrialReport::Started(_) => {}
                TrialReport::Finished(outcome) => {
                    ensure!(outcome.status == TrialStatus::Succeeded, "{outcome:?}");
                    finished += 1;
                }
                other => anyhow::bail!("{other:?}"),
            }
        }

        ended += finished;
        if finished > 0 {
            start(finished)?;
        }
    }
    processes.shut_down();
    Ok(())
}

fn trial(number: usize, task: &Arc<Task>) -> StartTrial {
    StartTrial {
        fence: Fence(number as u64 + 1),
        name: TrialName {
            namespace: Namespace::DEFAULT,
            run: RunNo(1),
            run_id: RunId::new("bench"),
            origin: Default::default(),
            tag: "".into(),
            scheduled_time: None,
            tracker_variables: Vec::new(),
            path: "step".into(),
            node: NodeNo(number as u32),
            attempt: 1,
            indices: [].into(),
            maps: Arc::default(),
            call_identity: None,
            is_in_stream: false,
            granted: LogIndex(1),
        },
        task: task.clone(),
        scope: Scope::default(),
        kinds: Arc::default(),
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

fn exec(argv: &[&str]) -> Function {
    Function::Process(graph::TaskCommand::Argv(
        argv.iter().map(|word| word.to_string()).collect(),
    ))
}

fn script(text: &str) -> Function {
    Function::Process(graph::TaskCommand::Script {
        text: text.to_owned(),
        shell: Shell::Sh,
    })
}
