//! Tests of a whole coordinator on a real disk, from a submission to the archive.
#![allow(clippy::unwrap_used)]

use std::io;
use std::path::Path;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use dagmar_api::{Cancellation, RunAccess, RunService};
use dagmar_daemon::budgets::disk_budget::DiskBudget;
use dagmar_daemon::clock;
use dagmar_fixtures::log_uploads::{WORKER, upload};
use dagmar_fixtures::submissions::{stubs, submission};
use dagmar_history::cluster::blobs::ClusterBlobs;
use dagmar_history::cluster::history::store::SegmentStore;
use dagmar_history::cluster::history::{ClusterHistory, HistoryConfig};
use dagmar_history::cluster::worker_logs::WorkerLogs;
use dagmar_history::cluster::worker_logs::tail::OutputChunk;
use dagmar_history::store::RunHistory;
use dagmar_proto::v1;
use dagmar_raft::member::StreamEvent;
use dagmar_raft_io::backup::{load_file, write_backup};
use dagmar_raft_io::backup_files::BackupFiles;
use dagmar_raft_io::handle::{Consistency, DriverHandle, DriverInput, StateRead};
use dagmar_raft_io::open::OpenLog;
use dagmar_raft_io::worker_transport::WorkerTransport;
use dagmar_results::BuildId;
use dagmar_run_log::run_filter::ListRunsQuery;
use dagmar_run_log::watch::{RunChange, WatchDetail};
use dagmar_run_log::{RunStatus, Submission};
use dagmar_runs::Runs;
use dagmar_runs::engine::background::leader_tasks::TaskThreads;
use dagmar_runs::engine::background::run_sinks::RunSinks;
use dagmar_runs::engine::live_runs::LiveRuns;
use dagmar_runs::engine::{Coordinator, CoordinatorConfig, InitialLog};
use dagmar_storage::{BlobStore, SharedStore};
use dagmar_types::context::RunDeployment;
use dagmar_types::error::Code;
use dagmar_types::graph::Graph;
use dagmar_types::ids::{Digest, LogIndex, RequestId, RunId, Session, StreamNo};
use dagmar_types::lease::{LogRange, Sequenced, ToWorker};
use dagmar_types::namespace::Namespace;
use dagmar_types::time::BootTime;
use tokio::runtime::Runtime;

use crate::backend::ClusterBackend;
use crate::restore;

const POLL_INTERVAL: Duration = Duration::from_millis(5);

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

/// A coordinator whose store is its data directory.
struct TestCoordinator {
    coordinator: Coordinator,
    history: ClusterHistory,
    logs: Arc<WorkerLogs>,
    live: LiveRuns,
    service: Runs<ClusterBackend>,
}

/// The history's threads may use it for a moment after a test has ended.
static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| Runtime::new().unwrap());

impl TestCoordinator {
    fn open(data_dir: &Path) -> Self {
        Self::with_store(
            data_dir,
            SegmentStore::local(data_dir, RUNTIME.handle().clone()).unwrap(),
        )
    }

    fn with_store(data_dir: &Path, store: SegmentStore) -> Self {
        let (handle, inputs) = DriverHandle::new();
        let logs = Arc::new(WorkerLogs::open(data_dir).unwrap());
        let history = ClusterHistory::start(HistoryConfig {
            data_dir,
            store,
            disk: Some(DiskBudget::new(data_dir, None)),
            logs: logs.clone(),
            driver: handle.within(&Namespace::DEFAULT),
            is_leader: Box::new(|| true),
        });
        let history = history.unwrap();
        let log = OpenLog::open_or_create(&data_dir.join("log")).unwrap();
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
            tasks: Box::new(
                tasks
                    .with_archiver(history.clone(), run_sinks.clone())
                    .unwrap(),
            ),
            run_sinks,
        };
        let coordinator = Coordinator::start(config, handle, inputs, NoWorkers).unwrap();
        let disk = DiskBudget::new(data_dir, None);
        let blobs =
            ClusterBlobs::open(&data_dir.join("blobs"), None, &disk, RUNTIME.handle()).unwrap();
        let live = coordinator.live_runs(logs.clone());
        let backend = ClusterBackend::new(
            live.clone(),
            history.clone(),
            blobs.with_driver(live.scoped()),
            logs.clone(),
            None,
            BackupFiles {
                store: SharedStore::open("memory:").unwrap(),
                runtime: RUNTIME.handle().clone(),
            },
            Arc::default(),
        );
        TestCoordinator {
            coordinator,
            history,
            logs,
            live,
            service: Runs(backend),
        }
    }

    fn submit(&self, run: &str) -> Result<RunId, Code> {
        self.submit_graph(run, stubs(&["a"]))
    }

    /// The tag is `tag of RUN`.
    fn submit_graph(&self, run: &str, graph: Graph) -> Result<RunId, Code> {
        let request = dagmar_api::new_request_id().unwrap().0;
        let submission = Submission {
            tag: format!("tag of {run}"),
            ..submission(run, request, graph)
        };
        self.service
            .submit(submission.into())
            .map(|started| started.run)
            .map_err(|error| error.code)
    }

    fn wait_until_archived(&self) {
        while self
            .live
            .list()
            .unwrap()
            .iter()
            .any(|run| run.status != RunStatus::Running)
        {
            self.history.backlog().flush();
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    fn listed(&self) -> Vec<String> {
        let page = self
            .service
            .list(&ListRunsQuery {
                limit: 99,
                ..Default::default()
            })
            .unwrap();
        page.runs.iter().map(|run| run.run_id.to_string()).collect()
    }

    fn segment_count(&self) -> usize {
        self.history.index().segments().unwrap().len()
    }
}

/// Whether a file outside of the Raft log has the text.
fn is_stored(data_dir: &Path, text: &str) -> bool {
    let files = walkdir::WalkDir::new(data_dir)
        .into_iter()
        .filter_entry(|entry| entry.file_name() != "log");

    // Another process reads them: closing the index here would release this process's locks on it.
    let files = files
        .flatten()
        .filter(|entry| entry.file_type().is_file())
        .map(|entry| entry.into_path());
    let grep = std::process::Command::new("grep")
        .args(["-qsF", text])
        .args(files)
        .status();
    grep.unwrap().success()
}

#[test]
fn ended_runs_leave_the_state_and_are_served_from_their_archives() {
    let data_dir = tempfile::tempdir().unwrap();
    let cluster = TestCoordinator::open(data_dir.path());
    let first_run = cluster.submit("one").unwrap();
    cluster.submit("two").unwrap();
    cluster.wait_until_archived();
    drop(cluster);

    let cluster = TestCoordinator::open(data_dir.path());
    let service = &cluster.service;
    assert_eq!(cluster.listed(), ["two", "one"]);

    let run_log = service.run_log(&first_run).unwrap();
    assert_eq!(
        (run_log.record.run_id, run_log.entries.count()),
        (first_run.clone(), 1)
    );

    let changes: Vec<_> = service
        .watch(&first_run, WatchDetail::Steps)
        .unwrap()
        .iter()
        .collect();
    assert!(matches!(
        changes[..],
        [RunChange::Ended {
            status: RunStatus::Succeeded,
            ..
        }]
    ));

    let replayed: Vec<_> = service
        .watch_after(&first_run, WatchDetail::Steps, LogIndex(0))
        .unwrap()
        .iter()
        .collect();
    assert!(
        matches!(&replayed[..], [RunChange::Step(step), RunChange::Ended { .. }] if &*step.path == "a")
    );
    assert_eq!(
        service
            .cancel(&first_run, RequestId(3), &Cancellation::default())
            .unwrap_err()
            .code,
        Code::RunEnded
    );
    assert_eq!(cluster.submit("one"), Err(Code::RunIdTaken));
    assert_eq!(
        service
            .run_log(&RunId::new("none"))
            .map(drop)
            .unwrap_err()
            .code,
        Code::NotFound
    );
}

#[test]
fn a_run_stays_in_the_state_while_a_client_reads_it() {
    let data_dir = tempfile::tempdir().unwrap();
    let cluster = TestCoordinator::open(data_dir.path());
    // The first run of a log has this number.
    let hold = cluster
        .coordinator
        .handle()
        .hold(dagmar_types::ids::RunNo(1));
    let run = cluster.submit("one").unwrap();
    while cluster.history.generations(&run).unwrap().is_empty() {
        std::thread::sleep(POLL_INTERVAL);
    }

    assert_eq!(
        (cluster.live.list().unwrap().len(), cluster.listed().len()),
        (1, 1)
    );

    drop(hold);
    cluster.wait_until_archived();
}

#[test]
fn small_segments_are_merged_under_an_open_archive() {
    let data_dir = tempfile::tempdir().unwrap();
    let cluster = TestCoordinator::open(data_dir.path());
    // Too large to be read when it is opened.
    let names = Vec::from_iter((0..3_000).map(|number| format!("step-{number:020}")));
    let large = cluster.submit_graph(
        "large",
        stubs(&Vec::from_iter(names.iter().map(|name| &**name))),
    );
    let large = large.unwrap();
    while cluster.service.summary(&large).unwrap().status == RunStatus::Running {
        std::thread::sleep(POLL_INTERVAL);
    }

    cluster.submit("removed").unwrap();
    cluster.wait_until_archived();
    let archive = cluster.history.open(&large, 0).unwrap();
    for number in 0..20 {
        cluster.submit(&format!("small-{number}")).unwrap();
        cluster.wait_until_archived();
    }

    while cluster.segment_count() > 10 {
        cluster.history.refresh().unwrap();
    }
    assert!(is_stored(data_dir.path(), "tag of removed"));

    let request = v1::RemoveRunsRequest {
        run_ids: vec!["removed".into()],
        ..Default::default()
    };
    cluster.service.remove(request).unwrap();
    assert!(!is_stored(data_dir.path(), "tag of removed"));
    assert_eq!(archive.entries().map(Result::unwrap).count(), names.len());
    assert_eq!(cluster.listed().len(), 21);
    assert_eq!(
        std::fs::read_dir(data_dir.path().join("history"))
            .unwrap()
            .count(),
        cluster.segment_count()
    );
}

#[test]
fn ids_stay_unique_in_a_new_log_with_a_rebuilt_index() {
    let old = tempfile::tempdir().unwrap();
    let new = tempfile::tempdir().unwrap();
    let cluster = TestCoordinator::open(old.path());
    let backup = write_backup(cluster.coordinator.handle().freeze().unwrap(), old.path()).unwrap();
    for run in ["later", "later-2"] {
        cluster.submit(run).unwrap();
    }

    cluster.wait_until_archived();
    drop(cluster);
    std::fs::rename(old.path().join("history"), new.path().join("history")).unwrap();
    let state = load_file(&backup).unwrap();
    let id = restore::new_cluster_id().unwrap();
    let mut restored = restore::RestoredCluster::new(state, id, Default::default()).unwrap();
    restored.create_log(&new.path().join("log")).unwrap();

    let cluster = TestCoordinator::open(new.path());
    assert_eq!(cluster.submit("later"), Err(Code::RunIdTaken));
    let generated = Submission {
        is_id_generated: true,
        ..submission("later", 1, stubs(&["a"]))
    };
    assert_eq!(
        cluster
            .service
            .submit(generated.into())
            .unwrap()
            .run
            .as_str(),
        "later-3"
    );
}

#[test]
fn a_generated_id_does_not_wait_for_a_rebuild() {
    let data_dir = tempfile::tempdir().unwrap();
    let cluster = TestCoordinator::open(data_dir.path());
    cluster.submit("first").unwrap();
    cluster.wait_until_archived();
    let large = std::fs::File::create(data_dir.path().join("large")).unwrap();
    large.set_len(1 << 30).unwrap();

    // The rebuild cannot end before this transaction does.
    let during_transaction = std::iter::from_fn(|| {
        let segment = data_dir.path().join("history/00000000000000000001-ff");
        std::fs::rename(data_dir.path().join("large"), segment).unwrap();
        assert_eq!(cluster.history.refresh().unwrap_err().code, Code::Busy);
        let generated = Submission {
            is_id_generated: true,
            ..submission("new", 1, waiting())
        };
        let run = cluster.service.submit(generated.into()).unwrap().run;
        let suffix: i64 = run.as_str().strip_prefix("new-").unwrap().parse().unwrap();
        assert!(suffix > 1_700_000_000_000, "{run}");

        // The exception is a scheduled run, which would be dropped if its id seemed to be taken.
        let mut scheduled = submission("nightly", 2, waiting());
        scheduled.is_id_generated = true;
        scheduled.context.scheduled_time = Some(dagmar_daemon::clock::wall());
        scheduled.context.deployment = Some(RunDeployment {
            ticket: Some(1),
            ..RunDeployment::default()
        });
        let refusal = cluster.history.lookup(&scheduled).unwrap_err();
        assert_eq!(refusal.code, Code::Busy);
        None
    });

    // The next round is seconds away.
    cluster.history.refresh().unwrap();
    cluster
        .history
        .index()
        .update(&[], during_transaction)
        .unwrap();
}

#[test]
fn a_damaged_segment_stops_garbage_collection_and_nothing_else() {
    let data_dir = tempfile::tempdir().unwrap();
    let cluster = TestCoordinator::open(data_dir.path());
    cluster.submit("intact").unwrap();
    cluster.wait_until_archived();
    std::fs::write(
        data_dir.path().join("history/00000000000000000001-ff"),
        "damaged",
    )
    .unwrap();
    let request = v1::CollectGarbageRequest {
        grace_period: Some(Default::default()),
        dry_run: false,
    };
    assert_eq!(
        cluster.service.collect_garbage(request).unwrap_err().code,
        Code::Damaged
    );

    cluster.submit("new").unwrap();
    cluster.wait_until_archived();
    assert_eq!(cluster.listed(), ["new", "intact"]);
}

#[test]
fn a_corrupt_run_is_reported_until_it_is_removed_and_blocks_no_other_removal() {
    let data_dir = tempfile::tempdir().unwrap();
    let cluster = TestCoordinator::open(data_dir.path());
    let corrupt = cluster.submit("corrupt").unwrap();
    cluster.wait_until_archived();
    let segment = cluster
        .history
        .index()
        .segments()
        .unwrap()
        .pop_first()
        .unwrap();
    cluster.submit("intact").unwrap();
    cluster.wait_until_archived();
    drop(cluster);
    let path = data_dir.path().join("history").join(segment.name);
    let mut bytes = std::fs::read(&path).unwrap();
    bytes[0] ^= 1;
    std::fs::write(path, bytes).unwrap();

    let cluster = TestCoordinator::open(data_dir.path());
    let health = || {
        cluster
            .history
            .refresh()
            .map(|()| cluster.history.health_error())
            .unwrap()
    };

    assert_eq!(health(), None);
    let read = cluster
        .service
        .run_log(&corrupt)
        .and_then(|log| log.entries.collect());
    assert_eq!(read.map(|_: Vec<_>| ()).unwrap_err().code, Code::Damaged);
    assert!(health().unwrap().details[0].ends_with("the archive of corrupt is corrupt"));

    for run in ["intact", "corrupt"] {
        let request = v1::RemoveRunsRequest {
            run_ids: vec![run.into()],
            ..Default::default()
        };
        cluster.service.remove(request).unwrap();
    }
    assert_eq!(health(), None);
}

#[test]
fn an_empty_mount_point_is_not_taken_for_the_store() {
    let data_dir = tempfile::tempdir().unwrap();
    let [mounted, aside] = ["store", "aside"].map(|name| data_dir.path().join(name));
    std::fs::create_dir(&mounted).unwrap();
    let store = SharedStore::open(&format!("file://{}", mounted.display())).unwrap();
    RUNTIME.block_on(store.probe(Some("name"))).unwrap();
    let segments = SegmentStore::new(store.clone(), RUNTIME.handle().clone());
    let cluster = TestCoordinator::with_store(data_dir.path(), segments);
    cluster.submit("before").unwrap();
    cluster.wait_until_archived();

    std::fs::rename(&mounted, &aside).unwrap();
    std::fs::create_dir(&mounted).unwrap();
    assert!(cluster.history.refresh().is_err());
    assert_eq!(cluster.submit("before"), Err(Code::RunIdTaken));

    cluster.submit("during").unwrap();
    cluster.history.backlog().flush();
    let blobs = BlobStore::open(&data_dir.path().join("own")).unwrap();
    let blob = Digest::of(b"x");
    let mut writer = blobs.writer().unwrap();
    writer.append(blob, b"x", true).unwrap();
    writer.commit().unwrap();
    let writes = RUNTIME.block_on(async {
        [
            store.upload(&blobs, &[blob]).await,
            store.put_marker("m").await,
        ]
    });
    assert!(writes.iter().all(|result| {
        result
            .as_ref()
            .is_err_and(|error| error.message.ends_with("not mounted"))
    }));

    // This fails if anything was written into the mount point.
    std::fs::rename(&aside, &mounted).unwrap();
    cluster.wait_until_archived();
    cluster.history.refresh().unwrap();
    assert_eq!(cluster.listed(), ["during", "before"]);
}

/// A graph whose run waits for a worker.
fn waiting() -> Graph {
    dagmar_compiler::compile("p.yaml", "steps: {a: {command: x}}")
        .graph
        .unwrap()
}

#[test]
fn expired_runs_are_removed_unless_they_are_retried_and_later_free_their_ids() {
    let data_dir = tempfile::tempdir().unwrap();
    let cluster = TestCoordinator::open(data_dir.path());
    let backend = &cluster.service.0;
    let retried = cluster.submit("retried").unwrap();
    cluster.submit("old").unwrap();
    cluster.wait_until_archived();
    let horizon = clock::wall();
    let steps = dagmar_interpreter::retry::encode_step_records(std::iter::empty());
    let retry = dagmar_runs::RunLaunch {
        submission: submission("retried", 1, waiting()),
        import: Some(dagmar_history::ImportedSteps {
            generation: 1,
            steps,
        }),
    };
    cluster.live.launch(&retry, None).unwrap();
    cluster.submit("young").unwrap();
    cluster.wait_until_archived();

    assert_eq!(
        [backend.expire_runs(horizon), backend.expire_runs(horizon)],
        [Ok(1), Ok(0)]
    );
    assert_eq!(cluster.listed(), ["young", "retried"]);
    assert_eq!(cluster.history.generations(&retried), Ok(vec![0]));
    assert!(!is_stored(data_dir.path(), "tag of old"));

    let is_taken = || {
        cluster
            .history
            .lookup(&submission("old", 1, waiting()))
            .unwrap()
            .run
            .is_some()
    };

    assert!(is_taken());
    // The latest success of a pipeline expires only once there is a later one.
    cluster.submit("latest").unwrap();
    cluster.wait_until_archived();
    assert_eq!(backend.expire_runs(clock::wall()), Ok(1));
    assert!(!is_taken());
}

#[test]
fn a_run_does_not_expire_while_a_delivery_is_pending() {
    let data_dir = tempfile::tempdir().unwrap();
    let cluster = TestCoordinator::open(data_dir.path());
    let backend = &cluster.service.0;
    let mut submission = submission("owing", 1, stubs(&["a"]));
    // The coordinator does not allow this bucket, so every attempt fails.
    submission.context.catalog = Some(dagmar_types::context::StoreConfig {
        location: Some("s3://copies".to_owned()),
        ..Default::default()
    });
    let launch = dagmar_runs::RunLaunch {
        submission,
        import: None,
    };
    cluster.live.launch(&launch, None).unwrap();
    cluster.wait_until_archived();
    cluster.submit("successor").unwrap();
    cluster.wait_until_archived();
    assert_eq!(backend.expire_runs(clock::wall()), Ok(0));

    let dismissal = v1::DeliverRunsRequest {
        run_id: "owing".to_owned(),
        dismiss: true,
    };
    cluster.service.deliver(dismissal).unwrap();
    assert_eq!(backend.expire_runs(clock::wall()), Ok(1));
}

/// Has a coordinator receive one chunk for each text, alternately of the attempts 1 and 2.
fn receive_output(cluster: &TestCoordinator, texts: &[&str]) -> Vec<OutputChunk> {
    let connection = cluster.logs.tail.connect(WORKER);
    let mut offset = 0;
    for (fence, text) in [1, 2].into_iter().cycle().zip(texts) {
        let request = upload(offset, fence, text);
        connection.receive(&request).unwrap();
        offset += request.data.len() as u64;
    }
    let mut chunks = cluster.logs.tail.all_chunks();
    chunks.sort_by_key(|chunk| chunk.start);
    chunks
}

fn store_output(cluster: &TestCoordinator, run: &str, chunks: &[OutputChunk]) {
    let owner = BuildId {
        run: RunId::new(run),
        generation: 0,
    };
    let output = [(owner, chunks.to_vec())].into();
    cluster.history.store_output(output, &[]).unwrap();
}

#[test]
fn output_is_read_once_from_overlapping_blocks_and_the_tail() {
    let data_dir = tempfile::tempdir().unwrap();
    let cluster = TestCoordinator::open(data_dir.path());
    let chunks = receive_output(&cluster, &["a", "-", "b", "-", "c", "-", "d", "-", "e"]);
    // Each of several leaders has stored what the worker did not know to be stored.
    for range in [0..6, 2..4, 0..1, 3..7] {
        store_output(&cluster, "r", &chunks[range]);
    }

    let reader = cluster.history.output_of(&RunId::new("r"));
    let location = LogRange {
        worker: WORKER,
        fence: chunks[0].fence,
        ..LogRange::default()
    };
    let after = |from| {
        let records = reader.live(&location, from).unwrap().unwrap().records;
        Vec::from_iter(records.into_iter().flat_map(|text| text.bytes))
    };
    assert_eq!(after(1), b"bcd");
    store_output(&cluster, "r", &chunks[7..]);
    assert_eq!(after(4), b"e");
    assert_eq!(after(5), b"");
}

#[test]
fn a_lost_object_in_the_middle_of_a_log_is_reported() {
    let data_dir = tempfile::tempdir().unwrap();
    let cluster = TestCoordinator::open(data_dir.path());
    let chunks = receive_output(&cluster, &["a", "-", "b", "-", "c"]);
    let [first, second, _] = [0..2, 2..4, 4..5].map(|range| {
        store_output(&cluster, "r", &chunks[range]);
        cluster.history.index().segments().unwrap()
    });
    let middle = second.difference(&first).next().unwrap();
    std::fs::remove_file(data_dir.path().join("history").join(&middle.name)).unwrap();
    cluster.history.refresh().unwrap();

    let location = LogRange {
        worker: WORKER,
        fence: chunks[0].fence,
        segment: 1,
        length: chunks[4].end().offset,
        ..LogRange::default()
    };
    let reader = cluster.history.output_of(&RunId::new("r"));
    let error = reader.read(&location, &mut |_| true).unwrap_err();
    assert_eq!(error.code, Code::Damaged);
}

#[test]
fn output_without_a_run_is_forgotten() {
    let data_dir = tempfile::tempdir().unwrap();
    let cluster = TestCoordinator::open(data_dir.path());
    cluster.submit("ended").unwrap();
    cluster.wait_until_archived();
    cluster.submit_graph("live", waiting()).unwrap();
    let runs = ["ended", "live", "lost"];
    let chunks = receive_output(&cluster, &["text"]);
    for run in runs {
        store_output(&cluster, run, &chunks);
    }

    let history = &cluster.history;
    history.forget_orphaned_output(clock::wall()).unwrap();
    let blocks = runs.map(|run| history.index().output_of(&RunId::new(run)).unwrap().len());
    assert_eq!(blocks, [1, 1, 0]);
}

/// Queues a read that queues itself again whenever it runs, until the driver stops.
fn read_forever(driver: &DriverHandle) {
    let next = driver.clone();
    let read: StateRead = Box::new(move |_, _| read_forever(&next));
    let _ = driver.send(DriverInput::Read(read, Consistency::Monotonic));
}

#[test]
fn an_endless_flood_of_reads_does_not_stop_commits() {
    let data_dir = tempfile::tempdir().unwrap();
    let cluster = TestCoordinator::open(data_dir.path());
    for _ in 0..100 {
        read_forever(&cluster.live.handle);
    }
    cluster.submit("one").unwrap();
    cluster.wait_until_archived();
    assert_eq!(cluster.listed(), ["one"]);
}
