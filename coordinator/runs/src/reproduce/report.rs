//! The comparison of a reproduction with its original.
//!
//! The verdict is "same" only if every known result is equal, and nothing suggests an unknown one.
//!
//! Values, artifacts and written files are compared step by step; `old` is the original, and `new`
//! the reproduction. Whatever cannot be compared becomes a `Caveat`.

mod inputs;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::path::Path;
use std::sync::Arc;

use dagmar_api::RunAccess;
use dagmar_common::context::Reproduction;
use dagmar_common::data::display_path;
use dagmar_common::error::{Code, Error};
use dagmar_common::graph::{ReplayMode, Task};
use dagmar_common::host_environment::HostEnvironment;
use dagmar_common::ids::{RunId, check_run_id};
use dagmar_common::output::OutputKind;
use dagmar_common::record::compare::{OutputComparison, Outputs, wildcard_path};
use dagmar_common::record::watch::{LogFragment, LogQuery, LogStream};
use dagmar_common::record::{NodeRecord, RunStatus, display};
use dagmar_common::step_path::format_step_path;
use dagmar_proto::v1::{self, ReproducedOutputResult, ReproductionVerdict};
use dagmar_storage::BlobSource;
use dagmar_storage::replay::ReplayStatus;
use dagmar_storage::trace::{FileState, KeyPart, Observation, Trace, TracedPath};
use inputs::InputAudit;

use super::caveat::{Caveat, Evidence};
use super::project_files::is_same;
use super::{list, load_snapshot};
use crate::recorded_inputs::if_available;
use crate::recorded_run::{RecordedRun, RecordedTask};
use crate::retry::not_ended_error;
use crate::{RunBackend, Runs, diff, environments, images};

/// The limit of each list in a report.
const ITEMS_MAX: usize = 1_000;

const VALUE_CHARS_MAX: usize = 1_000;

/// The path of a caveat that concerns no single step.
const WHOLE_RUN: &str = "";

/// The name under which the status of a step appears among its compared outputs.
const STATE: &str = "state";

pub(crate) fn report(
    runs: &Runs<impl RunBackend>,
    run: &RunId,
) -> Result<v1::GetReproductionReportResponse, Error> {
    let run_log = runs.run_log(run)?;
    let Some(settings) = run_log.record.context.reproduction.clone() else {
        return Err(
            Error::new(Code::Usage, format!("{run} is not a reproduction"))
                .with_help(format!("dagmar reproduce {run}    starts one")),
        );
    };

    if run_log.record.status == RunStatus::Running {
        return Err(not_ended_error(run));
    }
    let new = RecordedRun::load(&runs.0, run_log)?;
    let old = RecordedRun::load(
        &runs.0,
        runs.run_log(&check_run_id(&settings.original_run_id)?)?,
    )?;
    let working_tree = runs
        .0
        .working_tree()
        .and_then(|tree| tree.root().canonicalize().ok());
    let mut comparison = Comparison {
        blobs: &runs.0,
        settings: &settings,
        old: &old,
        new: &new,
        outputs: diff::outputs(runs, [&old, &new])?,
        pending_stdout: BTreeMap::new(),
        caveats: BTreeMap::new(),
        report: v1::GetReproductionReportResponse {
            run_id: run.to_string(),
            original_run_id: settings.original_run_id.clone(),
            ..Default::default()
        },
    };
    comparison.compare_steps(working_tree.as_deref())?;
    comparison.compare_stdout(runs);
    Ok(comparison.finish())
}

struct Comparison<'a> {
    blobs: &'a dyn BlobSource,
    settings: &'a Reproduction,
    old: &'a RecordedRun<'a>,
    new: &'a RecordedRun<'a>,
    /// The dot path and the compared outputs of each step.
    outputs: Vec<(Arc<str>, Outputs)>,
    /// The steps whose stdout is still to be compared. The logs are read once for all of them.
    pending_stdout: BTreeMap<Arc<str>, StdoutRole>,
    /// The steps that have each caveat, by the path of their task, such as `each.*.fit`. So the
    /// items of a map share one line of the report.
    caveats: BTreeMap<(String, Caveat), Vec<Arc<str>>>,
    report: v1::GetReproductionReportResponse,
}

/// What the stdout of a step means for the verdict.
enum StdoutRole {
    /// The step has outputs, so a difference in its stdout is only mentioned.
    Informational,
    /// The step has no outputs that could be compared.
    OnlyEvidence,
}

impl StdoutRole {
    /// `is_same` is None if the logs of either run cannot be read.
    fn caveat(&self, is_same: Option<bool>) -> Option<Caveat> {
        Some(match (self, is_same) {
            (StdoutRole::Informational, Some(false)) => Caveat::OtherStdout,
            (StdoutRole::Informational, _) => return None,
            (StdoutRole::OnlyEvidence, Some(true)) => Caveat::NoOutputs(Evidence::SameLog),
            (StdoutRole::OnlyEvidence, Some(false)) => Caveat::NoOutputs(Evidence::DifferentLog),
            (StdoutRole::OnlyEvidence, None) => Caveat::NoOutputs(Evidence::UnreadableLog),
        })
    }
}

/// A step that kept its result instead of running.
struct ReplayedStep<'a> {
    step: &'a RecordedTask,
    task: &'a Task,
    /// None if the step failed, because a worker reports this only with a success.
    status: Option<ReplayStatus>,
}

impl<'a> Comparison<'a> {
    /// Adds the written files and the caveats of all steps.
    fn compare_steps(&mut self, working_tree: Option<&Path>) -> Result<(), Error> {
        let old = self.old;
        let new = self.new;
        let originals: HashMap<_, _> = old
            .tasks()?
            .iter()
            .map(|step| (&step.node.path, step))
            .collect();
        let positions = self.output_positions();
        let mut audit = InputAudit::new(
            self.blobs,
            [old, new],
            working_tree,
            self.settings.with_changes,
        )?;

        let mut replayed = Vec::new();
        let mut compared_tasks = HashSet::new();
        for step in new.tasks()? {
            let path = &step.node.path;
            let original = originals.get(&step.node.path).copied();
            let (Some(task), Some(&position)) = (new.graph.task_at(path), positions.get(path))
            else {
                continue;
            };

            let status = ReplayStatus::find(&step.node.outputs);
            let never_runs = task
                .replay_mode(self.settings)
                .is_some_and(|mode| mode != ReplayMode::IfUnaffected);
            if status.is_some() || never_runs {
                // Its outputs are copies, which must not count as reproduced.
                let (_, outputs) = &mut self.outputs[position];
                outputs.retain(|(_, output)| matches!(output, OutputComparison::Different(_)));
                replayed.push(ReplayedStep { step, task, status });
                audit.record_writes(step);
                continue;
            }

            self.report.executed_count += 1;
            for caveat in audit.check(step, original)? {
                self.add(path, caveat);
            }
            let Some(original) = original else { continue };
            let files = self.compare_writes(task, original, step);
            let (_, outputs) = &mut self.outputs[position];
            add_new_outputs(outputs, files);
            let has_outputs = outputs.iter().any(|(name, _)| name != STATE) || has_files(step);
            self.check_side_effects(original, step, has_outputs);

            // Once for each task, not for every item of a map.
            if compared_tasks.insert(wildcard_path(path)) {
                self.compare_software(original, step)?;
                self.compare_variables(original, step);
            }
        }
        self.flag_replayed(replayed)
    }

    /// Reports a step's use of the network, and decides whether its stdout is compared.
    fn check_side_effects(
        &mut self,
        original: &RecordedTask,
        step: &RecordedTask,
        has_outputs: bool,
    ) {
        let path = &step.node.path;
        let connections = connections_of([original, step]);
        if !connections.is_empty() {
            self.add(path, Caveat::Network(list(&connections)));
        }
        if original.node.status != step.node.status {
            return;
        }

        if has_outputs {
            self.pending_stdout
                .insert(path.clone(), StdoutRole::Informational);
        } else if connections.is_empty() {
            self.pending_stdout
                .insert(path.clone(), StdoutRole::OnlyEvidence);
        } else {
            // The real result may be on another machine, so equal stdout would prove nothing.
            self.add(path, Caveat::NoOutputs(Evidence::UsedNetwork));
        }
    }

    fn compare_stdout(&mut self, runs: &dyn RunAccess) {
        let steps = std::mem::take(&mut self.pending_stdout);
        if steps.is_empty() {
            return;
        }
        let [before, after] = [self.old, self.new].map(|side| stdout_checksums(runs, side, &steps));
        let checksums = before.ok().zip(after.ok());
        for (path, role) in &steps {
            let is_same = checksums
                .as_ref()
                .map(|(old, new)| old.get(path) == new.get(path));
            if let Some(caveat) = role.caveat(is_same) {
                self.add(path, caveat);
            }
        }
    }

    /// The index of each step in `outputs`.
    fn output_positions(&self) -> HashMap<Arc<str>, usize> {
        self.outputs
            .iter()
            .enumerate()
            .map(|(index, (path, _))| (path.clone(), index))
            .collect()
    }

    /// Compares the files that a step wrote, apart from its artifacts.
    fn compare_writes(
        &mut self,
        task: &Task,
        original: &RecordedTask,
        step: &RecordedTask,
    ) -> Outputs {
        let path = &step.node.path;
        let Some(trace) = step.complete_trace() else {
            // The worker lists the files that a step leaves in a copy of the project.
            let has_unstored = |side: &RecordedTask| {
                side.node
                    .outputs
                    .iter()
                    .any(|(key, _)| OutputKind::UnstoredFiles.matches(key))
            };
            let is_in_place = self.new.record.context.code_snapshot.is_none();
            let may_have_written = is_in_place || has_unstored(original) || has_unstored(step);
            self.add(path, Caveat::NotTraced { may_have_written });
            return Outputs::new();
        };

        let artifacts: HashSet<&Path> = step.artifacts.iter().map(|entry| &*entry.path).collect();
        let varies = step.matcher(&task.varies);
        let recorded = original.complete_trace();
        let [before, after] =
            [recorded, Some(trace)].map(|trace| trace.map(written_files).unwrap_or_default());
        let mut outputs = Outputs::new();
        let mut unrecorded = Vec::new();
        let mut unrepeated = Vec::new();
        let mut added = Vec::new();
        let files: BTreeSet<_> = before.keys().chain(after.keys()).copied().collect();
        for file in files {
            if artifacts.contains(file.as_path()) {
                continue;
            }
            let states = [&before, &after].map(|side| side.get(file).copied());
            let result = match (recorded, states) {
                (_, [Some(old), Some(new)]) if old == new => OutputComparison::Same,
                _ if varies(file.as_path()) => OutputComparison::Varies,
                // If the original rewrote the file with the content that it already had, its trace
                // lists the file as an input and not as a write.
                (Some(recorded), [None, Some(new)]) if has_read(recorded, file, new) => {
                    OutputComparison::Same
                }
                (None, _) => {
                    unrecorded.push(file);
                    continue;
                }
                // Credentials have salted hashes, which cannot be compared across salts.
                (Some(recorded), [Some(FileState::Credential(_)), Some(_)])
                    if recorded.key.salt != trace.key.salt =>
                {
                    unrecorded.push(file);
                    continue;
                }
                (_, [_, None]) if !file.is_in_project() => {
                    unrepeated.push(file);
                    continue;
                }
                (_, [None, _]) if !file.is_in_project() => {
                    added.push(file);
                    continue;
                }
                _ => OutputComparison::Different(states.map(|state| state.map(describe))),
            };
            outputs.push((format!("file {file}"), result));
        }

        self.add_list(path, Caveat::UnrecordedWrites, unrecorded);
        self.add_list(path, Caveat::UnrepeatedWrites, unrepeated);
        self.add_list(path, Caveat::NewOutsideWrites, added);
        outputs
    }

    fn compare_software(
        &mut self,
        original: &RecordedTask,
        step: &RecordedTask,
    ) -> Result<(), Error> {
        let path = &step.node.path;
        let load = |node: &NodeRecord| {
            let host = if_available(environments::of_step(self.blobs, node))?.flatten();
            Ok::<_, Error>(software(host, node))
        };
        let before = load(&original.node)?;
        let after = load(&step.node)?;
        if !before.is_empty() && !after.is_empty() {
            let names: BTreeSet<_> = before.keys().chain(after.keys()).collect();
            let changed = names
                .into_iter()
                .filter(|name| before.get(*name) != after.get(*name))
                .map(|name| {
                    let [old, new] =
                        [&before, &after].map(|side| side.get(name).map_or("none", String::as_str));
                    format!("{} {old} → {new}", name.text)
                });
            self.add_list(path, Caveat::Environment, changed);
        }
        Ok(())
    }

    /// Compares the variables and secrets of a step, which its trace has as salted hashes.
    fn compare_variables(&mut self, original: &RecordedTask, step: &RecordedTask) {
        let path = &step.node.path;
        let (Some(before), Some(after)) = (&original.trace, &step.trace) else {
            return;
        };
        if before.key.salt != after.key.salt {
            self.add(WHOLE_RUN, Caveat::UncomparedVariables);
        }

        // The original's key lacks the variables that its cache ignored.
        let task = self.old.graph.task_at(&original.node.path);
        let policy = task.and_then(|task| task.cache.as_ref());
        let has_all_variables = policy.is_none_or(|policy| policy.ignored_variables.is_empty());
        let parts = before
            .key
            .differences(&after.key)
            .filter(|part| part.is_salted())
            .filter(|part| has_all_variables || before.key.parts.contains_key(part));
        self.add_list(path, Caveat::Variables, parts.map(KeyPart::to_string));
    }

    /// Says which of the steps that kept their results might have others if they ran.
    fn flag_replayed(&mut self, steps: Vec<ReplayedStep<'_>>) -> Result<(), Error> {
        self.report.replayed_count = steps.len() as u64;
        let changed_files = if self.settings.with_changes {
            self.changed_files()?
        } else {
            Vec::new()
        };
        let changed_tasks = self.changed_tasks();

        for step in steps {
            self.flag_replayed_step(step, &changed_tasks, &changed_files)?;
        }
        if self.settings.with_changes {
            self.flag_ignored_defaults();
        }

        self.report.changed_files = changed_files.into_iter().take(ITEMS_MAX).collect();
        Ok(())
    }

    fn flag_replayed_step(
        &mut self,
        replayed: ReplayedStep<'_>,
        changed_tasks: &BTreeSet<String>,
        changed_files: &[String],
    ) -> Result<(), Error> {
        let ReplayedStep { step, task, status } = replayed;
        let path = &step.node.path;
        let with_changes = self.settings.with_changes;
        let recorded = self.old.steps()?.at(path);
        let is_recorded = recorded.is_some_and(|node| node.status == step.node.status);
        let mut status = status.unwrap_or(ReplayStatus {
            is_recorded,
            ..Default::default()
        });

        if !status.is_recorded {
            self.add(path, Caveat::NoRecordedResult);
            // The step neither ran nor had a result to replay, so a differing state is not an
            // effect of the changed code.
            if with_changes
                && let Some((_, outputs)) = self.outputs.iter_mut().find(|(other, _)| other == path)
            {
                outputs.clear();
            }
            return Ok(());
        }
        if task.replay.is_some() {
            // This task stands in for an approval, a wait or a child run; see `replay_waits`.
            return Ok(());
        }

        // Without a trace, the step may have read any earlier result and any changed file.
        if step.complete_trace().is_none() {
            let own = wildcard_path(path);
            for changed in changed_tasks {
                if self.new.graph.precedes(changed, &own) {
                    let change = format!("the result of {} changed", format_step_path(changed));
                    status.changes.push(change);
                }
            }
            if status.changes.is_empty() {
                self.add_list(path, Caveat::PossiblyOutdated, changed_files);
            }
        }

        if !with_changes {
            let has_outputs = has_values(step) || has_files(step);
            self.add(path, Caveat::NotRun { has_outputs });
        }
        self.add_list(path, Caveat::Outdated, status.changes);
        self.add_list(path, Caveat::UnrestoredWrites, status.unrestored);
        Ok(())
    }

    /// Names the parameters whose new defaults have no effect, because they have recorded values.
    fn flag_ignored_defaults(&mut self) {
        let old = self.old;
        let new = self.new;
        let ignored = new.graph.parameters.iter().filter(|parameter| {
            let name = parameter.name.as_str();
            let mut originals = old.graph.parameters.iter();
            let has_new_default = originals
                .any(|original| original.name == name && original.default != parameter.default);
            let mut values = new.record.initial_parameters.iter();
            has_new_default
                && values
                    .any(|given| *given.0 == *name && old.record.initial_parameters.contains(given))
        });
        let names = ignored.map(|parameter| &parameter.name);
        self.add_list(WHOLE_RUN, Caveat::IgnoredDefaults, names);
    }

    /// The tasks of which a step has an output that differs.
    fn changed_tasks(&self) -> BTreeSet<String> {
        let is_different = |outputs: &Outputs| {
            outputs
                .iter()
                .any(|(_, output)| matches!(output, OutputComparison::Different(_)))
        };
        self.outputs
            .iter()
            .filter(|(_, outputs)| is_different(outputs))
            .map(|(path, _)| wildcard_path(path))
            .collect()
    }

    /// The files in which the projects of the two runs differ, apart from their results and from
    /// their pipeline files, whose changes show in the definitions of steps.
    fn changed_files(&self) -> Result<Vec<String>, Error> {
        let old = self.old;
        let new = self.new;
        let context = &self.new.record.context;
        let fresh = context
            .fresh_directory
            .as_ref()
            .and_then(|directory| directory.files);
        let before = load_snapshot(self.blobs, old, old.last_snapshot())?;
        let current = load_snapshot(self.blobs, new, new.last_snapshot())?;
        // The steps got `current` with the recorded inputs put back.
        let used = load_snapshot(self.blobs, new, fresh.or(new.last_snapshot()))?;
        let written = old
            .tasks()?
            .iter()
            .chain(new.tasks()?)
            .flat_map(RecordedTask::written);
        let pipelines = context.definition_files().map(Path::new);
        let ignored: HashSet<&Path> = written.chain(pipelines).collect();
        let paths: BTreeSet<&Path> = before
            .files()
            .chain(current.files())
            .map(|(path, _)| path)
            .collect();
        let changed = paths
            .into_iter()
            .filter(|path| match (before.get(path), used.get(path)) {
                _ if ignored.contains(path) => false,
                (Some(before), Some(used)) => !is_same(&before.kind, &used.kind),
                (before, used) => before.is_some() != used.is_some(),
            });
        Ok(changed.map(display_path).collect())
    }

    fn add(&mut self, path: &str, caveat: Caveat) {
        self.caveats
            .entry((wildcard_path(path), caveat))
            .or_default()
            .push(path.into());
    }

    /// Adds a caveat that lists `items`, unless there are none.
    fn add_list<T: ToString>(
        &mut self,
        path: &str,
        caveat: fn(String) -> Caveat,
        items: impl IntoIterator<Item = T>,
    ) {
        let names = list(items);
        if !names.is_empty() {
            self.add(path, caveat(names));
        }
    }

    fn finish(self) -> v1::GetReproductionReportResponse {
        let mut report = self.report;
        for (path, outputs) in self.outputs {
            for (name, output) in outputs {
                add_output(&mut report, &path, name, output);
            }
        }

        // If this machine lacks an input, differing results do not show that the original is
        // irreproducible. The verdict is then "not verified".
        let lacks_inputs = self
            .caveats
            .keys()
            .any(|(_, caveat)| matches!(caveat, Caveat::MissingInputs(_)));
        let caveats =
            self.caveats
                .into_iter()
                .map(|((task, caveat), steps)| v1::ReproductionCaveat {
                    step: format_step_path(if let [step] = &steps[..] { step } else { &task }),
                    kind: caveat.kind().to_owned(),
                    message: caveat.to_string(),
                    prevents_verification: caveat.prevents_verification(),
                });
        report.caveats = caveats.collect();
        report
            .caveats
            .sort_by_key(|caveat| !caveat.prevents_verification);
        report.caveats.truncate(ITEMS_MAX);

        let is_unverified = report
            .caveats
            .iter()
            .any(|caveat| caveat.prevents_verification);
        let verdict = if report.different_count > 0 && !lacks_inputs {
            ReproductionVerdict::Different
        } else if is_unverified {
            ReproductionVerdict::NotVerified
        } else {
            ReproductionVerdict::Same
        };
        report.set_verdict(verdict);
        report
    }
}

/// Counts an output, and lists it if there is room.
fn add_output(
    report: &mut v1::GetReproductionReportResponse,
    path: &str,
    name: String,
    output: OutputComparison,
) {
    let (result, count, values) = match output {
        OutputComparison::Same if name == STATE => return,
        OutputComparison::Same => (
            ReproducedOutputResult::Same,
            &mut report.same_count,
            [None, None],
        ),
        OutputComparison::Varies => (
            ReproducedOutputResult::Varies,
            &mut report.varying_count,
            [None, None],
        ),
        OutputComparison::Different(values) => (
            ReproducedOutputResult::Different,
            &mut report.different_count,
            values,
        ),
    };
    *count += 1;
    if *count > ITEMS_MAX as u64 {
        return;
    }

    let truncated = |text: String| text.chars().take(VALUE_CHARS_MAX).collect();
    let [original, reproduced] = values.map(|text| text.map(truncated));
    report.outputs.push(v1::ReproducedOutput {
        step: format_step_path(path),
        name,
        result: result.into(),
        original,
        reproduced,
    });
}

/// Adds the outputs whose names are not taken.
fn add_new_outputs(outputs: &mut Outputs, added: Outputs) {
    let names: HashSet<String> = outputs.iter().map(|(name, _)| name.clone()).collect();
    outputs.extend(added.into_iter().filter(|(name, _)| !names.contains(name)));
}

fn connections_of(steps: [&RecordedTask; 2]) -> BTreeSet<&String> {
    let traces = steps.into_iter().flat_map(|step| &step.trace);
    traces.flat_map(|trace| &trace.connections).collect()
}

/// The files and links that a step has left.
fn written_files(trace: &Trace) -> BTreeMap<&TracedPath, &FileState> {
    let writes = trace.writes.iter().filter(|write| {
        matches!(
            write.state,
            FileState::File { .. } | FileState::Credential(_) | FileState::Link(_)
        )
    });
    writes.map(|write| (&write.path, &write.state)).collect()
}

fn has_values(step: &RecordedTask) -> bool {
    step.node.outputs.iter().any(|(key, _)| {
        matches!(
            OutputKind::of(key),
            OutputKind::Parameter | OutputKind::File | OutputKind::Metric
        )
    })
}

fn has_files(step: &RecordedTask) -> bool {
    step.trace
        .as_ref()
        .is_some_and(|trace| !written_files(trace).is_empty())
}

fn has_read(trace: &Trace, path: &TracedPath, state: &FileState) -> bool {
    let mut observations = inputs::observations(&trace.inputs, path);
    observations.any(|observed| matches!(observed, Observation::State(found) if found == state))
}

fn describe(state: &FileState) -> String {
    match state {
        FileState::File {
            hash,
            size,
            is_executable,
        } => {
            let mode = if *is_executable { ", executable" } else { "" };
            format!("{hash:.12} ({}{mode})", display::format_bytes(*size))
        }
        FileState::Link(target) => format!("link to {}", String::from_utf8_lossy(target)),
        _ => "credentials".to_owned(),
    }
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct SoftwareName {
    is_package: bool,
    text: String,
}

impl SoftwareName {
    fn platform(text: &str) -> Self {
        SoftwareName {
            is_package: false,
            text: text.to_owned(),
        }
    }
}

/// The versions of a step's software by name, with packages sorted last.
fn software(host: Option<HostEnvironment>, node: &NodeRecord) -> BTreeMap<SoftwareName, String> {
    let mut versions = BTreeMap::new();
    if let Some(image) = images::image_of(node) {
        versions.insert(SoftwareName::platform("image"), image);
    }

    if let Some(HostEnvironment {
        os,
        architecture,
        python,
        ..
    }) = host
    {
        versions.insert(SoftwareName::platform("OS"), os);
        versions.insert(SoftwareName::platform("architecture"), architecture);
        if let Some(python) = python {
            versions.insert(SoftwareName::platform("Python"), python.version);
            for (text, version) in python.packages {
                let name = SoftwareName {
                    is_package: true,
                    text,
                };
                versions.insert(name, version);
            }
        }
    }
    versions
}

/// The length and the checksum of what the last attempts of these steps have printed. Neither
/// depends on how the text was cut into fragments. Stderr also has Dagmar's own messages.
fn stdout_checksums(
    runs: &dyn RunAccess,
    run: &RecordedRun<'_>,
    steps: &BTreeMap<Arc<str>, StdoutRole>,
) -> Result<HashMap<Arc<str>, (usize, u32)>, Error> {
    let recorded = run.steps()?;
    let mut checksums = HashMap::<_, (usize, u32)>::new();
    for fragment in runs.logs(&run.record.run_id, LogQuery::default())? {
        let LogFragment {
            path,
            attempt,
            stream,
            bytes,
            ..
        } = fragment?;
        let is_last = recorded
            .at(&path)
            .is_some_and(|node| node.last_attempt() == attempt);
        if is_last && stream == LogStream::Stdout && steps.contains_key(&path) && !bytes.is_empty()
        {
            let (length, checksum) = checksums.entry(path).or_default();
            *length += bytes.len();
            *checksum = crc32c::crc32c_append(*checksum, &bytes);
        }
    }
    Ok(checksums)
}

#[cfg(test)]
mod tests {
    use super::StdoutRole;

    #[test]
    fn unreadable_logs_are_neither_equal_nor_different() {
        let caveat = StdoutRole::OnlyEvidence
            .caveat(None)
            .expect("nothing was compared");
        assert!(caveat.prevents_verification());
        assert!(caveat.to_string().contains("could not be read"), "{caveat}");
        assert!(StdoutRole::Informational.caveat(None).is_none());
    }
}
