//! The first phase of `dagmar diff`: finds the steps whose results differ between two runs. A
//! result is what the step's record says, plus the project files that it wrote according to its
//! trace. The `causes` module then explains the first difference.

use std::collections::{BTreeSet, HashMap, HashSet};

use dagmar_common::data::display_path;
use dagmar_common::error::Error;
use dagmar_common::record::compare::{Difference, StepPair, result_differences, varying_outputs};
use dagmar_common::record::display::format_count;
use dagmar_storage::BlobSource;
use dagmar_storage::trace::{FileState, Observation, Trace, TracedPath};
use dagmar_storage::tree::StoreLister;

use super::reads::describe_state;
use crate::recorded_inputs::CredentialPaths;
use crate::recorded_run::RecordedRun;

/// Bounds the time of a comparison. One pair of traces is in memory at a time.
const TRACED_STEPS_MAX: usize = 50_000;
const REMEMBERED_PATHS_MAX: usize = 100_000;
/// How many of the differing files of a step are named. The others are counted.
const NAMED_FILES_MAX: usize = 20;

/// Steps are indices into the pairs of steps.
#[derive(Default)]
pub(super) struct Results {
    pub steps: Vec<(usize, Vec<Difference>)>,
    pub omitted_steps: u64,
    pub uncompared_steps: u64,
    /// The writers of files that differ before the first of `steps`. Those files are not results,
    /// because they are outside the project or declared to vary.
    pub writers: HashMap<TracedPath, usize>,
    /// The project files that the compared traces have written.
    pub written: HashSet<TracedPath>,
}

pub(super) fn compare(
    blobs: &dyn BlobSource,
    sides: [&RecordedRun<'_>; 2],
    pairs: &[StepPair<'_>],
    max_steps: usize,
) -> Result<Results, Error> {
    let lister = StoreLister::new(blobs);
    let mut results = Results::default();
    let mut loaded = 0;
    let graphs = sides.map(|side| &side.graph);
    let credentials = CredentialPaths::of(graphs);
    for (index, pair) in pairs.iter().enumerate() {
        let mut differences = result_differences(graphs, *pair, &lister)?;
        // The list is full, so only count the step, without loading its traces.
        if results.steps.len() == max_steps {
            results.omitted_steps += u64::from(!differences.is_empty());
            continue;
        }

        if let (path, [Some(left), Some(right)]) = *pair
            && has_distinct_traces(pair)
        {
            loaded += 1;
            if loaded > TRACED_STEPS_MAX {
                results.uncompared_steps += 1;
            } else if let Some(left) = sides[0].complete_trace(left)?
                && let Some(right) = sides[1].complete_trace(right)?
            {
                let step = TracedStep {
                    index,
                    path,
                    traces: [&left, &right],
                };
                results.add_writes(sides, &step, &credentials, &mut differences);
            }
        }

        if !differences.is_empty() {
            results.steps.push((index, differences));
        }
    }
    Ok(results)
}

/// Whether both runs have traced a step, with different outcomes of any kind.
pub(super) fn has_distinct_traces((_, pair): &StepPair<'_>) -> bool {
    let blobs = pair.map(|step| Trace::named_in(&step?.outputs));
    matches!(blobs, [Some(left), Some(right)] if left != right)
}

struct TracedStep<'a> {
    index: usize,
    path: &'a str,
    traces: [&'a Trace; 2],
}

impl Results {
    fn add_writes(
        &mut self,
        sides: [&RecordedRun<'_>; 2],
        step: &TracedStep<'_>,
        credentials: &CredentialPaths,
        differences: &mut Vec<Difference>,
    ) {
        let writes = step.traces.iter().flat_map(|trace| &trace.writes);
        let paths: BTreeSet<&TracedPath> = writes.map(|write| &write.path).collect();
        let remembered = paths.iter().take(REMEMBERED_PATHS_MAX - self.written.len());
        self.written.extend(
            remembered
                .filter(|path| path.is_in_project())
                .map(|path| (*path).clone()),
        );
        // The hashes of credential files are salted, and comparable only under the same salt.
        let has_same_salt = step.traces[0].key.salt == step.traces[1].key.salt;
        let mut changed = Vec::new();
        for path in paths {
            let states = step.traces.map(|trace| final_file(trace, path));
            let is_comparable =
                has_same_salt || !matches!(states, [Some(FileState::Credential(_)), Some(_)]);
            if is_comparable && states[0] != states[1] {
                changed.push((path, states));
            }
        }
        if changed.is_empty() {
            return;
        }

        let varies = sides
            .map(|side| varying_outputs(&side.graph, step.path))
            .concat();
        let dir = sides[1].directory_of(step.path);
        let mut named = 0;
        let mut unnamed = [0, 0];
        for (path, states) in changed {
            let own = path.as_path().strip_prefix(&dir).unwrap_or(path.as_path());
            if !path.is_in_project() || varies.iter().any(|pattern| pattern.matches(own)) {
                if self.steps.is_empty() && self.writers.len() < REMEMBERED_PATHS_MAX {
                    self.writers.insert(path.clone(), step.index);
                }
            } else if named == NAMED_FILES_MAX {
                for (count, state) in unnamed.iter_mut().zip(states) {
                    *count += u64::from(state.is_some());
                }
            } else {
                named += 1;
                // A file that the step also stored as an artifact is listed already.
                let as_artifact = format!("file {}", display_path(own));
                if differences.iter().all(|listed| listed.name != as_artifact) {
                    let is_credential = credentials.contains(path.as_path());
                    let values = states.map(|state| describe_state(state?, is_credential));
                    differences.push(Difference {
                        name: format!("file {path}"),
                        values,
                    });
                }
            }
        }

        if unnamed != [0, 0] {
            let values = unnamed.map(|count| (count > 0).then(|| format_count(count, "file")));
            differences.push(Difference {
                name: "other written files that differ".into(),
                values,
            });
        }
    }
}

/// The file or link that a step left at a path. A step that finds its output up to date only reads
/// it, and one that finds a directory does not create it, so neither makes a difference.
fn final_file<'t>(trace: &'t Trace, path: &TracedPath) -> Option<&'t FileState> {
    let written = trace
        .writes
        .binary_search_by(|write| write.path.cmp(path))
        .ok();
    let state = written.map(|index| &trace.writes[index].state).or_else(|| {
        let rest = &trace.inputs[trace.inputs.partition_point(|input| input.path < *path)..];
        rest.iter()
            .take_while(|input| input.path == *path)
            .find_map(|input| match &input.observed {
                Observation::State(state) => Some(state),
                _ => None,
            })
    });
    state.filter(|state| !matches!(state, FileState::Absent | FileState::Directory))
}
