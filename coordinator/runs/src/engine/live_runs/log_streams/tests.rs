//! Tests of a follower of logs, which reads the state only when its run has changed.
#![allow(clippy::unwrap_used)]

use std::sync::atomic::{AtomicU64, Ordering};

use dagmar_api::RunAccess;
use dagmar_fixtures::submissions::submission;
use dagmar_history::logs::{LiveOutput, LogReader};
use dagmar_raft_io::handle::{DriverHandle, DriverInput};
use dagmar_scheduler::command::WorkerHello;
use dagmar_scheduler::query::LeaderView;
use dagmar_state_machine::State;
use dagmar_state_machine::command::Command;
use dagmar_types::graph::{Function, Graph, NodeKind, Resources, SectionBuilder, Task};
use dagmar_types::ids::{Incarnation, Session, TaskNo, WorkerId};
use dagmar_types::lease::LogRange;
use dagmar_types::log_text::{LogStream, LogText};

use super::*;
use crate::engine::live_runs::testing::apply;

/// A running attempt that writes one byte after another.
struct ChattyLogs;

impl LogReader for ChattyLogs {
    fn read(&self, _: &LogRange, _: &mut dyn FnMut(LogText<&[u8]>) -> bool) -> Result<(), Error> {
        Ok(())
    }

    fn live(&self, _: &LogRange, from: u64) -> Result<Option<LiveOutput>, Error> {
        let text = LogText {
            stream: LogStream::Stdout,
            at: None,
            omitted_bytes: 0,
            bytes: vec![b'x'],
        };
        Ok(Some(LiveOutput {
            records: vec![text],
            next: from + 1,
        }))
    }
}

fn worker() -> WorkerHello {
    WorkerHello {
        worker: WorkerId(1),
        incarnation: Incarnation {
            number: 1,
            nonce: 1,
        },
        name: "one".to_owned(),
        cpu_millis: 1_000,
        labels: Vec::new(),
        held: Vec::new(),
        local_session: Some(Session(1)),
        lost_after: None,
        ..WorkerHello::default()
    }
}

/// A coordinator with one worker and without a disk, which counts the reads of its state.
fn serve(reads: Arc<AtomicU64>) -> LiveRuns {
    let (handle, inputs) = DriverHandle::new();
    std::thread::spawn(move || {
        let mut state = State::new();
        apply(&mut state, Command::leader_up());
        apply(&mut state, Command::Hello(worker()));
        let mut watchers = Vec::new();
        while let Ok(input) = inputs.recv() {
            match input {
                DriverInput::Propose(proposals) => {
                    for proposal in proposals {
                        let reply = apply(&mut state, proposal.command);
                        proposal.reply_to.unwrap().send(reply).unwrap();
                    }
                }
                DriverInput::Read(read, _) => {
                    reads.fetch_add(1, Ordering::SeqCst);
                    read(&state, LeaderView::default());
                }
                DriverInput::CopyRuns(request, _) => {
                    reads.fetch_add(1, Ordering::SeqCst);
                    let copy = state.clone_runs(&request.namespace, &request.runs);
                    (request.on_copied)(copy, LeaderView::default());
                }
                DriverInput::Watch(_, events, _) => watchers.push(events),
                _ => {}
            }
        }
    });
    LiveRuns::new(handle, Arc::new(ChattyLogs))
}

fn one_task() -> Graph {
    let mut section = SectionBuilder::default();
    section.node("a", NodeKind::Task(TaskNo(0)), true);
    let task = Task {
        function: Function::Noop,
        max_attempts: 1,
        backoff: None,
        time_limit: None,
        resources: Resources::default(),
        guarantees: Default::default(),
        mutex: None,
        ..Task::default()
    };
    let sections = vec![section.finish()];
    Graph {
        name: "s".into(),
        tasks: vec![task],
        sections,
        ..Graph::default()
    }
}

#[test]
fn following_logs_does_not_read_the_state_while_nothing_changes() {
    let reads = Arc::new(AtomicU64::new(0));
    let live = serve(reads.clone());
    live.submit(submission("r", 1, one_task())).unwrap();
    let query = LogQuery {
        follow: true,
        ..LogQuery::default()
    };
    let fragments = live.logs(&RunId::new("r"), query).unwrap();
    let next = || fragments.recv().unwrap().unwrap();
    assert_eq!((&*next().path, next().bytes), ("a", b"x".to_vec()));

    let before = reads.load(Ordering::SeqCst);
    for _ in 0..1_000 {
        next();
    }
    assert_eq!(reads.load(Ordering::SeqCst), before);
}
