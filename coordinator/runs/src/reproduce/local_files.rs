//! Selects the files of this machine that a reproduction gets in addition to the recorded ones.
//!
//! Credentials and git repositories are never stored with a run. If the user has submitted the run
//! in this directory, the reproduction gets copies of their current versions. Any other run may be
//! hostile, so it gets only the files that the user names with `--input`.

use std::fs;
use std::path::{Path, PathBuf};

use dagmar_api::SuppliedInput;
use dagmar_diff::recorded_run::{RecordedRun, RecordedTask};
use dagmar_inputs::without_dots;
use dagmar_storage::credential_files::is_credential;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::context::RunContext;
use dagmar_types::data::{display_path, is_plain_path};
use dagmar_types::error::{Code, Error, shell_quote};
use dagmar_types::graph::{Graph, SecretSource};

use crate::RunBackend;

const GIT_DIR: &str = ".git";

pub(super) struct LocalFiles {
    /// The canonical path of the user's project directory.
    pub(crate) working_tree: PathBuf,
    /// Whether the user has submitted the recorded run in this directory.
    pub(crate) is_own_run: bool,
    /// The absolute source of each copy, by the path at which steps find it. That path is relative
    /// to the project, or absolute if it is outside.
    sources: SortedMap<PathBuf, PathBuf>,
}

impl LocalFiles {
    /// None on a cluster, which cannot see the user's files.
    pub fn of(
        backend: &impl RunBackend,
        recording: &RecordedRun<'_>,
        supplied: &[SuppliedInput],
    ) -> Result<Option<Self>, Error> {
        let Some(tree) = backend.working_tree() else {
            return Ok(None);
        };
        let working_tree = fs::canonicalize(tree.root())
            .map_err(|error| Error::storage("find", tree.root(), &error))?;
        let mut files = LocalFiles {
            working_tree,
            is_own_run: tree.is_own(&recording.record.run_id),
            sources: SortedMap::new(),
        };
        for input in supplied {
            files.supply(input)?;
        }
        Ok(Some(files))
    }

    fn supply(&mut self, input: &SuppliedInput) -> Result<(), Error> {
        let refusal = |reason: &str| {
            let message = format!("cannot supply {}: {reason}", display_path(&input.path));
            Error::new(Code::Usage, message)
                .with_help("--input PATH=SOURCE    copies SOURCE to PATH in the project")
        };
        let location = without_dots(&self.working_tree.join(&input.path));
        let source = input.source.as_ref().unwrap_or(&location);
        let source = fs::canonicalize(source)
            .map_err(|error| refusal(&format!("{}: {error}", display_path(source))))?;
        if self.working_tree.starts_with(&location) || self.working_tree.starts_with(&source) {
            return Err(refusal("it contains the whole project"));
        }
        if !source.is_file() && !source.is_dir() {
            return Err(refusal("it is neither a file nor a directory"));
        }
        if location.to_str().is_none() || source.to_str().is_none() {
            return Err(refusal("its path is not UTF-8"));
        }
        self.sources.insert(self.path_of(&location), source);
        Ok(())
    }

    fn path_of(&self, location: &Path) -> PathBuf {
        let path = location.strip_prefix(&self.working_tree);
        path.unwrap_or(location).to_owned()
    }

    /// Whether the path is at or below one of the copies.
    pub fn covers(&self, path: &Path) -> bool {
        path.ancestors().any(|path| self.sources.contains_key(path))
    }

    /// Adds today's version of a file, but only for the user's own run.
    pub fn add_if_own(&mut self, path: &Path) {
        let source = self.working_tree.join(path);
        let path = self.path_of(&source);
        if self.is_own_run && !self.covers(&path) && source.exists() {
            self.sources.insert(path, source);
        }
    }

    /// Adds the repositories that the steps of the user's own run may use.
    pub fn add_repositories(&mut self, steps: &[RecordedTask]) {
        let mut repositories = SortedSet::new();
        for trace in steps.iter().flat_map(|step| &step.trace) {
            let inputs = trace.inputs.iter().map(|input| &input.path);
            let paths = inputs.chain(&trace.ignored.read);
            repositories.extend(paths.filter_map(|path| repository_of(path.as_path())));
        }
        for repository in repositories.into_iter().filter(|path| is_plain_path(path)) {
            self.add_if_own(repository);
        }

        // A repository can be large, so it is left out if the traces show that no step uses it.
        // The loop above has seen neither all ignored paths nor those outside the project.
        let has_all_paths = |step: &RecordedTask| {
            let trace = step.complete_trace();
            trace.is_some_and(|trace| trace.ignored.patterns.is_empty())
        };
        let is_in_project = self.working_tree.join(GIT_DIR).exists();
        if !is_in_project || !steps.iter().all(has_all_paths) {
            self.add_enclosing_repository();
        }
    }

    /// Adds the repository that git finds from the working tree, for the user's own run.
    pub fn add_enclosing_repository(&mut self) {
        let mut candidates = self.working_tree.ancestors().map(|dir| dir.join(GIT_DIR));
        if let Some(nearest) = candidates.find(|path| path.exists()) {
            self.add_if_own(&nearest);
        }
    }

    /// The credential files that the working tree has in the directories of these project files.
    pub fn credentials_beside<'p>(&self, files: impl Iterator<Item = &'p PathBuf>) -> Vec<PathBuf> {
        let parents = files.flat_map(|path| path.ancestors().skip(1));
        let directories: SortedSet<&Path> = parents.chain([Path::new("")]).collect();
        let mut paths = Vec::new();
        for directory in directories {
            if let Ok(entries) = fs::read_dir(self.working_tree.join(directory)) {
                paths.extend(
                    entries
                        .flatten()
                        .map(|entry| directory.join(entry.file_name())),
                );
            }
        }
        paths.retain(|path| is_credential(&self.working_tree, path));
        paths
    }

    /// Fails if somebody else's pipeline would get secrets from a file that the user has not
    /// supplied.
    pub fn check_secret_files(&self, graph: &Graph, context: &RunContext) -> Result<(), Error> {
        if self.is_own_run {
            return Ok(());
        }
        for file in unconfined_secret_files(graph, context) {
            let location = without_dots(&self.working_tree.join(&file));
            if !self.covers(&self.path_of(&location)) {
                let name = display_path(&file);
                let help = format!("--input {}    allows that", shell_quote(&name));
                return Err(foreign_secrets_error(&file).with_help(help));
            }
        }
        Ok(())
    }

    /// Fails if a supplied file would have no effect on steps that run in copies of the project.
    /// The copies are made from the catalog, in which supplied files must not be stored.
    pub fn check_for_copies(&self, graph: &Graph) -> Result<(), Error> {
        for (path, source) in &self.sources {
            // Secrets are read from the working tree, so they need no copy.
            let location = self.working_tree.join(path);
            let has_secrets = secret_files(graph)
                .any(|file| without_dots(&self.working_tree.join(file)).starts_with(&location));
            let is_in_place = location.canonicalize().is_ok_and(|found| found == *source);
            if !has_secrets || !is_in_place {
                let message = format!("cannot supply {} to isolated steps", display_path(path));
                return Err(Error::new(Code::Usage, message)
                    .with_detail("they get only the recorded files, as in the original")
                    .with_help("omit --input"));
            }
        }
        Ok(())
    }

    /// The value of `FreshDirectory::local_files`.
    pub fn to_message(&self) -> SortedMap<String, String> {
        let text = |path: &Path| path.to_str().map(str::to_owned);
        self.sources
            .iter()
            .filter_map(|(path, source)| text(path).zip(text(source)))
            .collect()
    }
}

/// The `.git` at or above a path.
pub(super) fn repository_of(path: &Path) -> Option<&Path> {
    path.ancestors().find(|parent| parent.ends_with(GIT_DIR))
}

/// The files with secrets that may be the user's own: all except those inside a fresh directory.
pub(super) fn unconfined_secret_files(graph: &Graph, context: &RunContext) -> Vec<PathBuf> {
    let has_fresh_directory = context.fresh_directory.is_some() && context.code_snapshot.is_none();
    secret_files(graph)
        .filter(|file| !has_fresh_directory || !is_plain_path(file))
        .collect()
}

pub(super) fn foreign_secrets_error(file: &Path) -> Error {
    let name = display_path(file);
    let message = format!("somebody else's run would read secrets from your {name}");
    Error::new(Code::FilesMissing, message)
}

/// The files from which the secrets of steps are read.
pub(super) fn secret_files(graph: &Graph) -> impl Iterator<Item = PathBuf> {
    let secrets = graph.tasks.iter().flat_map(|task| task.secrets.all());
    secrets
        .filter_map(|(source, name)| match source {
            SecretSource::Dotenv { file } => Some(PathBuf::from(file)),
            SecretSource::Files { folder } if !folder.is_empty() => {
                Some(Path::new(folder).join(name))
            }
            _ => None,
        })
        .map(|path| path.iter().filter(|name| *name != ".").collect())
}
