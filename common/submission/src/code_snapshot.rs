//! The code snapshot of a project: the files that are uploaded to a cluster with a run.
//!
//! In a git repository these are the files that git tracks or does not ignore, elsewhere all
//! non-hidden files. Credentials, secret files and exported runs are included only if git tracks
//! them. The data of `file` and `dir` parameters is left out.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::{self, Metadata};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use dagmar_api::{Notices, RunService};
use dagmar_common::context::RunContext;
use dagmar_common::error::{Code, Error, escape_invisible, shell_quote};
use dagmar_common::graph::{self, Function, Graph, PYTHON_PATH_VARIABLE, TaskCommand};
use dagmar_common::ids::Digest;
use dagmar_common::record::CodeIdentity;
use dagmar_common::time::WallTime;
use dagmar_daemon::clock;
use dagmar_storage::code_snapshot::check_size;
use dagmar_storage::credential_files::is_credential;
use dagmar_storage::tree::{
    BlobSink, Entry, EntryKind, PackSize, StoredTree, Tree, TreeWriter, stays_inside,
};
use dagmar_storage::{files, is_ignored_dir, regular_file};
use git2::{Repository, Status, StatusOptions};
use walkdir::WalkDir;

use crate::code_changes::{Baseline, DeclaredOutputs};
use crate::git::{self, Checkout, CodeLookup, repository_of};
use crate::{Exclusions, ProjectDir};

/// Maximum number of excluded paths that are listed by name; the rest are counted.
const LISTED_PATHS_MAX: usize = 5;

/// Maximum upload attempts for a project whose files keep changing.
const UPLOAD_ATTEMPTS: usize = 4;

/// The longest wait for the status of a large repository.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);

/// The paths of a snapshot. Its files are read when it is written.
pub struct CodeSnapshot {
    root: PathBuf,
    /// Sorted, and relative to the project. Links have a target.
    paths: Vec<(PathBuf, Option<PathBuf>)>,
    excluded: BTreeSet<PathBuf>,
    /// Well-known credential files, which are also excluded.
    credentials: BTreeSet<PathBuf>,
}

impl CodeSnapshot {
    /// Lists the project of a run, without its secrets and the data of its parameters.
    pub fn list(
        project: &ProjectDir,
        graph: &[u8],
        context: &RunContext,
    ) -> Result<CodeSnapshot, Error> {
        let graph = graph::decode(graph);
        let graph = graph.map_err(|error| Error::new(Code::Internal, error.to_string()))?;
        CodeSnapshot::list_without(&Exclusions::of(project, &graph, context))
    }

    fn list_without(exclusions: &Exclusions<'_>) -> Result<CodeSnapshot, Error> {
        let project = exclusions.project;
        let root = exclusions.project.root();
        let (files, excluded, credentials) = Default::default();
        let mut listing = Listing {
            project,
            exclusions,
            files,
            excluded,
            credentials,
        };
        match repository_of(root).map_err(|error| listing_error(&error))? {
            Some(repository) => listing.add_tracked(&repository, root)?,
            None => listing.add_visible(root)?,
        }

        let Listing {
            files,
            mut excluded,
            credentials,
            ..
        } = listing;
        let found = files.into_iter().filter_map(|path| {
            let metadata = fs::symlink_metadata(root.join(&path));
            // Git lists files that were deleted, too.
            metadata.ok().map(|metadata| (path, metadata))
        });
        let found: Vec<(PathBuf, Metadata)> = found.collect();
        check_size(
            found
                .iter()
                .map(|(path, metadata)| (&**path, metadata.len())),
        )?;
        let mut paths = Vec::with_capacity(found.len());
        for (path, metadata) in found {
            let target = metadata
                .is_symlink()
                .then(|| fs::read_link(root.join(&path)))
                .transpose();
            let target = target.map_err(|e| Error::storage("read", &root.join(&path), &e))?;

            // Sockets, pipes and links that leave the project cannot be uploaded.
            if target
                .as_ref()
                .map_or(metadata.is_file(), |target| stays_inside(&path, target))
            {
                paths.push((path, target));
            } else {
                excluded.insert(path);
            }
        }

        Ok(CodeSnapshot {
            root: root.to_owned(),
            paths,
            excluded,
            credentials,
        })
    }

    pub fn paths(&self) -> impl Iterator<Item = &Path> {
        self.paths.iter().map(|(path, _)| &**path)
    }

    /// Reuses no earlier packs, so that equal code has an equal root.
    pub fn write(&self, sink: &mut dyn BlobSink) -> Result<StoredTree, Error> {
        let open = |path: &Path| regular_file::open(&self.root.join(path));
        let mut writer = TreeWriter::new(sink, PackSize::CODE);
        for (path, target) in self.paths.iter().cloned() {
            if let Some(target) = target {
                writer.add_entry(Entry {
                    path: path.into(),
                    kind: EntryKind::Link(target.into()),
                })?;
            } else {
                let file =
                    open(&path).map_err(|e| Error::storage("read", &self.root.join(&path), &e))?;
                writer.add_file(path, file)?;
            }
        }
        writer.finish(&mut |path| open(path))
    }

    /// One line about the excluded files other than credentials; None if there are none.
    pub fn exclusion_notice(&self) -> Option<String> {
        list_paths(&self.excluded).map(|names| format!("excluded from the code snapshot: {names}"))
    }

    /// A warning that lists the excluded credential files; None if there are none.
    pub fn credentials_warning(&self) -> Option<String> {
        list_paths(&self.credentials).map(|names| {
            format!(
                "untracked credential files are excluded from the code snapshot: {names}\n  use \
                 `secrets` for credentials, or `git add` a file that contains none"
            )
        })
    }
}

/// Uploads a snapshot of the project, and makes it the code of a run, with its commit.
pub fn record(
    service: &dyn RunService,
    project: &ProjectDir,
    graph: &[u8],
    context: &mut RunContext,
    notices: &Notices,
) -> Result<Digest, Error> {
    let started_at = clock::wall();
    let (root, tree) = upload(service, project, graph, context, notices)?;
    let graph = graph::decode(graph);
    let graph = graph.map_err(|error| Error::new(Code::Internal, error.to_string()))?;
    set_code(project, &graph, context, root, tree, started_at);
    Ok(root)
}

/// Makes steps run in copies of a snapshot whose files were listed after `started_at`, and records
/// its commit.
pub fn set_code(
    project: &ProjectDir,
    graph: &Graph,
    context: &mut RunContext,
    root: Digest,
    snapshot: Tree,
    started_at: WallTime,
) {
    let dir = project.root();
    let outputs = DeclaredOutputs::of(graph, context);
    let mut identity = CodeLookup::start(dir).finish(STATUS_TIMEOUT);
    git::check_tracked(
        &mut identity,
        Checkout::open(dir).as_ref(),
        &snapshot,
        &outputs,
    );
    if identity.dependable {
        let baseline = Baseline::new(dir, snapshot, started_at, &identity.identifier, &outputs);
        if let Some(changes) = baseline.changes() {
            identity.add_doubt(&format!("{changes} changed during the upload"));
        }
    }

    context.clear_code();
    context.code_snapshot = Some(root);
    context.code_identities = vec![CodeIdentity {
        since: started_at,
        snapshot: Some(root),
        ..identity
    }];
}

/// Stores a snapshot of the project for the steps of a run to copy. Returns its root, which
/// identifies it in a submission, and its listing.
pub fn upload(
    service: &dyn RunService,
    project: &ProjectDir,
    graph: &[u8],
    context: &RunContext,
    notices: &Notices,
) -> Result<(Digest, Tree), Error> {
    let mut snapshot = CodeSnapshot::list(project, graph, context)?;
    if let Some(line) = &snapshot.exclusion_notice() {
        notices.info(line);
    }
    if let Some(line) = &snapshot.credentials_warning() {
        notices.warn(line);
    }

    let upload = |snapshot: &CodeSnapshot| {
        let mut stored = (Digest::default(), Tree::default());
        service.upload(&|_| {}, &mut |sink| {
            snapshot
                .write(sink)
                .map(|written| stored = (written.reference.root, written.tree))
        })?;
        Ok::<_, Error>(stored)
    };

    for _ in 1..UPLOAD_ATTEMPTS {
        match upload(&snapshot) {
            // A file changed during the upload.
            Err(error) if error.code == Code::BadProject => {
                snapshot = CodeSnapshot::list(project, graph, context)?;
            }
            uploaded => return uploaded,
        }
    }
    upload(&snapshot)
}

/// `a, b and 3 more`; None if there are no paths.
pub fn list_paths(paths: impl IntoIterator<Item = impl AsRef<Path>>) -> Option<String> {
    let mut paths = paths.into_iter();
    let names = paths.by_ref().take(LISTED_PATHS_MAX);
    let names: Vec<String> = names
        .map(|path| escape_invisible(&path.as_ref().to_string_lossy()))
        .collect();
    let more = match paths.count() {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    (!names.is_empty()).then(|| format!("{}{more}", names.join(", ")))
}

/// Rejects a graph whose functions are defined next to a program outside the project, because its
/// steps only get a copy of the project.
pub fn check_modules(project: &ProjectDir, graph: &[u8]) -> Result<(), Error> {
    let graph = graph::decode(graph);
    let graph = graph.map_err(|error| Error::new(Code::Internal, error.to_string()))?;
    for task in &graph.tasks {
        let Function::Process(TaskCommand::Python(function)) = &task.function else {
            continue;
        };
        let module_path = task
            .environment
            .env
            .iter()
            .find(|(name, _)| name == PYTHON_PATH_VARIABLE);
        let module = function.path.split([':', '.']).next().unwrap_or_default();
        let has = |dir: &Path| {
            let dir = project.root().join(dir);
            dir.join(module).is_dir() || dir.join(format!("{module}.py")).is_file()
        };
        let dirs = module_path
            .into_iter()
            .flat_map(|(_, dirs)| dirs.split(':').map(Path::new));
        let first = std::iter::once(Path::new(""))
            .chain(dirs)
            .find(|dir| has(dir));
        if let Some(dir) = first.filter(|dir| dir.is_absolute()) {
            let dir = escape_invisible(&dir.to_string_lossy());
            let message = format!(
                "module `{module}` is in {dir}, but steps only get a copy of the current directory"
            );
            return Err(Error::new(Code::BadProject, message).with_help(format!(
                "cd {}    then run the program there",
                shell_quote(&dir)
            )));
        }
    }
    Ok(())
}

fn listing_error(error: &git2::Error) -> Error {
    Error::new(Code::Storage, "cannot list the project's files with git")
        .with_detail(error.message())
}

/// The line of a `.gitignore` that matches exactly this path.
fn ignore_rule(path: &str) -> String {
    let escape = |c: char| "\\*?[ ".contains(c).then_some('\\').into_iter().chain([c]);
    std::iter::once('/')
        .chain(path.chars().flat_map(escape))
        .collect()
}

/// The paths of a project, relative to it.
struct Listing<'a> {
    project: &'a ProjectDir,
    exclusions: &'a Exclusions<'a>,
    files: BTreeSet<PathBuf>,
    excluded: BTreeSet<PathBuf>,
    credentials: BTreeSet<PathBuf>,
}

impl Listing<'_> {
    /// Adds a directory as git sees it, including nested repositories.
    fn add_tracked(&mut self, repository: &Repository, directory: &Path) -> Result<(), Error> {
        let Some(top) = repository.workdir() else {
            return self.add_visible(directory);
        };

        // Git need not list a million files. These rules exist only in memory.
        for path in self
            .exclusions
            .data
            .iter()
            .filter_map(|path| path.strip_prefix(top).ok()?.to_str())
        {
            repository
                .add_ignore_rule(&ignore_rule(path))
                .map_err(|error| listing_error(&error))?;
        }

        let mut options = StatusOptions::new();
        options.include_unmodified(true).include_ignored(true);
        options.include_untracked(true).recurse_untracked_dirs(true);
        if let Ok(inside) = directory.strip_prefix(top)
            && inside != Path::new("")
        {
            options.pathspec(inside).disable_pathspec_match(true);
        }

        let statuses = repository.statuses(Some(&mut options));
        for entry in statuses.map_err(|error| listing_error(&error))?.iter() {
            let path = top.join(OsStr::from_bytes(entry.path_bytes()));
            if entry.status().contains(Status::IGNORED) {
                // Git lists the content of a directory that ignores itself.
                let parent = path
                    .parent()
                    .filter(|parent| *parent != directory && is_ignored_dir(parent));
                self.exclude(parent.unwrap_or(&path));
            } else if entry.status().contains(Status::WT_NEW) && self.exclusions.is_private(&path) {
                self.exclude(&path);
            } else if entry.status().contains(Status::WT_NEW) && self.is_credential(&path) {
                self.credentials.extend(self.inside(&path));
            } else if !path.is_dir() || path.is_symlink() {
                self.add(&path);
            } else if let Ok(inner) = Repository::open(&path) {
                self.add_tracked(&inner, &path)?;
            } else {
                self.add_visible(&path)?;
            }
        }
        Ok(())
    }

    /// Adds everything in a directory except hidden files and directories that exclude themselves.
    fn add_visible(&mut self, directory: &Path) -> Result<(), Error> {
        let mut entries = WalkDir::new(directory).min_depth(1).into_iter();
        while let Some(entry) = entries.next() {
            let entry = entry.map_err(|error| files::walk_error(directory, error))?;
            let path = entry.path();
            let is_dir = entry.file_type().is_dir();
            let is_hidden = entry.file_name().as_bytes().starts_with(b".");
            if !self.exclusions.is_private(path) && self.is_credential(path) {
                self.credentials.extend(self.inside(path));
            } else if is_hidden
                || self.exclusions.is_data(path)
                || self.exclusions.is_private(path)
                || is_dir && is_ignored_dir(path)
            {
                self.exclude(path);
            } else if is_dir {
                continue;
            } else {
                self.add(path);
            }

            if is_dir {
                entries.skip_current_dir();
            }
        }
        Ok(())
    }

    fn is_credential(&self, path: &Path) -> bool {
        self.inside(path)
            .is_some_and(|inside| is_credential(self.project.root(), &inside))
    }

    fn add(&mut self, path: &Path) {
        self.files.extend(self.inside(path));
    }

    fn exclude(&mut self, path: &Path) {
        self.excluded.extend(self.inside(path));
    }

    /// The path relative to the project. None for the state directory, `.git` and data.
    fn inside(&self, path: &Path) -> Option<PathBuf> {
        let is_ours = path.starts_with(self.project.state()) || path.ends_with(".git");
        let inside = path.strip_prefix(self.project.root()).ok()?;
        if is_ours || self.exclusions.is_data(path) {
            return None;
        }
        Some(inside.to_owned())
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use tempfile::TempDir;

    use super::*;

    fn write(root: &Path, names: &[&str]) {
        for name in names {
            let path = root.join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, name).unwrap();
        }
    }

    #[track_caller]
    fn check(root: &Path, files: &[&str], excluded: &str) {
        let project = &ProjectDir::new(root, None);
        let mut context = RunContext::default();
        context.data_paths.insert("raw".into(), "raw [1]".into());
        let exclusions = Exclusions::of(project, &Graph::default(), &context);
        let code = CodeSnapshot::list_without(&exclusions).unwrap();
        let paths: Vec<&str> = code.paths().map(|path| path.to_str().unwrap()).collect();
        assert_eq!(paths, files);

        let notice = code.exclusion_notice().unwrap_or_default();
        assert_eq!(
            notice.strip_prefix("excluded from the code snapshot: "),
            Some(excluded)
        );
    }

    #[test]
    fn snapshot_outside_git_includes_all_visible_files() {
        let scratch = TempDir::new().unwrap();
        let root = scratch.path();
        write(
            root,
            &[
                "a.sh",
                "data/b",
                "data/.c",
                ".hidden",
                ".dagmar/live/x",
                "venv/bin/d",
            ],
        );
        write(root, &["raw [1]/a"]);
        fs::write(root.join("venv/.gitignore"), "# by a tool\n*\n").unwrap();
        symlink("b", root.join("data/inside")).unwrap();
        symlink("/etc/hostname", root.join("data/outside")).unwrap();
        let excluded = ".hidden, data/.c, data/outside, venv";
        check(root, &["a.sh", "data/b", "data/inside"], excluded);
    }

    #[test]
    fn snapshot_follows_git_ignore_rules() {
        let scratch = TempDir::new().unwrap();
        let root = scratch.path();
        let repository = Repository::init(root).unwrap();
        let files = [
            ".flake8",
            "deep/a",
            "deep/new",
            "deep/x.log",
            "gone",
            "old.log",
            "target/x",
        ];
        write(root, &files);
        write(
            root,
            &[
                "inner/b",
                "inner/b.log",
                "venv/lib/c",
                "venv/d",
                ".dagmar/live/x",
            ],
        );
        write(root, &["raw [1]/tracked", "raw [1]/new"]);
        fs::write(root.join(".gitignore"), "*.log\n/target/\n").unwrap();
        fs::write(root.join("venv/.gitignore"), "*\n").unwrap();
        Repository::init(root.join("inner")).unwrap();
        let mut index = repository.index().unwrap();
        for tracked in ["deep/a", "gone", "old.log", "raw [1]/tracked"] {
            index.add_path(Path::new(tracked)).unwrap();
        }

        index.write().unwrap();
        fs::remove_file(root.join("gone")).unwrap();
        // The inner repository ignores nothing, and a tracked file is included regardless of its
        // name.
        let files = [
            ".flake8",
            ".gitignore",
            "deep/a",
            "deep/new",
            "inner/b",
            "inner/b.log",
            "old.log",
        ];
        check(root, &files, "deep/x.log, target, venv");
        check(&root.join("deep"), &["a", "new"], "x.log");

        // Git's rules do not apply inside a directory that it ignores.
        write(root, &["target/.y"]);
        check(&root.join("target"), &["x"], ".y");
    }
}
