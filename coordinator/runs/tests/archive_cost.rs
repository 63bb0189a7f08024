//! The cost of a run, from its submission to its archive, counted in allocated bytes.
//!
//! This is a binary with one test, because the allocator counts for all threads of the process.

use std::alloc::{GlobalAlloc, Layout, System};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use dagmar_history::cluster::history::store::SegmentStore;
use dagmar_history::cluster::history::{ClusterHistory, HistoryConfig};
use dagmar_history::cluster::worker_logs::WorkerLogs;
use dagmar_raft::member::StreamEvent;
use dagmar_raft_io::handle::DriverHandle;
use dagmar_raft_io::open::OpenLog;
use dagmar_raft_io::worker_transport::WorkerTransport;
use dagmar_runs::engine::background::leader_tasks::TaskThreads;
use dagmar_runs::engine::background::run_sinks::RunSinks;
use dagmar_runs::engine::{Coordinator, CoordinatorConfig, InitialLog};
use dagmar_scheduler::command::SubmitRun;
use dagmar_state_machine::command::Command;
use dagmar_state_types::payload::{Payload, encode_parameters};
use dagmar_state_types::reply::Reply;
use dagmar_support::size::quick_or_full;
use dagmar_types::graph::encode;
use dagmar_types::ids::{RequestId, RunId, Session, StreamNo};
use dagmar_types::lease::{Sequenced, ToWorker};
use dagmar_types::namespace::Namespace;
use dagmar_types::time::BootTime;
use tokio::runtime::Runtime;

struct CountingAllocator;

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;
static ALLOCATED: AtomicUsize = AtomicUsize::new(0);

// SAFETY: all calls go to the system's allocator unchanged.
unsafe impl GlobalAlloc for CountingAllocator {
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

impl WorkerTransport for NoWorkers {
    fn on_local_worker_ready(&mut self, _: StreamNo, _: Session) {}

    fn send(&mut self, _: StreamNo, _: Sequenced<ToWorker>) {}

    fn close(&mut self, _: StreamNo) {}

    fn exchange(&mut self, _: &mut Vec<(StreamNo, StreamEvent)>) -> std::io::Result<()> {
        Ok(())
    }

    fn next_wakeup(&self) -> Option<BootTime> {
        None
    }
}

fn coordinator(
    data_dir: &Path,
    runtime: &Runtime,
) -> anyhow::Result<(Coordinator, ClusterHistory)> {
    let log = OpenLog::open_or_create(&data_dir.join("log"))?;
    let (handle, inputs) = DriverHandle::new();
    let history = ClusterHistory::start(HistoryConfig {
        data_dir,
        store: SegmentStore::local(data_dir, runtime.handle().clone())?,
        disk: None,
        logs: Arc::new(WorkerLogs::open(data_dir)?),
        driver: handle.within(&Namespace::DEFAULT),
        is_leader: Box::new(|| false),
    })?;
    let run_sinks = RunSinks::new(Default::default(), Default::default());
    let tasks = TaskThreads::new(
        handle.within(&Namespace::DEFAULT),
        Arc::new(dagmar_storage::NoBlobs),
        None,
    );
    let config = CoordinatorConfig {
        initial_log: InitialLog::Open(Box::new(log)),
        peers: None,
        local_worker: None,
        election_timeout: None,
        lost_after: None,
        state_limit: dagmar_types::limits::NAMESPACE_STATE_BYTES_DEFAULT,
        log_bytes_max: None,
        tasks: Box::new(tasks.with_archiver(history.clone(), run_sinks.clone())?),
        run_sinks,
    };
    Ok((
        Coordinator::start(config, handle, inputs, NoWorkers)?,
        history,
    ))
}

fn submission(number: u128, step: &str) -> Command {
    let compiled = dagmar_compiler::compile("p.yaml", &format!("steps: {{a: {step}}}"));
    Command::Submit(SubmitRun {
        request: RequestId(number),
        run: RunId::new(&format!("run-{number}")),
        is_generated_id: false,
        tag: String::new(),
        graph: Payload::Inline(encode(&compiled.graph.expect("the pipeline is valid"))),
        parameters: Payload::Inline(encode_parameters(&[])),
        context: Default::default(),
        history: Default::default(),
    })
}

/// The minimum that one of several runs allocates; the others may pay for a table's growth.
fn allocated_per_run(
    runtime: &Runtime,
    earlier_runs: u128,
    waiting_runs: u128,
) -> anyhow::Result<usize> {
    let data_dir = tempfile::tempdir()?;
    let (coordinator, history) = coordinator(data_dir.path(), runtime)?;
    let handle = coordinator.handle();
    let earlier = (0..earlier_runs).map(|number| submission(1 << 32 | number, "{type: stub}"));
    handle.propose_all(earlier.collect())?;
    while handle.read(|state| state.runs().next().is_some())? {
        std::thread::sleep(Duration::from_millis(20));
    }

    let waiting = (0..waiting_runs).map(|number| submission(100 + number, "{command: x}"));
    let replies = handle.propose_all(waiting.collect())?;
    assert!(
        replies
            .iter()
            .all(|reply| matches!(reply, Reply::Submitted { .. }))
    );

    let mut min_bytes = usize::MAX;
    for number in 1..=10 {
        let submit = submission(number, "{type: stub}");
        let before = ALLOCATED.load(Ordering::Relaxed);
        let Reply::Submitted { number, .. } = handle.propose(submit)? else {
            anyhow::bail!("the run was not accepted");
        };
        while handle.read(move |state| state.run(number).is_some())? {
            history.backlog().flush();
            std::thread::sleep(Duration::from_millis(20));
        }
        min_bytes = min_bytes.min(ALLOCATED.load(Ordering::Relaxed) - before);
    }
    drop(coordinator);
    Ok(min_bytes)
}

#[test]
fn the_cost_of_a_run_does_not_depend_on_other_runs() -> anyhow::Result<()> {
    // The threads of a history may outlive their coordinator by a moment.
    let runtime = Box::leak(Box::new(Runtime::new()?));
    let baseline = allocated_per_run(runtime, 0, 0)?;
    let many = quick_or_full(300, 3_000);
    let after_many = allocated_per_run(runtime, many, 0)?;
    let with_many = allocated_per_run(runtime, 0, many)?;
    println!("{baseline} bytes alone, {after_many} after many runs, {with_many} beside many");
    assert!(after_many.max(with_many) < baseline * 3 / 2);
    Ok(())
}
