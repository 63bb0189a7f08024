//! Shared test fixtures: a scratch directory, a fixed run, and a `RunService` that serves it.

use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU32, Ordering};

use bytes::Bytes;
use crossbeam_channel::{Receiver, Sender, unbounded};

use dagmar_common::error::{Code, Error};
use dagmar_common::graph::{
    Composite, CompositeMode, EdgeKind, Function, Graph, NodeKind, Resources, SectionBuilder,
    Shell, Task, TaskCommand, encode,
};
use dagmar_common::ids::{CompositeNo, Digest, LogIndex, RequestId, RunId, SectionNo, TaskNo};
use dagmar_common::lease::ExitReason;
use dagmar_common::record::follow::{
    Change, Detail, LogPiece, LogQuestion, Progress, Reason, StepProgress, Stream, choose,
};
use dagmar_common::record::{
    AttemptRecord, AttemptStatus, CodeIdentity, Counts, FrameRecord, NodeRecord, NodeStatus,
    RunLogEntry, RunRecord, RunStatus, RunSummary, Submission,
};
use dagmar_common::time::{Span, WallTime};
use dagmar_common::value::Value;
use dagmar_coordinator::services::{RunLog, RunService};

/// 2025-11-20T12:02:11.869129Z.
pub const NOON: WallTime = WallTime(1_763_640_131_869_129);

pub fn summary(run: &str, status: RunStatus) -> RunSummary {
    RunSummary {
        run_id: RunId::new(run),
        tag: "weekly".to_owned(),
        pipeline: "hello.yaml".to_owned(),
        generation: 0,
        graph: Digest::of(b"graph"),
        status,
        reason: String::new(),
        submitted: NOON,
        ended: (status != RunStatus::Running).then_some(WallTime(NOON.0 + 1_200_000)),
        counts: Counts { succeeded: 3, failed: 1, ..Counts::default() },
        first: None,
    }
}

pub struct Scratch(PathBuf);

impl Scratch {
    pub fn new() -> Self {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let name = format!("dagmar-cli-test-{}-{number}", std::process::id());
        let path = std::env::temp_dir().join(name);
        std::fs::create_dir_all(&path).unwrap();
        Scratch(path)
    }

    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        // A leftover in the temporary directory must not fail a test.
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

pub fn code() -> CodeIdentity {
    CodeIdentity {
        since: NOON,
        identifier: "ff60e7fa379c38adaa03755977057cd10acc4baa".to_owned(),
        kind: "git".to_owned(),
        dependable: true,
        url: "https://example.org/house.git".to_owned(),
        message: String::new(),
    }
}

/// Builds `extract`, a map `square` over its items, and `total` that needs all of them.
pub fn graph() -> Graph {
    let script = |text: &str| Task {
        function: Function::Process(TaskCommand::Script {
            text: text.to_owned(),
            shell: Shell::Sh,
        }),
        max_attempts: 1,
        backoff: None,
        time_limit: None,
        resources: Resources::default(),
        care: Default::default(),
        mutex: None,
        ..Task::default()
    };
    let mut root = SectionBuilder::default();
    let extract = root.node("extract", NodeKind::Task(TaskNo(0)), true);
    let square = root.node("square", NodeKind::Composite(CompositeNo(0)), true);
    let total = root.node("total", NodeKind::Stub, true);
    root.edge(extract, EdgeKind::Needs, square);
    root.edge(square, EdgeKind::Needs, total);
    let mut body = SectionBuilder::default();
    body.node("work", NodeKind::Task(TaskNo(1)), true);
    let mode = CompositeMode::Map {
        body: SectionNo(1),
        iterate_on: "items".to_owned(),
        iterate_as: "x".to_owned(),
        index_as: None,
        max_parallel: None,
        reducer: None,
    };
    Graph {
        name: "hello".to_owned(),
        tasks: vec![script("extract"), script("square")],
        composites: vec![Composite::new(mode)],
        sections: vec![root.finish(), body.finish()],
        ..Graph::default()
    }
    .finish()
}

pub fn graph_bytes() -> Bytes {
    encode(&graph()).into()
}

pub fn record() -> RunRecord {
    let values = vec![("items".into(), Value::from_loose("[1,2]"))];
    RunRecord {
        run_id: RunId::new("greedy-yonath-1608"),
        tag: "weekly".to_owned(),
        generation: 0,
        graph: Graph::hash(&graph_bytes()),
        status: RunStatus::Failed,
        reason: String::new(),
        submitted: NOON,
        ended: Some(WallTime(NOON.0 + 1_200_000)),
        parameters_at_start: values.clone(),
        parameters_at_end: values,
        context: Value::from_loose(r#"{"pipeline_file": "hello.yaml"}"#),
        counts: Counts { succeeded: 2, failed: 2, skipped: 1, ..Counts::default() },
        first_index: LogIndex(2),
        last_index: LogIndex(9),
    }
}

pub fn node(path: &str, status: NodeStatus) -> NodeRecord {
    NodeRecord {
        path: path.into(),
        status,
        reason: "".into(),
        attempts: Vec::new(),
        ended: Some(LogIndex(3)),
        outputs: Vec::new(),
        exported: Vec::new(),
        frames: 0,
    }
}

pub fn attempt(number: u32, reason: Option<ExitReason>, last_lines: &str) -> AttemptRecord {
    let status = if reason.is_some() { AttemptStatus::Failed } else { AttemptStatus::Succeeded };
    AttemptRecord {
        number,
        status,
        reason,
        began: WallTime(NOON.0 + 1_000),
        took: Span::from_millis(204),
        worker: "here".into(),
        log: None,
        last_lines: last_lines.into(),
        parameters: Vec::new(),
        granted: LogIndex(4),
        recorded: LogIndex(5),
    }
}

/// Story entries in which `square[1]` failed and `total` was skipped.
pub fn entries() -> Vec<RunLogEntry> {
    let frame = |path: &str, label: &str, status| {
        RunLogEntry::Frame(FrameRecord { path: path.into(), label: label.into(), status })
    };
    let done = NodeStatus::Succeeded;
    let failed = NodeStatus::Failed;
    let last_lines = "Traceback:\n  square.py:7\u{1b}[2J\nValueError: cannot parse row 2\n";
    vec![
        RunLogEntry::Node(NodeRecord {
            attempts: vec![attempt(1, None, "")],
            ..node("extract", done)
        }),
        RunLogEntry::Node(NodeRecord { frames: 2, ..node("square", failed) }),
        frame("square.0", "1", done),
        RunLogEntry::Node(NodeRecord {
            attempts: vec![attempt(1, None, "")],
            ..node("square.0.work", done)
        }),
        frame("square.1", "2", failed),
        RunLogEntry::Node(NodeRecord {
            attempts: vec![attempt(1, Some(ExitReason::Code(1)), last_lines)],
            ..node("square.1.work", failed)
        }),
        RunLogEntry::Node(NodeRecord {
            reason: "upstream failed: square".into(),
            ..node("total", NodeStatus::Skipped)
        }),
    ]
}

pub fn story_of(entries: Vec<RunLogEntry>) -> RunLog {
    let entries = Box::new(entries.into_iter().map(Ok));
    RunLog { record: record(), graph: graph_bytes(), entries }
}

/// A `RunService` that serves one fixed run and ends it on request.
#[derive(Default)]
pub struct FixedRuns {
    watchers: Mutex<Vec<Sender<Change>>>,
    cancelled: Mutex<Vec<String>>,
}

impl FixedRuns {
    pub fn end(&self, status: RunStatus) {
        for watcher in self.watchers.lock().unwrap().drain(..) {
            watcher.send(Change::Ended { at: NOON, status, reason: "".into() }).unwrap();
        }
    }

    pub fn cancelled(&self) -> Vec<String> {
        self.cancelled.lock().unwrap().clone()
    }
}

pub fn no_such_run(run: &str) -> Error {
    Error::new(Code::NotFound, format!("no run {run}")).at(run).with_help("dagmar ls")
}

fn known(run: &RunId) -> Result<(), Error> {
    if *run == record().run_id { Ok(()) } else { Err(no_such_run(run.as_str())) }
}

impl RunService for FixedRuns {
    fn submit(&self, submission: Submission) -> Result<RunId, Error> {
        Ok(submission.run)
    }

    fn list(&self) -> Result<Vec<RunSummary>, Error> {
        Ok(vec![RunSummary::of(&record(), "hello.yaml")])
    }

    fn run_log(&self, run: &RunId) -> Result<RunLog, Error> {
        known(run)?;
        Ok(story_of(entries()))
    }

    fn progress(&self, run: &RunId, most: usize) -> Result<Progress, Error> {
        known(run)?;
        let (steps, left_out) = choose(progress().steps.into_iter(), most);
        Ok(Progress { steps, left_out, ..progress() })
    }

    fn watch(&self, run: &RunId, _detail: Detail) -> Result<Receiver<Change>, Error> {
        known(run)?;
        let (sender, receiver) = unbounded();
        sender.send(Change::Started { at: NOON }).unwrap();
        self.watchers.lock().unwrap().push(sender);
        Ok(receiver)
    }

    fn logs(
        &self,
        run: &RunId,
        question: LogQuestion,
    ) -> Result<Receiver<Result<LogPiece, Error>>, Error> {
        known(run)?;
        let (sender, receiver) = unbounded();
        let path = question.path.unwrap_or_else(|| "extract".into());
        for (stream, bytes) in [(Stream::Stdout, "one\n"), (Stream::Stderr, "two\n")] {
            let bytes = bytes.as_bytes().to_vec();
            let (path, at) = (path.clone(), Some(NOON));
            let piece = LogPiece { path, attempt: 1, stream, at, omitted: 0, bytes, end: None };
            sender.send(Ok(piece)).unwrap();
        }
        Ok(receiver)
    }

    fn cancel(&self, run: &RunId, _request: RequestId, reason: &str) -> Result<(), Error> {
        known(run)?;
        self.cancelled.lock().unwrap().push(reason.to_owned());
        Ok(())
    }

    fn pause(&self, run: &RunId, _request: RequestId, _by: Option<&str>) -> Result<(), Error> {
        known(run)
    }

    fn why(&self, run: &RunId, path: Option<&str>) -> Result<Vec<Reason>, Error> {
        known(run)?;
        let sentence = "waits for square".to_owned();
        let details = vec!["square is at work: 1 of 2 items".to_owned()];
        Ok(vec![Reason { path: path.unwrap_or_default().into(), sentence, details, asks: false }])
    }
}

pub fn progress() -> Progress {
    let step = |name: &str, status, frames, frames_ended, millis: Option<u64>| StepProgress {
        name: name.into(),
        status,
        attempt: 1,
        began: Some(NOON),
        took: millis.map(Span::from_millis),
        frames,
        frames_ended,
        counts: Counts::default(),
        reason: "".into(),
    };
    let mut summary = summary("greedy-yonath-1608", RunStatus::Running);
    summary.counts = Counts { waiting: 1, active: 1, succeeded: 2, ..Counts::default() };
    let steps = vec![
        step("extract", NodeStatus::Succeeded, 0, 0, Some(404)),
        step("square", NodeStatus::Leased, 4, 3, None),
        StepProgress { attempt: 0, began: None, ..step("total", NodeStatus::Waiting, 0, 0, None) },
    ];
    Progress { summary, steps, left_out: 0 }
}
