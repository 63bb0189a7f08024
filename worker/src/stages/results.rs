//! Results of earlier runs, for steps with `cache: true`.
//!
//! A note on each result lies under the hash of its recipe: beside the catalog, or with the
//! coordinator. Another note has the latest recipe of each step, which tells what has changed when
//! no result fits.

use std::collections::HashMap;
use std::io;
use std::path::Path;
use std::sync::{Mutex, OnceLock, PoisonError};

use dagmar_catalog::{Notes, PACKAGE, PYTHON, SALT};
use dagmar_common::code;
use dagmar_common::data::{CACHE, DataFile, is_object};
use dagmar_common::ids::{Digest, Fence};
use dagmar_common::large;
use dagmar_common::lease::{Ending, Outcome, OutputValue, OutputWay, Start};
use dagmar_common::problem::{Code, Problem};
use dagmar_common::value::Value;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tracing::warn;

use super::recipe::{Recipe, recipe, with_coming_files};
use super::site::Site;
use super::{Ended, Workspace, directory_of, get};
use crate::container::digests_here;
use crate::executor::not_started;
use crate::task::outside;
use crate::tenant;

/// The run log names this many changes.
const NAMED_MAX: usize = 20;

#[derive(Default)]
pub struct Results {
    /// Trials that run, with the remark for their run logs.
    running: Mutex<HashMap<Fence, (Start, OutputValue)>>,
    salt: OnceLock<String>,
}

/// The outputs of a step, with the run and the step that made them.
#[derive(Serialize, Deserialize)]
struct Stored {
    run: String,
    step: String,
    /// Name, JSON, and whether a variable was exported.
    outputs: Vec<(String, String, bool)>,
}

#[derive(Serialize, Deserialize)]
struct Latest {
    run: String,
    step: String,
    recipe: Recipe,
}

impl Latest {
    /// The names of the parts that a recipe has otherwise.
    fn changed(&self, recipe: &Recipe) -> Vec<String> {
        let names = self.recipe.keys().chain(recipe.keys());
        let mut changed: Vec<&String> =
            names.filter(|name| self.recipe.get(*name) != recipe.get(*name)).collect();
        changed.sort();
        changed.dedup();
        if changed.iter().any(|name| name.starts_with(PYTHON)) {
            // All packages of another interpreter differ, too.
            changed.retain(|name| !name.starts_with(PACKAGE));
        }
        changed.truncate(NAMED_MAX);
        changed.into_iter().cloned().collect()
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

impl Site {
    /// The outcome of a trial that takes the result of an earlier run, with its files in place.
    pub fn known(&self, start: &Start, workspace: Option<&Path>) -> Option<Outcome> {
        // A step that runs again was asked to.
        if !start.task.cache || start.name.attempt != 1 {
            return None;
        }
        let found = self.find(start, workspace.unwrap_or(&self.root)).inspect_err(|problem| {
            warn!("{} has no result to take: {problem}", start.name.path);
        });
        let outputs = found.ok().flatten()?;
        Some(Outcome { ending: Ending::Succeeded, outputs, ..not_started(start.fence, "", 0) })
    }

    /// Finds the outputs of an earlier trial with the same recipe.
    fn find(&self, start: &Start, base: &Path) -> Result<Option<Vec<OutputValue>>, Problem> {
        let recipe = self.recipe(start, base, None)?;
        if let Some(Stored { run, step, outputs }) = self.read_note(&key(&recipe))? {
            let from = serde_json::json!({ "from": format!("{run}/{step}") });
            let mut outputs: Vec<_> = outputs.into_iter().map(output).collect();
            add(&mut outputs, remark(&from));
            if self.restore(&outputs, &directory_of(&start.task, base), start.fence).is_ok() {
                return Ok(Some(outputs));
            }
        }
        let latest: Option<Latest> = self.read_note(&latest_of(start))?;
        let told = latest.map_or_else(
            || serde_json::json!({}),
            |latest| {
                let changed = latest.changed(&recipe);
                serde_json::json!({
                    "since": format!("{}/{}", latest.run, latest.step), "changed": changed,
                })
            },
        );
        self.running().insert(start.fence, (start.clone(), remark(&told)));
        Ok(None)
    }

    /// Looks for the result of a trial in place, and writes nothing.
    pub fn foresee(&self, start: &Start) -> Result<Foreseen, Problem> {
        if self.read_note::<Salt>(SALT)?.is_none() {
            return Ok(Foreseen::Runs(Vec::new()));
        }
        let recipe = with_coming_files(self.recipe(start, &self.root, None)?, start, &self.root)
            .map_err(|error| Problem::storage("read the files in", &self.root, &error))?;
        if let Some(Stored { outputs, .. }) = self.read_note(&key(&recipe))? {
            let store = self.store()?;
            let outputs: Vec<_> = outputs.into_iter().map(output).collect();
            let is_whole = |one: &OutputValue| {
                large::blobs_of(&one.name, &one.value).into_iter().all(|blob| store.has(blob))
            };
            if outputs.iter().all(is_whole) {
                return Ok(Foreseen::Taken(outputs));
            }
        }
        let latest: Option<Latest> = self.read_note(&latest_of(start))?;
        Ok(Foreseen::Runs(latest.map(|latest| latest.changed(&recipe)).unwrap_or_default()))
    }

    /// Puts files where the earlier trial has left them. Fails if one is gone.
    fn restore(
        &self,
        outputs: &[OutputValue],
        directory: &Path,
        fence: Fence,
    ) -> Result<(), Problem> {
        let blobs = outputs.iter().flat_map(|one| large::blobs_of(&one.name, &one.value));
        let (blobs, store): (Vec<Digest>, _) = (blobs.collect(), self.store()?);
        if let Some(remote) = self.remote.as_ref().filter(|_| !blobs.is_empty()) {
            self.bring(blobs.iter().copied())?;
            // Blobs that a new run names count as new, so that they stay.
            return remote.send(store, &blobs);
        }
        outputs.iter().try_for_each(|output| match DataFile::read(&output.name, &output.value) {
            Some(file) if !is_object(&file.path) => get::place(store, &file, directory, fence),
            _ => self.bring(large::blobs_of(&output.name, &output.value)),
        })
    }

    /// Keeps the result of a trial for later runs, and adds the remark to its outputs.
    pub fn keep(&self, outcome: &mut Outcome, ended: &Ended) {
        let Some((start, remark)) = self.running().remove(&outcome.fence) else { return };
        if outcome.ending != Ending::Succeeded {
            return;
        }
        let (run, step) = (start.name.run_id.to_string(), start.name.path.to_string());
        let stored = outcome.outputs.iter().map(|one| {
            let is_variable = one.way == OutputWay::Variable;
            (one.name.to_string(), one.value.spelled().to_owned(), is_variable)
        });
        let stored = Stored { run: run.clone(), step: step.clone(), outputs: stored.collect() };
        // The files as the step leaves them: those that it wrote must be there the next time.
        let base = ended.workspace.as_ref().map_or(&*self.root, Workspace::path);
        let image = outcome.outputs.iter().find(|it| code::kind_of(&it.name) == Some(code::IMAGE));
        let image = image.map(|output| output.value.bare());
        let kept = self.recipe(&start, base, image).and_then(|recipe| {
            self.write_note(&key(&recipe), &stored)?;
            self.write_note(&latest_of(&start), &Latest { run, step, recipe })
        });
        if let Err(problem) = kept {
            warn!("the result of {} is not kept: {problem}", start.name.path);
        }
        add(&mut outcome.outputs, remark);
    }

    /// `base` is the directory of the project. `image` is the digest of the image in which the
    /// trial has run: the name may have moved on since.
    fn recipe(&self, start: &Start, base: &Path, image: Option<String>) -> Result<Recipe, Problem> {
        let environment = self.environment.get().map(Vec::as_slice).unwrap_or_default();
        let vault = self.vaults.of(start);
        let outside = outside::facts([&*start.task], environment, (base, &vault), self.salt()?);
        // Steps may have left links to files that only this process can read.
        let found = tenant::act(|| recipe(start, base, outside));
        let mut recipe =
            found.map_err(|error| Problem::storage("read the files in", base, &error))?;
        // A name with a digest says all, also to a worker that has not pulled the image.
        if let Some(name) =
            start.task.surroundings.container.as_ref().filter(|it| !it.contains('@'))
        {
            let digest = image.or_else(|| digests_here(name).into_iter().next());
            recipe.insert("image".to_owned(), format!("{name} {}", digest.unwrap_or_default()));
        }
        Ok(recipe)
    }

    fn salt(&self) -> Result<&[u8], Problem> {
        if let Some(known) = self.results.salt.get() {
            return Ok(known.as_bytes());
        }
        let mut salt: Option<Salt> = self.read_note(SALT)?;
        if salt.is_none() {
            let mut new = [0; 32];
            getrandom::fill(&mut new)
                .map_err(|error| Problem::new(Code::Internal, error.to_string()))?;
            let new = Salt { run: String::new(), salt: Digest(new).to_string() };
            self.write_note(SALT, &new)?;
            // Another step or worker may have been faster: the first bytes count.
            salt = self.read_note(SALT)?;
        }
        let salt = salt.map(|salt| salt.salt).unwrap_or_default();
        Ok(self.results.salt.get_or_init(|| salt).as_bytes())
    }

    fn running(&self) -> std::sync::MutexGuard<'_, HashMap<Fence, (Start, OutputValue)>> {
        self.results.running.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn read_note<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>, Problem> {
        let notes = Notes::beside(&self.blobs);
        let text = match &self.remote {
            Some(remote) => remote.find_note(name)?,
            None => {
                notes.read(name).map_err(|e| Problem::storage("read", &notes.path(name), &e))?
            }
        };
        // A note that is not whole is as good as none.
        Ok(text.and_then(|text| serde_json::from_slice(&text).ok()))
    }

    fn write_note(&self, name: &str, note: &impl Serialize) -> Result<(), Problem> {
        let notes = Notes::beside(&self.blobs);
        let fault = |error: io::Error| Problem::storage("write", &notes.path(name), &error);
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

fn key(recipe: &Recipe) -> String {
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
    OutputValue { name: CACHE.into(), value: Value::from_json(told), way: OutputWay::File }
}
