//! The first phase of `dagmar diff`: finds the steps whose results differ between two runs. A
//! result is what the step's record says, its standard output, and the files that it wrote
//! according to its trace. The `causes` module then explains each difference.
//!
//! A `StepPair` holds the path of a step and its records in the left and the right run.

use std::collections::{HashMap, HashSet};

use dagmar_proto::v1;
use dagmar_run_log::NodeStatus;
use dagmar_storage::BlobSource;
use dagmar_storage::trace::{FileState, Trace, TracedPath};
use dagmar_storage::tree::StoreLister;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::data::display_path;
use dagmar_types::error::Error;
use dagmar_types::formatting::format_count;
use dagmar_types::graph::Function;
use dagmar_types::step_path::format_step_path;

use super::ITEMS_MAX;
use super::reads::describe_state;
use super::writes::{ChangedFile, changed_files};
use crate::compare::{Difference, StepPair, result_differences, varying_outputs};
use crate::metrics::LoggedMetrics;
use crate::printed_output::{LogGap, Printed, PrintedOutputs, STDOUT};
use crate::recorded_run::RecordedRun;
use crate::recorded_run::project_environments::is_rebuilt;
use crate::recorded_run::recorded_inputs::CredentialPaths;

/// Bounds the time of a comparison. One pair of traces is in memory at a time.
const TRACED_STEPS_MAX: usize = 50_000;
/// How many traces that both runs have are loaded, only to learn which files are outputs.
const SHARED_TRACES_MAX: usize = 1_000;
const REMEMBERED_PATHS_MAX: usize = 100_000;
/// How many of the differing files of a step are named. The others are counted.
const NAMED_FILES_MAX: usize = 20;

/// Each step is identified by its index in the `pairs` that [`compare`] was given.
#[derive(Default)]
pub(super) struct Results {
    pub(crate) steps: Vec<DifferingStep>,
    /// How many more steps differ than `steps` may hold.
    pub(crate) omitted_steps: u64,
    /// How many steps show no difference, but may have left files that were not compared.
    pub(crate) uncompared_steps: u64,
    /// The names of those among them that lack a complete trace.
    pub(crate) untraced_steps: Vec<String>,
    /// The first files that traces name but cannot compare, each with the reason.
    pub(crate) uncompared_files: SortedMap<TracedPath, &'static str>,
    /// The steps whose standard output or metrics may differ although their logs do not show it.
    pub(crate) uncompared_logs: Vec<v1::UncomparedLog>,
    /// The steps with equal results that have printed something else to standard error.
    pub(crate) steps_with_other_stderr: Vec<String>,
    /// For each file, the steps that have left it in different states, in order. This includes
    /// files that are no results, because they are ignored or declared to vary.
    writers: HashMap<TracedPath, Vec<usize>>,
    /// The number of entries in all lists of `writers`.
    write_count: usize,
    shared_trace_count: usize,
    /// The project files that the compared traces have written.
    pub(crate) written: HashSet<TracedPath>,
}

/// Whether the undeclared files of a step were compared.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Coverage {
    Complete,
    Partial,
    Untraced,
}

pub(super) struct DifferingStep {
    pub(crate) index: usize,
    pub(crate) differences: Vec<Difference>,
}

impl DifferingStep {
    /// Whether a result such as `output rows` or `state` is among the differences.
    pub fn differs_in(&self, result: &str) -> bool {
        self.differences
            .iter()
            .any(|difference| difference.name == result)
    }
}

pub(super) fn compare(
    blobs: &dyn BlobSource,
    sides: [&RecordedRun<'_>; 2],
    pairs: &[StepPair<'_>],
    printed: &PrintedOutputs<'_>,
    metrics: &LoggedMetrics,
    max_steps: usize,
) -> Result<Results, Error> {
    let lister = StoreLister::new(blobs);
    let mut results = Results::default();
    let mut traced_steps = 0;
    let graphs = sides.map(|side| &side.graph);
    let credentials = CredentialPaths::of(graphs);
    for (index, pair) in pairs.iter().enumerate() {
        let mut differences = result_differences(graphs, *pair, metrics, &lister)?;
        if let Some(gap) = metrics.gap(pair.0) {
            results.note_log_gap(pair.0, "some metrics", gap);
        }
        let stdout = results.compare_stdout(printed, pair)?;
        // The list is full, so only count the step, without loading its traces.
        if results.steps.len() == max_steps {
            results.omitted_steps += u64::from(!differences.is_empty() || stdout.is_some());
            continue;
        }

        let mut coverage = Coverage::Complete;
        if is_traced(pair) && !is_one_cached_result(pair) {
            traced_steps += 1;
            if traced_steps > TRACED_STEPS_MAX {
                coverage = Coverage::Partial;
            } else if let (path, [Some(left), Some(right)]) = *pair
                && let Some(left) = sides[0].complete_trace(left)?
                && let Some(right) = sides[1].complete_trace(right)?
            {
                let step = TracedStep {
                    index,
                    path,
                    traces: [&left, &right],
                };
                coverage = results.compare_writes(sides, &step, &credentials, &mut differences);
            } else {
                coverage = Coverage::Untraced;
            }
        } else if !is_traced(pair) && may_have_left_files(sides, pair) {
            coverage = Coverage::Untraced;
        }

        results.remember_shared_writes(sides[0], pair)?;
        differences.extend(stdout);
        if differences.is_empty() {
            results.note_coverage(pair, coverage);
            results.compare_stderr(printed, pair)?;
        } else {
            results.steps.push(DifferingStep { index, differences });
        }
    }
    Ok(results)
}

/// Whether a step may have left files that its record does not have. In a copy of the project, the
/// worker notes such files. In place, only a trace can tell.
fn may_have_left_files(sides: [&RecordedRun<'_>; 2], (path, steps): &StepPair<'_>) -> bool {
    sides.into_iter().zip(steps).any(|(run, step)| {
        let (Some(step), Some(task)) = (step, run.graph.task_at(path)) else {
            return false;
        };
        let has_run = step.status == NodeStatus::Succeeded || step.deciding_attempt().is_some();
        if !has_run || matches!(task.function, Function::Noop) {
            return false;
        }
        let is_in_place = run.record.context.code_snapshot.is_none();
        is_in_place || step.metadata.unstored_files.is_some()
    })
}

/// Whether both runs have a trace of a step.
pub(super) fn is_traced((_, steps): &StepPair<'_>) -> bool {
    steps
        .iter()
        .all(|step| step.is_some_and(|step| step.metadata.trace.is_some()))
}

/// Whether both runs have a trace of a step, and the two are not identical.
pub(super) fn has_distinct_traces((_, pair): &StepPair<'_>) -> bool {
    let blobs = pair.map(|step| step?.metadata.trace);
    matches!(blobs, [Some(left), Some(right)] if left != right)
}

/// Whether both runs have the same entry of the cache. Other identical traces do not prove that the
/// files are equal, because both may lack the same ones.
fn is_one_cached_result(pair: &StepPair<'_>) -> bool {
    let (_, steps) = pair;
    let has_hit = steps
        .iter()
        .flatten()
        .any(|step| step.metadata.is_cache_hit());
    has_hit && is_traced(pair) && !has_distinct_traces(pair)
}

/// The patterns of `cache.ignore` in both pipelines, sorted.
pub(super) fn ignored_patterns(sides: [&RecordedRun<'_>; 2]) -> Vec<String> {
    let tasks = sides.iter().flat_map(|side| &side.graph.tasks);
    let policies = tasks.filter_map(|task| task.cache.as_ref());
    let patterns: SortedSet<&String> = policies.flat_map(|policy| &policy.ignored_paths).collect();
    patterns.into_iter().take(ITEMS_MAX).cloned().collect()
}

/// The scripts and settings of a Python environment that was built for a reproduction name its
/// temporary directory, so they always differ. Its packages are compared separately.
pub(super) fn is_in_rebuilt_environment(sides: [&RecordedRun<'_>; 2], path: &TracedPath) -> bool {
    sides
        .iter()
        .any(|side| is_rebuilt(&side.record.context, path.as_path()))
}

struct TracedStep<'a> {
    index: usize,
    path: &'a str,
    traces: [&'a Trace; 2],
}

impl Results {
    /// Whether the step with this index is among `steps`.
    pub fn differs(&self, index: usize) -> bool {
        self.steps
            .binary_search_by_key(&index, |step| step.index)
            .is_ok()
    }

    /// The last step before `reader` that has left a file in different states.
    pub fn writer_before(&self, reader: usize, path: &TracedPath) -> Option<usize> {
        let writers = self.writers.get(path)?;
        writers.iter().copied().rfind(|writer| *writer < reader)
    }

    fn note_coverage(&mut self, (path, _): &StepPair<'_>, coverage: Coverage) {
        if coverage != Coverage::Complete {
            self.uncompared_steps += 1;
        }
        if coverage == Coverage::Untraced && self.untraced_steps.len() < ITEMS_MAX {
            self.untraced_steps.push(format_step_path(path));
        }
    }

    fn note_log_gap(&mut self, path: &str, result: &str, gap: LogGap) {
        if self.uncompared_logs.len() < ITEMS_MAX {
            self.uncompared_logs.push(v1::UncomparedLog {
                step: format_step_path(path),
                reason: format!("{result}, because {gap}"),
            });
        }
    }

    fn compare_stdout(
        &mut self,
        printed: &PrintedOutputs<'_>,
        (path, steps): &StepPair<'_>,
    ) -> Result<Option<Difference>, Error> {
        // It is no news that a step prints something else when it fails.
        let [left, right] = steps.map(|step| Some(step?.status));
        if left != right {
            return Ok(None);
        }
        match printed.stdout(path)? {
            Printed::Different(values) => {
                let name = STDOUT.to_owned();
                return Ok(Some(Difference { name, values }));
            }
            Printed::Unknown(gap) => self.note_log_gap(path, STDOUT, gap),
            _ => {}
        }
        Ok(None)
    }

    fn compare_stderr(
        &mut self,
        printed: &PrintedOutputs<'_>,
        (path, _): &StepPair<'_>,
    ) -> Result<(), Error> {
        if self.steps_with_other_stderr.len() < ITEMS_MAX
            && matches!(printed.stderr(path)?, Printed::Different(_))
        {
            self.steps_with_other_stderr.push(format_step_path(path));
        }
        Ok(())
    }

    /// After a cache hit, both runs have the same trace of a step. Its files are equal, but the later
    /// snapshot contains them, where they must not be taken for new inputs.
    fn remember_shared_writes(
        &mut self,
        run: &RecordedRun<'_>,
        pair: &StepPair<'_>,
    ) -> Result<(), Error> {
        if let (_, [Some(left), _]) = pair
            && self.shared_trace_count < SHARED_TRACES_MAX
            && is_one_cached_result(pair)
            && let Some(trace) = run.complete_trace(left)?
        {
            self.shared_trace_count += 1;
            self.remember_written(&trace.writes.iter().map(|write| &write.path).collect());
        }
        Ok(())
    }

    fn remember_writer(&mut self, path: &TracedPath, index: usize) {
        if self.write_count < REMEMBERED_PATHS_MAX {
            self.write_count += 1;
            self.writers.entry(path.clone()).or_default().push(index);
        }
    }

    /// Compares the files that a step has written. Those that are results extend its `differences`.
    fn compare_writes(
        &mut self,
        sides: [&RecordedRun<'_>; 2],
        step: &TracedStep<'_>,
        credentials: &CredentialPaths,
        differences: &mut Vec<Difference>,
    ) -> Coverage {
        let writes = step.traces.iter().flat_map(|trace| &trace.writes);
        let paths: SortedSet<&TracedPath> = writes.map(|write| &write.path).collect();
        self.remember_written(&paths);
        let changed = changed_files(step.traces);
        if changed.is_empty() {
            return Coverage::Complete;
        }

        let varying = sides
            .map(|side| varying_outputs(&side.graph, step.path))
            .concat();
        let step_dir = sides[1].directory_of(step.path);
        // A trace has no ignored paths, but only one of the two runs may have ignored them.
        let ignored = step.traces.map(|trace| trace.ignored.matcher());
        let mut coverage = Coverage::Complete;
        let mut result_files = Vec::new();
        for file in changed {
            self.remember_writer(file.path, step.index);
            let relative = file.path_from(&step_dir);
            let is_result = !is_in_rebuilt_environment(sides, file.path)
                && !ignored
                    .iter()
                    .any(|paths| paths.matches(file.path.as_path()))
                && !varying.iter().any(|pattern| pattern.matches(relative));
            if !is_result {
                continue;
            }
            let Some(reason) = file.uncertainty else {
                result_files.push(file);
                continue;
            };
            coverage = Coverage::Partial;
            if self.uncompared_files.len() < NAMED_FILES_MAX {
                self.uncompared_files.insert(file.path.clone(), reason);
            }
        }

        let (named, unnamed) = result_files.split_at(result_files.len().min(NAMED_FILES_MAX));
        for file in named {
            // A file that the step also stored as an artifact is listed already.
            let as_artifact = format!("file {}", display_path(file.path_from(&step_dir)));
            if differences.iter().all(|listed| listed.name != as_artifact) {
                differences.push(describe_file(file, credentials));
            }
        }
        if !unnamed.is_empty() {
            differences.push(summarize_files(unnamed));
        }
        coverage
    }

    fn remember_written(&mut self, paths: &SortedSet<&TracedPath>) {
        let room = REMEMBERED_PATHS_MAX - self.written.len();
        for &path in paths.iter().take(room) {
            if path.is_in_project() {
                self.written.insert(path.clone());
            }
        }
    }
}

fn describe_file(file: &ChangedFile<'_>, credentials: &CredentialPaths) -> Difference {
    let is_credential = credentials.contains(file.path.as_path());
    let values = file.states.map(|state| match state? {
        // The hash would help to guess the content.
        FileState::File { .. } if is_credential => Some("hidden".to_owned()),
        state => describe_state(state),
    });
    Difference {
        name: format!("file {}", file.path),
        values,
    }
}

/// Says how many of the files each side has.
fn summarize_files(files: &[ChangedFile<'_>]) -> Difference {
    let values = [0, 1].map(|side: usize| {
        let count = files
            .iter()
            .filter(|file| file.states[side].is_some())
            .count();
        (count > 0).then(|| format_count(count as u64, "file"))
    });
    Difference {
        name: "other written files that differ".into(),
        values,
    }
}
