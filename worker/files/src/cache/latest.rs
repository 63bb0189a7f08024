//! Remembers the latest execution of each step and item in the working tree.
//!
//! A step that updates a file, such as a log, is up to date only against its latest execution. One
//! cache entry names that result. It is replaced by a placeholder before the step starts, so an
//! execution that fails, is killed or overlaps with another one leaves no result there.

use dagmar_cache::{CachedResult, ResultCache};
use dagmar_environment::host::error_text::error_text;
use dagmar_environment::host::log_context::trial_span;
use dagmar_storage::trace::Trace;
use dagmar_supervisor::sync::lock;
use dagmar_types::data;
use dagmar_types::error::Error;
use dagmar_types::ids::Digest;
use dagmar_types::lease::StartTrial;
use dagmar_types::step_path::wildcard_path;
use serde_json::json;
use tracing::warn;

use super::key::Trial;
use crate::workspaces::Workspaces;

impl Workspaces {
    /// Call it before a step starts, whether or not it has `cache`.
    pub fn begin_execution(&self, start: &StartTrial) {
        if !self.is_in_place(start) {
            return;
        }
        let cache = || ResultCache::next_to(&self.blobs);
        let noted = if start.task.cache.is_some() {
            cache().replace(execution_entry(start), placeholder(start))
        } else if *self.cache.has_entries.get_or_init(|| cache().exists()) {
            cache().remove(execution_entry(start))
        } else {
            // The steps of a project that has never used the cache should not pay for it.
            Ok(())
        };
        if let Err(error) = noted {
            let _span = trial_span(&start.name).entered();
            warn!("{}", error_text("cannot write to the cache", &error));
        }
    }

    /// `result` is given if later runs may find the step up to date.
    fn replace_placeholder(
        &self,
        start: &StartTrial,
        result: Option<CachedResult>,
    ) -> Result<(), Error> {
        if start.task.cache.is_none() {
            return Ok(());
        }
        let cache = ResultCache::next_to(&self.blobs);
        cache.replace_or_clear(execution_entry(start), &placeholder(start), result)
    }

    /// Whether a trace is from the latest execution of the step, and from an earlier run.
    pub(super) fn is_latest_execution(&self, start: &StartTrial, trace: Digest) -> bool {
        // An unreadable entry only causes a miss.
        let entry = self.read_entry(execution_entry(start)).unwrap_or_default();
        let latest = entry.results.first();
        latest.is_some_and(|latest| latest.trace == trace && latest.run != start.name.run_id)
    }
}

impl Trial<'_> {
    /// Notes what a traced step has written. `result` is given if it has updates and is cached.
    ///
    /// No step is up to date on a file that another step of the run has written too. The tracer
    /// misses a writer that still has the file open, so the step that ends last withdraws the
    /// result of the first.
    pub(super) fn end_execution(
        &self,
        trace: &Trace,
        result: Option<CachedResult>,
    ) -> Result<(), Error> {
        if !self.is_in_place() {
            return Ok(());
        }
        // The lock is held to the end, so that no result is entered after it was withdrawn.
        let mut updaters = lock(&self.run.updaters);
        let mut written = lock(&self.run.written);
        let is_shared = trace.updated_paths().any(|path| written.contains(path));
        written.extend(trace.writes.iter().map(|write| write.path.clone()));
        drop(written);

        for write in &trace.writes {
            if let Some(entry) = updaters.remove(&write.path) {
                ResultCache::next_to(&self.workspaces.blobs).remove(entry)?;
            }
        }
        let result = if is_shared { None } else { result };
        if result.is_some() {
            let entry = execution_entry(self.start);
            updaters.extend(trace.updated_paths().map(|path| (path.clone(), entry)));
        }
        self.workspaces.replace_placeholder(self.start, result)
    }
}

/// Identifies a pipeline within its project, whatever the git remote and the host are.
pub(super) fn pipeline_of(start: &StartTrial) -> [&str; 2] {
    let surroundings = &start.surroundings;
    [&*surroundings.pipeline_file, &*surroundings.pipeline_name]
}

/// The key of the entry. An item of a map is identified by its value, since its index changes when
/// other items are added.
fn execution_entry(start: &StartTrial) -> Digest {
    let name = &start.name;
    let maps = name.maps.iter().filter(|map| !map.items.is_empty());
    let identity = if maps.clone().count() == name.indices.len() {
        let values: Vec<String> = maps
            .flat_map(|map| &map.items)
            .filter_map(|item| start.scope.get(item))
            .map(|value| data::identity(value).raw_json().to_string())
            .collect();
        json!([
            "latest",
            pipeline_of(start),
            wildcard_path(&name.path),
            values
        ])
    } else {
        // An iteration of a loop has only its index, and so has a step that cannot see its item.
        json!(["latest", pipeline_of(start), &*name.path])
    };
    Digest::of(identity.to_string().as_bytes())
}

/// Stands for a running execution. It names no trace, so pruning removes it if it is left behind.
fn placeholder(start: &StartTrial) -> CachedResult {
    CachedResult {
        trace: Digest::default(),
        run: start.name.run_id.clone(),
        step: start.name.path.to_string(),
        started_at: start.name.origin,
        selectors_entry: Digest::default(),
    }
}
