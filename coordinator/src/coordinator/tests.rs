//! Tests of a whole coordinator on a real disk, from a submission to the archive.
#![allow(clippy::unwrap_used)]

use std::path::Path;

use dagmar_common::error::Code;
use dagmar_common::ids::{LogIndex, RequestId, RunId, Session, StreamNo};
use dagmar_common::lease::{Sequenced, ToWorker};
use dagmar_common::record::RunStatus;
use dagmar_common::record::follow::{Change, Detail};
use dagmar_common::record::list::ListRunsQuery;
use dagmar_common::time::BootTime;
use dagmar_member::FromStream;

use super::*;
use crate::live_runs::testing::{NoLogs, stubs, submission};
use dagmar_api::{RunAccess, RunService};

/// The links of a coordinator without workers.
struct NoWorkers;

impl Links for NoWorkers {
    fn born_ready(&mut self, _: StreamNo, _: Session) {}

    fn send(&mut self, _: StreamNo, _: Sequenced<ToWorker>) {}

    fn close(&mut self, _: StreamNo) {}

    fn exchange(&mut self, _: &mut Vec<(StreamNo, FromStream)>) -> io::Result<()> {
        Ok(())
    }

    fn wakes_at(&self) -> Option<BootTime> {
        None
    }
}

fn open(data: &Path) -> Coordinator {
    let config = CoordinatorConfig {
        begin: Begin::Log(Box::new(OpenLog::open_or_create(&data.join("log")).unwrap())),
        peers: None,
        local_worker: None,
        elect_after: None,
        lost_after: None,
        history: Some(History::at(data)),
        mirror: None,
        run_sinks: RunSinks::new(Default::default(), Default::default()),
        texts: dagmar_common::large::no_catalog(),
    };
    Coordinator::start(config, Handle::new(), NoWorkers).unwrap()
}

fn until_archived(live: &LiveRuns) {
    while !live.list().unwrap().is_empty() {
        std::thread::sleep(BETWEEN_LOOKS);
    }
}

#[test]
fn ended_runs_leave_the_state_and_answer_from_their_archives() {
    let data = tempfile::tempdir().unwrap();
    let coordinator = open(data.path());
    let (live, history) = (coordinator.live_runs(Arc::new(NoLogs)), History::at(data.path()));
    let all = dagmar_runs::Runs(coordinator.backend(history, None, Arc::new(NoLogs)));
    let one = RunId::new("one");
    for (number, run) in [(1, "one"), (2, "two")] {
        assert_eq!(
            all.submit(submission(run, number, stubs(&["a"])).into()).map(|started| started.run),
            Ok(RunId::new(run))
        );
    }
    until_archived(&live);
    drop(coordinator);
    drop((live, all));

    let coordinator = open(data.path());
    let all =
        dagmar_runs::Runs(coordinator.backend(History::at(data.path()), None, Arc::new(NoLogs)));
    let listed = dagmar_runs::Retention::all_runs(&all.0).unwrap();
    let names: Vec<_> = listed.iter().map(|run| (run.run_id.as_str(), run.status)).collect();
    assert_eq!(names, [("one", RunStatus::Succeeded), ("two", RunStatus::Succeeded)]);
    let run_log = all.run_log(&one).unwrap();
    assert_eq!((run_log.record.run_id, run_log.entries.count()), (one.clone(), 1));
    let changes: Vec<_> = all.watch(&one, Detail::Steps).unwrap().iter().collect();
    assert!(matches!(changes[..], [Change::Ended { status: RunStatus::Succeeded, .. }]));
    let again: Vec<_> = all.watch_after(&one, Detail::Steps, LogIndex(0)).unwrap().iter().collect();
    assert!(matches!(&again[..], [Change::Step(step), Change::Ended { .. }] if &*step.path == "a"));
    let newest = ListRunsQuery { most: 1, ..ListRunsQuery::default() };
    assert_eq!(all.list(&newest).unwrap().runs[0].run_id.as_str(), "two");
    let code = |refused: Result<(), dagmar_common::error::Error>| refused.unwrap_err().code;
    assert_eq!(code(all.cancel(&one, RequestId(3), "")), Code::RunEnded);
    assert_eq!(
        code(
            all.submit(submission("one", 4, stubs(&["a"])).into())
                .map(|started| started.run)
                .map(|_| ())
        ),
        Code::RunIdTaken
    );
    assert_eq!(code(all.run_log(&RunId::new("none")).map(|_| ())), Code::NotFound);
}

#[test]
fn a_run_stays_in_the_state_while_a_client_reads_it() {
    let data = tempfile::tempdir().unwrap();
    let coordinator = open(data.path());
    let live = coordinator.live_runs(Arc::new(NoLogs));
    let run = RunId::new("one");
    // The first run of a log has this number.
    let hold = coordinator.handle().hold(dagmar_common::ids::RunNo(1));
    live.submit(submission("one", 1, stubs(&["a"]))).unwrap();
    let history = History::at(data.path());
    while !history.contains(&run).unwrap() {
        std::thread::sleep(BETWEEN_LOOKS);
    }
    assert_eq!(live.list().unwrap().len(), 1);
    drop(hold);
    until_archived(&live);
}
