//! An owner and its clients over a real socket.

use dagmar_api::client::Client;
use dagmar_api::{Cancellation, RunAccess};
use dagmar_fixtures::FixedRuns;
use dagmar_run_log::RunStatus;
use dagmar_run_log::watch::{LogQuery, RunChange, WatchDetail};
use dagmar_types::ids::{RequestId, RunId};
use tempfile::TempDir;

use super::*;
use crate::Project;
use crate::live_directory::{RunPresence, presence_of};

struct Fixture {
    _temp: TempDir,
    runs: Arc<FixedRuns>,
    socket: Option<OwnerSocket>,
    project: Project,
    live: LiveRun,
}

fn service(project: &Project, runs: Arc<FixedRuns>) -> Arc<dyn RunService> {
    let directory = crate::StandaloneBackend::new(project.clone(), Default::default());
    directory
        .owned
        .lock()
        .insert(dagmar_fixtures::record().run_id, runs.clone());
    directory.owned.lock().insert(RunId::new("other"), runs);
    directory.service()
}

fn fixture() -> (Fixture, Client) {
    let temp = TempDir::new().unwrap();
    let project = Project::at(temp.path()).unwrap();
    let live = LiveRun::claim(&project, &RunId::new("greedy-yonath-1608"))
        .unwrap()
        .unwrap();
    let runs = Arc::new(FixedRuns::default());
    let socket = Some(OwnerSocket::open(&live, service(&project, runs.clone())).unwrap());
    let Some(RunPresence::Owned(owner)) = presence_of(&project, live.run()).unwrap() else {
        panic!()
    };

    let client = owner.connect(live.run()).unwrap();
    (
        Fixture {
            _temp: temp,
            runs,
            socket,
            project,
            live,
        },
        client,
    )
}

#[test]
fn a_client_reads_everything_the_owner_has() {
    let (fixture, client) = fixture();
    let run = fixture.live.run();
    let run_log = client.run_log(run).unwrap();
    assert_eq!(
        (run_log.record, run_log.graph),
        (dagmar_fixtures::record(), dagmar_fixtures::graph_bytes())
    );

    let entries: Vec<_> = run_log.entries.map(Result::unwrap).collect();
    assert_eq!(entries, dagmar_fixtures::entries());
    assert_eq!(
        client.summary(run).unwrap(),
        fixture.runs.summary(run).unwrap()
    );
    assert_eq!(
        client.progress(run, 2).unwrap(),
        fixture.runs.progress(run, 2).unwrap()
    );
    assert_eq!(
        client.explain(run, Some("total")).unwrap(),
        fixture.runs.explain(run, Some("total")).unwrap()
    );

    let query = LogQuery {
        path: Some("extract".into()),
        ..LogQuery::default()
    };
    let fragments: Vec<_> = client.logs(run, query.clone()).unwrap().iter().collect();
    let expected: Vec<_> = fixture.runs.logs(run, query).unwrap().iter().collect();
    assert_eq!(fragments, expected);
}

#[test]
fn errors_cross_the_socket_unchanged() {
    let (_fixture, client) = fixture();
    let error = client
        .run_log(&RunId::new("other"))
        .map(|_| ())
        .unwrap_err();
    assert_eq!(error, dagmar_fixtures::no_such_run("other"));
}

#[test]
fn a_watcher_receives_the_end_before_the_socket_closes() {
    let (mut fixture, client) = fixture();
    let changes = client
        .watch(fixture.live.run(), WatchDetail::Steps)
        .unwrap();
    fixture.runs.end(RunStatus::Failed);
    fixture.socket = None;
    let received: Vec<RunChange> = changes.iter().collect();
    assert!(matches!(
        received.last(),
        Some(RunChange::Ended {
            status: RunStatus::Failed,
            ..
        })
    ));
    assert!(!fixture.live.socket().exists());
    assert!(matches!(
        presence_of(&fixture.project, fixture.live.run()),
        Ok(Some(RunPresence::Owned(_)))
    ));
}

#[test]
fn a_cancel_reaches_the_owner_with_its_reason() {
    let (fixture, client) = fixture();
    client
        .cancel(
            fixture.live.run(),
            RequestId(7),
            &Cancellation::by("somebody", "typo"),
        )
        .unwrap();
    assert_eq!(
        fixture.runs.cancelled(),
        [format!(
            "cancelled by {}: typo",
            dagmar_daemon::user::name()
        )]
    );
}

#[test]
fn a_socket_is_reached_however_long_its_path_is() {
    let temp = TempDir::new().unwrap();
    let root = temp.path().join("x".repeat(200));
    std::fs::create_dir(&root).unwrap();
    let project = Project::at(root).unwrap();
    let live = LiveRun::claim(&project, &dagmar_fixtures::record().run_id)
        .unwrap()
        .unwrap();
    let _socket = OwnerSocket::open(&live, service(&project, Arc::default())).unwrap();
    let Some(RunPresence::Owned(owner)) = presence_of(&project, live.run()).unwrap() else {
        panic!()
    };

    owner
        .connect(live.run())
        .unwrap()
        .summary(live.run())
        .unwrap();
}

#[test]
fn the_owner_survives_immediate_deletion_of_its_socket() {
    let temp = TempDir::new().unwrap();
    let path = temp.path().join("socket");
    std::thread::scope(|threads| {
        let (stop, stopped) = std::sync::mpsc::channel::<()>();
        let name = &path;
        threads.spawn(move || {
            while stopped.try_recv() != Err(std::sync::mpsc::TryRecvError::Disconnected) {
                let _ = std::fs::remove_file(name);
            }
        });
        let failed = (0..2_000).filter_map(|_| bind(&path).err()).next();
        drop(stop);
        assert!(failed.is_none(), "{failed:?}");
    });
}
