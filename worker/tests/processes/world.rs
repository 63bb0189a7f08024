//! A worker's executor in a directory of its own, with helpers to run trials and wait for results.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use dagmar_common::graph::{Function, Resources, Shell, Task, TaskCommand};
use dagmar_common::ids::{Fence, LogIndex, NodeNo, RunId, RunNo};
use dagmar_common::lease::{Outcome, Start, TrialName};
use dagmar_common::time::Span;
use dagmar_common::value::Value;
use dagmar_common::view::{Scope, View};
use dagmar_storage::segments::{LogText, read};
use dagmar_supervisor::procfs;
use dagmar_worker::executor::Report;
use dagmar_worker::executor::process::{Config, Processes};
use rustix::process::Signal;
use tempfile::TempDir;

/// Only a test that hangs takes this long.
pub const PATIENCE: Duration = Duration::from_secs(60);

/// Enough CPUs that no trial is queued.
pub const CPU_MILLIS: u32 = 1_000_000;

pub struct World {
    pub processes: Option<Processes>,
    pub root: PathBuf,
    reports: Receiver<Vec<Report>>,
    heard: Vec<Report>,
    /// Value of an environment variable that every process of this world has.
    pub sign: String,
    /// Last, so that the executor is dropped before its directory.
    _dir: TempDir,
}

impl World {
    pub fn new() -> Self {
        World::with(|_| ())
    }

    pub fn with(change: impl FnOnce(&mut Config)) -> Self {
        World::of_cpus(CPU_MILLIS, change)
    }

    pub fn of_cpus(cpu_millis: u32, change: impl FnOnce(&mut Config)) -> Self {
        let dir = TempDir::with_prefix("dagmar-world-").unwrap();
        let root = dir.path().to_owned();
        let sign = root.file_name().unwrap().to_str().unwrap().to_owned();
        std::fs::create_dir(root.join("here")).unwrap();
        let mut config = config(&root, &sign);
        change(&mut config);
        let (tell, reports) = channel();
        let processes = Processes::start(&config, cpu_millis, move |reports| {
            let _ = tell.send(reports);
        });
        World {
            processes: Some(processes.unwrap()),
            root,
            reports,
            heard: Vec::new(),
            sign,
            _dir: dir,
        }
    }

    pub fn executor(&self) -> &Processes {
        self.processes.as_ref().unwrap()
    }

    pub fn run(&mut self, starts: &[Start]) {
        let at_once = self.executor().run(starts);
        self.heard.extend(at_once);
    }

    /// Waits for the first report that `wanted` accepts; earlier ones are kept.
    pub fn wait<T>(&mut self, mut wanted: impl FnMut(&Report) -> Option<T>) -> T {
        let until = Instant::now() + PATIENCE;
        loop {
            for (place, report) in self.heard.iter().enumerate() {
                if let Some(found) = wanted(report) {
                    self.heard.remove(place);
                    return found;
                }
            }
            let left = until.saturating_duration_since(Instant::now());
            let more = self.reports.recv_timeout(left);
            self.heard.extend(more.unwrap_or_else(|error| panic!("{error}: {:?}", self.heard)));
        }
    }

    pub fn begun(&mut self, fence: u64) {
        self.wait(|report| {
            matches!(report, Report::Begun(begun) if begun.fence.0 == fence).then_some(())
        });
    }

    pub fn outcome(&mut self, fence: u64) -> Outcome {
        self.wait(|report| match report {
            Report::Finished(outcome) if outcome.fence.0 == fence => Some(outcome.clone()),
            _ => None,
        })
    }

    /// Waits until a trial is returned; true if it had started.
    pub fn returned(&mut self, fence: u64) -> bool {
        self.wait(|report| match report {
            Report::Returned { fence: found, started } if found.0 == fence => Some(*started),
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
        if let Some(place) = &outcome.log {
            let take = &mut |text: LogText<&[u8]>| {
                streams[text.stream as usize].extend_from_slice(text.bytes);
            };
            read(&self.root.join("logs"), outcome.fence, place, take).unwrap();
        }
        streams.map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
    }

    pub fn alive(&self) -> Vec<u32> {
        alive(&self.sign)
    }

    /// The supervisor of this world: a parent of its tasks.
    pub fn supervisor(&self) -> u32 {
        let shown = self.alive().into_iter().filter_map(procfs::stat);
        supervisor_in(shown.map(|shown| shown.parent).collect())
    }

    pub fn nobody_is_left(&self) {
        nobody_is_left(&self.sign);
    }

    pub fn file(&self, name: &str) -> PathBuf {
        self.root.join("here").join(name)
    }
}

pub fn config(root: &std::path::Path, sign: &str) -> Config {
    let mut config = Config::in_place(root.to_owned(), root.join("here"));
    config.environment.push(("WORLD".into(), sign.into()));
    config.grace = Span::from_secs(20);
    config
}

/// Processes that carry `sign`. The supervisor does not: it passes the variable only to tasks.
pub fn alive(sign: &str) -> Vec<u32> {
    let entry = format!("WORLD={sign}");
    let carries = |pid: &u32| {
        let environ = std::fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
        environ.split(|byte| *byte == 0).any(|found| found == entry.as_bytes())
    };
    let all = procfs::all_pids().filter(carries);
    all.filter(|pid| procfs::stat(*pid).is_some_and(|shown| !shown.zombie)).collect()
}

/// A sleep without marks, known by a time that no other test and no other checkout sleeps for.
pub struct Nameless(String);

impl Nameless {
    pub fn new(number: u32) -> Self {
        Nameless(format!("{number}000{}", std::process::id()))
    }

    pub fn runs(&self) -> bool {
        let wanted = format!("sleep\0{}\0", self.0);
        procfs::all_pids().any(|pid| command_line(pid) == wanted.as_bytes())
    }
}

impl std::fmt::Display for Nameless {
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

pub fn nobody_is_left(sign: &str) {
    eventually(&format!("no process of {sign} is left"), || alive(sign).is_empty());
}

pub fn eventually(what: &str, mut holds: impl FnMut() -> bool) {
    let until = Instant::now() + PATIENCE;
    while !holds() {
        assert!(Instant::now() < until, "{what}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

pub fn script(fence: u64, text: &str) -> Start {
    start(fence, TaskCommand::Script { text: text.to_owned(), shell: Shell::Sh })
}

pub fn words(fence: u64, words: &[&str]) -> Start {
    start(fence, TaskCommand::Words(words.iter().map(|word| word.to_string()).collect()))
}

pub fn limited(mut start: Start, limit: Span) -> Start {
    let task = Task { time_limit: Some(limit), ..(*start.task).clone() };
    start.task = Arc::new(task);
    start
}

fn start(fence: u64, command: TaskCommand) -> Start {
    Start {
        fence: Fence(fence),
        name: TrialName {
            run: RunNo(1),
            run_id: RunId::new("calm-run"),
            origin: Default::default(),
            tag: "nightly".into(),
            path: "square.2.step".into(),
            node: NodeNo(0),
            attempt: 1,
            indices: [2].into(),
            maps: Arc::default(),
            granted: LogIndex(1),
        },
        task: Arc::new(Task {
            function: Function::Process(command),
            max_attempts: 1,
            backoff: None,
            time_limit: None,
            resources: Resources::default(),
            care: Default::default(),
            mutex: None,
            ..Task::default()
        }),
        scope: Scope::default(),
        kinds: Arc::default(),
        code: None,
        before: None,
    }
}

pub fn scope(values: &[(&str, &str)]) -> Scope {
    let values: BTreeMap<_, _> = values.iter().copied().collect();
    let overlay = values.into_iter().fold(View::default(), |view, (name, value)| {
        view.with(&Arc::from(name), 0, Value::infer(value))
    });
    Scope { overlay, base: None }
}
