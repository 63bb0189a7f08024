//! A worker's executor in a directory of its own, with helpers to run trials and wait for results.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use dagmar_agent::executor::TrialReport;
use dagmar_agent::executor::process::{ExecutorConfig, TrialRunner};
use dagmar_storage::log_segments::{LogText, read};
use dagmar_supervisor::procfs;
use dagmar_types::collections::SortedMap;
use dagmar_types::graph::{Function, Resources, Shell, Task, TaskCommand};
use dagmar_types::ids::{Fence, LogIndex, NodeNo, RunId, RunNo};
use dagmar_types::lease::{Outcome, StartTrial, TrialName};
use dagmar_types::namespace::Namespace;
use dagmar_types::scope::{Scope, ValueView};
use dagmar_types::time::Span;
use dagmar_types::value::Value;
use rustix::process::Signal;
use tempfile::TempDir;

/// Only a test that hangs takes this long.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// Enough CPUs that no trial is queued.
pub const CPU_MILLIS: u32 = 1_000_000;

pub struct Fixture {
    pub processes: Option<TrialRunner>,
    pub root: PathBuf,
    reports: Receiver<Vec<TrialReport>>,
    received: Vec<TrialReport>,
    /// Value of an environment variable that every process of this fixture has.
    pub marker: String,
    /// Last, so that the executor is dropped before its directory.
    _dir: TempDir,
}

impl Fixture {
    pub fn new() -> Self {
        Fixture::with(|_| ())
    }

    pub fn with(change: impl FnOnce(&mut ExecutorConfig)) -> Self {
        Fixture::with_cpus(CPU_MILLIS, change)
    }

    pub fn with_cpus(cpu_millis: u32, change: impl FnOnce(&mut ExecutorConfig)) -> Self {
        let dir = TempDir::with_prefix("dagmar-world-").unwrap();
        let root = dir.path().to_owned();
        let marker = root.file_name().unwrap().to_str().unwrap().to_owned();
        std::fs::create_dir(root.join("here")).unwrap();
        let mut config = config(&root, &marker);
        change(&mut config);
        let (sender, reports) = channel();
        let processes = TrialRunner::start(&config, cpu_millis, move |reports| {
            let _ = sender.send(reports);
        });
        Fixture {
            processes: Some(processes.unwrap()),
            root,
            reports,
            received: Vec::new(),
            marker,
            _dir: dir,
        }
    }

    pub fn executor(&self) -> &TrialRunner {
        self.processes.as_ref().unwrap()
    }

    pub fn run(&mut self, starts: &[StartTrial]) {
        let immediate = self.executor().run(starts);
        self.received.extend(immediate);
    }

    /// Waits for the first report that `matcher` accepts; earlier ones are kept.
    pub fn wait<T>(&mut self, mut matcher: impl FnMut(&TrialReport) -> Option<T>) -> T {
        let until = Instant::now() + TIMEOUT;
        loop {
            for (index, report) in self.received.iter().enumerate() {
                if let Some(found) = matcher(report) {
                    self.received.remove(index);
                    return found;
                }
            }
            let remaining = until.saturating_duration_since(Instant::now());
            let more = self.reports.recv_timeout(remaining);
            self.received
                .extend(more.unwrap_or_else(|error| panic!("{error}: {:?}", self.received)));
        }
    }

    pub fn wait_until_started(&mut self, fence: u64) {
        self.wait(|report| {
            matches!(report, TrialReport::Started(started) if started.fence.0 == fence)
                .then_some(())
        });
    }

    pub fn outcome(&mut self, fence: u64) -> Outcome {
        self.wait(|report| match report {
            TrialReport::Finished(outcome) if outcome.fence.0 == fence => Some(outcome.clone()),
            _ => None,
        })
    }

    /// Waits until a trial is returned; true if it had started.
    pub fn returned(&mut self, fence: u64) -> bool {
        self.wait(|report| match report {
            TrialReport::Killed(found) if found.0 == fence => Some(true),
            TrialReport::NotStarted(found) if found.0 == fence => Some(false),
            _ => None,
        })
    }

    /// Runs one script to its end.
    pub fn script(&mut self, fence: u64, text: &str) -> Outcome {
        self.run(&[script(fence, text)]);
        self.outcome(fence)
    }

    /// The output of a trial, stdout and stderr.
    pub fn log(&self, outcome: &Outcome) -> [String; 2] {
        let mut streams = [Vec::new(), Vec::new()];
        if let Some(location) = &outcome.log {
            let append = &mut |text: LogText<&[u8]>| {
                if text.stream.is_output() {
                    streams[text.stream as usize].extend_from_slice(text.bytes);
                }
            };
            read(&self.root.join("logs"), outcome.fence, location, append).unwrap();
        }
        streams.map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
    }

    pub fn live_pids(&self) -> Vec<u32> {
        live_pids(&self.marker)
    }

    /// The supervisor of this fixture: a parent of its tasks.
    pub fn supervisor(&self) -> u32 {
        let stat = self.live_pids().into_iter().filter_map(procfs::stat);
        supervisor_in(stat.map(|stat| stat.parent).collect())
    }

    pub fn wait_for_no_processes(&self) {
        wait_for_no_processes(&self.marker);
    }

    pub fn file(&self, name: &str) -> PathBuf {
        self.root.join("here").join(name)
    }
}

pub fn config(root: &std::path::Path, marker: &str) -> ExecutorConfig {
    let mut config = ExecutorConfig::in_place(root.to_owned(), root.join("here"));
    config.environment.push(("WORLD".into(), marker.into()));
    config.grace = Span::from_secs(20);
    config
}

/// Processes that carry `marker`. The supervisor does not: it passes the variable only to tasks.
pub fn live_pids(marker: &str) -> Vec<u32> {
    let entry = format!("WORLD={marker}");
    let carries = |pid: &u32| {
        let environ = std::fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
        environ
            .split(|byte| *byte == 0)
            .any(|found| found == entry.as_bytes())
    };
    let all = procfs::all_pids().filter(carries);
    all.filter(|pid| procfs::stat(*pid).is_some_and(|stat| !stat.is_zombie()))
        .collect()
}

/// A sleep without marks, known by a time that no other test and no other checkout sleeps for.
pub struct UnmarkedSleep(String);

impl UnmarkedSleep {
    pub fn new(number: u32) -> Self {
        UnmarkedSleep(format!("{number}000{}", std::process::id()))
    }

    pub fn is_running(&self) -> bool {
        let expected = format!("sleep\0{}\0", self.0);
        procfs::all_pids().any(|pid| command_line(pid) == expected.as_bytes())
    }
}

impl std::fmt::Display for UnmarkedSleep {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "sleep {}", self.0)
    }
}

fn command_line(pid: u32) -> Vec<u8> {
    std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default()
}

pub fn supervisor_in(pids: Vec<u32>) -> u32 {
    let is_supervisor = |pid: &u32| command_line(*pid).starts_with(b"dagmar-supervisor\0");
    pids.into_iter().find(is_supervisor).unwrap()
}

pub fn signal(pid: u32, signal: Signal) {
    rustix::process::kill_process(procfs::to_pid(pid).unwrap(), signal).unwrap();
}

pub fn wait_for_no_processes(marker: &str) {
    eventually(&format!("no process of {marker} is left"), || {
        live_pids(marker).is_empty()
    });
}

pub fn eventually(description: &str, mut condition: impl FnMut() -> bool) {
    let until = Instant::now() + TIMEOUT;
    while !condition() {
        assert!(Instant::now() < until, "{description}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

pub fn script(fence: u64, text: &str) -> StartTrial {
    start(
        fence,
        TaskCommand::Script {
            text: text.to_owned(),
            shell: Shell::Sh,
        },
    )
}

pub fn exec(fence: u64, argv: &[&str]) -> StartTrial {
    start(
        fence,
        TaskCommand::Argv(argv.iter().map(|word| word.to_string()).collect()),
    )
}

pub fn with_time_limit(mut start: StartTrial, limit: Span) -> StartTrial {
    let task = Task {
        time_limit: Some(limit),
        ..(*start.task).clone()
    };
    start.task = Arc::new(task);
    start
}

fn start(fence: u64, command: TaskCommand) -> StartTrial {
    StartTrial {
        fence: Fence(fence),
        name: TrialName {
            namespace: Namespace::DEFAULT,
            run: RunNo(1),
            run_id: RunId::new("calm-run"),
            origin: Default::default(),
            tag: "nightly".into(),
            scheduled_time: None,
            tracker_variables: Vec::new(),
            path: "square.2.step".into(),
            node: NodeNo(0),
            attempt: 1,
            indices: [2].into(),
            maps: Arc::default(),
            call_identity: None,
            is_in_stream: false,
            granted: LogIndex(1),
        },
        task: Arc::new(Task {
            function: Function::Process(command),
            max_attempts: 1,
            backoff: None,
            time_limit: None,
            resources: Resources::default(),
            guarantees: Default::default(),
            mutex: None,
            ..Task::default()
        }),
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

pub fn scope(values: &[(&str, &str)]) -> Scope {
    let values: SortedMap<_, _> = values.iter().copied().collect();
    let overlay = values
        .into_iter()
        .fold(ValueView::default(), |view, (name, value)| {
            view.with(&Arc::from(name), 0, Value::infer(value))
        });
    Scope {
        overlay,
        base: None,
    }
}
