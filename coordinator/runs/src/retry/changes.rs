//! Finds the steps of an archived run whose definition or inputs differ in a submission.
//!
//! A step with a trace is judged by it. Any other step is judged by its code, and the project files
//! that have changed are listed for the user. The image and the declared Python packages count for
//! both.

use std::cell::OnceCell;
use std::collections::HashMap;
use std::fs;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;

use dagmar_api::steps::TaskIndex;
use dagmar_automation::deployment::{ChildBuild, InputFlaw};
use dagmar_daemon::clock;
use dagmar_diff::compare::Difference;
use dagmar_diff::recorded_run::images::{self, ImagesByName};
use dagmar_diff::recorded_run::{RecordedRun, Snapshots, WriteIndex, WriteOrigin, period_of};
use dagmar_inputs::inferred::{is_python, python_function};
use dagmar_inputs::{FileView, LiveFiles, without_dots};
use dagmar_interpreter::retry::{
    ExternalChanges, GraphChanges, ListEdit, OutputNames, PlanReason, UsedValues,
};
use dagmar_run_log::json::StepIndex;
use dagmar_run_log::{NodeRecord, NodeStatus, RunRecord, Submission};
use dagmar_storage::package_files;
use dagmar_storage::trace::{Doubt, FileState, Trace, TracedPath};
use dagmar_storage::tree::Tree;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::context::ProjectEdit;
use dagmar_types::data::{self, display_path};
use dagmar_types::error::Error;
use dagmar_types::graph::{Function, Graph, MapItems, Task};
use dagmar_types::ids::Digest;
use dagmar_types::ignored_paths::IgnoredPaths;
use dagmar_types::inputs::{ChangeKind, InputChange, StepInput};
use dagmar_types::limits::IGNORED_PATHS_MAX;
use dagmar_types::map_items::ItemsRequest;
use dagmar_types::step_path::wildcard_path;
use dagmar_types::value::Value;

use super::plan;
use super::trace_check::{CurrentFiles, TraceCheck, TracedAttempt};
use super::untraced_check::UntracedCheck;
use crate::evaluator::jobs::HashItems;
use crate::package_check::PackageCheck;
use crate::retention::missing_blobs;
use crate::{RunBackend, SecretLookups, WorkingTree};

/// A step names this many doubts as reasons.
const DOUBTS_MAX: usize = 5;

/// What invalidates a result.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum InvalidationScope {
    /// A change of the graph or of the parameters.
    Definitions,
    /// The same, but the steps whose source or traced files have changed are found for the user.
    DefinitionsDespiteInputs,
    /// The same, but such changes count for the steps that `--step` names. These run again anyway,
    /// but an edited function keeps fewer of its calls.
    DefinitionsAndNamedInputs,
    /// In addition, a change of the step's source, image or packages, or of a file in its trace.
    DefinitionsAndInputs,
    /// For `--use-cached`. In addition, other circumstances, an expired `ttl`, and the loss
    /// of the result's files. Replacing a step by a stub does not count as a change.
    NewRun,
}

impl InvalidationScope {
    fn ignores_inputs(self) -> bool {
        !matches!(self, Self::DefinitionsAndInputs | Self::NewRun)
    }
}

/// What a comparison has found besides the steps that must run.
#[derive(Default)]
pub(crate) struct Findings {
    /// The project files that have changed, without those that the run wrote.
    pub(crate) changed_files: Vec<Difference>,
    /// The tasks that have results without a trace.
    pub(crate) untraced: SortedSet<String>,
    /// Those of them of which it is unknown which Python modules they use.
    unknown_modules: SortedSet<String>,
    /// By dot path: the changes that would have made a step run again, had they not been ignored.
    pub(crate) ignored: SortedMap<Arc<str>, Vec<PlanReason>>,
    /// By task: an input that could not be checked.
    pub(crate) unchecked: SortedMap<String, TracedPath>,
    /// The tasks whose results depend on secrets that were not looked up.
    pub(crate) unchecked_secrets: SortedSet<String>,
}

impl Findings {
    /// The tasks without a trace that may have read a changed file unnoticed.
    pub fn possible_readers(&self) -> &SortedSet<String> {
        let files = &self.changed_files;
        if !files.is_empty() && files.iter().all(|file| is_python(Path::new(&file.name))) {
            return &self.unknown_modules;
        }
        &self.untraced
    }

    /// Side files change in every run, so they are not worth listing. They stay if a step without a
    /// trace may have read them.
    fn drop_ignored_files(&mut self, graph: &Graph) {
        if !self.untraced.is_empty() {
            return;
        }
        let patterns = SortedSet::from_iter(graph.tasks.iter().flat_map(Task::ignored_paths));
        let patterns = Vec::from_iter(patterns.into_iter().take(IGNORED_PATHS_MAX).cloned());
        let ignored = IgnoredPaths::new(&patterns);
        self.changed_files
            .retain(|file| !ignored.matches(&file.name));
    }
}

/// Compares a run with a submission. `graph` is the decoded graph of the submission.
pub(crate) fn find(
    backend: &impl RunBackend,
    run: &RecordedRun<'_>,
    submission: &Submission,
    graph: &Graph,
    scope: InvalidationScope,
    secrets: SecretLookups,
) -> Result<(GraphChanges, Findings), Error> {
    let record = &run.record;
    let context = &submission.context;
    let tree = backend.working_tree();
    let written = run.writes()?;

    let mut snapshots = run.snapshots();
    let snapshot = snapshots.get(context.snapshot())?;
    let hashes = tree.map(|tree| tree.file_hashes()).unwrap_or_default();
    let live = tree.map(|tree| LiveFiles {
        project: tree.root(),
        hashes: &hashes,
    });
    let is_in_place = context.code_snapshot.is_none();
    let copied = if is_in_place {
        None
    } else {
        snapshot.as_deref()
    };
    let files = CurrentFiles::new(backend, copied, live);

    let mut review = StepReview {
        scope,
        secrets,
        run,
        submission,
        working_tree: tree,
        images: match tree {
            _ if scope.ignores_inputs() => ImagesByName::new(),
            Some(tree) => tree.images(graph),
            None => images::moved_on_client(&record.context, context),
        },
        packages: PackageCheck::new(backend, run, snapshot.as_deref()),
        traces: TraceCheck::new(backend, &files, written, tree.and_then(|tree| tree.salt())),
        snapshot: snapshot.as_deref(),
        snapshots,
        untraced: UntracedCheck::new(
            backend,
            run,
            written,
            tree.map(|tree| tree.root()),
            context.snapshot(),
        ),
        edited_code: SortedSet::new(),
        changed_circumstances: HashMap::new(),
        changed_inputs: SortedMap::new(),
        used_values: SortedMap::new(),
        earlier_snapshots: SortedSet::from_iter(run.last_snapshot()),
        raced_tasks: SortedMap::new(),
        findings: Findings::default(),
    };

    let tasks = run.task_index(graph)?;
    review.add_steps(&tasks)?;
    review.add_unsynced_steps(&tasks)?;
    review.add_raced_steps(&tasks)?;
    // `--use-cached` recomputes a result whose blobs or output files are gone.
    if scope == InvalidationScope::NewRun {
        let find_missing = |digests: &[Digest]| missing_blobs(backend, digests);
        review.add_reasons(plan::steps_with_lost_results(run, backend, &find_missing)?);
        review.add_reasons(changed_outputs(written, &files, is_in_place));
        review
            .changed_inputs
            .retain(|step, _| tasks.get(step).is_some());
    }
    add_rebuilt_children(backend, record, &mut review.changed_inputs)?;
    review.list_changed_files(record, written)?;
    review.findings.drop_ignored_files(graph);

    let changes = review.compare_graphs(backend, graph)?;
    Ok((changes, review.findings))
}

/// Adds the steps of `type: run` whose children's partitions have other data now.
fn add_rebuilt_children(
    backend: &impl RunBackend,
    record: &RunRecord,
    changed_inputs: &mut SortedMap<Arc<str>, Vec<PlanReason>>,
) -> Result<(), Error> {
    let Some(deployment) = &record.context.deployment else {
        return Ok(());
    };

    let children = Vec::from_iter(deployment.used_child_partitions());
    if children.is_empty() {
        return Ok(());
    }

    // After a reset or a removal of the child's pipeline, only the parent's flaw shows the change.
    if let Some(partition) = &record.context.partition
        && let Some(id) = partition.single()
        && let Some(parent) = backend.deployed_pipeline(&deployment.pipeline)?
        && let Some(build) = parent.partitions.build(&id)
        && let Some(InputFlaw::Forgotten { pipeline }) = build.flaw.as_deref()
    {
        for child in &children {
            if *child.pipeline == **pipeline {
                let reason = PlanReason::changed(StepInput::UpstreamData);
                changed_inputs.insert(child.step.as_str().into(), vec![reason]);
            }
        }
    }

    let mut pipelines = SortedMap::new();
    for name in SortedSet::from_iter(children.iter().map(|child| &child.pipeline)) {
        pipelines.insert(name, backend.deployed_pipeline(name)?);
    }

    for child in &children {
        if let Some(pipeline) = &pipelines[&child.pipeline]
            && let Some(other) = pipeline.build_replacing_child(&ChildBuild::from_message(child))
        {
            let reason = PlanReason::Unusable(format!(
                "{} has rebuilt the partition of its child",
                other.run
            ));
            changed_inputs.insert(child.step.as_str().into(), vec![reason]);
        }
    }
    Ok(())
}

/// Judges the steps of the earlier run one by one.
struct StepReview<'a> {
    scope: InvalidationScope,
    secrets: SecretLookups,
    run: &'a RecordedRun<'a>,
    submission: &'a Submission,
    /// None on a cluster.
    working_tree: Option<&'a dyn WorkingTree>,
    images: ImagesByName,
    packages: PackageCheck<'a>,
    traces: TraceCheck<'a>,
    /// The code snapshot of the submission.
    snapshot: Option<&'a Tree>,
    snapshots: Snapshots<'a>,
    untraced: UntracedCheck<'a>,

    /// By the task and the hash of its recorded circumstances, which the items of a map share.
    changed_circumstances: HashMap<(&'a Task, Digest), Vec<InputChange>>,

    /// The source files that were edited during the run, and that an untraced step may have used.
    edited_code: SortedSet<&'a str>,
    /// Why each step must run again, by dot path.
    changed_inputs: SortedMap<Arc<str>, Vec<PlanReason>>,
    /// The values that the steps of each task have read.
    used_values: SortedMap<String, UsedValues>,
    /// The snapshots with which the submission's files are compared for the user.
    earlier_snapshots: SortedSet<Digest>,
    /// The file of a race that has failed the run, by the task whose result it affects.
    raced_tasks: SortedMap<String, String>,
    findings: Findings,
}

impl<'a> StepReview<'a> {
    fn add_steps(&mut self, tasks: &TaskIndex<'a>) -> Result<(), Error> {
        let run = self.run;
        let index = StepIndex::of(&run.graph);
        let makes_calls = |path: &str| {
            index
                .locate(path)
                .is_some_and(|(section, node)| run.graph.calls_section(section, node).is_some())
        };
        run.for_each_step(|step| {
            for race in step.metadata.races.iter().filter(|race| race.is_error) {
                self.raced_tasks
                    .insert(wildcard_path(&race.step), race.path.clone());
            }

            let has_result = matches!(step.status, NodeStatus::Succeeded | NodeStatus::Failed);
            // A cancelled function has no result, but it has chosen the arguments of calls that do.
            let is_cancelled_function = step.status == NodeStatus::Cancelled
                && !step.attempts.is_empty()
                && makes_calls(&step.path);
            if (has_result || is_cancelled_function)
                && let Some(task) = tasks.get(&step.path)
            {
                self.add_step(step, task)?;
            }
            Ok(())
        })
    }

    /// A result whose files a power failure may have lost is invalid in every scope.
    fn add_unsynced_steps(&mut self, tasks: &TaskIndex<'a>) -> Result<(), Error> {
        let Some(tree) = self.working_tree else {
            return Ok(());
        };
        for step in tree.unsynced_steps(self.run)? {
            if tasks.get(&step).is_some() {
                let reasons = self.changed_inputs.entry(step).or_default();
                reasons.push(PlanReason::Unusable(
                    "files not synced before a reboot".to_owned(),
                ));
            }
        }
        Ok(())
    }

    /// So is one that a race has affected. A race names one item of a map, which stands for all.
    fn add_raced_steps(&mut self, tasks: &TaskIndex<'a>) -> Result<(), Error> {
        if self.raced_tasks.is_empty() {
            return Ok(());
        }
        let run = self.run;
        run.for_each_step(|step| {
            if let Some(file) = self.raced_tasks.get(&wildcard_path(&step.path))
                && step.status == NodeStatus::Succeeded
                && tasks.get(&step.path).is_some()
            {
                let reasons = self.changed_inputs.entry(step.path.clone()).or_default();
                reasons.push(InputChange::of_file(Path::new(file), ChangeKind::Race).into());
            }
            Ok(())
        })
    }

    fn add_reasons(&mut self, reasons: SortedMap<Arc<str>, PlanReason>) {
        for (step, reason) in reasons {
            self.changed_inputs.entry(step).or_default().push(reason);
        }
    }

    fn list_changed_files(
        &mut self,
        record: &RunRecord,
        written: &WriteIndex,
    ) -> Result<(), Error> {
        let Some(snapshot) = self.snapshot else {
            return Ok(());
        };
        let mut earlier = Vec::new();
        for root in &self.earlier_snapshots {
            earlier.extend(self.snapshots.get(Some(*root))?);
        }

        let project_dir = self.working_tree.map(|tree| tree.root());
        self.findings.changed_files =
            changed_files(record, &earlier, snapshot, written, project_dir);
        self.list_reverted_code(written);
        Ok(())
    }

    /// Puts the files that were edited during the run and then restored at the front of the changed
    /// files. Comparing snapshots cannot find them.
    fn list_reverted_code(&mut self, written: &WriteIndex) {
        let files = &mut self.findings.changed_files;
        for path in self.edited_code.iter().rev().map(Path::new) {
            let name = display_path(path);
            let is_written = written.states_at(&TracedPath::new(path)).next().is_some();
            if !is_written && files.iter().all(|file| file.name != name) {
                let values =
                    ["edited during the run", "restored"].map(|text| Some(text.to_owned()));
                files.insert(0, Difference { name, values });
            }
        }
    }

    fn compare_graphs(
        &self,
        backend: &impl RunBackend,
        graph: &Graph,
    ) -> Result<GraphChanges, Error> {
        let parameters = parameters_of(&self.run.record, self.submission);
        // The callback cannot return an error, so a transient one is kept here and returned
        // afterwards.
        let outage = OnceCell::new();
        let external = ExternalChanges {
            parameters: changed_parameters(&parameters),
            item_edit: &|items| {
                item_edit(items, &parameters, backend).unwrap_or_else(|error| {
                    outage.get_or_init(|| error);
                    None
                })
            },
            used_values: &self.used_values,
            changed_inputs: &self.changed_inputs,
            has_stand_ins: self.scope == InvalidationScope::NewRun,
            output_names: &|| written_values(self.run),
        };

        let changes = GraphChanges::between(&self.run.graph, graph, &external);
        if let Some(error) = outage.get() {
            return Err(error.clone());
        }
        Ok(changes)
    }

    fn add_step(&mut self, step: &NodeRecord, task: &'a Task) -> Result<(), Error> {
        let trace = self.run.complete_trace(step)?;
        let root = self.run.snapshot_of(step);
        self.add_used_values(step, trace.as_ref());
        if step.metadata.adoption.is_some() {
            // A user marked this step as succeeded, so it has no inputs to check. The mark applies
            // only to its own run: a new run must execute the step.
            if self.scope == InvalidationScope::NewRun {
                let reason = PlanReason::Unusable("was only adopted".to_owned());
                self.changed_inputs.insert(step.path.clone(), vec![reason]);
            }
            return Ok(());
        }

        let has_process = matches!(task.function, Function::Process(_));
        if has_process && trace.is_none() && step.status == NodeStatus::Succeeded {
            self.findings.untraced.insert(wildcard_path(&step.path));
            if self.scope == InvalidationScope::Definitions
                || root.is_none()
                || python_function(task).is_none()
            {
                let task = wildcard_path(&step.path);
                self.findings.unknown_modules.insert(task);
            }
            self.earlier_snapshots.extend(root);
            let edits = step.project_edits(&self.run.record.context).into_iter();
            self.edited_code
                .extend(ProjectEdit::names(edits.filter(|edit| edit.is_code)));
        }
        if self.scope == InvalidationScope::Definitions {
            return Ok(());
        }

        let edited = match &trace {
            Some(trace) => self.check_trace(step, task, trace, root),
            None => self.untraced.compare(step, task).map(reasons_of),
        };
        if self.scope.ignores_inputs() {
            // A damaged record must not prevent the retry that repairs it.
            let reasons = edited.unwrap_or_default();
            if reasons.is_empty() {
                return Ok(());
            }
            let named = &self.submission.context.rerun_steps;
            if self.scope == InvalidationScope::DefinitionsAndNamedInputs
                && named.iter().any(|path| **path == *step.path)
            {
                self.changed_inputs.insert(step.path.clone(), reasons);
            } else if step.status == NodeStatus::Succeeded {
                self.findings.ignored.insert(step.path.clone(), reasons);
            }
            return Ok(());
        }

        let mut reasons = Vec::from_iter(self.changed_image(step, task));
        reasons.extend(self.changed_packages(step, task)?);
        reasons.extend(edited?);
        if !reasons.is_empty() {
            self.changed_inputs.insert(step.path.clone(), reasons);
        }
        Ok(())
    }

    fn add_used_values(&mut self, step: &NodeRecord, trace: Option<&Trace>) {
        if trace.is_none() && step.status != NodeStatus::Succeeded {
            return;
        }
        let used = self
            .used_values
            .entry(wildcard_path(&step.path))
            .or_default();
        // Without a trace, the step may have used any value. So may the earlier attempt whose
        // checkpoint it continued from.
        used.sees_all |=
            trace.is_none_or(|trace| trace.doubts.contains(&Doubt::RestoredCheckpoint));
        for part in trace.iter().flat_map(|trace| trace.key.parts.keys()) {
            match part {
                StepInput::Parameter(name) => {
                    used.names.insert(name.clone());
                }
                StepInput::ParameterNames => used.sees_all = true,
                _ => {}
            }
        }
    }

    fn changed_image(&self, step: &NodeRecord, task: &Task) -> Option<PlanReason> {
        let name = task.environment.container.as_ref()?;
        let is_same = self.images.get(name)?.contains(&step.metadata.image()?);
        (!is_same).then(|| PlanReason::changed(StepInput::Image))
    }

    fn changed_packages(
        &mut self,
        step: &NodeRecord,
        task: &Task,
    ) -> Result<Vec<PlanReason>, Error> {
        // On a cluster, only workers see the files outside the project.
        if self.working_tree.is_none()
            && let Some(file) = package_files::named_by(task)
            && file.is_absolute()
        {
            self.findings
                .unchecked
                .insert(wildcard_path(&step.path), TracedPath::new(file.as_path()));
        }
        self.packages.compare(step, task).map(reasons_of)
    }

    fn check_trace(
        &mut self,
        step: &NodeRecord,
        task: &'a Task,
        trace: &Trace,
        root: Option<Digest>,
    ) -> Result<Vec<PlanReason>, Error> {
        let snapshot = self.snapshots.get(root)?;
        let started_at = *period_of(step).start();
        let attempt = TracedAttempt {
            step: &step.path,
            started_at,
            snapshot: snapshot.as_deref(),
        };
        let comparison = self.traces.compare(trace, attempt)?;
        let mut reasons = reasons_of(comparison.changes);
        // The trace cannot tell whether the files that it has left out have changed.
        for pattern in &trace.ignored.declared {
            if !task.ignored_paths().contains(pattern) {
                reasons.push(PlanReason::Unusable(format!(
                    "{pattern} is no longer ignored"
                )));
            }
        }
        let is_new_run = self.scope == InvalidationScope::NewRun;
        let counts = |doubt: &&Doubt| invalidates(doubt, self.scope);
        let doubts = trace.doubts.iter().filter(counts).take(DOUBTS_MAX);
        reasons.extend(doubts.map(|doubt| PlanReason::Unusable(doubt.to_string())));
        if is_new_run {
            reasons.extend(reasons_of(self.traces.lost_updates(trace)));
            reasons.extend(self.check_circumstances(task, trace));
            self.note_unchecked_secrets(step, trace);

            // What cannot be verified here is left to the worker's cache lookup, which may still
            // hit.
            let is_unknown = comparison.unknown.is_some() || self.working_tree.is_none();
            let needs_lookup = task.cache.is_some() && (is_unknown || may_have_expired(step, task));
            if needs_lookup && reasons.is_empty() {
                reasons.push(PlanReason::Unusable(
                    "unless there is a cache hit".to_owned(),
                ));
            }
        }

        if let Some(path) = comparison.unknown {
            self.findings
                .unchecked
                .entry(wildcard_path(&step.path))
                .or_insert(path);
        }
        Ok(reasons)
    }

    fn note_unchecked_secrets(&mut self, step: &NodeRecord, trace: &Trace) {
        let has_secrets = trace
            .key
            .parts
            .keys()
            .any(|part| matches!(part, StepInput::Secret(_)));
        if has_secrets && self.working_tree.is_some() && self.secrets == SecretLookups::Forbidden {
            self.findings
                .unchecked_secrets
                .insert(wildcard_path(&step.path));
        }
    }

    /// What the cache checks and a retry does not, such as the caller's variables.
    fn check_circumstances(&mut self, task: &'a Task, trace: &Trace) -> Vec<PlanReason> {
        let changed = self
            .changed_circumstances
            .entry((task, trace.key.digest(StepInput::is_circumstance)))
            .or_insert_with(|| match self.working_tree {
                Some(tree) => {
                    tree.changed_circumstances(self.submission, task, &trace.key, self.secrets)
                }
                None => Vec::new(),
            });
        reasons_of(changed.clone())
    }
}

/// Whether a doubt about a trace makes its step run again.
///
/// The user has asked for the results of this very run, so it does not matter that a step might
/// compute something else now. For the same reason, use of the network does not count.
fn invalidates(doubt: &Doubt, scope: InvalidationScope) -> bool {
    match doubt {
        Doubt::ChangedWhileRunning(_) => true,
        // `TraceCheck::lost_updates` checks a modified input.
        Doubt::ModifiedInput(_) | Doubt::ReadSpecialFile(_) => false,
        // The trace lacks inputs, or the files of the step are of no use to another run.
        _ => scope == InvalidationScope::NewRun,
    }
}

pub(super) fn has_changed_parameters(record: &RunRecord, submission: &Submission) -> bool {
    !changed_parameters(&parameters_of(record, submission)).is_empty()
}

fn parameters_of(record: &RunRecord, submission: &Submission) -> [SortedMap<Arc<str>, Value>; 2] {
    [&record.initial_parameters, &submission.parameters]
        .map(|values| values.iter().cloned().collect())
}

fn reasons_of(changes: Vec<InputChange>) -> Vec<PlanReason> {
    changes.into_iter().map(PlanReason::from).collect()
}

/// Whether a result may be older than the `ttl` of its task. Any cache hit may, because only the
/// cache knows when it was computed.
fn may_have_expired(step: &NodeRecord, task: &Task) -> bool {
    let Some(ttl) = task.cache.as_ref().and_then(|cache| cache.ttl) else {
        return false;
    };
    if step.metadata.is_cache_hit() {
        return true;
    }
    period_of(step).start().0.saturating_add_unsigned(ttl.0) <= clock::wall().0
}

/// The steps whose files are no longer as the run left them, and cannot be restored.
fn changed_outputs(
    written: &WriteIndex,
    files: &dyn FileView,
    is_in_place: bool,
) -> SortedMap<Arc<str>, PlanReason> {
    let mut steps = SortedMap::new();
    for (path, write) in written.last_writes(|write| write.has_succeeded) {
        // Other files are restored from the record, so their current state does not matter.
        let would_roll_back =
            write.depends_on_earlier_files && files.state(path) != Some(FileState::Absent);
        let can_restore = write.is_restorable() && !would_roll_back;
        let is_only_on_disk = !path.is_in_project() || (is_in_place && !can_restore);
        let differs = |now: FileState| write.state.matches(&now, None) == Some(false);
        if is_only_on_disk
            && !matches!(write.origin, WriteOrigin::Update)
            && files.state(path).is_some_and(differs)
        {
            let reason =
                || PlanReason::Unusable(format!("output {path} changed, and is not stored"));
            steps.entry(write.step.clone()).or_insert_with(reason);
        }
    }
    steps
}

/// The files in which `current` differs from an earlier snapshot, without those that the run wrote
/// and the pipeline files, which are compared step by step. Modified files come first.
fn changed_files(
    record: &RunRecord,
    earlier: &[Rc<Tree>],
    current: &Tree,
    written: &WriteIndex,
    project_dir: Option<&Path>,
) -> Vec<Difference> {
    let context = &record.context;
    let pipelines: SortedSet<_> = context
        .definition_files()
        .map(|file| without_dots(Path::new(file)))
        .collect();

    let mut changed = SortedMap::new();
    for old in earlier {
        for entry in old.entries().iter().chain(current.entries()) {
            let path = &*entry.path;
            let states = [&**old, current]
                .map(|tree| tree.get(path).map_or(FileState::Absent, FileState::of));
            let [before, now] = &states;
            if before == now || states.contains(&FileState::Directory) {
                continue;
            }
            let is_written = written
                .states_at(&TracedPath::new(path))
                .any(|(_, state)| state == now);
            if !is_written
                && !pipelines.contains(path)
                && !appeared_during_run(record, earlier, project_dir, path)
            {
                changed.entry(path).or_insert(states);
            }
        }
    }

    let describe = |state: FileState| match state {
        FileState::File { hash, .. } => Some(format!("{hash:.12}")),
        FileState::Link(target) => Some(format!("link to {}", String::from_utf8_lossy(&target))),
        _ => None,
    };

    let mut files: Vec<_> = changed
        .into_iter()
        .map(|(path, states)| Difference {
            name: display_path(path),
            values: states.map(describe),
        })
        .collect();
    files.sort_by_key(|file| file.values.each_ref().map(Option::is_none));
    files
}

/// Whether a new file in the working tree was last modified before the run ended. That time is the
/// only sign that an untraced step has created the file without storing it.
fn appeared_during_run(
    record: &RunRecord,
    earlier: &[Rc<Tree>],
    project_dir: Option<&Path>,
    path: &Path,
) -> bool {
    let ran_in_place = record.context.code_snapshot.is_none();
    ran_in_place
        && earlier.iter().any(|snapshot| snapshot.get(path).is_none())
        && is_older_than_end(record, project_dir, path)
}

/// Whether a file in the working tree was last modified before the run ended.
pub(super) fn is_older_than_end(
    record: &RunRecord,
    project_dir: Option<&Path>,
    path: &Path,
) -> bool {
    let modified =
        project_dir.and_then(|dir| fs::symlink_metadata(dir.join(path)).ok()?.modified().ok());
    let ended = record.ended_at.map(clock::system);
    modified
        .zip(ended)
        .is_some_and(|(modified, ended)| modified <= ended)
}

/// The parameters that differ between two runs. Where their data is stored does not count.
fn changed_parameters([old, new]: &[SortedMap<Arc<str>, Value>; 2]) -> SortedSet<Arc<str>> {
    let differs =
        |name: &&Arc<str>| old.get(*name).map(data::identity) != new.get(*name).map(data::identity);
    old.keys()
        .chain(new.keys())
        .filter(differs)
        .cloned()
        .collect()
}

/// Compares the items that a map has with the parameters of two runs. If they cannot be computed,
/// returns None, and no item keeps its result. A transient error is returned instead, so that a
/// brief outage does not make every item run again.
fn item_edit(
    items: &MapItems,
    [old, new]: &[SortedMap<Arc<str>, Value>; 2],
    backend: &impl RunBackend,
) -> Result<Option<ListEdit>, Error> {
    let hashes = |values: &SortedMap<Arc<str>, Value>| {
        let Some(request) = ItemsRequest::new(items, |name| values.get(name).cloned()) else {
            return Ok(None);
        };
        match backend.evaluator().run(&HashItems(request), backend) {
            Err(error) if error.code.is_transient() => Err(error),
            result => Ok(result.ok()),
        }
    };

    let Some(old) = hashes(old)? else {
        return Ok(None);
    };
    Ok(hashes(new)?.map(|new| ListEdit::between(&old, &new)))
}

fn written_values(run: &RecordedRun<'_>) -> OutputNames {
    let mut written = OutputNames::default();
    // The planner reads the same entries next, and reports any damage.
    let _ = run.for_each_step(|step| {
        written.push(step);
        Ok(())
    });
    written
}
