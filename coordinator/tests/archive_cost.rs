//! The cost of a run, from its submission to its archive, counted in allocated bytes.
//!
//! This is a binary with one test, because the allocator counts for all threads of the process.

use std::alloc::{GlobalAlloc, Layout, System};
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use dagmar_common::graph::encode;
use dagmar_common::ids::{RequestId, RunId, Session, StreamNo};
use dagmar_common::lease::{Sequenced, ToWorker};
use dagmar_common::record::RunStatus;
use dagmar_common::time::{BootTime, WallTime};
use dagmar_coordinator::background::run_sinks::RunSinks;
use dagmar_coordinator::raft::handle::Handle;
use dagmar_coordinator::raft::opening::OpenLog;
use dagmar_coordinator::raft::worker_links::Links;
use dagmar_coordinator::{Begin, Coordinator, CoordinatorConfig};
use dagmar_coordinator_core::command::{Command, Payload, Submit};
use dagmar_coordinator_core::effect::Reply;
use dagmar_coordinator_core::stored::encode_parameters;
use dagmar_member::FromStream;
use dagmar_runs::History;

struct Counting;

#[global_allocator]
static ALLOCATOR: Counting = Counting;
static ALLOCATED: AtomicUsize = AtomicUsize::new(0);

// SAFETY: all calls go to the system's allocator unchanged.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        ALLOCATED.fetch_add(layout.size(), Ordering::Relaxed);
        // SAFETY: the caller's promises are passed on.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        // SAFETY: the caller's promises are passed on.
        unsafe { System.dealloc(pointer, layout) }
    }
}

struct NoWorkers;

impl Links for NoWorkers {
    fn born_ready(&mut self, _: StreamNo, _: Session) {}

    fn send(&mut self, _: StreamNo, _: Sequenced<ToWorker>) {}

    fn close(&mut self, _: StreamNo) {}

    fn exchange(&mut self, _: &mut Vec<(StreamNo, FromStream)>) -> std::io::Result<()> {
        Ok(())
    }

    fn wakes_at(&self) -> Option<BootTime> {
        None
    }
}

/// Starts a coordinator whose state remembers `earlier_runs` runs that have no archive any more.
fn coordinator(data: &Path, earlier_runs: u32) -> anyhow::Result<Coordinator> {
    let mut log = OpenLog::open_or_create(&data.join("log"))?;
    for number in 0..earlier_runs {
        let (run, times) = (RunId::new(&format!("earlier-{number}")), (WallTime(0), WallTime(0)));
        log.state.mark_archived_after_backup((&run, 0), RunStatus::Succeeded, times);
    }
    let config = CoordinatorConfig {
        begin: Begin::Log(Box::new(log)),
        peers: None,
        local_worker: None,
        elect_after: None,
        lost_after: None,
        history: Some(History::at(data)),
        mirror: None,
        run_sinks: RunSinks::new(Default::default(), Default::default()),
        texts: dagmar_common::large::no_catalog(),
    };
    Ok(Coordinator::start(config, Handle::new(), NoWorkers)?)
}

fn submission(number: u128, step: &str) -> Command {
    let compiled = dagmar_compiler::compile("p.yaml", &format!("steps: {{a: {step}}}"));
    Command::Submit(Submit {
        request: RequestId(number),
        run: RunId::new(&format!("run-{number}")),
        generated: false,
        tag: String::new(),
        graph: Payload::Inline(encode(&compiled.graph.expect("the pipeline is valid"))),
        parameters: Payload::Inline(encode_parameters(&[])),
        context: Default::default(),
    })
}

/// The minimum that one of several runs allocates; the others may pay for a table's growth.
fn bytes_of_a_run(earlier_runs: u32, waiting_runs: u128) -> anyhow::Result<usize> {
    let data = tempfile::tempdir()?;
    let coordinator = coordinator(data.path(), earlier_runs)?;
    let handle = coordinator.handle();
    let waiting = (0..waiting_runs).map(|number| submission(100 + number, "{command: x}"));
    let replies = handle.propose_all(waiting.collect())?;
    assert!(replies.iter().all(|reply| matches!(reply, Reply::Submitted { .. })));
    let mut least = usize::MAX;
    for number in 1..=10 {
        let submit = submission(number, "{type: stub}");
        let before = ALLOCATED.load(Ordering::Relaxed);
        let Reply::Submitted { number, .. } = handle.propose(submit)? else {
            anyhow::bail!("the run was not accepted");
        };
        while handle.read(move |state| state.run(number).is_some())? {
            std::thread::sleep(Duration::from_millis(20));
        }
        least = least.min(ALLOCATED.load(Ordering::Relaxed) - before);
    }
    drop(coordinator);
    Ok(least)
}

#[test]
fn the_cost_of_a_run_does_not_depend_on_other_runs() -> anyhow::Result<()> {
    let alone = bytes_of_a_run(0, 0)?;
    let (after_many, beside_many) = (bytes_of_a_run(100_000, 0)?, bytes_of_a_run(0, 3_000)?);
    println!("{alone} bytes alone, {after_many} after many runs, {beside_many} beside many");
    assert!(after_many.max(beside_many) < alone * 3 / 2);
    Ok(())
}
