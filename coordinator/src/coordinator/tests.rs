//! Tests of a whole coordinator on a real disk, from a submission to the archive.
#![allow(clippy::unwrap_used)]

use std::path::Path;

use dagmar_api::{RunAccess, RunService};
use dagmar_common::error::Code;
use dagmar_common::ids::{LogIndex, RequestId, RunId, Session, StreamNo};
use dagmar_common::lease::{Sequenced, ToWorker};
use dagmar_common::record::RunStatus;
use dagmar_common::record::run_filter::ListRunsQuery;
use dagmar_common::record::watch::{RunChange, WatchDetail};
use dagmar_common::time::BootTime;
use dagmar_member::StreamEvent;
use dagmar_runs::Runs;
use tokio::runtime::Runtime;

use super::*;
use crate::ClusterBackend;
use crate::grpc::blobs::ClusterBlobs;
use crate::live_runs::testing::{NoLogs, stubs, submission};
use crate::worker_logs::WorkerLogs;

/// The transport of a coordinator without workers.
struct NoWorkers;

impl WorkerTransport for NoWorkers {
    fn on_local_worker_ready(&mut self, _: StreamNo, _: Session) {}

    fn send(&mut self, _: StreamNo, _: Sequenced<ToWorker>) {}

    fn close(&mut self, _: StreamNo) {}

    fn exchange(&mut self, _: &mut Vec<(StreamNo, StreamEvent)>) -> io::Result<()> {
        Ok(())
    }

    fn next_wakeup(&self) -> Option<BootTime> {
        None
    }
}

fn open(data_dir: &Path) -> Coordinator {
    let config = CoordinatorConfig {
        child_starter: None,
        initial_log: InitialLog::Open(Box::new(
            OpenLog::open_or_create(&data_dir.join("log")).unwrap(),
        )),
        peers: None,
        local_worker: None,
        election_timeout: None,
        lost_after: None,
        history: Some(RunHistory::at(data_dir)),
        mirror: None,
        run_sinks: RunSinks::new(Default::default(), Default::default()),
        blobs: std::sync::Arc::new(dagmar_storage::NoBlobs),
    };
    Coordinator::start(config, DriverHandle::new(), NoWorkers).unwrap()
}

fn run_service(
    coordinator: &Coordinator,
    data_dir: &Path,
    runtime: &Runtime,
) -> Runs<ClusterBackend> {
    let blobs = ClusterBlobs::open(&data_dir.join("blobs"), None, runtime.handle()).unwrap();
    let output = Arc::new(WorkerLogs::open(&data_dir.join("output")).unwrap());
    let (live, history) = (coordinator.live_runs(output.clone()), RunHistory::at(data_dir));
    Runs(ClusterBackend::new(live, history, None, blobs, output, None, Arc::default()))
}

fn wait_until_archived(live: &LiveRuns) {
    while !live.list().unwrap().is_empty() {
        std::thread::sleep(POLL_INTERVAL);
    }
}

#[test]
fn ended_runs_leave_the_state_and_are_served_from_their_archives() {
    let data_dir = tempfile::tempdir().unwrap();
    let coordinator = open(data_dir.path());
    let (live, runtime) = (coordinator.live_runs(Arc::new(NoLogs)), Runtime::new().unwrap());
    let service = run_service(&coordinator, data_dir.path(), &runtime);
    let first_run = RunId::new("one");
    for (number, run) in [(1, "one"), (2, "two")] {
        assert_eq!(
            service
                .submit(submission(run, number, stubs(&["a"])).into())
                .map(|started| started.run),
            Ok(RunId::new(run))
        );
    }
    wait_until_archived(&live);
    drop(coordinator);
    drop((live, service));

    let coordinator = open(data_dir.path());
    let service = run_service(&coordinator, data_dir.path(), &runtime);
    let listed = dagmar_runs::Retention::all_runs(&service.0).unwrap();
    let names: Vec<_> = listed.iter().map(|run| (run.run_id.as_str(), run.status)).collect();
    assert_eq!(names, [("one", RunStatus::Succeeded), ("two", RunStatus::Succeeded)]);
    let run_log = service.run_log(&first_run).unwrap();
    assert_eq!((run_log.record.run_id, run_log.entries.count()), (first_run.clone(), 1));
    let changes: Vec<_> = service.watch(&first_run, WatchDetail::Steps).unwrap().iter().collect();
    assert!(matches!(changes[..], [RunChange::Ended { status: RunStatus::Succeeded, .. }]));
    let replayed: Vec<_> =
        service.watch_after(&first_run, WatchDetail::Steps, LogIndex(0)).unwrap().iter().collect();
    assert!(
        matches!(&replayed[..], [RunChange::Step(step), RunChange::Ended { .. }] if &*step.path == "a")
    );
    let newest = ListRunsQuery { limit: 1, ..ListRunsQuery::default() };
    assert_eq!(service.list(&newest).unwrap().runs[0].run_id.as_str(), "two");
    let code = |refused: Result<(), dagmar_common::error::Error>| refused.unwrap_err().code;
    assert_eq!(code(service.cancel(&first_run, RequestId(3), "")), Code::RunEnded);
    assert_eq!(
        code(
            service
                .submit(submission("one", 4, stubs(&["a"])).into())
                .map(|started| started.run)
                .map(|_| ())
        ),
        Code::RunIdTaken
    );
    assert_eq!(code(service.run_log(&RunId::new("none")).map(|_| ())), Code::NotFound);
}

#[test]
fn a_run_stays_in_the_state_while_a_client_reads_it() {
    let data_dir = tempfile::tempdir().unwrap();
    let coordinator = open(data_dir.path());
    let live = coordinator.live_runs(Arc::new(NoLogs));
    let run = RunId::new("one");
    // The first run of a log has this number.
    let hold = coordinator.handle().hold(dagmar_common::ids::RunNo(1));
    live.submit(submission("one", 1, stubs(&["a"]))).unwrap();
    let history = RunHistory::at(data_dir.path());
    while !history.contains(&run).unwrap() {
        std::thread::sleep(POLL_INTERVAL);
    }
    assert_eq!(live.list().unwrap().len(), 1);
    drop(hold);
    wait_until_archived(&live);
}
