//! Tests of the stages: workspaces, catalog `get` and catalog `put`.

mod concurrency;
mod files_in_place;
mod shared_inputs;
mod spare_copies;

use std::os::unix::fs::{PermissionsExt, symlink};
use std::sync::{Mutex, PoisonError};

use dagmar_environment::task::location::task_directory;
use dagmar_fixtures::trials;
use dagmar_storage::BlobStore;
use dagmar_storage::tree::{Entry, Tree};
use dagmar_types::artifact::{Artifact, ArtifactFile};
use dagmar_types::changed_files::ChangedFiles;
use dagmar_types::collections::SortedMap;
use dagmar_types::data::{FileContent, FileLocation};
use dagmar_types::error::Code;
use dagmar_types::graph::Catalog;
use dagmar_types::lease::{ExitReason, TrialStatus};
use dagmar_types::scope::{FileEntry, Scope, ValueView};
use dagmar_types::time::{Span, WallTime};
use tempfile::TempDir;

use super::*;

const TEXT: &[u8] = b"1,2\n";

/// A store in memory that several workers use.
#[derive(Clone, Default)]
struct MemoryStore(Arc<Mutex<SortedMap<Digest, Vec<u8>>>>);

impl MemoryStore {
    fn add(&self, bytes: &[u8]) -> Digest {
        let blob = Digest::of(bytes);
        self.0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .insert(blob, bytes.to_vec());
        blob
    }
}

impl RemoteStore for MemoryStore {
    fn fetch(&self, store: &BlobStore, blobs: &[Digest]) -> Result<(), Error> {
        let available = self.0.lock().unwrap();
        let mut writer = store.writer()?;
        for blob in blobs {
            let found = available
                .get(blob)
                .ok_or_else(|| Error::new(Code::NotFound, "no blob"))?;
            writer.append(*blob, found, true)?;
        }
        writer.commit()
    }

    fn pin(&self, _: Fence, blobs: &[Digest]) -> Result<Vec<Digest>, Error> {
        let available = self.0.lock().unwrap();
        let missing = blobs.iter().filter(|blob| !available.contains_key(blob));
        Ok(missing.copied().collect())
    }

    fn send(&self, _: Fence, store: &BlobStore, blobs: &[Digest]) -> Result<(), Error> {
        for blob in blobs {
            self.add(&fs::read(store.path(*blob)).unwrap());
        }
        Ok(())
    }
}

struct Fixture {
    directory: TempDir,
    stages: Stages,
    woken: Receiver<()>,
    fences: HashSet<Fence>,
}

impl Fixture {
    fn isolated(remote: &MemoryStore) -> Fixture {
        Fixture::with_remote(Box::new(remote.clone()))
    }

    fn with_remote(remote: Box<dyn RemoteStore>) -> Fixture {
        let directory = TempDir::new().unwrap();
        let (wake, woken) = unbounded();
        let wake = move || wake.send(()).unwrap_or_default();
        let mut stages =
            Stages::isolated(directory.path(), remote, StorageSettings::single_user()).unwrap();
        stages.set_wake(wake);
        Fixture {
            directory,
            stages,
            woken,
            fences: HashSet::new(),
        }
    }

    fn in_place() -> Fixture {
        let directory = TempDir::new().unwrap();
        let (wake, woken) = unbounded();
        let wake = move || wake.send(()).unwrap_or_default();
        let blobs = directory.path().join(".dagmar/catalog");
        let workspaces = directory.path().join("workspaces");
        let mut stages = Stages::in_place(directory.path(), &workspaces, &blobs);
        stages.set_wake(wake);
        Fixture {
            directory,
            stages,
            woken,
            fences: HashSet::new(),
        }
    }

    fn next(&mut self) -> Option<StagedTrial> {
        self.woken.recv().unwrap();
        self.stages.poll()
    }

    fn prepare(&mut self, start: StartTrial) -> Result<Option<Workspace>, Error> {
        // The removal of the earlier workspace would race with the making of the new one.
        assert!(
            self.fences.insert(start.fence),
            "each trial has a fence of its own"
        );
        self.stages.prepare(start).unwrap();
        match self.next() {
            Some(StagedTrial::Prepared(_, prepared)) => prepared,
            _ => panic!("the trial is not prepared"),
        }
    }

    /// Ends a trial that ran in `workspace`, or in place.
    fn publish(
        &mut self,
        start: &StartTrial,
        workspace: Option<Workspace>,
        status: TrialStatus,
    ) -> Outcome {
        let base = workspace
            .as_ref()
            .map_or(self.directory.path(), Workspace::path);
        let directory = task_directory(&start.task, base);
        let output = self.directory.path().join("output");
        let ended = EndedTrial {
            task: start.task.clone(),
            directory,
            output,
            workspace,
            masks: None,
        };
        self.stages
            .publish(outcome(start.fence, status), ended)
            .unwrap();
        loop {
            match self.next() {
                Some(StagedTrial::Published(outcome, _)) => return outcome,
                Some(StagedTrial::Uploading(_)) | None => {}
                _ => panic!("the trial is not published"),
            }
        }
    }

    /// Waits until this many workspaces are left.
    fn wait_for_workspaces(&self, count: usize) {
        let root = self.directory.path().join("workspaces");
        let is_of_trial = |entry: &io::Result<fs::DirEntry>| {
            !entry
                .as_ref()
                .unwrap()
                .file_name()
                .to_string_lossy()
                .starts_with('.')
        };
        while fs::read_dir(&root).unwrap().filter(is_of_trial).count() != count {
            std::thread::yield_now();
        }
    }
}

pub(crate) fn outcome(fence: Fence, status: TrialStatus) -> Outcome {
    Outcome {
        fence,
        status,
        started_at: WallTime(1),
        duration: Span(1),
        outputs: Vec::new(),
        artifacts: Vec::new(),
        metadata: Default::default(),
        log: None,
        last_lines: "".into(),
        usage: None,
    }
}

fn start(fence: u64, get: &[&str], put: &[&str], upstream: &[Artifact]) -> StartTrial {
    let mut start = trials::start(fence, "true");
    let texts = |all: &[&str]| all.iter().map(|text| (*text).to_owned()).collect();
    let catalog = Catalog {
        get: texts(get),
        put: texts(put),
        ..Catalog::default()
    };
    start.task = Arc::new(Task {
        catalog,
        ..(*start.task).clone()
    });
    let overlay = upstream
        .iter()
        .fold(ValueView::default(), |view, artifact| {
            view.with_entry(FileEntry::artifact(artifact.clone()).into(), 0)
        });
    start.scope = Scope {
        overlay,
        base: None,
    };
    start
}

/// The project with one file.
fn project(remote: &MemoryStore) -> Digest {
    let hash = remote.add(TEXT);
    let location = FileLocation::Blob;
    let file = Entry::file(
        "a/b.csv",
        FileContent {
            hash,
            size: 4,
            is_executable: false,
            location,
        },
    );
    let directory = TempDir::new().unwrap();
    let store = BlobStore::open(directory.path()).unwrap();
    let mut writer = store.writer().unwrap();
    let root = Tree::new(vec![file])
        .unwrap()
        .store_listing(&mut writer)
        .unwrap()
        .reference
        .root;
    writer.commit().unwrap();
    remote.add(&store.content(root).unwrap())
}

#[test]
fn each_trial_gets_its_own_project_copy_until_it_ends() {
    let remote = MemoryStore::default();
    let code = Some(project(&remote));
    let mut fixture = Fixture::isolated(&remote);
    let prepared = [1, 2].map(|fence| {
        let start = StartTrial {
            code_snapshot: code,
            ..trials::start(fence, "true")
        };
        fixture.prepare(start).unwrap().unwrap()
    });
    fs::write(prepared[0].path().join("a/b.csv"), "changed").unwrap();
    assert_eq!(fs::read(prepared[1].path().join("a/b.csv")).unwrap(), TEXT);

    drop(prepared);
    fixture.wait_for_workspaces(0);
}

#[test]
fn workspaces_of_an_earlier_daemon_are_kept_only_for_running_trials() {
    let directory = TempDir::new().unwrap();
    let workspaces = directory.path().join("workspaces");
    for fence in ["1", "2", "../scratch/1", "../scratch/2"] {
        fs::create_dir_all(workspaces.join(fence)).unwrap();
    }

    let mut stages = Stages::isolated(
        directory.path(),
        Box::new(MemoryStore::default()),
        StorageSettings::single_user(),
    )
    .unwrap();
    stages.remove_stale(|fence| fence == Fence(2));
    let kept = stages.adopt_workspace(Fence(2)).unwrap();
    assert_eq!(kept.path(), workspaces.join("2"));

    stages.prepare(start(3, &[], &["x"], &[])).unwrap();
    while workspaces.join("1").exists() || workspaces.join("../scratch/1").exists() {
        std::thread::yield_now();
    }
    assert!(stages.adopt_workspace(Fence(1)).is_none() && kept.path().exists());
    assert!(workspaces.join("../scratch/2").exists());
    while !workspaces.join("3").exists() {
        std::thread::yield_now();
    }

    // A daemon that stops for a moment leaves all of them to the next one.
    stages.detach();
    drop((kept, stages));
    assert!(workspaces.join("2").exists());
}

#[test]
fn an_abandoned_trial_leaves_no_workspace() {
    let remote = MemoryStore::default();
    let code = Some(project(&remote));
    let mut fixture = Fixture::isolated(&remote);
    fixture
        .stages
        .prepare(StartTrial {
            code_snapshot: code,
            ..trials::start(1, "true")
        })
        .unwrap();
    let status = fixture.stages.abandon(Fence(1));
    assert!(
        matches!(
            status,
            Some(AgentInput::ProcessNotStarted { fence: Fence(1) })
        ),
        "{status:?}"
    );
    assert!(fixture.stages.abandon(Fence(1)).is_none());
    assert!(fixture.next().is_none());
    fixture.wait_for_workspaces(0);
}

#[test]
fn preparation_fails_if_a_project_blob_is_missing() {
    let remote = MemoryStore::default();
    let code = Some(project(&remote));
    remote.0.lock().unwrap().remove(&Digest::of(TEXT));
    let mut fixture = Fixture::isolated(&remote);
    let prepared = fixture.prepare(StartTrial {
        code_snapshot: code,
        ..trials::start(1, "true")
    });
    assert_eq!(prepared.err().map(|error| error.code), Some(Code::NotFound));
    fixture.wait_for_workspaces(0);
}

#[test]
fn artifacts_pass_between_workers() {
    let remote = MemoryStore::default();
    let mut first_worker = Fixture::isolated(&remote);
    let first = start(1, &[], &["out/*.csv", "tool"], &[]);
    let workspace = first_worker.prepare(first.clone()).unwrap().unwrap();
    let root = workspace.path().to_owned();
    fs::create_dir(root.join("out")).unwrap();
    fs::write(root.join("out/a.csv"), TEXT).unwrap();
    fs::write(root.join("out/a.log"), "not wanted").unwrap();
    fs::write(root.join("tool"), "#!/bin/sh\n").unwrap();
    let program = fs::Permissions::from_mode(0o755);
    fs::set_permissions(root.join("tool"), program).unwrap();
    let put = first_worker.publish(&first, Some(workspace), TrialStatus::Succeeded);
    let paths = Vec::from_iter(put.artifacts.iter().map(Artifact::path));
    assert_eq!(paths, ["out/a.csv", "tool"]);
    let unstored = put.metadata.unstored_files.as_ref().unwrap();
    assert_eq!(unstored.to_string(), "out/a.log (10 bytes)");

    first_worker.wait_for_workspaces(0);
    let mut second_worker = Fixture::isolated(&remote);
    let workspace = second_worker
        .prepare(start(2, &["out", "t*"], &[], &put.artifacts))
        .unwrap()
        .unwrap();
    assert_eq!(fs::read(workspace.path().join("out/a.csv")).unwrap(), TEXT);

    let mode = fs::metadata(workspace.path().join("tool"))
        .unwrap()
        .permissions()
        .mode();
    assert_eq!(mode & 0o111, 0o111);
}

#[test]
fn unstored_files_are_listed_and_inputs_are_not() {
    let remote = MemoryStore::default();
    let code = Some(project(&remote));
    let mut fixture = Fixture::isolated(&remote);
    let input = ArtifactFile {
        path: "got".into(),
        blob: remote.add(TEXT),
        size: 4,
        is_executable: false,
        is_stored: true,
    };
    let mut unstored = |fence, write: &dyn Fn(&Path)| {
        let start = StartTrial {
            code_snapshot: code,
            ..start(fence, &["got"], &[], &[Artifact::File(input.clone())])
        };
        let workspace = fixture.prepare(start.clone()).unwrap().unwrap();
        write(workspace.path());
        let ended = fixture.publish(&start, Some(workspace), TrialStatus::Succeeded);
        fixture.wait_for_workspaces(0);
        ended
            .metadata
            .unstored_files
            .as_ref()
            .map(ToString::to_string)
    };

    assert!(unstored(1, &|_| ()).is_none());
    let written = unstored(2, &|root| {
        fs::create_dir(root.join("__pycache__")).unwrap();
        for name in ["a/b.csv", "__pycache__/x", ".cache", "c", "d", "e"] {
            fs::write(root.join(name), TEXT).unwrap();
        }
        fs::write(root.join("model"), [0; 2_000]).unwrap();
    });
    let expected = "model (2.0 kB), a/b.csv (4 bytes), c (4 bytes) and 2 more";
    assert_eq!(
        written.as_deref(),
        Some(expected),
        "the largest first; a changed file counts, a cache does not"
    );
}

#[test]
fn a_later_step_does_not_get_a_project_file_that_was_changed() {
    let remote = MemoryStore::default();
    let code_snapshot = Some(project(&remote));
    // Returns whether a step on a new worker has found the file, and its outcome.
    let run = |changed: &[ChangedFiles], content: Option<&[u8]>, status| {
        let mut worker = Fixture::isolated(&remote);
        let mut start = StartTrial {
            code_snapshot,
            ..start(1, &[], &[], &[])
        };
        for files in changed {
            let entry = FileEntry::Changed(files.clone()).into();
            start.scope.overlay = start.scope.overlay.with_entry(entry, 0);
        }
        worker.stages.workspaces.attempts.register(&start);
        let workspace = worker.prepare(start.clone()).unwrap().unwrap();
        let file = workspace.path().join("a/b.csv");
        let has_file = file.exists();
        if let Some(content) = content {
            fs::write(file, content).unwrap();
        }
        (has_file, worker.publish(&start, Some(workspace), status))
    };

    let (_, same) = run(&[], Some(TEXT), TrialStatus::Succeeded);
    assert!(same.metadata.changed_files.is_empty());

    let (_, changed) = run(&[], Some(b"1234"), TrialStatus::Succeeded);
    let failed = TrialStatus::Failed(ExitReason::InvalidOutput);
    let (has_file, later) = run(&changed.metadata.changed_files, None, failed);
    assert!(!has_file);
    assert!(later.last_lines.contains("did not get a/b.csv"));
}

#[test]
fn a_missing_artifact_is_reported_with_the_available_ones() {
    let mut fixture = Fixture::in_place();
    fs::write(fixture.directory.path().join("b.csv"), TEXT).unwrap();
    let error = fixture.prepare(start(1, &["a.csv"], &[], &[])).unwrap_err();
    assert_eq!(error.details, ["no earlier step has stored any artifacts"]);

    let writer = start(2, &[], &["b.csv"], &[]);
    let put = fixture.publish(&writer, None, TrialStatus::Succeeded);
    let error = fixture
        .prepare(start(3, &["a.csv"], &[], &put.artifacts))
        .unwrap_err();
    assert_eq!(error.message, "artifact `a.csv` not found");
    assert_eq!(error.details, ["artifacts of earlier steps: b.csv"]);

    // In place the file comes back as it was put, whatever happened to it since.
    fs::write(fixture.directory.path().join("b.csv"), "newer").unwrap();
    fixture
        .prepare(start(4, &["*.csv"], &[], &put.artifacts))
        .unwrap();
    assert_eq!(
        fs::read(fixture.directory.path().join("b.csv")).unwrap(),
        TEXT
    );
}

#[test]
fn a_step_that_did_not_write_its_files_fails() {
    let mut fixture = Fixture::in_place();
    fs::write(fixture.directory.path().join("b.csv"), TEXT).unwrap();
    let writer = start(1, &[], &["a.csv", "b.csv"], &[]);
    let ended = fixture.publish(&writer, None, TrialStatus::Succeeded);
    assert_eq!(ended.status, TrialStatus::Failed(ExitReason::InvalidOutput));
    assert!(
        ended.last_lines.contains("the step did not write `a.csv`"),
        "{ended:?}"
    );
    assert!(ended.last_lines.contains("b.csv"), "{ended:?}");

    // A step that failed publishes what it wrote, and a missing file is no second error.
    let failed = TrialStatus::Failed(ExitReason::Code(3));
    let ended = fixture.publish(&writer, None, failed);
    assert_eq!((ended.status, ended.artifacts.len()), (failed, 1));

    let optional = Catalog {
        is_optional: true,
        ..writer.task.catalog.clone()
    };
    let task = Arc::new(Task {
        catalog: optional,
        ..(*writer.task).clone()
    });
    let ended = fixture.publish(&StartTrial { task, ..writer }, None, TrialStatus::Succeeded);
    assert_eq!(
        (ended.status, ended.artifacts.len()),
        (TrialStatus::Succeeded, 1)
    );
}

#[test]
fn symlinks_cannot_escape_the_step_directory() {
    let mut fixture = Fixture::in_place();
    let root = fixture.directory.path().to_owned();
    let outside = TempDir::new().unwrap();
    fs::write(outside.path().join("secret"), "x").unwrap();
    symlink(outside.path(), root.join("link")).unwrap();
    let ended = fixture.publish(
        &start(1, &[], &["link/secret"], &[]),
        None,
        TrialStatus::Succeeded,
    );
    assert!(
        ended.last_lines.contains("`link/secret` is outside"),
        "{ended:?}"
    );

    let file = ArtifactFile {
        path: "link/secret".into(),
        blob: Digest::of(TEXT),
        size: 4,
        is_executable: false,
        is_stored: true,
    };
    let error = fixture
        .prepare(start(2, &["link"], &[], &[Artifact::File(file)]))
        .unwrap_err();
    assert!(error.message.contains("is outside"), "{error}");
    assert_eq!(fs::read(outside.path().join("secret")).unwrap(), b"x");
}

#[test]
fn a_trial_abandoned_while_publishing_still_ends() {
    let mut fixture = Fixture::in_place();
    let writer = start(1, &[], &["a.csv"], &[]);
    let directory = fixture.directory.path().to_owned();
    let output = directory.join("output");
    let ended = EndedTrial {
        task: writer.task.clone(),
        directory,
        output,
        workspace: None,
        masks: None,
    };
    fixture
        .stages
        .publish(outcome(Fence(1), TrialStatus::Succeeded), ended)
        .unwrap();
    let status = fixture.stages.abandon(Fence(1));
    assert!(
        matches!(status, Some(AgentInput::ProcessEnded(_))),
        "{status:?}"
    );
    assert!(fixture.next().is_none());
}

#[test]
fn a_working_directory_is_inside_the_workspace() {
    let mut fixture = Fixture::isolated(&MemoryStore::default());
    let cases = [
        ("a/b", true),
        ("../1", false),
        ("/tmp", false),
        ("a/../..", false),
    ];
    for (fence, (working_dir, is_inside)) in (1..).zip(cases) {
        let mut start = start(fence, &[], &["x"], &[]);
        let task = Arc::make_mut(&mut start.task);
        task.environment.working_dir = Some(working_dir.to_owned());
        assert_eq!(fixture.prepare(start).is_ok(), is_inside, "{working_dir}");
    }
}

#[test]
fn a_directory_is_stored_without_unchanged_project_files() {
    let remote = MemoryStore::default();
    let code = Some(project(&remote));
    let mut fixture = Fixture::isolated(&remote);
    let mut put = |fence, pattern: &str, write: &dyn Fn(&Path)| {
        let start = StartTrial {
            code_snapshot: code,
            ..start(fence, &[], &[pattern], &[])
        };
        let workspace = fixture.prepare(start.clone()).unwrap().unwrap();
        write(&workspace.path().join("a"));
        let outcome = fixture.publish(&start, Some(workspace), TrialStatus::Succeeded);
        let files = outcome.artifacts.iter();
        let files = files.filter(|artifact| matches!(artifact, Artifact::File(_)));
        files.map(|file| file.path().to_owned()).collect::<Vec<_>>()
    };

    let new = |dir: &Path| fs::write(dir.join("new"), "").unwrap();
    assert_eq!(put(1, "a", &new), ["a/new"]);
    assert_eq!(put(2, "a/*", &new), ["a/new"]);
    assert_eq!(put(3, "a/b.csv", &new), ["a/b.csv"]);
    assert_eq!(put(4, "a", &|_| ()), [""; 0]);

    let same = |dir: &Path| fs::write(dir.join("b.csv"), TEXT).unwrap();
    assert_eq!(put(5, "a", &same), ["a/b.csv"]);
    let copy = |dir: &Path| {
        let copied = fs::copy(dir.join("b.csv"), dir.join("copy"));
        copied.unwrap();
        let time = fs::metadata(dir.join("b.csv")).unwrap().modified().unwrap();
        fs::File::options()
            .write(true)
            .open(dir.join("copy"))
            .unwrap()
            .set_modified(time)
            .unwrap();
    };
    assert_eq!(put(6, "a", &copy), ["a/copy"]);
}

#[test]
fn a_file_and_directory_conflict_is_not_a_transient_error() {
    let file = |path: &str| ArtifactFile {
        path: path.into(),
        blob: Digest::of(TEXT),
        size: 4,
        is_executable: false,
        is_stored: true,
    };

    let remote = MemoryStore::default();
    remote.add(TEXT);
    let code = Some(project(&remote));
    let mut fixture = Fixture::isolated(&remote);
    for (fence, path) in (1..).zip(["a", "a/b.csv/c"]) {
        let start = start(fence, &[path], &[], &[Artifact::File(file(path))]);
        let workspace = fixture
            .prepare(StartTrial {
                code_snapshot: code,
                ..start
            })
            .unwrap()
            .unwrap();
        assert_eq!(fs::read(workspace.path().join(path)).unwrap(), TEXT);
    }

    // The files of a user stay.
    let mut fixture = Fixture::in_place();
    let root = fixture.directory.path().to_owned();
    fs::create_dir(root.join("a")).unwrap();
    fs::write(root.join("f"), "").unwrap();
    for (fence, path) in (1..).zip(["a", "f/x"]) {
        let error = fixture.prepare(start(fence, &[path], &[], &[Artifact::File(file(path))]));
        let error = error.unwrap_err();
        assert_eq!(error.code, Code::BadProject, "{error}");
    }
}

#[test]
fn project_files_satisfy_get_without_a_put() {
    let remote = MemoryStore::default();
    let code = Some(project(&remote));
    let mut fixture = Fixture::isolated(&remote);
    let cases = [
        ("a/b.csv", true),
        ("a", true),
        ("a/*.csv", true),
        ("b", false),
    ];
    for (fence, (pattern, is_up_to_date)) in (1..).zip(cases) {
        let prepared = fixture.prepare(StartTrial {
            code_snapshot: code,
            ..start(fence, &[pattern], &[], &[])
        });
        assert_eq!(prepared.is_ok(), is_up_to_date, "{pattern}");
    }
}
