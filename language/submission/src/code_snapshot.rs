//! The code snapshot of a project: the files that are uploaded to a cluster with a run.
//!
//! The module `project_files` decides which files these are.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use dagmar_api::{Notices, RunService};
use dagmar_daemon::clock;
use dagmar_storage::code_snapshot::check_size;
use dagmar_storage::credential_files::has_credential_name;
use dagmar_storage::regular_file;
use dagmar_storage::trace::BYTECODE_DIR;
use dagmar_storage::tree::{
    BlobSink, Entry, EntryKind, PackSize, StoredTree, Tree, TreeWriter, stays_inside,
};
use dagmar_types::collections::SortedSet;
use dagmar_types::context::{CodeIdentity, RunContext};
use dagmar_types::error::{Code, Error, escape_invisible, shell_quote};
use dagmar_types::graph::{self, Function, Graph, PYTHON_PATH_VARIABLE, Task, TaskCommand};
use dagmar_types::ids::Digest;
use dagmar_types::project_path;
use dagmar_types::time::WallTime;

use crate::code_changes::{Baseline, DeclaredOutputs};
use crate::git::{self, Checkout, CodeLookup};
use crate::project_files::{ProjectFiles, Purpose};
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
    /// Sorted by path.
    files: Vec<ListedFile>,
    excluded: SortedSet<PathBuf>,
    /// Well-known credential files, which are also excluded.
    credentials: SortedSet<PathBuf>,
    /// Excluded files such as `.env`, from which a step may load variables by itself.
    dotenv_files: SortedSet<PathBuf>,
}

#[derive(Clone)]
struct ListedFile {
    /// Relative to the project.
    path: PathBuf,
    /// None for a regular file.
    link_target: Option<PathBuf>,
}

/// The paths that an upload would consider, without its limits on size.
pub(crate) fn uploadable_paths(exclusions: &Exclusions<'_>) -> Result<Vec<PathBuf>, Error> {
    let root = exclusions.project.root();
    let checkout = Checkout::try_open(root).map_err(|error| listing_error(&error))?;
    let found = ProjectFiles::list(exclusions, checkout.as_ref(), Purpose::Upload);
    if let Some(error) = found.index_error {
        return Err(listing_error(&error));
    }
    Ok(found.files.into_iter().map(|(path, _)| path).collect())
}

impl CodeSnapshot {
    /// Lists the project of a run, without its secrets and the data of its parameters.
    pub fn list(
        project: &ProjectDir,
        graph: &[u8],
        context: &RunContext,
    ) -> Result<CodeSnapshot, Error> {
        let graph =
            graph::decode(graph).map_err(|error| Error::from_cause(Code::Internal, error))?;
        let snapshot = CodeSnapshot::list_without(&Exclusions::of(project, &graph, context))?;
        snapshot.check_python_path(&graph, &context.base_dir)?;
        Ok(snapshot)
    }

    /// Fails if `pass_env` gives steps a `PYTHONPATH` with an absolute path into the project. They
    /// would import modules from the working tree instead of their copy of the snapshot.
    fn check_python_path(&self, graph: &Graph, base_dir: &str) -> Result<(), Error> {
        let passed = graph.passed_variables().unwrap_or_default();
        for entry in passed.value("PYTHONPATH").unwrap_or_default().split(':') {
            if let Some(inside) = self.path_in_snapshot(Path::new(entry)) {
                return Err(python_path_error(entry, &inside, base_dir));
            }
        }
        Ok(())
    }

    /// Converts an absolute path in the working tree. None if the snapshot has nothing there.
    fn path_in_snapshot(&self, original: &Path) -> Option<PathBuf> {
        if !original.is_absolute() {
            return None;
        }
        let root = self.root.canonicalize().ok()?;
        let resolved = original.canonicalize().ok()?;
        let inside = resolved.strip_prefix(root).ok()?;
        let is_copied = self.paths().any(|path| path.starts_with(inside));
        is_copied.then(|| inside.to_owned())
    }

    fn list_without(exclusions: &Exclusions<'_>) -> Result<CodeSnapshot, Error> {
        let root = exclusions.project.root();
        let checkout = Checkout::try_open(root).map_err(|error| listing_error(&error))?;
        let ProjectFiles {
            files,
            mut excluded,
            mut credentials,
            unreadable,
            index_error,
            is_base_ignored,
            ..
        } = ProjectFiles::list(exclusions, checkout.as_ref(), Purpose::Upload);
        if let Some(error) = index_error {
            return Err(listing_error(&error));
        }

        if is_base_ignored {
            check_user_is_in_base_dir(exclusions)?;
        }

        // In a repository, an unreadable path is skipped, as git does. Elsewhere it is an error.
        for (path, error) in unreadable {
            if checkout.is_none() {
                return Err(Error::storage("read", &root.join(path), &error));
            }
            excluded.insert(path);
        }

        check_size(
            files
                .iter()
                .map(|(path, metadata)| (&**path, metadata.len())),
        )
        .map_err(|error| suggest_own_project(error, exclusions.project))?;
        let listed = read_links(root, files, &mut excluded)?;

        // A dotenv file gets its own warning, unless the pipeline names it as a source of secrets.
        let dotenv_files: SortedSet<PathBuf> = excluded
            .union(&credentials)
            .filter(|path| is_dotenv(root, path) && !exclusions.is_private(&root.join(path)))
            .cloned()
            .collect();
        excluded.retain(|path| !dotenv_files.contains(path));
        credentials.retain(|path| !dotenv_files.contains(path));

        Ok(CodeSnapshot {
            dotenv_files,
            root: root.to_owned(),
            files: listed,
            excluded,
            credentials,
        })
    }

    pub fn paths(&self) -> impl Iterator<Item = &Path> {
        self.files.iter().map(|file| file.path.as_path())
    }

    /// Stores the files as a tree. No packs of earlier trees are reused, so that the same files
    /// always give the same root digest.
    pub fn write(&self, sink: &mut dyn BlobSink) -> Result<StoredTree, Error> {
        let open = |path: &Path| regular_file::open(&self.root.join(path));
        let mut writer = TreeWriter::new(sink, PackSize::CODE);
        for ListedFile { path, link_target } in self.files.iter().cloned() {
            if let Some(target) = link_target {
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

    /// Names the excluded files other than credentials and bytecode; None if there are none.
    pub fn exclusion_notice(&self) -> Option<String> {
        let is_bytecode = |path: &&PathBuf| path.ends_with(BYTECODE_DIR);
        let names = list_paths(self.excluded.iter().filter(|path| !is_bytecode(path)))?;
        Some(format!(
            "excluded from the code snapshot: {names}\n  if a step reads one of these, pass it as \
             a parameter of the type `file` or `dir` (`dg.File` or `dg.Dir` in Python)"
        ))
    }

    /// Warnings about the excluded files that steps may miss.
    pub fn warnings(&self) -> impl Iterator<Item = String> + use<> {
        self.dotenv_warning()
            .into_iter()
            .chain(self.credentials_warning())
    }

    fn dotenv_warning(&self) -> Option<String> {
        list_paths(&self.dotenv_files).map(|names| {
            format!(
                "steps do not get {names}, so `load_dotenv()` will find no variables there\n  \
                 export the settings and list them under `pass_env`, and use `secrets` for \
                 credentials"
            )
        })
    }

    fn credentials_warning(&self) -> Option<String> {
        list_paths(&self.credentials).map(|names| {
            format!(
                "untracked credential files are excluded from the code snapshot: {names}\n  use \
                 `secrets` for credentials, or `git add` a file that contains none"
            )
        })
    }
}

/// Reads the targets of the links among `files`. Links that leave the project are moved to
/// `excluded`, and directories with listed files are removed from it.
fn read_links(
    root: &Path,
    files: Vec<(PathBuf, fs::Metadata)>,
    excluded: &mut SortedSet<PathBuf>,
) -> Result<Vec<ListedFile>, Error> {
    let mut listed = Vec::with_capacity(files.len());
    for (path, metadata) in files {
        // The notice must not name a directory whose tracked files are uploaded.
        for directory in path.ancestors() {
            excluded.remove(directory);
        }

        if !metadata.is_symlink() {
            listed.push(ListedFile {
                path,
                link_target: None,
            });
            continue;
        }

        let link = root.join(&path);
        let target = fs::read_link(&link).map_err(|error| Error::storage("read", &link, &error))?;
        // On a worker, a link that leaves the project would lead to that machine's files.
        if stays_inside(&path, &target) {
            listed.push(ListedFile {
                path,
                link_target: Some(target),
            });
        } else {
            excluded.insert(path);
        }
    }
    Ok(listed)
}

/// `.env`, `.env.local` or `prod.env`, but neither a template nor a virtual environment.
fn is_dotenv(root: &Path, path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let has_dotenv_name = name.starts_with(".env.") || name.ends_with(".env");
    has_dotenv_name && has_credential_name(path) && root.join(path).is_file()
}

/// An ignored directory is uploaded only if the user runs the command in it. In a retry, `base_dir`
/// comes from the record of a run, which must not be able to select ignored files for an upload.
fn check_user_is_in_base_dir(exclusions: &Exclusions<'_>) -> Result<(), Error> {
    if exclusions.base_dir == exclusions.project.subdirectory() {
        return Ok(());
    }
    let path = exclusions.project.path_to(&exclusions.base_dir);
    let name = shell_quote(&path.to_string_lossy());
    let message = format!("the run was submitted from {name}, which the project ignores");
    Err(Error::new(Code::BadProject, message).with_help(format!(
        "cd {name}    then repeat the command to upload its files"
    )))
}

/// The error for an absolute `entry` of `PYTHONPATH` that points into the project. `inside` is the
/// same path relative to the project, and `base_dir` is the directory in which steps run.
pub fn python_path_error(entry: &str, inside: &Path, base_dir: &str) -> Error {
    let mut relative = project_path::from_directory(base_dir, &inside.to_string_lossy());
    if relative.is_empty() {
        relative.push('.');
    }
    Error::new(Code::Usage, "PYTHONPATH points into the working tree")
        .with_detail("steps run in a copy of the project, and would not import its code")
        .with_help(format!(
            "in PYTHONPATH, replace {} with the path from the step's directory: {}",
            shell_quote(entry),
            shell_quote(&relative)
        ))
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
    let graph = graph::decode(graph).map_err(|error| Error::from_cause(Code::Internal, error))?;
    set_code(project, &graph, context, root, tree, started_at);
    Ok(root)
}

/// Makes steps run in copies of the snapshot with the digest `root`, and records its commit.
/// `started_at` must be a time before the files were listed, so that later edits are detected.
fn set_code(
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
    git::add_doubt_if_untracked(
        &mut identity,
        Checkout::open(dir).as_ref(),
        &snapshot,
        &outputs,
    );
    // Git's status was read after the upload. It describes the snapshot only if no file has changed
    // in between.
    if identity.dependable {
        let mut baseline = Baseline::new(dir, snapshot, started_at, &identity.identifier);
        let changed = baseline.take_changed_files();
        if let Some(changes) = baseline.changes(&changed, &outputs) {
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
    for line in snapshot.warnings() {
        notices.warn(line);
    }

    // The last attempt follows the loop, and returns any error.
    for _ in 1..UPLOAD_ATTEMPTS {
        match upload_once(service, &snapshot) {
            // A file changed during the upload.
            Err(error) if error.code == Code::BadProject => {
                snapshot = CodeSnapshot::list(project, graph, context)?;
            }
            uploaded => return uploaded,
        }
    }
    upload_once(service, &snapshot)
}

fn upload_once(service: &dyn RunService, snapshot: &CodeSnapshot) -> Result<(Digest, Tree), Error> {
    let mut stored = (Digest::default(), Tree::default());
    service.upload(&|_| {}, &mut |sink| {
        let written = snapshot.write(sink)?;
        stored = (written.reference.root, written.tree);
        Ok(())
    })?;
    Ok(stored)
}

/// `a, b and 3 more`; None if there are no paths.
pub fn list_paths(paths: impl IntoIterator<Item = impl AsRef<Path>>) -> Option<String> {
    let mut paths = paths.into_iter();
    let names: Vec<String> = paths
        .by_ref()
        .take(LISTED_PATHS_MAX)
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
    let graph = graph::decode(graph).map_err(|error| Error::from_cause(Code::Internal, error))?;
    for task in &graph.tasks {
        let Function::Process(TaskCommand::Python(function)) = &task.function else {
            continue;
        };
        let module = function.path.split([':', '.']).next().unwrap_or_default();
        // The search path has relative entries for the directories that are in the project.
        if let Some(dir) = find_module(project, task, module)
            && dir.is_absolute()
        {
            let dir = escape_invisible(&dir.to_string_lossy());
            let message =
                format!("module `{module}` is in {dir}, but steps only get a copy of the project");
            return Err(Error::new(Code::BadProject, message).with_help(format!(
                "cd {}    then run the program there",
                shell_quote(&dir)
            )));
        }
    }
    Ok(())
}

/// Adds advice to the error about a project that is too large, if the user is in a part of it.
fn suggest_own_project(error: Error, project: &ProjectDir) -> Error {
    if project.subdirectory().is_empty() {
        return error;
    }
    error
        .with_detail(format!("the project is {}", project.root().display()))
        .with_help("mkdir .dagmar    makes the current directory a project of its own")
}

/// The entry of a task's search path in which Python would find a top-level module. The search
/// starts with the task's own directory, which is the empty path.
fn find_module<'a>(project: &ProjectDir, task: &'a Task, module: &str) -> Option<&'a Path> {
    let mut search_path = vec![Path::new("")];
    let mut variables = task.environment.env.iter();
    if let Some((_, value)) = variables.find(|(name, _)| name == PYTHON_PATH_VARIABLE) {
        search_path.extend(value.split(':').map(Path::new));
    }
    let task_dir = project.root().join(&task.environment.base_dir);
    search_path
        .into_iter()
        .find(|dir| contains_module(&task_dir.join(dir), module))
}

fn contains_module(dir: &Path, module: &str) -> bool {
    dir.join(module).is_dir() || dir.join(format!("{module}.py")).is_file()
}

fn listing_error(error: &git2::Error) -> Error {
    Error::new(Code::Storage, "cannot list the project's files with git")
        .with_detail(error.message())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use git2::Repository;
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
        let first_line = notice.lines().next().unwrap_or_default();
        assert_eq!(
            first_line.strip_prefix("excluded from the code snapshot: "),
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
    fn the_notice_names_no_directory_with_uploaded_files() {
        let scratch = TempDir::new().unwrap();
        let root = scratch.path();
        write(root, &["build/new", "dist/tracked"]);
        fs::write(root.join(".gitignore"), "build\ndist\n").unwrap();
        let repository = Repository::init(root).unwrap();
        let mut index = repository.index().unwrap();
        index.add_path(Path::new("dist/tracked")).unwrap();
        index.write().unwrap();
        check(root, &[".gitignore", "dist/tracked"], "build");
    }

    #[test]
    fn nothing_is_uploaded_from_a_repository_whose_index_is_unreadable() {
        let scratch = TempDir::new().unwrap();
        let root = scratch.path();
        Repository::init(root).unwrap();
        fs::write(root.join(".git/index"), "damaged").unwrap();

        let project = ProjectDir::new(root, None);
        let exclusions = Exclusions::of(&project, &Graph::default(), &RunContext::default());
        let error = CodeSnapshot::list_without(&exclusions).err().unwrap();
        assert_eq!(error.message, "cannot list the project's files with git");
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
