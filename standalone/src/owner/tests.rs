//! An owner and its clients over a real socket.

use dagmar_api::RunAccess;
use dagmar_common::ids::{RequestId, RunId};
use dagmar_common::record::RunStatus;
use dagmar_common::record::follow::{Change, Detail, LogQuery};
use tempfile::TempDir;

use super::*;
use crate::Project;
use crate::live::{Standing, look};
use dagmar_client::Client;
use dagmar_fixtures::FixedRuns;

struct Scene {
    _scratch: TempDir,
    runs: Arc<FixedRuns>,
    socket: Option<OwnerSocket>,
    project: Project,
    live: Live,
}

fn service(project: &Project, runs: Arc<FixedRuns>) -> Arc<dyn RunService> {
    let directory = crate::Directory::new(project.clone(), Default::default());
    directory.owned().insert(dagmar_fixtures::record().run_id, runs.clone());
    directory.owned().insert(RunId::new("other"), runs);
    directory.service()
}

fn scene() -> (Scene, Client) {
    let scratch = TempDir::new().unwrap();
    let project = Project::at(scratch.path());
    let live = Live::claim(&project, &RunId::new("greedy-yonath-1608")).unwrap().unwrap();
    let runs = Arc::new(FixedRuns::default());
    let socket = Some(OwnerSocket::open(&live, service(&project, runs.clone())).unwrap());
    let Some(Standing::Owned(owner)) = look(&project, live.run()).unwrap() else { panic!() };
    let client = owner.connect(live.run()).unwrap();
    (Scene { _scratch: scratch, runs, socket, project, live }, client)
}

#[test]
fn a_client_reads_everything_the_owner_has() {
    let (scene, client) = scene();
    let run = scene.live.run();
    let run_log = client.run_log(run).unwrap();
    assert_eq!(
        (run_log.record, run_log.graph),
        (dagmar_fixtures::record(), dagmar_fixtures::graph_bytes())
    );
    let entries: Vec<_> = run_log.entries.map(Result::unwrap).collect();
    assert_eq!(entries, dagmar_fixtures::entries());
    assert_eq!(client.summary(run).unwrap(), scene.runs.summary(run).unwrap());
    assert_eq!(client.progress(run, 2).unwrap(), scene.runs.progress(run, 2).unwrap());
    assert_eq!(
        client.why(run, Some("total")).unwrap(),
        scene.runs.why(run, Some("total")).unwrap()
    );
    let question = LogQuery { path: Some("extract".into()), ..LogQuery::default() };
    let pieces: Vec<_> = client.logs(run, question.clone()).unwrap().iter().collect();
    let expected: Vec<_> = scene.runs.logs(run, question).unwrap().iter().collect();
    assert_eq!(pieces, expected);
}

#[test]
fn errors_cross_the_socket_unchanged() {
    let (_scene, client) = scene();
    let error = client.run_log(&RunId::new("other")).map(|_| ()).unwrap_err();
    assert_eq!(error, dagmar_fixtures::no_such_run("other"));
}

#[test]
fn a_watcher_receives_the_end_before_the_socket_closes() {
    let (mut scene, client) = scene();
    let changes = client.watch(scene.live.run(), Detail::Steps).unwrap();
    scene.runs.end(RunStatus::Failed);
    scene.socket = None;
    let heard: Vec<Change> = changes.iter().collect();
    assert!(matches!(heard.last(), Some(Change::Ended { status: RunStatus::Failed, .. })));
    assert!(!scene.live.socket().exists());
    assert!(matches!(look(&scene.project, scene.live.run()), Ok(Some(Standing::Owned(_)))));
}

#[test]
fn a_cancel_reaches_the_owner_with_its_reason() {
    let (scene, client) = scene();
    client.cancel(scene.live.run(), RequestId(7), "cancelled by anna").unwrap();
    assert_eq!(scene.runs.cancelled(), ["cancelled by anna"]);
}

#[test]
fn a_socket_is_reached_however_long_its_path_is() {
    let scratch = TempDir::new().unwrap();
    let root = scratch.path().join("x".repeat(200));
    std::fs::create_dir(&root).unwrap();
    let project = Project::at(root);
    let live = Live::claim(&project, &dagmar_fixtures::record().run_id).unwrap().unwrap();
    let _socket = OwnerSocket::open(&live, service(&project, Arc::default())).unwrap();
    let Some(Standing::Owned(owner)) = look(&project, live.run()).unwrap() else { panic!() };
    owner.connect(live.run()).unwrap().summary(live.run()).unwrap();
}

#[test]
fn the_owner_survives_immediate_deletion_of_its_socket() {
    let scratch = TempDir::new().unwrap();
    let path = scratch.path().join("socket");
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
