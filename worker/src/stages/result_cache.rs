//! The result cache, for steps with `cache: true`.
//!
//! Each result is stored under the hash of its cache key, next to the catalog or on the
//! coordinator. Another entry holds the latest key of each step, to explain cache misses.
//!
//! Only a result shows which of the files that match `put` are inputs. The entry under the plain
//! key is therefore the newest result, and a result with inputs is also stored under a key that
//! includes them.

use std::collections::HashMap;
use std::io;
use std::path::Path;
use std::sync::{Mutex, OnceLock, PoisonError};

use dagmar_common::code;
use dagmar_common::data::{DataFile, is_object};
use dagmar_common::error::{Code, Error};
use dagmar_common::graph::Task;
use dagmar_common::ids::{Digest, Fence};
use dagmar_common::large;
use dagmar_common::lease::{Ending, Outcome, OutputValue, OutputWay, Start};
use dagmar_common::output::OutputKind;
use dagmar_common::value::Value;
use dagmar_storage::{PACKAGE, PYTHON, ResultCache, SALT};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tracing::warn;

use super::cache_key::{CacheKey, cache_key, with_upstream_files};
use super::inputs::{FileRoles, Inputs, Snapshot};
use super::workspaces::Workspaces;
use super::{Ended, Workspace, directory_of, get};
use crate::container::local_image_digests;
use crate::executor::not_started;
use crate::run_as;
use crate::task::host_inputs;

/// The run log names this many changes.
const NAMED_MAX: usize = 20;

#[derive(Default)]
pub struct CacheState {
    running: Mutex<HashMap<Fence, Running>>,
    salt: OnceLock<String>,
}

/// A trial that missed the cache.
struct Running {
    start: Start,
    before: Snapshot,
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
        self.outputs.iter().cloned().map(output).collect()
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
    fn changed(
        &self,
        task: &Task,
        now: (&CacheKey, &Snapshot),
        conflicts: &[String],
    ) -> Vec<String> {
        let then = with_inputs(&self.cache_key, task, &self.files.inputs);
        let now = with_inputs(now.0, task, &now.1.inputs(&self.files));
        let names = then.keys().chain(now.keys()).filter(|name| then.get(*name) != now.get(*name));
        let conflicts = conflicts.iter().map(|name| part_of(task, name));
        let mut changed: Vec<String> = names.cloned().chain(conflicts).collect();
        changed.sort();
        changed.dedup();
        if changed.iter().any(|name| name.starts_with(PYTHON)) {
            // All packages of another interpreter differ, too.
            changed.retain(|name| !name.starts_with(PACKAGE));
        }
        changed.truncate(NAMED_MAX);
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
    pub fn cached_outcome(&self, start: &Start, workspace: Option<&Path>) -> Option<Outcome> {
        // A retry always runs.
        if !start.task.cache || start.name.attempt != 1 {
            return None;
        }
        let found = self.find(start, workspace.unwrap_or(&self.root)).inspect_err(|error| {
            warn!("{} has no result to take: {error}", start.name.path);
        });
        let outputs = found.ok().flatten()?;
        Some(Outcome { ending: Ending::Succeeded, outputs, ..not_started(start.fence, "", 0) })
    }

    /// Finds the outputs of an earlier trial with the same cache key.
    fn find(&self, start: &Start, base: &Path) -> Result<Option<Vec<OutputValue>>, Error> {
        let (cache_key, before) = (self.cache_key(start, base, None)?, self.snapshot(start, base)?);
        let conflicts = match self.look_up(start, &cache_key, &before)? {
            Lookup::Miss(conflicts) => conflicts,
            Lookup::Hit(stored) => {
                let from = serde_json::json!({ "from": format!("{}/{}", stored.run, stored.step) });
                let mut outputs = stored.outputs();
                add(&mut outputs, annotation(&from));
                if self.restore(&outputs, &before).is_ok() {
                    return Ok(Some(outputs));
                }
                Vec::new()
            }
        };
        let status = match self.read_entry::<LatestEntry>(&latest_of(start))? {
            None => serde_json::json!({}),
            Some(latest) => {
                let changed = || latest.changed(&start.task, (&cache_key, &before), &conflicts);
                let changed = run_as::impersonate(changed);
                serde_json::json!({
                    "since": format!("{}/{}", latest.run, latest.step), "changed": changed,
                })
            }
        };
        let running = Running { start: start.clone(), before, annotation: annotation(&status) };
        self.running().insert(start.fence, running);
        Ok(None)
    }

    fn snapshot(&self, start: &Start, base: &Path) -> Result<Snapshot, Error> {
        let directory = directory_of(&start.task, base);
        run_as::impersonate(|| Snapshot::take(start, directory, self.is_in_place(start)))
    }

    /// Finds the result with this cache key and these inputs, if it can be restored without loss.
    fn look_up(
        &self,
        start: &Start,
        cache_key: &CacheKey,
        now: &Snapshot,
    ) -> Result<Lookup, Error> {
        let mut stored: Option<CacheEntry> = self.read_entry(&key(cache_key))?;
        let mut roles = stored.as_ref().map(|it| it.files.clone()).unwrap_or_default();
        let mut inputs = run_as::impersonate(|| now.inputs(&roles));
        if inputs != roles.inputs {
            stored = self.read_entry(&key(&with_inputs(cache_key, &start.task, &inputs)))?;
            roles = stored.as_ref().map(|it| it.files.clone()).unwrap_or_default();
            inputs = run_as::impersonate(|| now.inputs(&roles));
        }
        let Some(stored) = stored.filter(|_| inputs == roles.inputs) else {
            return Ok(Lookup::Miss(Vec::new()));
        };
        let conflicts = now.conflicts(&roles, &files_in(&stored.outputs()), self.store()?);
        Ok(if conflicts.is_empty() { Lookup::Hit(stored) } else { Lookup::Miss(conflicts) })
    }

    /// Looks up the result of an in-place trial without writing anything.
    pub fn predict_cache(&self, start: &Start) -> Result<CachePrediction, Error> {
        if self.read_entry::<Salt>(SALT)?.is_none() {
            return Ok(CachePrediction::Miss(Vec::new()));
        }
        let cache_key =
            with_upstream_files(self.cache_key(start, &self.root, None)?, start, &self.root)
                .map_err(|error| Error::storage("read the files in", &self.root, &error))?;
        let now = self.snapshot(start, &self.root)?.with_upstream_files(start);
        let conflicts = match self.look_up(start, &cache_key, &now)? {
            Lookup::Miss(conflicts) => conflicts,
            Lookup::Hit(stored) => {
                let (store, outputs) = (self.store()?, stored.outputs());
                let is_whole = |one: &OutputValue| {
                    large::blobs_of(&one.name, &one.value).into_iter().all(|blob| store.has(blob))
                };
                let is_available = |file: &DataFile| file.is_stored || now.has(file);
                if outputs.iter().all(is_whole) && files_in(&outputs).iter().all(is_available) {
                    return Ok(CachePrediction::Hit(outputs));
                }
                Vec::new()
            }
        };
        let latest: Option<LatestEntry> = self.read_entry(&latest_of(start))?;
        let changed =
            latest.map(|latest| latest.changed(&start.task, (&cache_key, &now), &conflicts));
        Ok(CachePrediction::Miss(changed.unwrap_or_default()))
    }

    /// Restores the files of a cached result. If one is missing, fails before writing any.
    fn restore(&self, outputs: &[OutputValue], now: &Snapshot) -> Result<(), Error> {
        let blobs = outputs.iter().flat_map(|one| large::blobs_of(&one.name, &one.value));
        let (blobs, store): (Vec<Digest>, _) = (blobs.collect(), self.store()?);
        self.ensure_local(blobs.iter().copied())?;
        if let Some(remote) = self.remote.as_ref().filter(|_| !blobs.is_empty()) {
            // Send the blobs again, so that retention treats them as new.
            return remote.send(store, &blobs);
        }
        let mut missing = files_in(outputs);
        run_as::impersonate(|| missing.retain(|file| !now.has(file)));
        // A file without a copy cannot be placed, so it goes first.
        missing.sort_by_key(|file| file.is_stored);
        missing.iter().try_for_each(|file| get::copy_into(store, file, now.directory()))
    }

    /// Caches the result of a trial, and adds the reason for its miss to its outputs.
    pub fn cache_result(&self, outcome: &mut Outcome, ended: &Ended) {
        let Some(running) = self.running().remove(&outcome.fence) else { return };
        let Running { start, before, annotation } = running;
        if outcome.ending != Ending::Succeeded {
            return;
        }
        let (run, step) = (start.name.run_id.to_string(), start.name.path.to_string());
        let outputs = outcome.outputs.iter().map(|one| {
            let is_variable = one.way == OutputWay::Variable;
            (one.name.to_string(), one.value.spelled().to_owned(), is_variable)
        });
        // The files as the step leaves them: those that it wrote must be there the next time.
        let base = ended.workspace.as_ref().map_or(&*self.root, Workspace::path);
        let image = outcome
            .outputs
            .iter()
            .find(|it| OutputKind::CodeIdentity.name_in(&it.name) == Some(code::IMAGE));
        let image = image.map(|output| output.value.bare());
        let kept = self.cache_key(&start, base, image).and_then(|cache_key| {
            let (store, put) = (self.store()?, files_in(&outcome.outputs));
            let latest: Option<LatestEntry> = self.read_entry(&latest_of(&start))?;
            let earlier = latest.map(|latest| latest.files).unwrap_or_default();
            let files = run_as::impersonate(|| before.roles(&start, &put, &earlier, store));
            let stored = CacheEntry { run, step, outputs: outputs.collect(), files };
            self.write_entry(&key(&cache_key), &stored)?;
            if !stored.files.inputs.is_empty() {
                let whole = with_inputs(&cache_key, &start.task, &stored.files.inputs);
                self.write_entry(&key(&whole), &stored)?;
            }
            let CacheEntry { run, step, files, .. } = stored;
            self.write_entry(&latest_of(&start), &LatestEntry { run, step, cache_key, files })
        });
        if let Err(error) = kept {
            warn!("the result of {} is not kept: {error}", start.name.path);
        }
        add(&mut outcome.outputs, annotation);
    }

    /// `base` is the project directory. `image` is the digest of the image that the trial ran in,
    /// since its tag may have moved.
    fn cache_key(
        &self,
        start: &Start,
        base: &Path,
        image: Option<String>,
    ) -> Result<CacheKey, Error> {
        let environment = self.environment.get().map(Vec::as_slice).unwrap_or_default();
        let secret_cache = self.secret_caches.of(start);
        let outside =
            host_inputs::facts([&*start.task], environment, (base, &secret_cache), self.salt()?);
        // Steps may have left links to files that only this process can read.
        let found = run_as::impersonate(|| cache_key(start, base, outside));
        let mut cache_key =
            found.map_err(|error| Error::storage("read the files in", base, &error))?;
        // A name with a digest identifies the image, even on a worker that has not pulled it.
        if let Some(name) =
            start.task.surroundings.container.as_ref().filter(|it| !it.contains('@'))
        {
            let digest = image.or_else(|| local_image_digests(name).into_iter().next());
            cache_key.insert("image".to_owned(), format!("{name} {}", digest.unwrap_or_default()));
        }
        Ok(cache_key)
    }

    fn salt(&self) -> Result<&[u8], Error> {
        if let Some(known) = self.results.salt.get() {
            return Ok(known.as_bytes());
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

    fn running(&self) -> std::sync::MutexGuard<'_, HashMap<Fence, Running>> {
        self.results.running.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn read_entry<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>, Error> {
        let notes = ResultCache::beside(&self.blobs);
        let text = match &self.remote {
            Some(remote) => remote.get_cache_entry(name)?,
            None => notes.read(name).map_err(|e| Error::storage("read", &notes.path(name), &e))?,
        };
        // Treat an incomplete entry as missing.
        Ok(text.and_then(|text| serde_json::from_slice(&text).ok()))
    }

    fn write_entry(&self, name: &str, note: &impl Serialize) -> Result<(), Error> {
        let notes = ResultCache::beside(&self.blobs);
        let to_error = |error: io::Error| Error::storage("write", &notes.path(name), &error);
        let text = serde_json::to_vec(note).map_err(|error| to_error(error.into()))?;
        match &self.remote {
            Some(remote) => remote.put_cache_entry(name, text),
            None => notes.write(name, &text).map_err(to_error),
        }
    }
}

fn output((name, json, is_variable): (String, String, bool)) -> OutputValue {
    let way = if is_variable { OutputWay::Variable } else { OutputWay::File };
    OutputValue { name: name.into(), value: Value::from_spelled(json), way }
}

/// The files among outputs, without objects.
fn files_in(outputs: &[OutputValue]) -> Vec<DataFile> {
    let files = outputs.iter().filter_map(|one| DataFile::read(&one.name, &one.value));
    files.filter(|file| !is_object(&file.path)).collect()
}

fn with_inputs(cache_key: &CacheKey, task: &Task, inputs: &Inputs) -> CacheKey {
    let inputs = inputs.iter().map(|(name, state)| (part_of(task, name), state.clone()));
    cache_key.clone().into_iter().chain(inputs).collect()
}

/// The name that a file in the directory of a task has in a cache key.
fn part_of(task: &Task, name: &str) -> String {
    format!("file {}", directory_of(task, Path::new("")).join(name).display())
}

fn key(cache_key: &CacheKey) -> String {
    let parts: String = cache_key.iter().map(|(name, hash)| format!("{name}\0{hash}\n")).collect();
    Digest::of(parts.as_bytes()).to_string()
}

/// The name of the file with the latest cache key of a step.
fn latest_of(start: &Start) -> String {
    format!("latest-{}", &Digest::of(start.name.path.as_bytes()).to_string()[..32])
}

/// Outputs are sorted by name.
fn add(outputs: &mut Vec<OutputValue>, one: OutputValue) {
    let index = outputs.partition_point(|other| other.name < one.name);
    outputs.insert(index, one);
}

fn annotation(status: &serde_json::Value) -> OutputValue {
    OutputValue {
        name: OutputKind::CacheStatus.key(""),
        value: Value::from_json(status),
        way: OutputWay::File,
    }
}
