//! Results of earlier runs, for steps with `cache: true`.
//!
//! A note on each result lies under the hash of its recipe: beside the catalog, or with the
//! coordinator. Another note has the latest recipe of each step, which tells what has changed when
//! no result fits.
//!
//! Only a result tells which of the files that match `put` are inputs. So the note under the recipe
//! is the newest result, and each result with inputs is also kept under a key that includes them.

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

use super::inputs::{FileRoles, Inputs, Snapshot};
use super::recipe::{CacheKey, recipe, with_coming_files};
use super::site::Workspaces;
use super::{Ended, Workspace, directory_of, get};
use crate::container::digests_here;
use crate::executor::not_started;
use crate::task::outside;
use crate::tenant;

/// The run log names this many changes.
const NAMED_MAX: usize = 20;

#[derive(Default)]
pub struct Results {
    running: Mutex<HashMap<Fence, Running>>,
    salt: OnceLock<String>,
}

/// A trial that found no result.
struct Running {
    start: Start,
    before: Snapshot,
    /// The reason for the miss, for the run log.
    remark: OutputValue,
}

enum Lookup {
    Hit(Stored),
    /// With the files that keep a matching result from being restored.
    Miss(Vec<String>),
}

/// The outputs of a step, with the run and the step that made them.
#[derive(Serialize, Deserialize)]
struct Stored {
    run: String,
    step: String,
    /// Name, JSON, and whether a variable was exported.
    outputs: Vec<(String, String, bool)>,
    files: FileRoles,
}

impl Stored {
    fn outputs(&self) -> Vec<OutputValue> {
        self.outputs.iter().cloned().map(output).collect()
    }
}

#[derive(Serialize, Deserialize)]
struct Latest {
    run: String,
    step: String,
    recipe: CacheKey,
    files: FileRoles,
}

impl Latest {
    /// The names of the parts that differ now, and of the files that are in the way.
    fn changed(
        &self,
        task: &Task,
        now: (&CacheKey, &Snapshot),
        conflicts: &[String],
    ) -> Vec<String> {
        let then = with_inputs(&self.recipe, task, &self.files.inputs);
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

/// The fate of a step with `cache: true`, if the step began now.
pub enum Foreseen {
    Taken(Vec<OutputValue>),
    /// With the changes since the last result of the step; none if there is no such result.
    Runs(Vec<String>),
}

/// The salt goes with no run.
#[derive(Serialize, Deserialize)]
struct Salt {
    run: String,
    salt: String,
}

impl Workspaces {
    /// The outcome of a trial that takes the result of an earlier run, with its files in place.
    pub fn known(&self, start: &Start, workspace: Option<&Path>) -> Option<Outcome> {
        // A step that runs again was asked to.
        if !start.task.cache || start.name.attempt != 1 {
            return None;
        }
        let found = self.find(start, workspace.unwrap_or(&self.root)).inspect_err(|error| {
            warn!("{} has no result to take: {error}", start.name.path);
        });
        let outputs = found.ok().flatten()?;
        Some(Outcome { ending: Ending::Succeeded, outputs, ..not_started(start.fence, "", 0) })
    }

    /// Finds the outputs of an earlier trial with the same recipe.
    fn find(&self, start: &Start, base: &Path) -> Result<Option<Vec<OutputValue>>, Error> {
        let (recipe, before) = (self.recipe(start, base, None)?, self.snapshot(start, base)?);
        let conflicts = match self.look_up(start, &recipe, &before)? {
            Lookup::Miss(conflicts) => conflicts,
            Lookup::Hit(stored) => {
                let from = serde_json::json!({ "from": format!("{}/{}", stored.run, stored.step) });
                let mut outputs = stored.outputs();
                add(&mut outputs, remark(&from));
                if self.restore(&outputs, &before).is_ok() {
                    return Ok(Some(outputs));
                }
                Vec::new()
            }
        };
        let told = match self.read_note::<Latest>(&latest_of(start))? {
            None => serde_json::json!({}),
            Some(latest) => {
                let changed = || latest.changed(&start.task, (&recipe, &before), &conflicts);
                let changed = tenant::act(changed);
                serde_json::json!({
                    "since": format!("{}/{}", latest.run, latest.step), "changed": changed,
                })
            }
        };
        let running = Running { start: start.clone(), before, remark: remark(&told) };
        self.running().insert(start.fence, running);
        Ok(None)
    }

    fn snapshot(&self, start: &Start, base: &Path) -> Result<Snapshot, Error> {
        let directory = directory_of(&start.task, base);
        tenant::act(|| Snapshot::take(start, directory, self.is_in_place(start)))
    }

    /// Finds the result with this recipe and these inputs, if it can be restored without loss.
    fn look_up(&self, start: &Start, recipe: &CacheKey, now: &Snapshot) -> Result<Lookup, Error> {
        let mut stored: Option<Stored> = self.read_note(&key(recipe))?;
        let mut roles = stored.as_ref().map(|it| it.files.clone()).unwrap_or_default();
        let mut inputs = tenant::act(|| now.inputs(&roles));
        if inputs != roles.inputs {
            stored = self.read_note(&key(&with_inputs(recipe, &start.task, &inputs)))?;
            roles = stored.as_ref().map(|it| it.files.clone()).unwrap_or_default();
            inputs = tenant::act(|| now.inputs(&roles));
        }
        let Some(stored) = stored.filter(|_| inputs == roles.inputs) else {
            return Ok(Lookup::Miss(Vec::new()));
        };
        let conflicts = now.conflicts(&roles, &files_in(&stored.outputs()), self.store()?);
        Ok(if conflicts.is_empty() { Lookup::Hit(stored) } else { Lookup::Miss(conflicts) })
    }

    /// Looks for the result of a trial in place, and writes nothing.
    pub fn foresee(&self, start: &Start) -> Result<Foreseen, Error> {
        if self.read_note::<Salt>(SALT)?.is_none() {
            return Ok(Foreseen::Runs(Vec::new()));
        }
        let recipe = with_coming_files(self.recipe(start, &self.root, None)?, start, &self.root)
            .map_err(|error| Error::storage("read the files in", &self.root, &error))?;
        let now = self.snapshot(start, &self.root)?.with_coming_files(start);
        let conflicts = match self.look_up(start, &recipe, &now)? {
            Lookup::Miss(conflicts) => conflicts,
            Lookup::Hit(stored) => {
                let (store, outputs) = (self.store()?, stored.outputs());
                let is_whole = |one: &OutputValue| {
                    large::blobs_of(&one.name, &one.value).into_iter().all(|blob| store.has(blob))
                };
                let is_available = |file: &DataFile| file.is_stored || now.has(file);
                if outputs.iter().all(is_whole) && files_in(&outputs).iter().all(is_available) {
                    return Ok(Foreseen::Taken(outputs));
                }
                Vec::new()
            }
        };
        let latest: Option<Latest> = self.read_note(&latest_of(start))?;
        let changed = latest.map(|latest| latest.changed(&start.task, (&recipe, &now), &conflicts));
        Ok(Foreseen::Runs(changed.unwrap_or_default()))
    }

    /// Puts files where the earlier trial has left them. If one is gone, it fails before it has
    /// written any.
    fn restore(&self, outputs: &[OutputValue], now: &Snapshot) -> Result<(), Error> {
        let blobs = outputs.iter().flat_map(|one| large::blobs_of(&one.name, &one.value));
        let (blobs, store): (Vec<Digest>, _) = (blobs.collect(), self.store()?);
        self.bring(blobs.iter().copied())?;
        if let Some(remote) = self.remote.as_ref().filter(|_| !blobs.is_empty()) {
            // Blobs that a new run names count as new, so that they stay.
            return remote.send(store, &blobs);
        }
        let mut missing = files_in(outputs);
        tenant::act(|| missing.retain(|file| !now.has(file)));
        // A file without a copy cannot be placed, so it goes first.
        missing.sort_by_key(|file| file.is_stored);
        missing.iter().try_for_each(|file| get::place(store, file, now.directory()))
    }

    /// Keeps the result of a trial for later runs, and adds the remark to its outputs.
    pub fn keep(&self, outcome: &mut Outcome, ended: &Ended) {
        let Some(running) = self.running().remove(&outcome.fence) else { return };
        let Running { start, before, remark } = running;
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
        let kept = self.recipe(&start, base, image).and_then(|recipe| {
            let (store, put) = (self.store()?, files_in(&outcome.outputs));
            let latest: Option<Latest> = self.read_note(&latest_of(&start))?;
            let earlier = latest.map(|latest| latest.files).unwrap_or_default();
            let files = tenant::act(|| before.roles(&start, &put, &earlier, store));
            let stored = Stored { run, step, outputs: outputs.collect(), files };
            self.write_note(&key(&recipe), &stored)?;
            if !stored.files.inputs.is_empty() {
                let whole = with_inputs(&recipe, &start.task, &stored.files.inputs);
                self.write_note(&key(&whole), &stored)?;
            }
            let Stored { run, step, files, .. } = stored;
            self.write_note(&latest_of(&start), &Latest { run, step, recipe, files })
        });
        if let Err(error) = kept {
            warn!("the result of {} is not kept: {error}", start.name.path);
        }
        add(&mut outcome.outputs, remark);
    }

    /// `base` is the directory of the project. `image` is the digest of the image in which the
    /// trial has run: the name may have moved on since.
    fn recipe(&self, start: &Start, base: &Path, image: Option<String>) -> Result<CacheKey, Error> {
        let environment = self.environment.get().map(Vec::as_slice).unwrap_or_default();
        let vault = self.vaults.of(start);
        let outside = outside::facts([&*start.task], environment, (base, &vault), self.salt()?);
        // Steps may have left links to files that only this process can read.
        let found = tenant::act(|| recipe(start, base, outside));
        let mut recipe =
            found.map_err(|error| Error::storage("read the files in", base, &error))?;
        // A name with a digest says all, also to a worker that has not pulled the image.
        if let Some(name) =
            start.task.surroundings.container.as_ref().filter(|it| !it.contains('@'))
        {
            let digest = image.or_else(|| digests_here(name).into_iter().next());
            recipe.insert("image".to_owned(), format!("{name} {}", digest.unwrap_or_default()));
        }
        Ok(recipe)
    }

    fn salt(&self) -> Result<&[u8], Error> {
        if let Some(known) = self.results.salt.get() {
            return Ok(known.as_bytes());
        }
        let mut salt: Option<Salt> = self.read_note(SALT)?;
        if salt.is_none() {
            let mut new = [0; 32];
            getrandom::fill(&mut new)
                .map_err(|error| Error::new(Code::Internal, error.to_string()))?;
            let new = Salt { run: String::new(), salt: Digest(new).to_string() };
            self.write_note(SALT, &new)?;
            // Another step or worker may have been faster: the first bytes count.
            salt = self.read_note(SALT)?;
        }
        let salt = salt.map(|salt| salt.salt).unwrap_or_default();
        Ok(self.results.salt.get_or_init(|| salt).as_bytes())
    }

    fn running(&self) -> std::sync::MutexGuard<'_, HashMap<Fence, Running>> {
        self.results.running.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn read_note<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>, Error> {
        let notes = ResultCache::beside(&self.blobs);
        let text = match &self.remote {
            Some(remote) => remote.find_note(name)?,
            None => notes.read(name).map_err(|e| Error::storage("read", &notes.path(name), &e))?,
        };
        // A note that is not whole is as good as none.
        Ok(text.and_then(|text| serde_json::from_slice(&text).ok()))
    }

    fn write_note(&self, name: &str, note: &impl Serialize) -> Result<(), Error> {
        let notes = ResultCache::beside(&self.blobs);
        let fault = |error: io::Error| Error::storage("write", &notes.path(name), &error);
        let text = serde_json::to_vec(note).map_err(|error| fault(error.into()))?;
        match &self.remote {
            Some(remote) => remote.keep_note(name, text),
            None => notes.write(name, &text).map_err(fault),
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

fn with_inputs(recipe: &CacheKey, task: &Task, inputs: &Inputs) -> CacheKey {
    let inputs = inputs.iter().map(|(name, state)| (part_of(task, name), state.clone()));
    recipe.clone().into_iter().chain(inputs).collect()
}

/// The name that a file in the directory of a task has in a recipe.
fn part_of(task: &Task, name: &str) -> String {
    format!("file {}", directory_of(task, Path::new("")).join(name).display())
}

fn key(recipe: &CacheKey) -> String {
    let parts: String = recipe.iter().map(|(name, hash)| format!("{name}\0{hash}\n")).collect();
    Digest::of(parts.as_bytes()).to_string()
}

/// The name of the file with the latest recipe of a step.
fn latest_of(start: &Start) -> String {
    format!("latest-{}", &Digest::of(start.name.path.as_bytes()).to_string()[..32])
}

/// Outputs are sorted by name.
fn add(outputs: &mut Vec<OutputValue>, one: OutputValue) {
    let place = outputs.partition_point(|other| other.name < one.name);
    outputs.insert(place, one);
}

fn remark(told: &serde_json::Value) -> OutputValue {
    OutputValue {
        name: OutputKind::CacheStatus.key(""),
        value: Value::from_json(told),
        way: OutputWay::File,
    }
}
