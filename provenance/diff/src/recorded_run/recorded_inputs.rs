//! Looks up the inputs of a step in the record of its run: its code snapshot, its git commit and
//! its parameters. Diff, lineage and reproduce share these helpers, so that they agree on what a
//! step got.
//!
//! An imported run may lack its blobs. [`if_available`] lets callers treat those as not recorded.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use dagmar_run_log::{NodeRecord, RunRecord};
use dagmar_storage::BlobSource;
use dagmar_storage::credential_files::has_credential_name;
use dagmar_storage::tree::Tree;
use dagmar_types::artifact_listing::is_unavailable;
use dagmar_types::collections::SortedMap;
use dagmar_types::context::CodeIdentity;
use dagmar_types::error::Error;
use dagmar_types::graph::{Graph, SecretSource, StepArgument};
use dagmar_types::ids::Digest;
use dagmar_types::value::Value;

/// Recognizes credential files: well-known ones, and those from which pipelines take secrets.
pub struct CredentialPaths(Vec<PathBuf>);

impl CredentialPaths {
    pub fn of<'a>(graphs: impl IntoIterator<Item = &'a Graph>) -> Self {
        let tasks = graphs.into_iter().flat_map(|graph| &graph.tasks);
        let paths = tasks.filter_map(|task| match &task.secrets.source {
            SecretSource::Dotenv { file: path } | SecretSource::Files { folder: path } => {
                Some(path.trim_start_matches("./")).filter(|path| !path.is_empty())
            }
            _ => None,
        });
        let mut paths: Vec<PathBuf> = paths.map(PathBuf::from).collect();
        paths.dedup();
        CredentialPaths(paths)
    }

    pub fn contains(&self, path: &Path) -> bool {
        has_credential_name(path) || self.0.iter().any(|source| path.starts_with(source))
    }
}

/// None for a blob that is missing or forged, as after an import without files.
pub fn if_available<T>(result: Result<T, Error>) -> Result<Option<T>, Error> {
    match result {
        Err(error) if is_unavailable(&error) => Ok(None),
        result => result.map(Some),
    }
}

/// Loads a tree. The result is empty if there is no root, or if its blob is unavailable.
pub fn tree_or_empty(blobs: &dyn BlobSource, root: Option<Digest>) -> Result<Tree, Error> {
    let Some(root) = root else {
        return Ok(Tree::default());
    };
    Ok(if_available(Tree::load_root(blobs, root))?.unwrap_or_default())
}

/// The snapshot of the project with which a step ran. Without a step, the run's latest snapshot.
pub fn snapshot(record: &RunRecord, step: Option<&NodeRecord>) -> Option<Digest> {
    let context = &record.context;
    let own = step.and_then(|step| step.code_snapshot(context, None));
    own.or(context.snapshot())
}

/// The commit at which a step ran.
pub fn commit<'r>(record: &'r RunRecord, step: Option<&NodeRecord>) -> Option<&'r CodeIdentity> {
    // The commits are recorded oldest first. An attempt can read a file at any time, so take the
    // commit that was current at its end.
    let ended = step
        .and_then(|step| step.attempts.last())
        .map(|last| last.started_at.plus(last.duration));
    let commits = &record.context.code_identities;
    let current = commits
        .iter()
        .rfind(|code| ended.is_none_or(|at| code.since <= at));
    current
        .or(commits.first())
        .filter(|code| !code.identifier.is_empty())
}

/// A parameter that a step was given.
pub struct GivenValue {
    /// Its name outside the step, which `with` may have changed.
    pub source: Arc<str>,
    pub value: Value,
}

/// The parameters of a step's last attempt, without the literals in `with`, which are part of its
/// definition, and without the item of a map.
pub fn given_values(
    graph: &Graph,
    record: &RunRecord,
    step: &NodeRecord,
) -> SortedMap<Arc<str>, GivenValue> {
    let task = graph.task_at(&step.path);
    // A task without `with` is given all parameters of the run.
    let sees_all = task.is_none_or(|task| task.arguments.is_none());
    let initial: &[(Arc<str>, Value)] = if sees_all {
        &record.initial_parameters
    } else {
        &[]
    };
    let recorded = step
        .attempts
        .last()
        .into_iter()
        .flat_map(|attempt| &attempt.parameters);
    let mut given = SortedMap::new();
    for (name, value) in initial.iter().chain(recorded) {
        let source = match task.and_then(|task| task.argument(name)) {
            Some(StepArgument::Value { .. }) => continue,
            Some(StepArgument::Parameter { from, .. }) => from.as_str().into(),
            None => name.clone(),
        };
        let value = value.clone();
        given.insert(name.clone(), GivenValue { source, value });
    }
    given
}
