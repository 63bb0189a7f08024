//! Suggests a line such as `cache: {ignore: [mlflow.db]}` for a step that keeps missing the cache.
//!
//! Workers leave clues in traces: files that a step changed in place, and names that vary. This
//! module loads them for a whole run, [`side_files`] decides which paths can be suggested, and
//! [`syntax`] writes the line. The advice is only shown, and never applied.

mod executions;
mod side_files;
mod syntax;
#[cfg(test)]
mod tests;

use dagmar_api::{RunService, ServiceBlobs};
use dagmar_run_log::RunRecord;
use dagmar_storage::{BlobSource, BlobStore, files};
use dagmar_types::error::Error;
use dagmar_types::graph::{CachePolicy, Graph};
use dagmar_types::ids::RunId;
use serde_json::{Value as Json, json};

use self::executions::Execution;
pub use self::executions::TracedSteps;
use self::side_files::SideFile;
use self::syntax::Syntax;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CacheAdvice {
    /// The steps that need this line, by names such as `each[*].fit`.
    pub steps: Vec<String>,
    /// What to paste, in the syntax of the pipeline.
    pub line: String,
    /// The options in `line`: the present ones, and the additions below.
    policy: CachePolicy,
    pub paths: Vec<SuggestedPath>,
    pub ignores_network: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SuggestedPath {
    pub pattern: String,
    /// The traced steps of the run that have read a matching file.
    pub read_by: Vec<String>,
}

/// The advice for a run. There is none if its record cannot be read.
pub fn find(service: &dyn RunService, run: &RunId) -> Vec<CacheAdvice> {
    download(service, run).unwrap_or_default()
}

fn download(service: &dyn RunService, run: &RunId) -> Result<Vec<CacheAdvice>, Error> {
    let run_log = service.run_log(run)?;
    let graph = run_log.decode_graph()?;
    let mut steps = TracedSteps::default();
    for entry in run_log.entries {
        steps.push(&entry?);
    }

    let temp = files::private_temp_dir()?;
    let blobs = ServiceBlobs {
        service,
        cache: &BlobStore::open(temp.path())?,
    };
    Ok(steps.advice(&run_log.record, &graph, &blobs))
}

impl TracedSteps {
    pub fn advice(
        &self,
        record: &RunRecord,
        graph: &Graph,
        blobs: &dyn BlobSource,
    ) -> Vec<CacheAdvice> {
        // A trace that cannot be loaded might be the one that shows a file to be a real input.
        let Some(executions) = self.load(graph, blobs) else {
            return Vec::new();
        };
        let is_in_place = record.context.code_snapshot.is_none();
        let outputs = side_files::declared_outputs(graph);
        let side_files = side_files::find(&executions, &outputs, is_in_place);
        advise(&executions, &side_files, Syntax::of(&record.context, graph))
    }
}

/// Returns the advice for all steps. Steps that need the same line share one entry.
fn advise(executions: &[Execution], side_files: &[SideFile], syntax: Syntax) -> Vec<CacheAdvice> {
    let was_stored_at_first_try =
        |execution: &Execution| execution.clues.is_first_execution && execution.is_stored;
    if executions.iter().all(was_stored_at_first_try) {
        return Vec::new();
    }

    let mut all: Vec<CacheAdvice> = Vec::new();
    for items in executions.chunk_by(|one, next| one.step == next.step) {
        let Some(mut advice) = advise_step(items, side_files) else {
            continue;
        };
        advice.line = syntax.line(&advice.policy);
        match all.iter_mut().find(|known| known.says_the_same_as(&advice)) {
            Some(known) => known.steps.append(&mut advice.steps),
            None => all.push(advice),
        }
    }
    all
}

/// `items` are the executions of one step: several if it is in a map or a loop.
fn advise_step(items: &[Execution], side_files: &[SideFile]) -> Option<CacheAdvice> {
    let first = items.first()?;
    let mut policy = first.policy.clone()?;
    let files = side_files
        .iter()
        .filter(|file| file.steps.contains(&first.step));
    let mut paths = Vec::from_iter(files.map(|file| file.suggestion.clone()));
    paths.dedup_by(|one, other| one.pattern == other.pattern);

    let ignores_network = !policy.allows_network() && items.iter().any(|item| item.used_network);
    if paths.is_empty() && !ignores_network {
        return None;
    }

    let patterns = paths.iter().map(|path| path.pattern.clone());
    policy.ignored_paths.extend(patterns);
    policy.ignored_paths.sort_unstable();
    policy.ignored_paths.dedup();
    policy.ignores_network |= ignores_network;
    // The compiler must accept the line.
    policy.verify().ok()?;
    Some(CacheAdvice {
        steps: vec![first.step.clone()],
        line: String::new(),
        policy,
        paths,
        ignores_network,
    })
}

impl CacheAdvice {
    fn says_the_same_as(&self, other: &CacheAdvice) -> bool {
        let for_same_steps = CacheAdvice {
            steps: self.steps.clone(),
            ..other.clone()
        };
        *self == for_same_steps
    }

    pub fn to_json(&self) -> Json {
        let path_json =
            |path: &SuggestedPath| json!({"pattern": path.pattern, "read_by": path.read_by});
        json!({
            "steps": self.steps,
            "line": self.line,
            "cache": Json::from_iter(syntax::options(&self.policy)),
            "paths": Json::from_iter(self.paths.iter().map(path_json)),
            "network": self.ignores_network,
        })
    }
}
