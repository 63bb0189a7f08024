//! The comparison of a reproduction with its original.
//!
//! The verdict is "same" only if every known result is equal, and nothing suggests an unknown one.
//!
//! Values, artifacts, written files and stdout are compared step by step; `old` is the original,
//! and `new` the reproduction. Whatever cannot be compared becomes a `Caveat`.

mod generated_names;
mod inputs;
mod writes;

use std::collections::{HashMap, HashSet};
use std::path::Path;
use std::sync::Arc;

use dagmar_api::RunAccess;
use dagmar_diff::compare::{OutputComparison, Outputs, display_name};
use dagmar_diff::metrics::LoggedMetrics;
use dagmar_diff::printed_output::{Printed, PrintedOutputs, STDOUT};
use dagmar_diff::recorded_run::project_environments::is_set_by_activation;
use dagmar_diff::recorded_run::{RecordedRun, RecordedTask};
use dagmar_diff::software_changes;
use dagmar_proto::v1::{self, ReproducedOutputResult};
use dagmar_run_log::{NodeStatus, RunStatus};
use dagmar_storage::BlobSource;
use dagmar_types::cache_status::ReplayStatus;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::context::Reproduction;
use dagmar_types::data::display_path;
use dagmar_types::error::{Code, Error};
use dagmar_types::graph::{ReplayMode, Task};
use dagmar_types::ids::{RunId, check_run_id};
use dagmar_types::ignored_paths::IgnoredPaths;
use dagmar_types::inherited_variables::GIT_CEILING;
use dagmar_types::inputs::{ChangeKind, InputChange, StepInput};
use dagmar_types::step_path::{format_step_path, wildcard_path};
use inputs::InputAudit;
use writes::{StepWrites, with_project_paths, written_files};

use super::caveat::CaveatKind::{Excluded, MissingInput, NotCompared, NotRun, OtherInput};
use super::caveat::{Caveat, CaveatKind, Differences, verdict};
use super::local_files::LocalFiles;
use super::outside_files::is_data;
use super::project_files::is_same;
use super::{check_ignored, is_derived, list, list_up_to, load_snapshot};
use crate::backend::not_ended_error;
use crate::{RunBackend, Runs};

/// The limit of each list in a report.
const ITEMS_MAX: usize = 1_000;

const VALUE_CHARS_MAX: usize = 1_000;

/// How many missing variables or ignored paths are named. Any one of them may be the one that matters.
const NAMES_MAX: usize = 100;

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
    let original = runs.run_log(&check_run_id(&settings.original_run_id)?)?;
    let [mut old, mut new] = RecordedRun::load_pair(&runs.0, original, run_log)?;

    // The settings may come from a forged record.
    check_ignored(&settings.ignored)?;
    for task in old.graph.tasks.iter_mut().chain(&mut new.graph.tasks) {
        task.varies.extend_from_slice(&settings.ignored);
    }
    let local = LocalFiles::of(&runs.0, &old, &[])?;
    let printed = PrintedOutputs::read(runs, [&old, &new])?;
    let metrics = LoggedMetrics::read(runs, [&old, &new], &printed)?;
    let mut comparison = Comparison {
        blobs: &runs.0,
        settings: &settings,
        old: &old,
        new: &new,
        outputs: dagmar_diff::outputs(&runs.0, [&old, &new], &metrics)?,
        local: local.as_ref(),
        unequal: SortedSet::new(),
        may_suggest: true,
        steps_with_renamed_result: HashSet::new(),
        caveats: SortedMap::new(),
        uncompared_values: SortedMap::new(),
        report: v1::GetReproductionReportResponse {
            run_id: run.to_string(),
            original_run_id: settings.original_run_id.clone(),
            ..Default::default()
        },
    };
    // So far, only the declared outputs have been compared.
    let are_declared_outputs_equal = comparison.changed_tasks().is_empty();
    comparison.add_caveats_of_run();
    comparison.compare_steps(&printed, &metrics)?;
    let may_suggest = are_declared_outputs_equal && comparison.may_suggest;
    let has_renamed_result = !comparison.steps_with_renamed_result.is_empty();
    let unequal = outermost_paths(&comparison.unequal);

    let mut report = comparison.finish()?;
    let has_equal_result = report.same_count > 0 || has_renamed_result;
    if may_suggest && has_equal_result && check_ignored(&unequal).is_ok() {
        report.suggested_ignores = unequal;
    }
    Ok(report)
}

struct Comparison<'a> {
    blobs: &'a dyn BlobSource,
    settings: &'a Reproduction,
    old: &'a RecordedRun<'a>,
    new: &'a RecordedRun<'a>,
    /// The dot path and the compared outputs of each step.
    outputs: Vec<(Arc<str>, Outputs)>,
    /// None on a cluster.
    local: Option<&'a LocalFiles>,
    /// The patterns of the undeclared files and the stdout that are not known to be equal.
    unequal: SortedSet<String>,
    /// False if ignoring `unequal` would hide what the user has to see.
    may_suggest: bool,
    /// The steps that wrote an equal file under another name.
    steps_with_renamed_result: HashSet<Arc<str>>,
    /// The steps that have each caveat, by the path of their task, such as `each.*.fit`. So the
    /// items of a map share one line of the report.
    caveats: SortedMap<(String, Caveat), Vec<Arc<str>>>,
    /// The variables and secrets that may have had other values in the original, by the reason why
    /// that is unknown. They are reported only if results differ.
    uncompared_values: SortedMap<&'static str, SortedSet<String>>,
    report: v1::GetReproductionReportResponse,
}

/// A step that kept its result instead of running.
struct ReplayedStep<'a> {
    step: &'a RecordedTask,
    task: &'a Task,
    /// None if the step failed, because a worker reports this only with a success.
    status: Option<ReplayStatus>,
}

impl<'a> Comparison<'a> {
    fn add_caveats_of_run(&mut self) {
        if !self.settings.ignored.is_empty() {
            let names = self.settings.ignored.join(", ");
            self.add_caveat(WHOLE_RUN, Excluded.with(format!("ignored {names}")));
        }
        let new = self.new;
        if let Some(directory) = &new.record.context.fresh_directory {
            self.add_list_caveat(WHOLE_RUN, &directory.missing_packages, |names| {
                MissingInput.with(format!(
                    "ran without {names}; install it there in this project, and reproduce again"
                ))
            });
        }
    }

    /// Adds the written files and the caveats of all steps.
    fn compare_steps(
        &mut self,
        printed: &PrintedOutputs<'_>,
        metrics: &LoggedMetrics,
    ) -> Result<(), Error> {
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
            self.local,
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

            let status = step.node.metadata.replay.as_deref().cloned();
            let never_runs = task
                .replay_mode(self.settings)
                .is_some_and(|mode| mode != ReplayMode::IfUnaffected);
            if status.is_some() || never_runs {
                // Its outputs are copies, which must not count as reproduced.
                let (_, outputs) = &mut self.outputs[position];
                outputs.retain(|(_, output)| matches!(output, OutputComparison::Different(_)));
                replayed.push(ReplayedStep { step, task, status });
                audit.record_writes(step);
                self.leave_out_calls_of(path, &positions)?;
                continue;
            }

            self.report.executed_count += 1;
            let ignored = self.ignored_paths(task, step, original);
            if let Some(original) = original {
                let files = self.compare_writes(task, [original, step], &audit, &ignored);
                let stdout = self.compare_stdout(path, printed)?;
                let (_, outputs) = &mut self.outputs[position];
                add_new_outputs(outputs, files);
                let has_outputs = outputs
                    .iter()
                    .any(|(name, result)| name != STATE && *result != OutputComparison::Varies);
                outputs.extend(stdout.map(|result| (STDOUT.to_owned(), result)));
                self.check_network([original, step], has_outputs);
                self.check_something_is_compared(task, step, position);
                if let Some(gap) = metrics.gap(path) {
                    let message = format!("cannot compare all metrics: {gap}");
                    self.add_caveat(path, NotCompared.with(message));
                }

                // Once for each task, not for every item of a map.
                if compared_tasks.insert(wildcard_path(path)) {
                    self.compare_software(original, step)?;
                    self.compare_variables(original, step);
                    self.note_uncompared_values(original, step);
                }
            }
            for caveat in audit.check(step, original, &ignored)? {
                self.add_caveat(path, caveat);
            }
            if step.node.status == NodeStatus::Failed {
                self.check_failure(task, step, original);
            } else if original.is_some_and(|original| original.complete_trace().is_none()) {
                self.check_untraced_original(step, position);
            }
        }
        // With other code or data, the differences are what the user wants to see.
        if self.settings.with_changes || audit.has_other_data {
            self.may_suggest = false;
        }
        if audit.has_other_data && !self.settings.with_changes {
            self.check_nothing_is_hidden();
        }
        self.flag_uncompared_values();
        self.flag_replayed(replayed)
    }

    /// A dynamic function that has kept its result has made no calls, which is not a difference.
    fn leave_out_calls_of(
        &mut self,
        function: &str,
        positions: &HashMap<Arc<str>, usize>,
    ) -> Result<(), Error> {
        let old = self.old;
        let steps = old.steps()?;
        let mut pending = steps.called_by(&old.graph, function).to_vec();
        if !pending.is_empty() {
            self.add_caveat(
                function,
                NotRun.with("kept its result, so its calls did not run"),
            );
        }
        while let Some(index) = pending.pop() {
            let path = &steps[index].path;
            pending.extend(steps.called_by(&old.graph, path));
            if let Some(&position) = positions.get(path) {
                let (_, outputs) = &mut self.outputs[position];
                outputs.clear();
            }
        }
        Ok(())
    }

    /// Guards against an `--ignore` that excludes all results of a step, which would make any two
    /// executions equal. Such a value gets a caveat, and is never suggested.
    fn check_something_is_compared(&mut self, task: &Task, step: &RecordedTask, position: usize) {
        let path = &step.node.path;
        let (_, outputs) = &self.outputs[position];
        let results = Vec::from_iter(outputs.iter().filter(|(name, _)| name != STATE));
        if results
            .iter()
            .any(|(_, result)| *result == OutputComparison::Same)
        {
            return;
        }
        if results
            .iter()
            .any(|(_, result)| *result != OutputComparison::Varies)
        {
            self.may_suggest &= self.steps_with_renamed_result.contains(path);
            return;
        }

        // The pipeline's author may declare that a step has no stable result. `report` has appended
        // the values of `--ignore` to those declarations.
        let declared_count = task
            .varies
            .len()
            .saturating_sub(self.settings.ignored.len());
        let is_declared = step.matcher(&task.varies[..declared_count]);
        let are_all_declared = results.iter().all(|(label, _)| {
            // A label is `stdout`, or a kind and a name, as in `file model.pkl`.
            let name = label
                .split_once(' ')
                .map_or(label.as_str(), |(_, name)| name);
            task.varies[..declared_count]
                .iter()
                .any(|pattern| pattern == name)
                || is_declared(Path::new(name))
        });
        if !are_all_declared && !self.settings.ignored.is_empty() {
            let message = "--ignore leaves no result to compare; if the step has none, declare that with `varies`";
            self.add_caveat(path, NotCompared.with(message));
        }
    }

    /// When a step has read other data than the original, a difference is not known to be noise.
    fn check_nothing_is_hidden(&mut self) {
        let mut outputs = self.outputs.iter().flat_map(|(_, outputs)| outputs);
        let is_any_left_out = outputs.any(|(_, result)| *result == OutputComparison::Varies);
        if is_any_left_out && !self.settings.ignored.is_empty() {
            let message =
                "your files differ from the original's inputs, and --ignore may hide the effect";
            self.add_caveat(WHOLE_RUN, NotCompared.with(message));
        }
    }

    /// Lists the step's `cache.ignore` in the report, and returns a matcher for it and `--ignore`.
    fn ignored_paths(
        &mut self,
        task: &Task,
        step: &RecordedTask,
        original: Option<&RecordedTask>,
    ) -> IgnoredPaths {
        let declared = task.cache.iter().flat_map(|policy| &policy.ignored_paths);
        let mut patterns: Vec<String> = declared.cloned().collect();
        if !patterns.is_empty() {
            let names = list_up_to(NAMES_MAX, &patterns);
            self.add_caveat(&step.node.path, Excluded.with(format!("ignored {names}")));
        }
        // A trace has the patterns with `~` and links resolved for its machine.
        for trace in original
            .into_iter()
            .chain([step])
            .flat_map(|side| &side.trace)
        {
            patterns.extend_from_slice(&trace.ignored.patterns);
        }
        patterns.extend_from_slice(&self.settings.ignored);
        // The two runs may have had different home directories.
        for pattern in &mut patterns {
            if let Some(rest) = pattern.strip_prefix("~/") {
                *pattern = format!("/**/{rest}");
            }
        }
        IgnoredPaths::new(&patterns)
    }

    /// None if there is nothing that could be compared.
    fn compare_stdout(
        &mut self,
        path: &str,
        printed: &PrintedOutputs<'_>,
    ) -> Result<Option<OutputComparison>, Error> {
        let stdout = printed.stdout(path)?;
        if matches!(stdout, Printed::Different(_) | Printed::Unknown(_)) {
            self.unequal.insert(STDOUT.to_owned());
        }
        Ok(match stdout {
            Printed::Nothing => None,
            Printed::Same => Some(OutputComparison::Same),
            Printed::Varies => Some(OutputComparison::Varies),
            Printed::Different(lines) => Some(OutputComparison::Different(lines)),
            Printed::Unknown(gap) => {
                let message = format!("cannot compare stdout: {gap}");
                self.add_caveat(path, NotCompared.with(message));
                None
            }
        })
    }

    fn check_network(&mut self, sides: [&RecordedTask; 2], has_outputs: bool) {
        self.add_list_caveat(&sides[1].node.path, connections_of(sides), |addresses| {
            if has_outputs {
                OtherInput.with(format!("used the network: {addresses}"))
            } else {
                // The real result may be on another machine, so equal stdout would prove nothing.
                NotCompared.with(format!("has no outputs, and used the network: {addresses}"))
            }
        });
    }

    /// An untraced original may have turned files that were not recorded into others that were not
    /// recorded either. A step that then finds nothing to do must not count as the same.
    fn check_untraced_original(&mut self, step: &RecordedTask, position: usize) {
        let path = &step.node.path;
        let (_, outputs) = &self.outputs[position];
        let has_no_results = outputs.iter().all(|(name, _)| name == STATE) && !has_files(step);
        let ran_in_place = self.old.record.context.code_snapshot.is_none();
        if ran_in_place && (has_no_results || self.lacks_input(&wildcard_path(path))) {
            let message =
                "the original may have written files that it did not record: add `trace: true`";
            self.add_caveat(path, NotCompared.with(message));
        }
    }

    /// Says if a step may have failed because of a missing input.
    fn check_failure(&mut self, task: &Task, step: &RecordedTask, original: Option<&RecordedTask>) {
        let Some(original) = original else { return };
        let path = &step.node.path;
        // A step whose secrets cannot be found does not start, and so has no trace.
        if step.complete_trace().is_none() {
            let secrets = task.secrets.all().map(|(_, name)| name);
            self.add_list_caveat(path, secrets, |names| {
                MissingInput.with(format!("may lack the secrets {names}"))
            });
        }

        if original.node.status == NodeStatus::Failed {
            if self.lacks_input(&wildcard_path(path)) {
                let message = "failed like the original, but perhaps because of a missing input";
                self.add_caveat(path, NotCompared.with(message));
            }
            return;
        }
        // For the user's own run, the working tree shows which files the original may have read.
        let is_own_run = self.local.is_some_and(|local| local.is_own_run);
        let ran_in_place = self.old.record.context.code_snapshot.is_none();
        if !is_own_run && ran_in_place && original.complete_trace().is_none() {
            let message = "may lack a file that the original did not record, as it was not traced";
            self.add_caveat(path, MissingInput.with(message));
        }
    }

    /// Whether a step of the task at a path, such as `each.*.fit`, lacked an input.
    fn lacks_input(&self, task: &str) -> bool {
        [WHOLE_RUN, task].into_iter().any(|subject| {
            let first = (subject.to_owned(), MissingInput.with(""));
            let next = self.caveats.range(first..).next();
            next.is_some_and(|((path, caveat), _)| path == subject && caveat.kind == MissingInput)
        })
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
        [original, step]: [&RecordedTask; 2],
        audit: &InputAudit<'_>,
        ignored: &IgnoredPaths,
    ) -> Outputs {
        let path = &step.node.path;
        let Some(trace) = step.complete_trace() else {
            // The worker lists the files that a step leaves in a copy of the project.
            let has_unstored = |side: &RecordedTask| side.node.metadata.unstored_files.is_some();
            let is_in_place = self.new.record.context.code_snapshot.is_none();
            let may_have_written = is_in_place || has_unstored(original) || has_unstored(step);
            let kind = if may_have_written {
                NotCompared
            } else {
                Excluded
            };
            let message = "cannot be traced, so only its declared outputs were compared";
            self.add_caveat(path, kind.with(message));
            return Outputs::new();
        };

        // The user must learn of these even if they are ignored.
        let stray = written_files(trace)
            .into_keys()
            .filter(|file| audit.in_original_project(file.as_path()).is_some())
            .filter(|file| !is_derived(file.as_path()));
        self.add_list_caveat(path, stray, |files| {
            OtherInput.with(format!("changed the original's project: {files}"))
        });
        let trace = with_project_paths(trace, |file| audit.in_original_project(file));

        let artifacts: HashSet<&Path> = step.artifacts.iter().map(|entry| &*entry.path).collect();
        let varies = step.matcher(&task.varies);
        let old = self.old;
        let writes = StepWrites {
            old: original.complete_trace(),
            new: &trace,
            ignored: &self.settings.ignored,
            is_skipped: &|file| {
                artifacts.contains(file) || audit.is_side_file(file, &IgnoredPaths::default())
            },
            // So the verdict counts the ignored files among those that were not compared.
            varies: &|file| varies(file) || audit.is_side_file(file, ignored),
            existed: &|file| audit.existed(file),
            is_data: &|file| is_data(&old.record.context, file),
        };
        let compared = writes.compare();
        self.unequal.extend(compared.suggestion.patterns);
        if compared.suggestion.reveals_equal_file {
            self.steps_with_renamed_result.insert(path.clone());
        }

        self.add_list_caveat(path, compared.unknown, |files| {
            NotCompared.with(match writes.old {
                Some(_) => format!("cannot compare {files}"),
                None => {
                    format!("wrote {files}, which the original did not record: add `trace: true`")
                }
            })
        });
        self.add_list_caveat(path, compared.added, |files| {
            Excluded.with(format!("also wrote {files}"))
        });
        compared.outputs
    }

    fn compare_software(
        &mut self,
        original: &RecordedTask,
        step: &RecordedTask,
    ) -> Result<(), Error> {
        let changes = software_changes(self.blobs, [&original.node, &step.node])?;
        self.add_list_caveat(&step.node.path, changes, |changes| {
            OtherInput.with(format!("ran in another environment: {changes}"))
        });
        Ok(())
    }

    /// Compares the variables and secrets of a step, which its trace has as salted hashes.
    fn compare_variables(&mut self, original: &RecordedTask, step: &RecordedTask) {
        let path = &step.node.path;
        let (Some(before), Some(after)) = (&original.trace, &step.trace) else {
            return;
        };
        // Names can be compared between machines, although values cannot.
        let is_missing = |part: &StepInput| !after.key.parts.contains_key(part);
        let missing = before.key.parts.keys().filter_map(|part| match part {
            StepInput::Variable(name) if is_missing(part) => Some(name),
            _ => None,
        });
        let names = list_up_to(NAMES_MAX, missing);
        if !names.is_empty() {
            let message = format!("the original had variables that are not set here: {names}");
            self.add_caveat(WHOLE_RUN, OtherInput.with(message));
        }

        // The original's key lacks the variables that its cache ignored.
        let task = self.old.graph.task_at(&original.node.path);
        let policy = task.and_then(|task| task.cache.as_ref());
        let has_all_variables = policy.is_none_or(|policy| policy.ignored_variables.is_empty());
        let context = &self.new.record.context;
        let is_set_by_dagmar =
            |name: &str| name == GIT_CEILING || is_set_by_activation(context, name);
        let mut changes = before.key.changes(&after.key);
        changes.retain(|InputChange { input, kind, .. }| match (input, kind) {
            (StepInput::Variable(name), _) if is_set_by_dagmar(name) => false,
            (_, ChangeKind::Removed) => false,
            (_, ChangeKind::Added) if !has_all_variables => false,
            _ => input.is_salted() || *input == StepInput::HostCpus,
        });
        self.add_list_caveat(path, changes, |changes| OtherInput.with(changes));
    }

    /// Collects the variables and secrets that `compare_variables` has no answer for.
    fn note_uncompared_values(&mut self, original: &RecordedTask, step: &RecordedTask) {
        let mut names = Vec::new();
        if let Some(trace) = &step.trace {
            for part in trace.key.parts.keys() {
                if let StepInput::Variable(name) | StepInput::Secret(name) = part {
                    names.push(name.clone());
                }
            }
        }

        let reason = match (&original.trace, &step.trace) {
            (None, _) => "the original did not record them; add `trace: true`",
            (_, None) => "the reproduction could not be traced",
            (Some(before), Some(after)) if before.key.salt != after.key.salt => {
                "the original hashed them with the salt of another project or cluster"
            }
            _ => {
                let task = self.old.graph.task_at(&original.node.path);
                let policy = task.and_then(|task| task.cache.as_ref());
                let Some(policy) = policy.filter(|policy| !policy.ignored_variables.is_empty())
                else {
                    return;
                };
                names = policy.ignored_variables.clone();
                "the cache ignores them, so the original did not record them"
            }
        };
        let context = &self.new.record.context;
        names.retain(|name| name != GIT_CEILING && !is_set_by_activation(context, name));
        self.uncompared_values
            .entry(reason)
            .or_default()
            .extend(names);
    }

    /// Names the values that could explain a difference, unless the user's changes do.
    fn flag_uncompared_values(&mut self) {
        if self.settings.with_changes || self.changed_tasks().is_empty() {
            return;
        }
        for (reason, names) in std::mem::take(&mut self.uncompared_values) {
            let mut message = format!("could not compare the values of variables ({reason})");
            if !names.is_empty() {
                message += &format!(": {}", list_up_to(NAMES_MAX, names));
            }
            self.add_caveat(WHOLE_RUN, OtherInput.with(message));
        }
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
        changed_tasks: &SortedSet<String>,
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
            self.add_caveat(path, NotRun.with("was not run, and has no recorded result"));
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
                self.add_list_caveat(path, changed_files, |files| {
                    NotRun.with(format!(
                        "kept its result; it was not traced, and may read changed files: {files}"
                    ))
                });
            }
        }

        if !with_changes {
            self.flag_non_idempotent(step, task);
        }
        self.add_list_caveat(path, status.changes, |changes| {
            NotRun.with(format!(
                "kept its result, but its inputs would differ: {changes}"
            ))
        });
        self.add_list_caveat(path, status.unrestored, |files| {
            MissingInput.with(format!(
                "kept its result, but {files} could not be restored"
            ))
        });
        Ok(())
    }

    /// Reports a step that did not run because of `idempotent: false`.
    fn flag_non_idempotent(&mut self, step: &RecordedTask, task: &Task) {
        // Without a trace, a step in a shared directory may have written any file. A poll only
        // waits for something.
        let is_in_place = self.old.record.context.code_snapshot.is_none();
        let may_have_files = is_in_place && step.complete_trace().is_none() && task.poll.is_none();
        let has_results = has_values(step) || has_files(step) || may_have_files;

        let kind = if has_results { NotRun } else { Excluded };
        let message =
            "kept its result because of `idempotent: false`; --run-non-idempotent runs it";
        self.add_caveat(&step.node.path, kind.with(message));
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
        self.add_list_caveat(WHOLE_RUN, names, |names| {
            Excluded.with(format!(
                "the recorded values replace the new defaults of {names}; -p sets them"
            ))
        });
    }

    /// The tasks of which a step has an output that differs.
    fn changed_tasks(&self) -> SortedSet<String> {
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
        let paths: SortedSet<&Path> = before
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

    fn add_caveat(&mut self, path: &str, caveat: Caveat) {
        self.caveats
            .entry((wildcard_path(path), caveat))
            .or_default()
            .push(path.into());
    }

    /// Adds a caveat that lists `items`, unless there are none.
    fn add_list_caveat<T: ToString>(
        &mut self,
        path: &str,
        items: impl IntoIterator<Item = T>,
        caveat: impl FnOnce(String) -> Caveat,
    ) {
        let names = list(items);
        if !names.is_empty() {
            self.add_caveat(path, caveat(names));
        }
    }

    /// Classifies the differences for the verdict. Those of a step that lacked an input, and of the
    /// steps after it, do not show that the original is irreproducible.
    fn differences(&self) -> Result<Differences, Error> {
        let changed = self.changed_tasks();
        if changed.is_empty() {
            return Ok(Differences::None);
        }
        let steps = self.new.tasks()?.iter();
        let ended: SortedSet<String> = steps.map(|step| wildcard_path(&step.node.path)).collect();
        let lacking: Vec<&String> = ended.iter().filter(|task| self.lacks_input(task)).collect();
        let is_explained = |task: &String| {
            lacking
                .iter()
                .any(|other| *other == task || self.new.graph.precedes(other, task))
        };
        // Composites and skipped steps only reflect the tasks that have ended.
        if !lacking.is_empty() && changed.intersection(&ended).all(is_explained) {
            Ok(Differences::AfterMissingInputs)
        } else {
            Ok(Differences::Unexplained)
        }
    }

    fn finish(self) -> Result<v1::GetReproductionReportResponse, Error> {
        let differences = self.differences()?;
        let kinds = self.caveats.keys().map(|(_, caveat)| caveat.kind);
        let mut report = self.report;
        report.set_verdict(verdict(differences, kinds));
        for (path, outputs) in self.outputs {
            for (name, output) in outputs {
                add_output(&mut report, &path, display_name(name), output);
            }
        }

        let prevents_verification = |kind: CaveatKind| match kind {
            MissingInput => differences == Differences::AfterMissingInputs,
            _ => kind.prevents_verification(),
        };
        let caveats =
            self.caveats
                .into_iter()
                .map(|((task, caveat), steps)| v1::ReproductionCaveat {
                    step: format_step_path(if let [step] = &steps[..] { step } else { &task }),
                    kind: caveat.kind.name().to_owned(),
                    message: caveat.message,
                    prevents_verification: prevents_verification(caveat.kind),
                });
        report.caveats = caveats.collect();
        report
            .caveats
            .sort_by_key(|caveat| !caveat.prevents_verification);
        report.caveats.truncate(ITEMS_MAX);
        Ok(report)
    }
}

/// Leaves out the paths that are inside another one.
fn outermost_paths(paths: &SortedSet<String>) -> Vec<String> {
    let is_inside = |path: &str| {
        path.match_indices('/')
            .any(|(end, _)| paths.contains(&path[..end]))
    };
    paths
        .iter()
        .filter(|path| !is_inside(path))
        .cloned()
        .collect()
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

fn connections_of(steps: [&RecordedTask; 2]) -> SortedSet<&String> {
    let traces = steps.into_iter().flat_map(|step| &step.trace);
    traces.flat_map(|trace| &trace.connections).collect()
}

fn has_values(step: &RecordedTask) -> bool {
    let node = &step.node;
    !node.outputs.is_empty() || !node.artifacts.is_empty() || !node.metadata.metrics.is_empty()
}

fn has_files(step: &RecordedTask) -> bool {
    step.trace
        .as_ref()
        .is_some_and(|trace| !written_files(trace).is_empty())
}
