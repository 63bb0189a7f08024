//! Tests of the stages: workspaces, files that are got, and files that are put.

mod spares;

use std::collections::BTreeMap;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::sync::{Mutex, PoisonError};

use dagmar_common::data::DataFile;
use dagmar_common::error::Code;
use dagmar_common::graph::Catalog;
use dagmar_common::lease::{Ending, ExitReason, OutputValue};
use dagmar_common::output::OutputKind;
use dagmar_common::time::{Span, WallTime};
use dagmar_common::view::{Scope, View};
use dagmar_storage::{CodeManifest, ManifestContent, ManifestEntry};
use tempfile::TempDir;

use super::*;
use crate::testing;

const TEXT: &[u8] = b"1,2\n";

/// A store in memory that several workers use.
#[derive(Clone, Default)]
struct Memory(Arc<Mutex<BTreeMap<Digest, Vec<u8>>>>);

impl Memory {
    fn add(&self, bytes: &[u8]) -> Digest {
        let blob = Digest::of(bytes);
        self.0.lock().unwrap_or_else(PoisonError::into_inner).insert(blob, bytes.to_vec());
        blob
    }
}

impl Remote for Memory {
    fn fetch(&self, store: &BlobStore, blobs: &[Digest]) -> Result<(), Error> {
        let (available, mut writer) = (self.0.lock().unwrap(), store.writer()?);
        for blob in blobs {
            let found = available.get(blob).ok_or_else(|| Error::new(Code::NotFound, "no blob"))?;
            writer.append(*blob, found, true)?;
        }
        writer.commit()
    }

    fn send(&self, store: &BlobStore, blobs: &[Digest]) -> Result<(), Error> {
        for blob in blobs {
            self.add(&fs::read(store.path(*blob)).unwrap());
        }
        Ok(())
    }
}

struct World {
    directory: TempDir,
    stages: Stages,
    woken: Receiver<()>,
    fences: HashSet<Fence>,
}

impl World {
    fn isolated(memory: &Memory) -> World {
        let directory = TempDir::new().unwrap();
        let (wake, woken) = unbounded();
        let wake = move || wake.send(()).unwrap_or_default();
        let stages =
            Stages::isolated(directory.path(), Box::new(memory.clone()), None, wake).unwrap();
        World { directory, stages, woken, fences: HashSet::new() }
    }

    fn in_place() -> World {
        let directory = TempDir::new().unwrap();
        let (wake, woken) = unbounded();
        let wake = move || wake.send(()).unwrap_or_default();
        let blobs = directory.path().join(".dagmar/catalog");
        let workspaces = directory.path().join("workspaces");
        let stages = Stages::in_place(directory.path(), &workspaces, &blobs, wake);
        World { directory, stages, woken, fences: HashSet::new() }
    }

    fn next(&mut self) -> Option<Staged> {
        self.woken.recv().unwrap();
        self.stages.take()
    }

    fn prepared(&mut self, start: Start) -> Result<Option<Workspace>, Error> {
        // The removal of the earlier workspace would race with the making of the new one.
        assert!(self.fences.insert(start.fence), "each trial has a fence of its own");
        self.stages.prepare(start).unwrap();
        match self.next() {
            Some(Staged::Prepared(_, made)) => made,
            _ => panic!("the trial is not prepared"),
        }
    }

    /// Ends a trial that ran in `workspace`, or in place.
    fn published(
        &mut self,
        start: &Start,
        workspace: Option<Workspace>,
        ending: Ending,
    ) -> Outcome {
        let base = workspace.as_ref().map_or(self.directory.path(), Workspace::path);
        let directory = directory_of(&start.task, base);
        let output = self.directory.path().join("output");
        let ended = Ended { task: start.task.clone(), directory, output, workspace, masks: None };
        self.stages.publish(outcome(start.fence, ending), ended).unwrap();
        match self.next() {
            Some(Staged::Published(outcome, _)) => outcome,
            _ => panic!("the trial is not published"),
        }
    }

    /// Waits until this many workspaces are left.
    fn until_left(&self, count: usize) {
        let root = self.directory.path().join("workspaces");
        let is_of_trial = |entry: &io::Result<fs::DirEntry>| {
            !entry.as_ref().unwrap().file_name().to_string_lossy().starts_with('.')
        };
        while fs::read_dir(&root).unwrap().filter(is_of_trial).count() != count {
            std::thread::yield_now();
        }
    }
}

fn outcome(fence: Fence, ending: Ending) -> Outcome {
    Outcome {
        fence,
        ending,
        began: WallTime(1),
        took: Span(1),
        outputs: Vec::new(),
        log: None,
        last_lines: "".into(),
    }
}

fn start(fence: u64, get: &[&str], put: &[&str], seen: &[OutputValue]) -> Start {
    let mut start = testing::start(fence, "true");
    let texts = |all: &[&str]| all.iter().map(|text| (*text).to_owned()).collect();
    let catalog = Catalog { get: texts(get), put: texts(put), ..Catalog::default() };
    start.task = Arc::new(Task { catalog, ..(*start.task).clone() });
    let overlay = seen
        .iter()
        .fold(View::default(), |view, output| view.with(&output.name, 0, output.value.clone()));
    start.scope = Scope { overlay, base: None };
    start
}

/// The project with one file.
fn project(memory: &Memory) -> Digest {
    let content = ManifestContent::File { blob: memory.add(TEXT), size: 4, is_program: false };
    let manifest =
        CodeManifest::new(vec![ManifestEntry { path: "a/b.csv".into(), content }]).unwrap();
    memory.add(&manifest.encode())
}

#[test]
fn each_trial_has_a_copy_of_its_own_until_it_ends() {
    let memory = Memory::default();
    let code = Some(project(&memory));
    let mut world = World::isolated(&memory);
    let made = [1, 2].map(|fence| {
        let start = Start { code, ..testing::start(fence, "true") };
        world.prepared(start).unwrap().unwrap()
    });
    fs::write(made[0].path().join("a/b.csv"), "changed").unwrap();
    fs::create_dir(objects_of(&world.stages.workspaces.directory, Fence(1))).unwrap();
    assert_eq!(fs::read(made[1].path().join("a/b.csv")).unwrap(), TEXT);
    drop(made);
    world.until_left(0);
}

#[test]
fn workspaces_of_an_earlier_daemon_are_kept_only_for_running_trials() {
    let directory = TempDir::new().unwrap();
    let workspaces = directory.path().join("workspaces");
    for fence in ["1", "2", "objects-2"] {
        fs::create_dir_all(workspaces.join(fence)).unwrap();
    }
    let mut stages =
        Stages::isolated(directory.path(), Box::new(Memory::default()), None, || {}).unwrap();
    stages.remove_others(|fence| fence == Fence(2));
    let kept = stages.take_over(Fence(2), None).unwrap();
    assert_eq!(kept.path(), workspaces.join("2"));
    stages.prepare(start(3, &[], &["x"], &[])).unwrap();
    while workspaces.join("1").exists() {
        std::thread::yield_now();
    }
    assert!(stages.take_over(Fence(1), None).is_none() && kept.path().exists());
    assert!(workspaces.join("objects-2").exists());
    // A daemon that stops for a moment leaves all of them to the next one.
    stages.leave();
    drop((kept, stages));
    assert!(workspaces.join("2").exists());
}

#[test]
fn a_trial_that_is_given_up_leaves_nothing() {
    let memory = Memory::default();
    let code = Some(project(&memory));
    let mut world = World::isolated(&memory);
    world.stages.prepare(Start { code, ..testing::start(1, "true") }).unwrap();
    let status = world.stages.give_up(Fence(1));
    assert!(
        matches!(status, Some(AgentInput::ProcessNotStarted { fence: Fence(1) })),
        "{status:?}"
    );
    assert!(world.stages.give_up(Fence(1)).is_none());
    assert!(world.next().is_none());
    world.until_left(0);
}

#[test]
fn a_project_without_one_of_its_files_makes_no_workspace() {
    let memory = Memory::default();
    let code = Some(project(&memory));
    memory.0.lock().unwrap().remove(&Digest::of(TEXT));
    let mut world = World::isolated(&memory);
    let made = world.prepared(Start { code, ..testing::start(1, "true") });
    assert_eq!(made.err().map(|error| error.code), Some(Code::NotFound));
    world.until_left(0);
}

#[test]
fn files_go_from_one_worker_to_another() {
    let memory = Memory::default();
    let mut one = World::isolated(&memory);
    let first = start(1, &[], &["out/*.csv", "tool"], &[]);
    let workspace = one.prepared(first.clone()).unwrap().unwrap();
    let root = workspace.path().to_owned();
    fs::create_dir(root.join("out")).unwrap();
    fs::write(root.join("out/a.csv"), TEXT).unwrap();
    fs::write(root.join("out/a.log"), "not wanted").unwrap();
    fs::write(root.join("tool"), "#!/bin/sh\n").unwrap();
    let program = fs::Permissions::from_mode(0o755);
    fs::set_permissions(root.join("tool"), program).unwrap();
    let put = one.published(&first, Some(workspace), Ending::Succeeded);
    let keys: Vec<_> = put.outputs.iter().map(|output| output.name.clone()).collect();
    let file = |path| OutputKind::File.key(path);
    assert_eq!(keys, [file("out/a.csv"), file("tool"), OutputKind::UnstoredFiles.key("")]);
    assert_eq!(put.outputs[2].value.bare(), "out/a.log (10 bytes)");
    one.until_left(0);
    let mut other = World::isolated(&memory);
    let workspace = other.prepared(start(2, &["out", "t*"], &[], &put.outputs)).unwrap().unwrap();
    assert_eq!(fs::read(workspace.path().join("out/a.csv")).unwrap(), TEXT);
    let mode = fs::metadata(workspace.path().join("tool")).unwrap().permissions().mode();
    assert_eq!(mode & 0o111, 0o111);
}

#[test]
fn unstored_files_are_listed_and_inputs_are_not() {
    let memory = Memory::default();
    let code = Some(project(&memory));
    let mut world = World::isolated(&memory);
    let got = DataFile {
        path: "got".into(),
        blob: memory.add(TEXT),
        size: 4,
        is_program: false,
        is_stored: true,
    };
    let mut left = |fence, write: &dyn Fn(&Path)| {
        let start = Start { code, ..start(fence, &["got"], &[], &[got.to_output()]) };
        let workspace = world.prepared(start.clone()).unwrap().unwrap();
        write(workspace.path());
        let ended = world.published(&start, Some(workspace), Ending::Succeeded);
        world.until_left(0);
        ended.outputs.iter().map(|output| output.value.bare()).collect::<Vec<_>>()
    };
    assert!(left(1, &|_| ()).is_empty());
    let written = left(2, &|root| {
        fs::create_dir(root.join("__pycache__")).unwrap();
        for name in ["a/b.csv", "__pycache__/x", ".cache", "c", "d", "e"] {
            fs::write(root.join(name), TEXT).unwrap();
        }
        fs::write(root.join("model"), [0; 2_000]).unwrap();
    });
    let expected = "model (2.0 kB), a/b.csv (4 bytes), c (4 bytes) and 2 more";
    assert_eq!(written, [expected], "the largest first; a changed file counts, a cache does not");
}

#[test]
fn a_missing_artifact_is_reported_with_the_available_ones() {
    let mut world = World::in_place();
    fs::write(world.directory.path().join("b.csv"), TEXT).unwrap();
    let refused = world.prepared(start(1, &["a.csv"], &[], &[])).unwrap_err();
    assert_eq!(refused.details, ["no earlier step has put any file"]);
    let writer = start(2, &[], &["b.csv"], &[]);
    let put = world.published(&writer, None, Ending::Succeeded);
    let refused = world.prepared(start(3, &["a.csv"], &[], &put.outputs)).unwrap_err();
    assert_eq!(refused.message, "no earlier step has put `a.csv`");
    assert_eq!(refused.details, ["there are: b.csv"]);
    // In place the file comes back as it was put, whatever happened to it since.
    fs::write(world.directory.path().join("b.csv"), "newer").unwrap();
    world.prepared(start(4, &["*.csv"], &[], &put.outputs)).unwrap();
    assert_eq!(fs::read(world.directory.path().join("b.csv")).unwrap(), TEXT);
}

#[test]
fn a_step_that_did_not_write_its_files_fails() {
    let mut world = World::in_place();
    fs::write(world.directory.path().join("b.csv"), TEXT).unwrap();
    let writer = start(1, &[], &["a.csv", "b.csv"], &[]);
    let ended = world.published(&writer, None, Ending::Succeeded);
    assert_eq!(ended.ending, Ending::Failed(ExitReason::BadOutput));
    assert!(ended.last_lines.contains("the step has not written `a.csv`"), "{ended:?}");
    assert!(ended.last_lines.contains("b.csv"), "{ended:?}");
    // A step that failed publishes what it wrote, and a missing file is no second error.
    let failed = Ending::Failed(ExitReason::Code(3));
    let ended = world.published(&writer, None, failed);
    assert_eq!((ended.ending, ended.outputs.len()), (failed, 1));
    let optional = Catalog { is_optional: true, ..writer.task.catalog.clone() };
    let task = Arc::new(Task { catalog: optional, ..(*writer.task).clone() });
    let ended = world.published(&Start { task, ..writer }, None, Ending::Succeeded);
    assert_eq!((ended.ending, ended.outputs.len()), (Ending::Succeeded, 1));
}

#[test]
fn links_lead_no_file_out_of_its_directory_or_into_it() {
    let mut world = World::in_place();
    let (root, outside) = (world.directory.path().to_owned(), TempDir::new().unwrap());
    fs::write(outside.path().join("secret"), "x").unwrap();
    symlink(outside.path(), root.join("link")).unwrap();
    let ended = world.published(&start(1, &[], &["link/secret"], &[]), None, Ending::Succeeded);
    assert!(ended.last_lines.contains("`link/secret` lies outside"), "{ended:?}");
    let file = DataFile {
        path: "link/secret".into(),
        blob: Digest::of(TEXT),
        size: 4,
        is_program: false,
        is_stored: true,
    };
    let refused = world.prepared(start(2, &["link"], &[], &[file.to_output()])).unwrap_err();
    assert!(refused.message.contains("lies outside"), "{refused}");
    assert_eq!(fs::read(outside.path().join("secret")).unwrap(), b"x");
}

#[test]
fn a_trial_abandoned_while_publishing_still_ends() {
    let mut world = World::in_place();
    let writer = start(1, &[], &["a.csv"], &[]);
    let directory = world.directory.path().to_owned();
    let output = directory.join("output");
    let ended =
        Ended { task: writer.task.clone(), directory, output, workspace: None, masks: None };
    world.stages.publish(outcome(Fence(1), Ending::Succeeded), ended).unwrap();
    let status = world.stages.give_up(Fence(1));
    assert!(matches!(status, Some(AgentInput::ProcessEnded(_))), "{status:?}");
    assert!(world.next().is_none());
}

#[test]
fn a_working_directory_is_inside_the_workspace() {
    let mut world = World::isolated(&Memory::default());
    let cases = [("a/b", true), ("../1", false), ("/tmp", false), ("a/../..", false)];
    for (fence, (own, is_inside)) in (1..).zip(cases) {
        let mut start = start(fence, &[], &["x"], &[]);
        let task = Arc::make_mut(&mut start.task);
        task.surroundings.working_dir = Some(own.to_owned());
        assert_eq!(world.prepared(start).is_ok(), is_inside, "{own}");
    }
}

#[test]
fn a_directory_is_stored_without_unchanged_project_files() {
    let memory = Memory::default();
    let code = Some(project(&memory));
    let mut world = World::isolated(&memory);
    let mut put = |fence, pattern: &str, write: &dyn Fn(&Path)| {
        let start = Start { code, ..start(fence, &[], &[pattern], &[]) };
        let workspace = world.prepared(start.clone()).unwrap().unwrap();
        write(&workspace.path().join("a"));
        let outcome = world.published(&start, Some(workspace), Ending::Succeeded);
        let files = outcome.outputs.iter().filter_map(|it| DataFile::read(&it.name, &it.value));
        files.map(|file| file.path.to_string()).collect::<Vec<_>>()
    };
    let new = |folder: &Path| fs::write(folder.join("new"), "").unwrap();
    assert_eq!(put(1, "a", &new), ["a/new"]);
    assert_eq!(put(2, "a/*", &new), ["a/new"]);
    assert_eq!(put(3, "a/b.csv", &new), ["a/b.csv"]);
    assert_eq!(put(4, "a", &|_| ()), [""; 0]);
    let same = |folder: &Path| fs::write(folder.join("b.csv"), TEXT).unwrap();
    assert_eq!(put(5, "a", &same), ["a/b.csv"]);
    let copy = |folder: &Path| {
        let copied = fs::copy(folder.join("b.csv"), folder.join("copy"));
        copied.unwrap();
        let time = fs::metadata(folder.join("b.csv")).unwrap().modified().unwrap();
        fs::File::options()
            .write(true)
            .open(folder.join("copy"))
            .unwrap()
            .set_modified(time)
            .unwrap();
    };
    assert_eq!(put(6, "a", &copy), ["a/copy"]);
}

#[test]
fn a_file_and_a_folder_of_one_name_are_no_reason_to_wait() {
    let file = |path: &str| DataFile {
        path: path.into(),
        blob: Digest::of(TEXT),
        size: 4,
        is_program: false,
        is_stored: true,
    };
    let memory = Memory::default();
    memory.add(TEXT);
    let code = Some(project(&memory));
    let mut world = World::isolated(&memory);
    for (fence, path) in (1..).zip(["a", "a/b.csv/c"]) {
        let start = start(fence, &[path], &[], &[file(path).to_output()]);
        let workspace = world.prepared(Start { code, ..start }).unwrap().unwrap();
        assert_eq!(fs::read(workspace.path().join(path)).unwrap(), TEXT);
    }
    // The files of a user stay.
    let mut world = World::in_place();
    let root = world.directory.path().to_owned();
    fs::create_dir(root.join("a")).unwrap();
    fs::write(root.join("f"), "").unwrap();
    for (fence, path) in (1..).zip(["a", "f/x"]) {
        let refused = world.prepared(start(fence, &[path], &[], &[file(path).to_output()]));
        let refused = refused.unwrap_err();
        assert_eq!(refused.code, Code::BadProject, "{refused}");
    }
}

#[test]
fn files_of_a_copied_project_are_there_though_no_step_has_put_them() {
    let memory = Memory::default();
    let code = Some(project(&memory));
    let mut world = World::isolated(&memory);
    let cases = [("a/b.csv", true), ("a", true), ("a/*.csv", true), ("b", false)];
    for (fence, (pattern, is_up_to_date)) in (1..).zip(cases) {
        let made = world.prepared(Start { code, ..start(fence, &[pattern], &[], &[]) });
        assert_eq!(made.is_ok(), is_up_to_date, "{pattern}");
    }
}
