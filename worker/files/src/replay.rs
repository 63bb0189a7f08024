//! Steps of a reproduction that return their recorded result instead of running.
//!
//! `dagmar reproduce` gives such a step a mode. With `IfUnaffected`, it is replayed only if its
//! trace shows that nothing it used has changed, and otherwise runs. With `Required` and `Optional`
//! it never runs; without a recorded result, the first fails and the second succeeds with no
//! outputs.

use std::collections::HashMap;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::{Arc, Mutex};

use dagmar_cache::Restoration;
use dagmar_environment::host::run_as;
use dagmar_environment::task::location::task_directory;
use dagmar_environment::task::parameters;
use dagmar_environment::task::start_failure::spawn_failure_outcome;
use dagmar_inputs::{Comparison, FileView, LiveFiles, without_ignored};
use dagmar_storage::replay::{RecordedResults, RecordedStep, artifact_fingerprint, fingerprint};
use dagmar_storage::trace::{FileHashes, FileState, Input, Observation, Trace, TracedPath, Write};
use dagmar_storage::tree::{self, Existing, Tree, Unpacker};
use dagmar_supervisor::sync::lock;
use dagmar_types::cache_status::{CacheStatus, ReplayStatus};
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::data::display_path;
use dagmar_types::error::Error;
use dagmar_types::formatting::artifact_name;
use dagmar_types::graph::{Function, Replay, ReplayMode, Task, TaskCommand};
use dagmar_types::ids::Digest;
use dagmar_types::inputs::{ChangeKind, InputChange, StepInput};
use dagmar_types::lease::{Outcome, StartTrial, TrialStatus};
use dagmar_types::project_environment::ORIGINALS_DIR;
use dagmar_types::step_path::format_step_reference;
use dagmar_types::value::Value;
use rustix::io::Errno;

use super::workspaces::{PreparedWorkspace, Workspaces};

/// The limit of each list in the status of a step.
const LISTED_MAX: usize = 20;

/// The results of the latest reproduction, which all of its steps need.
#[derive(Default)]
pub(super) struct Replays(Mutex<Option<(Digest, Arc<Recording>)>>);

impl Replays {
    /// Frees the memory of results that no trial is using.
    pub fn clear(&self) {
        // Do not block: the thread with the lock may be waiting for memory, and has already dropped
        // the old results.
        if let Ok(mut latest) = self.0.try_lock() {
            *latest = None;
        }
    }
}

struct Recording {
    results: RecordedResults,
    hashes: FileHashes,
    /// The comparisons of inputs that several traces share, by their blob.
    shared: Mutex<HashMap<Digest, Comparison>>,
}

type Prepared = Result<Option<PreparedWorkspace>, Error>;

impl Workspaces {
    /// Prepares a trial, and breaks with its outcome if it must not run.
    pub(super) fn prepare_or_replay(&self, start: &StartTrial) -> ControlFlow<Outcome, Prepared> {
        let Some(replay) = start.task.replay else {
            return ControlFlow::Continue(self.prepare(start));
        };
        let prepared = self.prepare(start);
        let workspace = prepared
            .as_ref()
            .ok()
            .and_then(|workspace| Some(&*workspace.as_ref()?.path));
        let replayed = match &prepared {
            Ok(_) => self.replay(start, replay, Ok(workspace.unwrap_or(&self.root))),
            // For example, a changed step no longer stores a file that this one gets.
            Err(error)
                if replay.mode == ReplayMode::Optional && !super::is_staging_failure(error) =>
            {
                self.replay(start, replay, Err(error))
            }
            Err(_) => Ok(None),
        };

        let flow = match replayed {
            Ok(None) => return ControlFlow::Continue(prepared),
            Ok(Some(outcome)) => ControlFlow::Break(outcome),
            Err(error) => ControlFlow::Continue(Err(error)),
        };
        // The trial will not run, so it needs no workspace.
        if let Some(path) = workspace {
            self.remove(path);
        }
        flow
    }

    /// None if the trial runs. `project` is its prepared directory, or the error of its
    /// preparation.
    fn replay(
        &self,
        start: &StartTrial,
        Replay { results, mode }: Replay,
        project: Result<&Path, &Error>,
    ) -> Result<Option<Outcome>, Error> {
        let recording = self.recording(results)?;
        let run = &recording.results.run;
        let path = &start.name.path;
        let original_step = format_step_reference(run, path);

        let Some(step) = recording.results.steps.get(path) else {
            return Ok(match mode {
                ReplayMode::IfUnaffected => None,
                ReplayMode::Optional => {
                    let step = RecordedStep::default();
                    let status = ReplayStatus::default();
                    Some(replayed_success(start, &step, original_step, status))
                }
                ReplayMode::Required => {
                    let reason = format!("not run, and {run} has no result for this step");
                    Some(not_run(start, &reason))
                }
            });
        };

        if let Some(reason) = step.failure {
            if mode == ReplayMode::IfUnaffected {
                return Ok(None);
            }
            return Ok(Some(Outcome {
                status: TrialStatus::Failed(reason),
                outputs: step.outputs.clone(),
                artifacts: step.artifacts.clone(),
                metadata: step.metadata.clone(),
                ..not_run(start, &format!("not run; this step failed in {run}"))
            }));
        }

        let trace = step
            .metadata
            .trace
            .map(|blob| Trace::load(self, blob))
            .transpose()?;
        let mut changes = self.changes(start, &recording, step, trace.as_ref(), project)?;
        let is_unaffected = changes.is_empty() && trace.as_ref().is_some_and(Trace::is_complete);
        if mode == ReplayMode::IfUnaffected && !is_unaffected {
            return Ok(None);
        }

        // In a copy of the project, later steps get only artifacts, and fetch them themselves.
        let mut unrestored = SortedSet::new();
        if self.is_in_place(start) {
            if let Some(trace) = &trace {
                unrestored.extend(self.restore_traced_writes(&recording, trace)?);
            }
            unrestored.extend(self.restore_recorded_artifacts(start, step)?);
        }
        changes.truncate(LISTED_MAX);
        let status = ReplayStatus {
            is_recorded: true,
            changes,
            unrestored: unrestored.into_iter().take(LISTED_MAX).collect(),
        };
        Ok(Some(replayed_success(start, step, original_step, status)))
    }

    /// Describes why the step might have another result if it ran.
    fn changes(
        &self,
        start: &StartTrial,
        recording: &Recording,
        step: &RecordedStep,
        trace: Option<&Trace>,
        project: Result<&Path, &Error>,
    ) -> Result<Vec<String>, Error> {
        let mut changes = Vec::new();
        if step.is_redefined {
            changes.push("its definition changed".to_owned());
        }

        let values = ValueComparison::new(start, &recording.results, step, trace);
        changes.extend(values.changed().iter().map(ToString::to_string));
        changes.extend(values.removed().iter().map(ToString::to_string));

        match (project, trace) {
            (Ok(project), Some(trace)) => {
                changes.extend(self.changed_files(recording, trace, project)?);
            }
            (Ok(_), None) => {}
            (Err(error), _) => changes.push(error.message.clone()),
        }
        Ok(changes)
    }

    fn recording(&self, blob: Digest) -> Result<Arc<Recording>, Error> {
        let mut latest = lock(&self.replays.0);
        if let Some((_, recording)) = latest.as_ref().filter(|(known, _)| *known == blob) {
            return Ok(recording.clone());
        }

        // Free the old results first, since loading may wait for the memory that they hold.
        *latest = None;
        let recording = Arc::new(Recording {
            results: RecordedResults::load(self, blob)?,
            hashes: FileHashes::default(),
            shared: Mutex::default(),
        });
        *latest = Some((blob, recording.clone()));
        Ok(recording)
    }

    /// Describes the changes to the files that a trace has read. Credential files do not count:
    /// like variables, they belong to whoever starts the reproduction.
    fn changed_files(
        &self,
        recording: &Recording,
        trace: &Trace,
        project: &Path,
    ) -> Result<Vec<String>, Error> {
        let view = LiveFiles {
            project,
            hashes: &recording.hashes,
        };
        let compare = |inputs: &[Input]| {
            let inputs = inputs.iter().filter(|input| {
                !matches!(input.observed, Observation::State(FileState::Credential(_)))
                    && !is_only_relocated(input, &view)
            });
            // The paths come from a submitter, and may name files that only this process can read.
            run_as::impersonate(|| {
                Comparison::with_code(
                    inputs,
                    &trace.code,
                    &without_ignored(&trace.ignored, &view),
                    None,
                )
            })
        };

        let mut comparison = compare(&trace.inputs);
        if let Some(blob) = trace.shared_inputs {
            let known = lock(&recording.shared).get(&blob).cloned();
            let shared = match known {
                Some(shared) => shared,
                None => compare(&trace.load_shared_inputs(self)?.inputs),
            };
            lock(&recording.shared).insert(blob, shared.clone());
            comparison.merge(shared);
        }

        let unknown = comparison
            .unknown
            .iter()
            .map(|path| format!("{path} cannot be checked"));
        Ok(comparison
            .changes
            .iter()
            .map(ToString::to_string)
            .chain(unknown)
            .collect())
    }

    /// Writes what the step left in the project, and returns the paths that are not stored.
    fn restore_traced_writes(
        &self,
        recording: &Recording,
        trace: &Trace,
    ) -> Result<Vec<String>, Error> {
        let stored = trace.load_written_files(self)?;
        let (restorable, mut unrestored): (Vec<Write>, Vec<Write>) = trace
            .writes
            .iter()
            .filter(|write| write.path.is_in_project())
            .cloned()
            .partition(|write| is_restorable(write, &stored));
        let view = LiveFiles {
            project: &self.root,
            hashes: &recording.hashes,
        };

        // The directory was made for this run, so any file in it may be overwritten.
        match Restoration::plan(&restorable, &stored, &view, None, &|_, _| true) {
            Ok(restoration) => restoration.apply(self, &self.root)?,
            Err(_) => unrestored.extend(restorable),
        }
        Ok(unrestored
            .iter()
            .map(|write| write.path.to_string())
            .collect())
    }

    /// Returns the paths that could not be restored.
    fn restore_recorded_artifacts(
        &self,
        start: &StartTrial,
        step: &RecordedStep,
    ) -> Result<Vec<String>, Error> {
        let entries = tree::overlay(self, &step.artifacts, Path::new(""))?;
        // Keeps the entries counted against the memory budget after the tree is taken apart.
        let _charge = entries.charge();
        let (stored, lost): (Vec<_>, Vec<_>) = entries
            .into_entries()
            .into_iter()
            .partition(|entry| entry.content().is_none_or(|content| content.is_available()));
        let directory = task_directory(&start.task, &self.root);
        let lost = lost
            .iter()
            .filter(|entry| !directory.join(&entry.path).exists());
        let mut unrestored = Vec::from_iter(lost.map(|entry| display_path(&entry.path)));

        // Outside of the run's directory, unpacking could overwrite files of the user.
        if !works_inside(&start.task, &self.root) {
            unrestored.extend(stored.iter().map(|entry| display_path(&entry.path)));
        } else if !stored.is_empty() {
            Unpacker::new(self, Existing::ReplaceFiles).unpack(&Tree::new(stored)?, &directory)?;
        }
        Ok(unrestored)
    }
}

fn not_run(start: &StartTrial, reason: &str) -> Outcome {
    spawn_failure_outcome(start.fence, reason, Errno::PERM.raw_os_error())
}

/// The outcome of a replayed step. It counts as a cache hit from `original_step`, so that most
/// readers of the run log need not know about replays.
fn replayed_success(
    start: &StartTrial,
    step: &RecordedStep,
    original_step: String,
    status: ReplayStatus,
) -> Outcome {
    let mut metadata = step.metadata.clone();
    metadata.cache = Some(Box::new(CacheStatus::hit(original_step)));
    metadata.replay = Some(Box::new(status));
    Outcome {
        status: TrialStatus::Succeeded,
        outputs: step.outputs.clone(),
        artifacts: step.artifacts.clone(),
        metadata,
        ..not_run(start, "")
    }
}

/// Whether a task's `working_dir` stays inside `root`, both as written and with links resolved.
fn works_inside(task: &Task, root: &Path) -> bool {
    let working_dir = task.environment.working_dir.as_deref().unwrap_or_default();
    if !tree::stays_inside(Path::new(""), Path::new(working_dir)) {
        return false;
    }

    // The directory may not exist yet, so resolve the nearest ancestor that does.
    let nearest = task_directory(task, root)
        .ancestors()
        .find_map(|ancestor| ancestor.canonicalize().ok());
    nearest
        .zip(root.canonicalize().ok())
        .is_some_and(|(nearest, root)| nearest.starts_with(root))
}

fn is_restorable(write: &Write, stored: &Tree) -> bool {
    match &write.state {
        FileState::Absent | FileState::Directory | FileState::Link(_) => true,
        _ => stored
            .get(write.path.as_path())
            .and_then(|entry| entry.content())
            .is_some_and(|content| {
                content.is_available() && write.state.hash() == Some(content.hash)
            }),
    }
}

/// Compares the parameters and artifacts of a step with those that it had in the original.
struct ValueComparison<'a> {
    start: &'a StartTrial,
    results: &'a RecordedResults,
    step: &'a RecordedStep,
    /// The recorded cache key, if it tells which parameters the step uses. Otherwise all count.
    selective_key: Option<&'a SortedMap<StepInput, Digest>>,
    /// Whether the step asked for artifacts while it ran, beyond those of `catalog.get`.
    fetches_artifacts: bool,
}

impl<'a> ValueComparison<'a> {
    fn new(
        start: &'a StartTrial,
        results: &'a RecordedResults,
        step: &'a RecordedStep,
        trace: Option<&'a Trace>,
    ) -> Self {
        let task = &start.task;
        let key = trace.map(|trace| &trace.key.parts);
        let is_function = matches!(task.function, Function::Process(TaskCommand::Python(_)));

        // The key of a cached function names the parameters that it takes or asks for.
        let selective_key = key.filter(|key| {
            is_function && task.cache.is_some() && !key.contains_key(&StepInput::ParameterNames)
        });
        let fetches_artifacts = key.is_some_and(|key| {
            key.keys()
                .any(|part| matches!(part, StepInput::Artifact(_)))
        });
        ValueComparison {
            start,
            results,
            step,
            selective_key,
            fetches_artifacts,
        }
    }

    /// The values that the step did not have in the original.
    fn changed(&self) -> Vec<InputChange> {
        let mut given = parameters::Parameters::new();
        parameters::for_each_given(self.start, &mut |key, value| {
            given.insert(key.clone(), value.clone());
        });

        let mut changes = Vec::new();
        for (name, value) in &given {
            if !self.is_same_parameter(name, value) {
                changes.push(InputChange::modified(StepInput::Parameter(
                    name.to_string(),
                )));
            }
        }
        changes.extend(self.changed_artifacts());
        changes
    }

    /// The values that the step had only in the original.
    fn removed(&self) -> Vec<InputChange> {
        // Placeholders are recorded for a step with `with`, but are not in its scope.
        if self.start.task.arguments.is_some() {
            return Vec::new();
        }
        let recorded = self
            .step
            .inputs
            .keys()
            .chain(self.results.parameters.keys());
        let mut changes = Vec::new();
        for name in SortedSet::from_iter(recorded) {
            if self.start.scope.get(name).is_none() && self.is_used(name) {
                let parameter = StepInput::Parameter(name.to_string());
                changes.push(InputChange::new(parameter, ChangeKind::Removed));
            }
        }
        changes
    }

    fn changed_artifacts(&self) -> Vec<InputChange> {
        let current = self.start.scope.artifacts();
        let recorded = self.step.input_artifacts.iter();
        let mut recorded =
            SortedMap::from_iter(recorded.map(|artifact| (artifact.key(), artifact)));

        let mut names = SortedSet::new();
        for artifact in &current {
            let is_same = match recorded.remove(&artifact.key()) {
                Some(original) => original.hash() == artifact.hash(),
                // One that the record omits matters only if the step may have asked for it.
                None if !self.fetches_artifacts => true,
                None => self
                    .results
                    .known_values
                    .contains(&artifact_fingerprint(artifact)),
            };
            if !is_same {
                names.insert(artifact_name(artifact));
            }
        }
        names.extend(recorded.into_values().map(artifact_name));
        let inputs = names.into_iter().map(StepInput::Artifact);
        inputs.map(InputChange::modified).collect()
    }

    fn is_same_parameter(&self, key: &Arc<str>, value: &Value) -> bool {
        let maps = &self.start.name.maps;
        // The item of a map is recorded only by its label, which need not be its whole value. It is
        // also unchanged if the lists from which it comes are.
        if maps.iter().any(|names| names.items.contains(key)) {
            let is_label = |label: &Arc<str>| **label == *value.unquoted();
            return self.step.items.iter().any(is_label) || self.has_same_lists();
        }

        !self.is_used(key)
            || self.step.index_names.iter().any(|name| **name == **key)
            || self.had_parameter(key, value)
    }

    /// The record of a step omits the run's initial parameters. A later step may have given one of
    /// them another value, which this step did not see.
    fn had_parameter(&self, key: &str, value: &Value) -> bool {
        match self
            .step
            .inputs
            .get(key)
            .or(self.results.parameters.get(key))
        {
            Some(recorded) => *recorded == fingerprint(key, value),
            None => self.occurs_in_original(key, value),
        }
    }

    fn has_same_lists(&self) -> bool {
        let maps = &self.start.name.maps;
        let Some(scope) = parameters::map_scope(&self.start.scope, maps) else {
            return true;
        };
        parameters::lists(scope, maps)
            .iter()
            .all(|(name, list)| self.had_parameter(name, list))
    }

    /// Whether any step of the original had this value.
    fn occurs_in_original(&self, key: &str, value: &Value) -> bool {
        self.results.known_values.contains(&fingerprint(key, value))
    }

    fn is_used(&self, name: &str) -> bool {
        self.selective_key
            .is_none_or(|key| key.contains_key(&StepInput::Parameter(name.to_owned())))
    }
}

/// Whether an input is a file of a copied Python environment that was as the step found it, until
/// the copy got its new absolute paths.
fn is_only_relocated(input: &Input, view: &dyn FileView) -> bool {
    let Observation::State(recorded @ FileState::File { .. }) = &input.observed else {
        return false;
    };
    if !input.path.is_in_project() || view.state(&input.path).as_ref() == Some(recorded) {
        return false;
    }
    let path = input.path.as_path();
    path.ancestors().skip(1).any(|environment| {
        let relative = path.strip_prefix(environment).unwrap_or(path);
        let original = environment.join(ORIGINALS_DIR).join(relative);
        view.state(&TracedPath::new(original.as_path())).as_ref() == Some(recorded)
    })
}
