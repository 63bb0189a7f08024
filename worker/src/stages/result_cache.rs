//! The result cache, for steps with `cache: true`.
//!
//! Each result is stored under the hash of its cache key, next to the catalog or on the
//! coordinator. Another entry holds the latest key of each step, to explain cache misses.
//!
//! Only a result shows which of the files that match `put` are inputs. The entry under the plain
//! key is therefore the newest result, and a result with inputs is also stored under a key that
//! includes them.

use std::collections::{BTreeSet, HashMap};
use std::io;
use std::path::Path;
use std::sync::{Mutex, OnceLock};

use dagmar_common::artifact::Artifact;
use dagmar_common::code_identity;
use dagmar_common::data::FileContent;
use dagmar_common::error::{Code, Error};
use dagmar_common::graph::Task;
use dagmar_common::ids::{Digest, Fence};
use dagmar_common::lease::{Outcome, OutputSource, OutputValue, StartTrial, TrialStatus};
use dagmar_common::output::OutputKind;
use dagmar_common::step_path::{format_step_path, format_step_reference};
use dagmar_common::value::Value;
use dagmar_storage::references::{BlobUse, References};
use dagmar_storage::tree::{self, Existing, Tree, Unpacker};
use dagmar_storage::{ResultCache, SALT};
use dagmar_supervisor::sync::lock;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tracing::warn;

use super::cache_key::{CacheKey, cache_key, with_upstream_files};
use super::catalog_get::parse_pattern;
use super::inputs::{FileRoles, FileSnapshot, Inputs};
use super::workspaces::Workspaces;
use super::{EndedTrial, Workspace, task_directory};
use crate::container::local_image_digests;
use crate::executor::spawn_failure_outcome;
use crate::run_as;

/// The run log names this many changes.
const LISTED_CHANGES_MAX: usize = 20;

#[derive(Default)]
pub struct CacheState {
    running: Mutex<HashMap<Fence, PendingResult>>,
    salt: OnceLock<String>,
}

/// A trial that missed the cache.
struct PendingResult {
    start: StartTrial,
    snapshot: FileSnapshot,
    /// The reason for the miss, for the run log.
    annotation: OutputValue,
}

enum Lookup {
    Hit(CacheEntry),
    /// With the files that keep a matching result from being restored.
    Miss(Vec<String>),
}

/// The outputs of a step, with the run and the step that made them.
#[derive(Serialize, Deserialize)]
struct CacheEntry {
    run: String,
    step: String,
    /// Name, JSON, and whether a variable was exported.
    outputs: Vec<(String, String, bool)>,
    files: FileRoles,
}

impl CacheEntry {
    fn outputs(&self) -> Vec<OutputValue> {
        self.outputs.iter().cloned().map(to_output).collect()
    }
}

#[derive(Serialize, Deserialize)]
struct LatestEntry {
    run: String,
    step: String,
    #[serde(rename = "recipe")]
    cache_key: CacheKey,
    files: FileRoles,
}

impl LatestEntry {
    /// The names of the parts that differ now, and of the files that are in the way.
    fn changes(
        &self,
        task: &Task,
        cache_key: &CacheKey,
        snapshot: &FileSnapshot,
        conflicts: &[String],
    ) -> Vec<String> {
        let previous = with_inputs(&self.cache_key, task, &self.files.inputs);
        let current = with_inputs(cache_key, task, &snapshot.inputs(&self.files));
        let names = previous
            .keys()
            .chain(current.keys())
            .filter(|name| previous.get(*name) != current.get(*name));
        let conflicts = conflicts.iter().map(|name| file_part_name(task, name));
        let mut changed: Vec<String> = names.cloned().chain(conflicts).collect();
        changed.sort();
        changed.dedup();
        if changed.iter().any(|name| name.starts_with("Python of ")) {
            // All packages of another interpreter differ, too.
            changed.retain(|name| !name.starts_with("package "));
        }
        changed.truncate(LISTED_CHANGES_MAX);
        changed
    }
}

/// What a step with `cache: true` would do if it started now.
pub enum CachePrediction {
    Hit(Vec<OutputValue>),
    /// With the changes since the last result of the step; none if there is no such result.
    Miss(Vec<String>),
}

/// The salt belongs to no run, so removing a run never removes it.
#[derive(Serialize, Deserialize)]
struct Salt {
    run: String,
    salt: String,
}

impl Workspaces {
    /// On a cache hit, restores the trial's files and returns its outcome.
    pub fn cached_outcome(&self, start: &StartTrial, workspace: Option<&Path>) -> Option<Outcome> {
        // A retry always runs.
        if start.task.cache.is_none() || start.name.attempt != 1 {
            return None;
        }
        let found = self.find(start, workspace.unwrap_or(&self.root)).inspect_err(|error| {
            warn!("cache lookup for {} failed: {error}", format_step_path(&start.name.path));
        });
        let outputs = found.ok().flatten()?;
        Some(Outcome {
            status: TrialStatus::Succeeded,
            outputs,
            ..spawn_failure_outcome(start.fence, "", 0)
        })
    }

    /// Finds the outputs of an earlier trial with the same cache key.
    fn find(&self, start: &StartTrial, base: &Path) -> Result<Option<Vec<OutputValue>>, Error> {
        let (cache_key, snapshot) =
            (self.cache_key(start, base, None)?, self.snapshot(start, base)?);
        let conflicts = match self.look_up(start, &cache_key, &snapshot)? {
            Lookup::Miss(conflicts) => conflicts,
            Lookup::Hit(entry) => {
                let from =
                    serde_json::json!({ "from": format_step_reference(&entry.run, &entry.step) });
                let mut outputs = entry.outputs();
                insert_sorted(&mut outputs, annotation(&from));
                if self.restore(&outputs, &snapshot).is_ok() {
                    return Ok(Some(outputs));
                }
                Vec::new()
            }
        };
        let miss_reason = match self.read_entry::<LatestEntry>(&latest_entry_name(start))? {
            None => serde_json::json!({}),
            Some(latest) => {
                let changed = || latest.changes(&start.task, &cache_key, &snapshot, &conflicts);
                let changed = run_as::impersonate(changed);
                serde_json::json!({
                    "since": format_step_reference(&latest.run, &latest.step), "changed": changed,
                })
            }
        };
        let running =
            PendingResult { start: start.clone(), snapshot, annotation: annotation(&miss_reason) };
        lock(&self.results.running).insert(start.fence, running);
        Ok(None)
    }

    fn snapshot(&self, start: &StartTrial, base: &Path) -> Result<FileSnapshot, Error> {
        let directory = task_directory(&start.task, base);
        run_as::impersonate(|| FileSnapshot::take(start, directory, self.is_in_place(start)))
    }

    /// Finds the result with this cache key and these inputs, if it can be restored without loss.
    fn look_up(
        &self,
        start: &StartTrial,
        cache_key: &CacheKey,
        current: &FileSnapshot,
    ) -> Result<Lookup, Error> {
        let mut entry: Option<CacheEntry> = self.read_entry(&entry_name(cache_key))?;
        let mut roles = entry.as_ref().map(|it| it.files.clone()).unwrap_or_default();
        let mut inputs = run_as::impersonate(|| current.inputs(&roles));
        if inputs != roles.inputs {
            entry = self.read_entry(&entry_name(&with_inputs(cache_key, &start.task, &inputs)))?;
            roles = entry.as_ref().map(|it| it.files.clone()).unwrap_or_default();
            inputs = run_as::impersonate(|| current.inputs(&roles));
        }
        let Some(entry) = entry.filter(|_| inputs == roles.inputs) else {
            return Ok(Lookup::Miss(Vec::new()));
        };
        let conflicts = current.conflicts(&roles, &self.files_in(&entry.outputs())?, self.store()?);
        Ok(if conflicts.is_empty() { Lookup::Hit(entry) } else { Lookup::Miss(conflicts) })
    }

    /// Looks up the result of an in-place trial without writing anything.
    pub fn predict_cache(&self, start: &StartTrial) -> Result<CachePrediction, Error> {
        if self.read_entry::<Salt>(SALT)?.is_none() {
            return Ok(CachePrediction::Miss(Vec::new()));
        }
        let upstream = self.upstream_files(start)?;
        let cache_key = with_upstream_files(
            self.cache_key(start, &self.root, None)?,
            &upstream,
            start,
            &self.root,
        )
        .map_err(|error| Error::storage("read the files in", &self.root, &error))?;
        let current = self.snapshot(start, &self.root)?.with_upstream_files(start, &upstream);
        let conflicts = match self.look_up(start, &cache_key, &current)? {
            Lookup::Miss(conflicts) => conflicts,
            Lookup::Hit(entry) => {
                let (store, outputs) = (self.store()?, entry.outputs());
                let is_stored =
                    self.blobs_of(&outputs)?.into_iter().all(|blob| store.contains(blob));
                let files = self.files_in(&outputs)?;
                if is_stored
                    && files.files().all(|(path, it)| it.is_available() || current.has(path, it))
                {
                    return Ok(CachePrediction::Hit(outputs));
                }
                Vec::new()
            }
        };
        let latest: Option<LatestEntry> = self.read_entry(&latest_entry_name(start))?;
        let changed =
            latest.map(|latest| latest.changes(&start.task, &cache_key, &current, &conflicts));
        Ok(CachePrediction::Miss(changed.unwrap_or_default()))
    }

    /// Restores the files of a cached result. If one is missing, fails before writing any.
    fn restore(&self, outputs: &[OutputValue], current: &FileSnapshot) -> Result<(), Error> {
        let (blobs, store) = (self.blobs_of(outputs)?, self.store()?);
        self.ensure_local(blobs.iter().copied())?;
        if let Some(remote) = self.remote.as_ref().filter(|_| !blobs.is_empty()) {
            // Send the blobs again, so that retention treats them as new.
            return remote.send(store, &blobs);
        }
        // Or removing the run that stored them could delete them before this run names them.
        if let Some(blob) = blobs.iter().find(|blob| !store.renew(**blob)) {
            return Err(Error::new(Code::NotFound, format!("blob {blob} was just deleted")));
        }
        let files = self.files_in(outputs)?;
        let is_missing =
            |(path, file): &(&Path, &FileContent)| !file.is_available() && !current.has(path, file);
        if let Some((path, _)) = run_as::impersonate(|| files.files().find(is_missing)) {
            return Err(Error::new(Code::NotFound, format!("{} was not stored", path.display())));
        }
        // On a cluster the workspace is discarded, and already belongs to the task user.
        if files.is_empty() || self.remote.is_some() {
            return Ok(());
        }
        Unpacker::new(self, Existing::ReplaceFiles).unpack(&files, current.directory())
    }

    fn blobs_of(&self, outputs: &[OutputValue]) -> Result<Vec<Digest>, Error> {
        let mut blobs = BTreeSet::new();
        let mut add = |used: BlobUse| _ = blobs.insert(used.blob());
        let mut references = References::new(self, &mut add);
        outputs.iter().try_for_each(|output| references.value(&output.key, &output.value))?;
        Ok(blobs.into_iter().collect())
    }

    fn files_in(&self, outputs: &[OutputValue]) -> Result<Tree, Error> {
        let artifacts = outputs.iter().filter_map(|it| Artifact::from_output(&it.key, &it.value));
        tree::overlay(self, &artifacts.collect::<Vec<_>>(), Path::new(""))
    }

    fn upstream_files(&self, start: &StartTrial) -> Result<Tree, Error> {
        tree::overlay(self, &start.scope.artifacts(), Path::new(""))
    }

    /// Caches the result of a trial, and adds the reason for its miss to its outputs.
    pub fn cache_result(&self, outcome: &mut Outcome, ended: &EndedTrial) {
        let Some(running) = lock(&self.results.running).remove(&outcome.fence) else { return };
        let PendingResult { start, snapshot, annotation } = running;
        if outcome.status != TrialStatus::Succeeded {
            return;
        }
        // The key does not cover these, so a later hit could be stale.
        if self.attempts.has_undeclared_inputs(outcome.fence) {
            return insert_sorted(&mut outcome.outputs, annotation);
        }
        let (run, step) = (start.name.run_id.to_string(), start.name.path.to_string());
        let outputs = outcome.outputs.iter().map(|output| {
            let is_variable = output.source == OutputSource::Variable;
            (output.key.to_string(), output.value.raw_json().to_owned(), is_variable)
        });
        // The files as the step leaves them: those that it wrote must be there the next time.
        let base = ended.workspace.as_ref().map_or(&*self.root, Workspace::path);
        let image = outcome
            .outputs
            .iter()
            .find(|it| OutputKind::CodeIdentity.name_in(&it.key) == Some(code_identity::IMAGE));
        let image = image.map(|output| output.value.unquoted());
        let stored_result = self.cache_key(&start, base, image).and_then(|cache_key| {
            let (store, put) = (self.store()?, self.files_in(&outcome.outputs)?);
            let upstream = self.upstream_files(&start)?;
            let latest: Option<LatestEntry> = self.read_entry(&latest_entry_name(&start))?;
            let previous_roles = latest.map(|latest| latest.files).unwrap_or_default();
            let files = run_as::impersonate(|| {
                snapshot.roles(&start, [&put, &upstream], &previous_roles, store)
            });
            let entry = CacheEntry { run, step, outputs: outputs.collect(), files };
            self.write_entry(&entry_name(&cache_key), &entry)?;
            if !entry.files.inputs.is_empty() {
                let full_key = with_inputs(&cache_key, &start.task, &entry.files.inputs);
                self.write_entry(&entry_name(&full_key), &entry)?;
            }
            let CacheEntry { run, step, files, .. } = entry;
            self.write_entry(
                &latest_entry_name(&start),
                &LatestEntry { run, step, cache_key, files },
            )
        });
        if let Err(error) = stored_result {
            warn!("cannot cache the result of {}: {error}", format_step_path(&start.name.path));
        }
        insert_sorted(&mut outcome.outputs, annotation);
    }

    /// `base` is the project directory. `image` is the digest of the image that the trial ran in,
    /// since its tag may have moved.
    fn cache_key(
        &self,
        start: &StartTrial,
        base: &Path,
        image: Option<String>,
    ) -> Result<CacheKey, Error> {
        self.salt()?;
        let (artifacts, patterns) = (start.scope.artifacts(), start.task.catalog.get.iter());
        let inputs = patterns.map(|text| tree::select(self, &artifacts, &parse_pattern(text)?));
        let inputs = inputs.collect::<Result<Vec<_>, _>>()?;
        // Steps may have left links to files that only this process can read.
        let found = run_as::impersonate(|| cache_key(start, &inputs, base));
        let mut cache_key =
            found.map_err(|error| Error::storage("read the files in", base, &error))?;
        // A name with a digest identifies the image, even on a worker that has not pulled it.
        if let Some(name) = start.task.environment.container.as_ref().filter(|it| !it.contains('@'))
        {
            let digest = image.or_else(|| local_image_digests(name).into_iter().next());
            cache_key.insert("image".to_owned(), format!("{name} {}", digest.unwrap_or_default()));
        }
        Ok(cache_key)
    }

    fn salt(&self) -> Result<&[u8], Error> {
        if let Some(cached) = self.results.salt.get() {
            return Ok(cached.as_bytes());
        }
        let mut salt: Option<Salt> = self.read_entry(SALT)?;
        if salt.is_none() {
            let mut new = [0; 32];
            getrandom::fill(&mut new)
                .map_err(|error| Error::new(Code::Internal, error.to_string()))?;
            let new = Salt { run: String::new(), salt: Digest(new).to_string() };
            self.write_entry(SALT, &new)?;
            // Another step or worker may have won the race; the first write counts.
            salt = self.read_entry(SALT)?;
        }
        let salt = salt.map(|salt| salt.salt).unwrap_or_default();
        Ok(self.results.salt.get_or_init(|| salt).as_bytes())
    }

    fn read_entry<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>, Error> {
        let cache = ResultCache::next_to(&self.blobs);
        let text = match &self.remote {
            Some(remote) => remote.get_cache_entry(name)?,
            None => cache.read(name).map_err(|e| Error::storage("read", &cache.path(name), &e))?,
        };
        // Treat an incomplete entry as missing.
        Ok(text.and_then(|text| serde_json::from_slice(&text).ok()))
    }

    fn write_entry(&self, name: &str, entry: &impl Serialize) -> Result<(), Error> {
        let cache = ResultCache::next_to(&self.blobs);
        let to_error = |error: io::Error| Error::storage("write", &cache.path(name), &error);
        let text = serde_json::to_vec(entry).map_err(|error| to_error(error.into()))?;
        match &self.remote {
            Some(remote) => remote.put_cache_entry(name, text),
            None => cache.write(name, &text).map_err(to_error),
        }
    }
}

fn to_output((name, json, is_variable): (String, String, bool)) -> OutputValue {
    let source = if is_variable { OutputSource::Variable } else { OutputSource::File };
    OutputValue { key: name.into(), value: Value::from_raw_json(json), source }
}

fn with_inputs(cache_key: &CacheKey, task: &Task, inputs: &Inputs) -> CacheKey {
    let inputs = inputs.iter().map(|(name, state)| (file_part_name(task, name), state.clone()));
    cache_key.clone().into_iter().chain(inputs).collect()
}

/// The name that a file in the directory of a task has in a cache key.
fn file_part_name(task: &Task, name: &str) -> String {
    format!("file {}", task_directory(task, Path::new("")).join(name).display())
}

fn entry_name(cache_key: &CacheKey) -> String {
    let parts: String = cache_key.iter().map(|(name, hash)| format!("{name}\0{hash}\n")).collect();
    Digest::of(parts.as_bytes()).to_string()
}

/// The name of the file with the latest cache key of a step.
fn latest_entry_name(start: &StartTrial) -> String {
    format!("latest-{}", &Digest::of(start.name.path.as_bytes()).to_string()[..32])
}

/// Outputs are sorted by name.
fn insert_sorted(outputs: &mut Vec<OutputValue>, output: OutputValue) {
    let index = outputs.partition_point(|other| other.key < output.key);
    outputs.insert(index, output);
}

fn annotation(status: &serde_json::Value) -> OutputValue {
    OutputValue {
        key: OutputKind::CacheStatus.key(""),
        value: Value::from_json(status),
        source: OutputSource::File,
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::time::SystemTime;

    use dagmar_common::data::DataRef;
    use tempfile::TempDir;

    use super::*;
    use crate::testing;

    #[test]
    fn a_cache_hit_renews_the_blobs_of_its_result() {
        let directory = TempDir::new().unwrap();
        let root = directory.path();
        let workspaces = Workspaces::in_place(root, &root.join("workspaces"), &root.join("blobs"));
        let (store, blob) = (workspaces.store().unwrap(), Digest::of(b"pickle"));
        std::fs::write(store.path(blob), "pickle").unwrap();
        File::open(store.path(blob)).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
        let value = DataRef::Object { type_name: "Model".to_owned(), blob, size: 6 }.to_value();
        let key = OutputKind::Parameter.key("model");
        let snapshot = workspaces.snapshot(&testing::start(1, "true"), root).unwrap();
        let outputs = [OutputValue { key, value, source: OutputSource::File }];
        workspaces.restore(&outputs, &snapshot).unwrap();
        assert!(store.last_used(blob) > Some(SystemTime::UNIX_EPOCH));
    }
}
