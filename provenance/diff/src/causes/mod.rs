//! Explains why each step differs between two runs.
//!
//! The traces of a step show which of the differences between the runs it has seen (`traced`).
//! Without them, every difference that can reach the step is a candidate (`untraced`). Both use the
//! comparisons in `definitions`, `parameters`, `files`, `snapshots`, `software` and `upstream`. Every
//! step is explained by itself, so that a difference in an early step cannot hide the cause of a
//! later one.
//!
//! Arrays of two hold the left and the right run.

mod definitions;
mod earlier_steps;
mod fields;
mod files;
mod list;
mod parameters;
mod snapshots;
mod software;
mod trace_pair;
mod traced;
mod unobserved;
mod untraced;
mod upstream;

use dagmar_inputs::inferred::InferredInputs;
use std::collections::{HashMap, HashSet};
use std::rc::Rc;

use dagmar_proto::v1::{self, CauseKind, Relevance};
use dagmar_run_log::definition_changes::{DefinitionChange, compare_definitions};
use dagmar_run_log::{NodeRecord, NodeStatus};
use dagmar_storage::BlobSource;
use dagmar_storage::trace::TracedPath;
use dagmar_types::error::Error;
use dagmar_types::graph::FieldEffect;
use dagmar_types::ids::Digest;
use dagmar_types::inputs::InputChange;
use dagmar_types::step_path::wildcard_path;

use self::list::{Blame, CauseList, OverallCauses};
use self::snapshots::SnapshotChange;
pub(super) use self::snapshots::changed_entries;
use self::trace_pair::TracePair;
use crate::Texts;
use crate::compare::StepPair;
use crate::recorded_run::recorded_inputs::CredentialPaths;
use crate::recorded_run::{RecordedRun, Snapshots};
use crate::results::{DifferingStep, Results, has_distinct_traces};

/// How many steps have their inputs compared to explain one step.
const EXAMINED_STEPS_MAX: usize = 100;
/// After this many comparisons in total, only the differing steps themselves are examined.
const EXAMINATIONS_MAX: usize = 2_000;
/// How many causes a step lists. Later steps get fewer, which bounds the size of a response.
const STEP_CAUSES_MAX: usize = 50;
const LATE_STEP_CAUSES_MAX: usize = 3;
const EARLY_STEPS: usize = 20;
const TEXT_DIFFS_MAX: usize = 20;

pub(super) struct Explanation {
    /// The causes of each of the differing steps.
    pub(crate) steps: Vec<Causes>,
    /// All inputs that differ, each once.
    pub(crate) overall: Causes,
    pub(crate) untraced_steps: Vec<String>,
}

pub(super) struct Causes {
    pub(crate) listed: Vec<v1::Cause>,
    pub(crate) omitted: u64,
}

pub(super) fn explain(
    blobs: &dyn BlobSource,
    sides: [&RecordedRun<'_>; 2],
    pairs: &[StepPair<'_>],
    results: &Results,
) -> Result<Explanation, Error> {
    let graphs = sides.map(|side| &side.graph);
    let mut definitions = compare_definitions(graphs);
    definitions.retain(|change| change.effect != FieldEffect::Observation);
    let mut search = Search {
        blobs,
        sides,
        pairs,
        results,
        definitions: &definitions,
        upstream: upstream::differences(sides.map(|side| &side.record.context)),
        inferred: InferredInputs::new(blobs),
        snapshots: sides[0].snapshots(),
        credentials: CredentialPaths::of(graphs),
        files_with_keys: HashSet::new(),
        snapshot_changes: HashMap::new(),
        untraced_steps: Vec::new(),
        text_diffs: HashSet::new(),
        examinations: 0,
        causes: CauseList::default(),
        changed_code: Vec::new(),
        earlier_steps: Vec::new(),
        examined: HashSet::new(),
        compared_snapshots: HashSet::new(),
    };

    let mut overall = OverallCauses::default();
    let mut steps = Vec::new();
    for step in &results.steps {
        search.earlier_steps = search.differing_steps_before(step.index);
        search.examine_step(step.index)?;
        search.name_producers();
        let causes = search.take_causes();
        let limit = if steps.len() < EARLY_STEPS {
            STEP_CAUSES_MAX
        } else {
            LATE_STEP_CAUSES_MAX
        };
        steps.push(causes.related(limit));
        overall.extend(causes);
    }

    if results.steps.is_empty() {
        search.examine_steps_with_same_results()?;
    }
    search.compare_whole_runs()?;
    overall.extend(search.take_causes());
    Ok(Explanation {
        steps,
        overall: overall.finish(),
        untraced_steps: search.untraced_steps,
    })
}

/// The state of the search for causes. Each submodule adds the methods for one kind of input.
struct Search<'a> {
    blobs: &'a dyn BlobSource,
    sides: [&'a RecordedRun<'a>; 2],
    /// The path of each step, and its records in the two runs. Steps are identified by their index
    /// in this list.
    pairs: &'a [StepPair<'a>],
    /// The differences between the results of the runs, which the search has to explain.
    results: &'a Results,
    definitions: &'a [DefinitionChange],
    upstream: Vec<InputChange>,
    inferred: InferredInputs<'a>,
    snapshots: Snapshots<'a>,
    credentials: CredentialPaths,
    /// The files that turned out to hold credentials. They stay hidden for all later steps.
    files_with_keys: HashSet<TracedPath>,
    /// Most steps have the same pair of snapshots, so each pair is compared only once.
    snapshot_changes: HashMap<[Digest; 2], Rc<[SnapshotChange]>>,
    untraced_steps: Vec<String>,
    /// The subjects of the causes that have been given a unified diff.
    text_diffs: HashSet<String>,
    examinations: usize,

    // The remaining fields belong to the step that is being explained.
    causes: CauseList,
    /// What differs in the code of the step that is being examined, or in the files that it names.
    changed_code: Vec<InputChange>,
    /// The differing steps whose results can have reached it, the nearest first.
    earlier_steps: Vec<&'a DifferingStep>,
    /// Indices into `pairs`.
    examined: HashSet<usize>,
    compared_snapshots: HashSet<[Digest; 2]>,
}

impl<'a> Search<'a> {
    /// Ends the explanation of one step.
    fn take_causes(&mut self) -> CauseList {
        self.changed_code.clear();
        self.earlier_steps.clear();
        self.examined.clear();
        self.compared_snapshots.clear();
        self.causes.sort();
        std::mem::take(&mut self.causes)
    }

    /// Counts the step at `index` of `pairs` as examined. Returns false if it was examined before,
    /// or if a limit is reached.
    fn begin_examination(&mut self, index: usize) -> bool {
        let is_explained_step = self.examined.is_empty();
        let has_room =
            self.examined.len() < EXAMINED_STEPS_MAX && self.examinations < EXAMINATIONS_MAX;
        if !is_explained_step && !has_room {
            return false;
        }
        self.examinations += 1;
        self.examined.insert(index)
    }

    /// A diff is shown with the first step that has the cause, and only for the first causes.
    fn wants_text_diff(&self, subject: &str) -> bool {
        self.text_diffs.len() < TEXT_DIFFS_MAX && !self.text_diffs.contains(subject)
    }

    /// Adds the causes for the step at `index` of `pairs`, unless it has been examined already.
    fn examine_step(&mut self, index: usize) -> Result<(), Error> {
        if !self.begin_examination(index) {
            return Ok(());
        }
        let Some(steps) = self.executions(index) else {
            return self.examine_step_that_did_not_run(index);
        };

        match [self.load_trace(0, steps[0])?, self.load_trace(1, steps[1])?] {
            [Some(left), Some(right)] => self.examine_traced_step(&TracePair {
                index,
                steps,
                traces: [&left.trace, &right.trace],
                reads: [&left.reads, &right.reads],
            }),
            [left, right] => {
                self.examine_untraced_step(steps, left.or(right).as_ref().map(|side| &side.reads))?;
                self.examine_untraced_predecessors(index)
            }
        }
    }

    /// The records of a step, if it is a task with a result in both runs.
    fn executions(&self, index: usize) -> Option<[&'a NodeRecord; 2]> {
        let (path, [left, right]) = self.pairs[index];
        let has_run = |step: &&NodeRecord| {
            step.deciding_attempt().is_some()
                || (step.status == NodeStatus::Succeeded
                    && self.sides[1].graph.task_at(path).is_some())
        };
        Some([left.filter(has_run)?, right.filter(has_run)?])
    }

    /// Compares the inputs of steps when no results differ. The traces show inputs that no snapshot
    /// has, such as files outside the project.
    fn examine_steps_with_same_results(&mut self) -> Result<(), Error> {
        self.causes.is_all_unrelated = true;
        let mut seen = HashSet::new();
        for (index, pair) in self.pairs.iter().enumerate() {
            let Some(steps) = self.executions(index) else {
                continue;
            };
            // Examine one item of each map, so that a large map does not use up the limit.
            if seen.len() == EXAMINED_STEPS_MAX || !seen.insert(wildcard_path(pair.0)) {
                continue;
            }

            if has_distinct_traces(pair) {
                self.examine_step(index)?;
            } else {
                let blame = Blame {
                    step: pair.0,
                    relevance: Relevance::Unrelated,
                };
                self.compare_software(blame, steps)?;
            }
        }
        // There is nothing to explain, so a missing trace matters only if it can hide a result.
        self.untraced_steps.clone_from(&self.results.untraced_steps);
        Ok(())
    }

    /// Adds the remaining differences.
    fn compare_whole_runs(&mut self) -> Result<(), Error> {
        self.changed_code.clear();
        let blame = Blame {
            step: "",
            relevance: Relevance::Unrelated,
        };
        for (path, reason) in &self.results.uncompared_files {
            let sentence = format!("file {path} cannot be compared: {reason}");
            self.causes
                .note(blame, CauseKind::NotComparable, &path.to_string(), sentence);
        }
        self.compare_initial_parameters(blame)?;
        self.add_upstream_changes(blame);
        for change in self.definitions.iter() {
            self.add_definition_change(blame, change);
        }
        self.compare_snapshots(blame, [None, None], None)?;
        self.note_edits(blame, [None, None], |edit| edit.is_code);
        self.compare_commits(blame, [None, None]);
        Ok(())
    }
}
