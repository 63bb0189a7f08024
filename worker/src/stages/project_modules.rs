//! Which version of a project module a Python step imports when it runs in place (decision 0062).
//!
//! It is the version in the run's snapshot, unless a step of the run may have written the file. A
//! step asks only about files that have changed since the snapshot was taken.

mod writers;

use std::collections::HashSet;
use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, OnceLock};

use dagmar_common::artifact::{PathPattern, escape_wildcards};
use dagmar_common::data::FileContent;
use dagmar_common::error::Error;
use dagmar_common::graph::{Function, Task, TaskCommand};
use dagmar_common::ids::{Digest, Fence};
use dagmar_common::lease::{OutputValue, StartTrial};
use dagmar_common::record::compare::wildcard_path;
use dagmar_common::time::WallTime;
use dagmar_daemon::clock;
use dagmar_storage::trace::{FileState, Trace, TracedPath};
use dagmar_storage::tree::{self, Entry, Tree};
use dagmar_supervisor::packed::PackedStrings;
use dagmar_supervisor::sync::lock;
use rustix::time::{ClockId, clock_gettime};
use writers::{Nanos, Writers};

use super::workspaces::Workspaces;
use crate::task::location::task_directory;
use crate::task::variables::SNAPSHOT;

const NANOS_PER_SECOND: Nanos = 1_000_000_000;
/// How far the timestamps of files can lag behind the clock.
const CLOCK_LAG: Nanos = 50_000_000;
/// The same on a file system that stores whole seconds. The SDK has this constant, too.
const COARSE_CLOCK_LAG: Nanos = 2 * NANOS_PER_SECOND;

/// The project as it was when a run in place was submitted.
#[derive(Clone, Copy, Debug)]
pub struct InPlaceSnapshot {
    pub root: Digest,
    /// A time before the first file was read.
    pub taken_at: WallTime,
}

pub(super) struct ProjectModules {
    /// Canonical, like the paths that steps send.
    project: PathBuf,
    root: Digest,
    /// A file that last changed before this time is as in the snapshot.
    threshold: Nanos,
    /// Most runs never load it.
    tree: OnceLock<Result<Tree, Error>>,
    /// The files and directories of the snapshot that steps are known to have written or removed.
    written: Mutex<HashSet<PathBuf>>,
    writers: Mutex<Writers>,
}

/// Where the source of a module comes from.
pub(super) enum ModuleSource {
    Disk,
    /// It changed while an untraced program ran, which may have generated it.
    DiskInDoubt,
    Snapshot(FileContent),
}

/// Who has changed a file.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Writer {
    User,
    Step,
    Unknown,
}

/// What a module that is missing on disk was in the snapshot.
pub(super) enum DeletedModule {
    File(PathBuf),
    NamespacePackage,
}

impl ProjectModules {
    pub fn new(project: &Path, snapshot: InPlaceSnapshot) -> Self {
        let (tree, written, writers) = Default::default();
        ProjectModules {
            project: project
                .canonicalize()
                .unwrap_or_else(|_| project.to_owned()),
            root: snapshot.root,
            threshold: snapshot
                .taken_at
                .0
                .saturating_mul(1_000)
                .saturating_sub(CLOCK_LAG),
            tree,
            written,
            writers,
        }
    }

    /// Records that an attempt is being prepared. A cache hit writes its files in that stage.
    pub fn prepare(&self, start: &StartTrial) {
        if start.task.is_traced() {
            lock(&self.writers).begin(start.fence, wildcard_path(&start.name.path), file_time());
        }
    }

    /// Records that the process of an attempt is about to start, and adds its variable.
    pub fn begin(&self, start: &StartTrial, variables: &mut PackedStrings) {
        if imports_from_snapshot(&start.task) {
            lock(&self.writers).may_import(wildcard_path(&start.name.path), now());
            let threshold = format!("{}:", self.threshold);
            let value = [threshold.as_bytes(), self.project.as_os_str().as_bytes()].concat();
            variables.push_entry(SNAPSHOT, &value);
        } else {
            self.may_write(start);
        }
    }

    /// Records that an attempt may write any file from now on.
    pub fn may_write(&self, start: &StartTrial) {
        lock(&self.writers).may_write(start.fence, wildcard_path(&start.name.path), file_time());
    }

    pub fn end(&self, fence: Fence, outputs: &[OutputValue]) {
        let trace = outputs
            .iter()
            .find_map(|output| Trace::named_by(&output.key, &output.value));
        lock(&self.writers).end(fence, trace, now());
    }

    /// The times at which a file may have been written; None if it is as in the snapshot.
    fn change_times(&self, relative: &Path) -> Option<[Nanos; 2]> {
        // The deletion of a file shows only in the directory above it.
        let path = self.project.join(relative);
        let metadata = path
            .ancestors()
            .find_map(|path| fs::symlink_metadata(path).ok())?;
        let nanos = |seconds: i64, nanos| seconds.saturating_mul(NANOS_PER_SECOND) + nanos;
        let changed = nanos(metadata.ctime(), metadata.ctime_nsec());
        // A later `chmod` or hard link moves only the first.
        let times = [changed, nanos(metadata.mtime(), metadata.mtime_nsec())];
        (changed + truncation(changed) >= self.threshold).then_some(times)
    }
}

impl Workspaces {
    pub(super) fn modules_of(&self, start: &StartTrial) -> Option<&ProjectModules> {
        let modules = self.modules.get()?;
        self.is_in_place(start).then_some(modules)
    }

    /// The state of the module at `path` in the snapshot, if the file has changed since and a step
    /// would still import that version.
    pub fn module_state(&self, start: &StartTrial, path: &TracedPath) -> Option<FileState> {
        let content =
            self.snapshot_module(start, &self.modules.get()?.project.join(path.as_path()));
        let ModuleSource::Snapshot(FileContent {
            hash,
            size,
            is_executable,
            ..
        }) = content.ok()?
        else {
            return None;
        };

        Some(FileState::File {
            hash,
            size,
            is_executable,
        })
    }

    /// The source to import for the file at the canonical `path`.
    pub(super) fn snapshot_module(
        &self,
        start: &StartTrial,
        path: &Path,
    ) -> Result<ModuleSource, Error> {
        let Some((modules, relative)) = self.in_snapshot_project(path) else {
            return Ok(ModuleSource::Disk);
        };
        if !self.is_in_place(start) || !imports_from_snapshot(&start.task) {
            return Ok(ModuleSource::Disk);
        }
        let Some(times) = modules.change_times(relative) else {
            return Ok(ModuleSource::Disk);
        };

        let content = self
            .snapshot_tree(modules)?
            .get(relative)
            .and_then(Entry::content);
        let Some(content) = content.filter(|content| content.is_available()) else {
            return Ok(ModuleSource::Disk);
        };

        let writer = self.writer_of(modules, start, relative, times);
        let is_generated = writer == Writer::Step
            || self
                .artifact_at(modules, start, path)?
                .is_some_and(|hash| hash != content.hash);
        Ok(match writer {
            _ if is_generated => ModuleSource::Disk,
            Writer::Unknown => ModuleSource::DiskInDoubt,
            _ => ModuleSource::Snapshot(content.clone()),
        })
    }

    /// Looks up a module that Python has not found. `stem` is its path without a suffix.
    pub(super) fn deleted_module(
        &self,
        start: &StartTrial,
        stem: &Path,
    ) -> Result<Option<DeletedModule>, Error> {
        let Some((modules, relative)) = self.in_snapshot_project(stem) else {
            return Ok(None);
        };
        for file in [stem.join("__init__.py"), stem.with_extension("py")] {
            if let ModuleSource::Snapshot(_) = self.snapshot_module(start, &file)? {
                return Ok(Some(DeletedModule::File(file)));
            }
        }

        let below = self.snapshot_tree(modules)?.below(relative);
        let Some(first) = below.iter().find(|entry| is_source(&entry.path)) else {
            return Ok(None);
        };
        let content = self.snapshot_module(start, &modules.project.join(&first.path))?;
        Ok(matches!(content, ModuleSource::Snapshot(_)).then_some(DeletedModule::NamespacePackage))
    }

    /// Records that a step writes or removes the file or directory at `path`.
    pub(super) fn record_write(&self, path: &Path) {
        // A write follows a link, and a rename replaces it.
        let entry = || Some(path.parent()?.canonicalize().ok()?.join(path.file_name()?));
        for path in [entry(), path.canonicalize().ok()].into_iter().flatten() {
            if let Some((modules, relative)) = self.in_snapshot_project(&path)
                && self
                    .snapshot_tree(modules)
                    .is_ok_and(|tree| !tree.below(relative).is_empty())
            {
                lock(&modules.written).insert(relative.to_owned());
            }
        }
    }

    /// Records the modules that `catalog.get` has unpacked in `directory`.
    pub(super) fn record_unpacked(&self, trees: &[Tree], directory: &Path) {
        if self.modules.get().is_some() {
            let sources = trees
                .iter()
                .flat_map(Tree::files)
                .filter(|(path, _)| is_source(path));
            for (path, _) in sources {
                self.record_write(&directory.join(path));
            }
        }
    }

    fn in_snapshot_project<'p>(&self, path: &'p Path) -> Option<(&ProjectModules, &'p Path)> {
        let modules = self.modules.get()?;
        Some((modules, path.strip_prefix(&modules.project).ok()?))
    }

    fn snapshot_tree<'m>(&self, modules: &'m ProjectModules) -> Result<&'m Tree, Error> {
        let tree = modules
            .tree
            .get_or_init(|| Tree::load_root(self, modules.root));
        tree.as_ref().map_err(Error::clone)
    }

    fn writer_of(
        &self,
        modules: &ProjectModules,
        start: &StartTrial,
        relative: &Path,
        times: [Nanos; 2],
    ) -> Writer {
        if relative
            .ancestors()
            .any(|path| lock(&modules.written).contains(path))
        {
            return Writer::Step;
        }

        let step = wildcard_path(&start.name.path);
        let path = TracedPath::new(relative);
        let mut is_unknown = false;
        for time in times {
            let suspects =
                lock(&modules.writers).during(time..=time + truncation(time), start.fence, &step);
            is_unknown |= suspects.has_untraced;
            for (trace, is_suspect) in suspects.traced {
                let trace = Trace::load(self, trace).ok();
                if trace
                    .iter()
                    .flat_map(|trace| &trace.writes)
                    .any(|write| write.path == path)
                {
                    return Writer::Step;
                }
                is_unknown |= is_suspect && !trace.is_some_and(|trace| trace.is_complete());
            }
        }

        if is_unknown {
            Writer::Unknown
        } else {
            Writer::User
        }
    }

    /// The hash of the file that an earlier step has put at `path`, also in an earlier generation.
    fn artifact_at(
        &self,
        modules: &ProjectModules,
        start: &StartTrial,
        path: &Path,
    ) -> Result<Option<Digest>, Error> {
        let directory = task_directory(&start.task, &modules.project);
        let name = path.strip_prefix(directory).ok().and_then(Path::to_str);
        let pattern = name.and_then(|name| PathPattern::new(&escape_wildcards(name)).ok());
        let Some(pattern) = pattern else {
            return Ok(None);
        };
        let selected = tree::select(self, &start.scope.artifacts(), &pattern)?;
        Ok(selected.files().next().map(|(_, content)| content.hash))
    }
}

/// Whether the SDK runs a task, and can reach the worker. It then also reports the task's writes.
fn imports_from_snapshot(task: &Task) -> bool {
    matches!(
        task.function,
        Function::Process(TaskCommand::Python(_) | TaskCommand::Notebook(_))
    ) && task.environment.executor.is_none()
}

fn is_source(path: &Path) -> bool {
    path.extension() == Some(OsStr::new("py"))
}

/// How much a file system may have cut off a timestamp.
fn truncation(time: Nanos) -> Nanos {
    if time % NANOS_PER_SECOND == 0 {
        COARSE_CLOCK_LAG
    } else {
        0
    }
}

fn now() -> Nanos {
    clock::wall().0.saturating_mul(1_000)
}

/// The earliest timestamp that a file can get from now on.
fn file_time() -> Nanos {
    let now = clock_gettime(ClockId::RealtimeCoarse);
    now.tv_sec * NANOS_PER_SECOND + now.tv_nsec
}
