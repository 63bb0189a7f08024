//! Why the first differing step differs.
//!
//! The traces of a step show which of the differences between two runs it has seen. Without them,
//! every difference that can reach the step is a candidate.
//!
//! Each cause has a relevance: `Input` if the step is known to depend on it, `Candidate` if it may,
//! and `Unrelated` otherwise. Arrays of two hold the left and the right run, the *sides*. The *key*
//! of a trace has hashes of what the step was given: its definition, values, variables and secrets.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::path::{Path, PathBuf};

use dagmar_common::artifact::PathPattern;
use dagmar_common::context::ProjectEdit;
use dagmar_common::data::{self, DataRef, display_path};
use dagmar_common::error::Error;
use dagmar_common::host_environment::HostEnvironment;
use dagmar_common::ids::Digest;
use dagmar_common::record::artifacts::artifacts_in;
use dagmar_common::record::compare::{
    DefinitionChange, Difference, StepPair, compare_definitions, describe_value,
    has_restored_checkpoint, image_of, wildcard_path,
};
use dagmar_common::record::{NodeRecord, NodeStatus};
use dagmar_common::step_path::format_step_path;
use dagmar_common::value::Value;
use dagmar_proto::v1::{self, CauseKind, Relevance};
use dagmar_storage::BlobSource;
use dagmar_storage::trace::{Doubt, FileState, KeyPart, Trace, TracedPath};
use dagmar_storage::tree::{Entry, Tree};

use super::reads::{self, FileChange, Reads, describe_state};
use super::results::{Results, has_distinct_traces};
use super::{ITEMS_MAX, text, to_message};
use crate::environments;
use crate::path_owner::PathOwner;
use crate::recorded_inputs::{self, CredentialPaths, given_values, if_available, initial_value};
use crate::recorded_run::{RecordedRun, state_of};

/// How many steps have their inputs compared.
const EXAMINED_STEPS_MAX: usize = 100;
/// How many earlier steps are considered as the writers of undeclared files.
const PREDECESSORS_MAX: usize = 1_000;
const TEXT_DIFFS_MAX: usize = 20;
const ADDRESSES_MAX: usize = 5;

pub(super) struct Explanation {
    pub causes: Vec<v1::Cause>,
    pub omitted_causes: u64,
    pub untraced_steps: Vec<String>,
}

pub(super) fn explain(
    blobs: &dyn BlobSource,
    sides: [&RecordedRun<'_>; 2],
    pairs: &[StepPair<'_>],
    results: &Results,
) -> Result<Explanation, Error> {
    let graphs = sides.map(|side| &side.graph);
    let mut search = Search {
        blobs,
        sides,
        pairs,
        results,
        definitions: &compare_definitions(graphs),
        credentials: CredentialPaths::of(graphs),
        examined: HashSet::new(),
        compared_snapshots: HashSet::new(),
        causes: CauseList::default(),
        untraced_steps: Vec::new(),
        text_diffs: 0,
    };
    match results.steps.first() {
        Some(first) => search.examine_step(first.index)?,
        None => search.examine_steps_with_same_results()?,
    }

    search.compare_whole_runs()?;
    let Search {
        causes: CauseList {
            mut all, omitted, ..
        },
        untraced_steps,
        ..
    } = search;
    // The sort is stable, so causes of equal relevance stay in the order in which they were added.
    all.sort_by_key(|cause| cause.relevance);
    let omitted_causes = (omitted + all.len().saturating_sub(ITEMS_MAX)) as u64;
    all.truncate(ITEMS_MAX);
    Ok(Explanation {
        causes: all,
        omitted_causes,
        untraced_steps,
    })
}

/// Each cause once, with the highest relevance that it has for any step.
#[derive(Default)]
struct CauseList {
    all: Vec<v1::Cause>,
    /// Indices into `all`, by the subject of the cause, such as `parameter lr`.
    by_subject: HashMap<String, usize>,
    counts: HashMap<Relevance, usize>,
    omitted: usize,
    /// How many causes other than unrelated ones were offered, including repeated and omitted ones.
    /// Callers read it before and after a comparison to learn whether that has found anything.
    relevant_findings: usize,
    /// No results differ, so nothing is a cause.
    is_all_unrelated: bool,
}

/// The step to which causes belong, and their relevance.
#[derive(Clone, Copy)]
struct Blame<'a> {
    /// A dot path; empty for the run as a whole.
    step: &'a str,
    relevance: Relevance,
}

impl Blame<'_> {
    fn with_relevance(self, relevance: Relevance) -> Self {
        Blame { relevance, ..self }
    }
}

impl CauseList {
    /// Returns the cause if it is new.
    fn add(
        &mut self,
        blame: Blame<'_>,
        kind: CauseKind,
        name: &str,
        difference: Difference,
    ) -> Option<&mut v1::Cause> {
        let relevance = if self.is_all_unrelated {
            Relevance::Unrelated
        } else {
            blame.relevance
        };

        self.relevant_findings += usize::from(relevance != Relevance::Unrelated);
        if let Some(index) = self.by_subject.get(&difference.name) {
            let known = &mut self.all[*index];
            // The most relevant variant, `Input`, is the smallest.
            known.set_relevance(known.relevance().min(relevance));
            return None;
        }

        // Each relevance has its own limit, so that unrelated differences cannot crowd out a cause.
        let count = self.counts.entry(relevance).or_default();
        if *count == ITEMS_MAX {
            self.omitted += 1;
            return None;
        }

        *count += 1;
        self.by_subject
            .insert(difference.name.clone(), self.all.len());
        self.all.push(v1::Cause {
            kind: kind.into(),
            relevance: relevance.into(),
            name: name.to_owned(),
            step: format_step_path(blame.step),
            difference: Some(to_message(difference)),
            text_diff: String::new(),
        });
        self.all.last_mut()
    }

    /// Adds a cause if the two values differ.
    fn compare(&mut self, blame: Blame<'_>, kind: CauseKind, name: &str, values: Texts) {
        if values[0] != values[1] {
            self.add(
                blame,
                kind,
                name,
                Difference {
                    name: subject(kind, name),
                    values,
                },
            );
        }
    }

    /// Adds something that differs, and whose values are unknown or secret.
    fn changed(&mut self, blame: Blame<'_>, kind: CauseKind, name: &str) {
        self.add(
            blame,
            kind,
            name,
            Difference {
                name: subject(kind, name),
                values: [None, None],
            },
        );
    }

    /// Adds a cause that is described by a sentence instead of two values.
    fn note(&mut self, blame: Blame<'_>, kind: CauseKind, name: &str, sentence: String) {
        self.add(
            blame,
            kind,
            name,
            Difference {
                name: sentence,
                values: [None, None],
            },
        );
    }
}

pub(super) fn subject(kind: CauseKind, name: &str) -> String {
    let noun = match kind {
        CauseKind::Parameter | CauseKind::ParameterFile
            if dagmar_common::parameter::is_hidden(name) =>
        {
            return "constant".to_owned();
        }
        CauseKind::Parameter => "parameter",
        CauseKind::ParameterFile => "parameter file",
        CauseKind::ProjectFile | CauseKind::ExternalFile => "file",
        CauseKind::CredentialFile => "credential file",
        CauseKind::Artifact => "artifact",
        CauseKind::Program => "program",
        CauseKind::Package => "package",
        CauseKind::Variable => "variable",
        CauseKind::Secret => "secret",
        _ => return name.to_owned(),
    };
    format!("{noun} {name}")
}

/// A text for each side; None where that side has none.
type Texts = [Option<String>; 2];

/// For each side, the roots of the trees that may hold its version of a file.
type Locations = [Vec<Digest>; 2];

struct Search<'a> {
    blobs: &'a dyn BlobSource,
    sides: [&'a RecordedRun<'a>; 2],
    pairs: &'a [StepPair<'a>],
    results: &'a Results,
    definitions: &'a [DefinitionChange],
    credentials: CredentialPaths,
    /// Indices into `pairs`.
    examined: HashSet<usize>,
    compared_snapshots: HashSet<[Digest; 2]>,
    causes: CauseList,
    untraced_steps: Vec<String>,
    /// How many causes have been given a unified diff.
    text_diffs: usize,
}

/// A complete trace, whose inputs have been moved to `reads`.
struct LoadedTrace {
    trace: Trace,
    reads: Reads,
}

#[derive(Default)]
struct PlatformChanges {
    has_new_python: bool,
    has_new_system: bool,
}

/// A step of which both runs have a complete trace.
struct Traced<'a> {
    index: usize,
    steps: [&'a NodeRecord; 2],
    traces: [&'a Trace; 2],
    reads: [&'a Reads; 2],
}

impl Traced<'_> {
    /// The files that differ, apart from modules whose code has the same fingerprint.
    fn changed_files(&self) -> Vec<FileChange> {
        let mut changes = reads::changed_files(self.reads);
        changes.retain(|change| {
            let [left, right] = self
                .traces
                .map(|trace| trace.code.fingerprint(&change.path));
            left.is_none() || left != right
        });
        changes
    }
}

/// What has been found out about a traced step before the rest of its key is compared.
#[derive(Clone, Copy)]
struct KnownCauses {
    is_explained: bool,
    has_new_definition: bool,
    has_new_packages: bool,
}

impl<'a> Search<'a> {
    /// Adds the causes for the step at `index` of `pairs`, unless it has been examined already.
    fn examine_step(&mut self, index: usize) -> Result<(), Error> {
        if self.examined.len() == EXAMINED_STEPS_MAX || !self.examined.insert(index) {
            return Ok(());
        }
        let Some(steps) = self.executions(index) else {
            return self.examine_step_that_did_not_run(index);
        };

        match [self.load_trace(0, steps[0])?, self.load_trace(1, steps[1])?] {
            [Some(left), Some(right)] => self.examine_traced_step(&Traced {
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

    fn load_trace(&self, side: usize, step: &NodeRecord) -> Result<Option<LoadedTrace>, Error> {
        let Some(mut trace) = self.sides[side].complete_trace(step)? else {
            return Ok(None);
        };
        let Some(shared) = if_available(trace.load_shared_inputs(self.blobs))? else {
            return Ok(None);
        };

        let reads = Reads::new(
            shared
                .inputs
                .into_iter()
                .chain(std::mem::take(&mut trace.inputs)),
        );
        Ok(Some(LoadedTrace { trace, reads }))
    }

    /// Only the pipeline and the parameters decide whether a step runs.
    fn examine_step_that_did_not_run(&mut self, index: usize) -> Result<(), Error> {
        let (path, _) = self.pairs[index];
        let blame = Blame {
            step: path,
            relevance: Relevance::Input,
        };
        self.add_definition_changes(blame, |change| !change.is_policy() && !change.is_order());
        let composites = self.sides[1].graph.composites_around(path);
        for composite in composites {
            for name in composite.referenced_names() {
                self.compare_initial_parameter(blame, name)?;
            }
        }

        self.compare_initial_parameters(blame.with_relevance(Relevance::Candidate))?;
        self.add_definition_changes(blame.with_relevance(Relevance::Candidate), |_| true);
        Ok(())
    }

    /// Adds every difference that can reach a step as a candidate. If one of the two runs has
    /// traced the step, `reads` come from that trace.
    fn examine_untraced_step(
        &mut self,
        steps: [&NodeRecord; 2],
        reads: Option<&Reads>,
    ) -> Result<(), Error> {
        let path = &*steps[0].path;
        self.untraced_steps.push(format_step_path(path));
        let blame = Blame {
            step: path,
            relevance: Relevance::Candidate,
        };
        self.add_definition_changes(blame, |change| !change.is_policy());
        self.compare_given_parameters(blame, steps, &|_| true)?;
        self.note_checkpoints(blame, steps);
        self.compare_collections(blame, &|_| true)?;
        self.compare_artifacts(blame, steps);
        self.compare_images(blame, steps);
        let environments = self.load_environments(steps)?;
        for (name, values) in package_versions(&environments, None) {
            self.causes
                .compare(blame, CauseKind::Package, &name, values);
        }

        // Causes are shown in the order in which they are first added. Policies and edits of files
        // other than code rarely matter, so they are left for a second call below.
        self.note_edits(blame, steps.map(Some), |edit| edit.is_code);
        self.compare_snapshots(blame, steps.map(Some), reads)?;
        self.compare_platforms(blame, blame, &environments);
        self.add_definition_changes(blame, |_| true);
        self.note_edits(blame, steps.map(Some), |edit| !edit.is_code);
        self.compare_workers(blame, steps);
        Ok(())
    }

    /// Any earlier step without a trace may have written a file that this one has read.
    fn examine_untraced_predecessors(&mut self, index: usize) -> Result<(), Error> {
        let graph = &self.sides[1].graph;
        let (path, _) = self.pairs[index];
        let mut seen = HashSet::new();
        for earlier in (0..index).rev().take(PREDECESSORS_MAX) {
            let Some(steps) = self.executions(earlier) else {
                continue;
            };
            let is_traced = steps
                .iter()
                .all(|step| Trace::named_in(&step.outputs).is_some());
            if is_traced
                || self.examined.len() >= EXAMINED_STEPS_MAX
                || !graph.precedes(&steps[0].path, path)
            {
                continue;
            }

            // One item of a map stands for all of them.
            let is_first_item = seen.insert(wildcard_path(&steps[0].path));
            if is_first_item && self.examined.insert(earlier) {
                self.examine_untraced_step(steps, None)?;
            }
        }
        Ok(())
    }

    /// Adds the causes for a step from its traces, the most specific first. Variables come late,
    /// because a step is given all of them but uses few.
    fn examine_traced_step(&mut self, step: &Traced<'_>) -> Result<(), Error> {
        let blame = Blame {
            step: &step.steps[0].path,
            relevance: Relevance::Input,
        };
        let findings_before = self.causes.relevant_findings;
        let keys = step.traces.map(|trace| &trace.key);
        let differing_parts: BTreeSet<&KeyPart> = keys[0].differences(keys[1]).collect();
        // A step that is given all parameters may ignore most of them, so its parameters are listed
        // after its files instead of before.
        let sees_all = keys
            .iter()
            .all(|key| key.parts.contains_key(&KeyPart::ValueNames));

        self.add_definition_changes(blame, |change| !change.is_policy() && !change.is_order());
        let has_new_definition = self.causes.relevant_findings > findings_before;
        if !sees_all {
            self.compare_keyed_parameters(blame, step, &differing_parts)?;
        }

        let environments = self.load_environments(step.steps)?;
        let changes = step.changed_files();
        let (user_files, software): (Vec<_>, Vec<_>) = changes.into_iter().partition(|change| {
            matches!(
                PathOwner::of(change.path.as_path()),
                PathOwner::Project | PathOwner::External
            )
        });
        self.add_traced_files(blame, step, user_files)?;
        self.compare_traced_packages(blame, step, &environments);
        self.compare_images(blame, step.steps);
        self.compare_traced_software(blame, step, &environments, software)?;
        if sees_all {
            self.compare_keyed_parameters(blame, step, &differing_parts)?;
        }

        let known = KnownCauses {
            is_explained: self.causes.relevant_findings > findings_before,
            has_new_definition,
            has_new_packages: !package_versions(&environments, Some(step.reads)).is_empty(),
        };
        self.add_other_key_parts(blame, step, &differing_parts, known);

        if !self.causes.is_all_unrelated {
            self.note_unobserved_inputs(blame, step);
            if self.causes.relevant_findings == findings_before {
                let sentence = "no recorded input differs: the step is not deterministic (clock, \
                                randomness, network)";
                self.causes
                    .note(blame, CauseKind::NotDeterministic, "", sentence.to_owned());
            }
        }
        self.compare_workers(blame.with_relevance(Relevance::Unrelated), step.steps);
        Ok(())
    }

    /// The differing parts of a key that are not parameters.
    fn add_other_key_parts(
        &mut self,
        blame: Blame<'_>,
        step: &Traced<'_>,
        differing_parts: &BTreeSet<&KeyPart>,
        known: KnownCauses,
    ) {
        let candidate = blame.with_relevance(Relevance::Candidate);
        let keys = step.traces.map(|trace| &trace.key);
        for part in differing_parts {
            match part {
                // The packages say how the virtual environment differs.
                KeyPart::Definition(name) if known.has_new_packages && name == "python" => {}
                KeyPart::Secret(name) => self.causes.changed(blame, CauseKind::Secret, name),
                KeyPart::Variable(name) => {
                    let blame = if known.is_explained { candidate } else { blame };
                    self.causes.changed(blame, CauseKind::Variable, name);
                }
                KeyPart::Artifacts(name) => self.causes.changed(blame, CauseKind::Artifact, name),
                KeyPart::Definition(name)
                    if !known.has_new_definition
                        && is_resolved_at_run_time(name)
                        && keys.iter().all(|key| key.parts.contains_key(part)) =>
                {
                    let subject = format!("{name} of {}", format_step_path(blame.step));
                    self.causes
                        .note(candidate, CauseKind::Definition, name, subject);
                }
                _ => {}
            }
        }
    }

    /// What can change a result although the traces agree.
    fn note_unobserved_inputs(&mut self, blame: Blame<'_>, step: &Traced<'_>) {
        let candidate = blame.with_relevance(Relevance::Candidate);
        self.note_checkpoints(candidate, step.steps);

        let addresses =
            BTreeSet::from_iter(step.traces.iter().flat_map(|trace| &trace.connections));
        if !addresses.is_empty() {
            let addresses = addresses
                .into_iter()
                .take(ADDRESSES_MAX)
                .map(String::as_str)
                .collect::<Vec<_>>()
                .join(", ");
            let sentence = format!("the step used the network ({addresses})");
            self.causes
                .note(candidate, CauseKind::Network, &addresses, sentence);
        }

        // A policy, such as a timeout, can decide whether a step succeeds, but not what it
        // computes.
        if step.steps[0].status != step.steps[1].status {
            self.add_definition_changes(candidate, DefinitionChange::is_policy);
        }
        for doubt in step.traces.iter().flat_map(|trace| &trace.doubts) {
            let path = match doubt {
                Doubt::ModifiedInput(path)
                    if step.reads.iter().all(|reads| reads.contains(path)) =>
                {
                    continue;
                }
                Doubt::ModifiedInput(path)
                | Doubt::ChangedWhileRunning(path)
                | Doubt::ReadSpecialFile(path) => path.to_string(),
                Doubt::UnrestorableWrite(_) | Doubt::NotTraced(_) | Doubt::RestoredCheckpoint => {
                    continue;
                }
            };
            self.causes.note(
                candidate,
                CauseKind::NotComparable,
                &path,
                doubt.to_string(),
            );
        }

        if step.traces[0].key.salt != step.traces[1].key.salt {
            let sentence = "variables, secrets and credential files cannot be compared: the runs \
                            hashed them with different salts";
            self.causes
                .note(candidate, CauseKind::NotComparable, "", sentence.to_owned());
        }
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
                let environments = self.load_environments(steps)?;
                for (name, values) in package_versions(&environments, None) {
                    self.causes
                        .compare(blame, CauseKind::Package, &name, values);
                }
                self.compare_platforms(blame, blame, &environments);
                self.compare_images(blame, steps);
            }
        }
        // There is nothing to explain, so a missing trace is not worth reporting.
        self.untraced_steps.clear();
        Ok(())
    }

    /// Adds the remaining differences.
    fn compare_whole_runs(&mut self) -> Result<(), Error> {
        let blame = Blame {
            step: "",
            relevance: Relevance::Unrelated,
        };
        self.compare_initial_parameters(blame)?;
        for change in self.definitions.iter() {
            self.add_definition_change(blame, change);
        }
        self.compare_snapshots(blame, [None, None], None)?;
        self.note_edits(blame, [None, None], |edit| edit.is_code);
        self.compare_commits(blame, [None, None]);
        Ok(())
    }

    /// The changes of a step, of the composites around it and of the pipeline.
    fn add_definition_changes(
        &mut self,
        blame: Blame<'_>,
        is_selected: impl Fn(&DefinitionChange) -> bool,
    ) {
        let mut changes: Vec<_> = self
            .definitions
            .iter()
            .filter(|change| change.applies_to(blame.step))
            .filter(|change| is_selected(change))
            .collect();
        // Innermost first: the step, then the composites around it, then the pipeline.
        changes.sort_by_key(|change| std::cmp::Reverse(change.step.len()));
        for change in changes {
            self.add_definition_change(blame, change);
        }
    }

    fn add_definition_change(&mut self, blame: Blame<'_>, change: &DefinitionChange) {
        let difference = Difference {
            name: change.subject(),
            values: change.values.clone(),
        };
        let blame = Blame {
            step: &change.step,
            ..blame
        };
        let name = change.key.as_deref();
        let cause = self.causes.add(
            blame,
            CauseKind::Definition,
            name.unwrap_or_default(),
            difference,
        );
        if let (Some(cause), [Some(left), Some(right)]) = (cause, &change.values)
            && [left, right]
                .iter()
                .any(|text| text.trim_end().contains('\n'))
            && self.text_diffs < TEXT_DIFFS_MAX
        {
            self.text_diffs += 1;
            cause.text_diff = text::unified_diff(left, right);
        }
    }

    fn compare_initial_parameters(&mut self, blame: Blame<'_>) -> Result<(), Error> {
        let all = self
            .sides
            .into_iter()
            .flat_map(|side| &side.record.initial_parameters);
        let names = BTreeSet::from_iter(all.map(|(name, _)| name));
        for name in names {
            self.compare_initial_parameter(blame, name)?;
        }
        Ok(())
    }

    fn compare_initial_parameter(&mut self, blame: Blame<'_>, name: &str) -> Result<(), Error> {
        self.compare_parameter(
            blame,
            name,
            self.sides.map(|side| initial_value(&side.record, name)),
        )
    }

    /// Adds the parameters whose hashes differ between the keys of the two traces.
    fn compare_keyed_parameters(
        &mut self,
        blame: Blame<'_>,
        step: &Traced<'_>,
        differing_parts: &BTreeSet<&KeyPart>,
    ) -> Result<(), Error> {
        let differs = |name: &str| differing_parts.contains(&KeyPart::Value(name.to_owned()));
        let findings_before = self.causes.relevant_findings;
        let task = self.sides[1].graph.task_at(blame.step);
        let differs_or_feeds_differing_argument = |name: &str| {
            let mut arguments = task
                .into_iter()
                .flat_map(|task| task.arguments.iter().flatten());
            differs(name)
                || arguments
                    .any(|argument| argument.source() == Some(name) && differs(argument.name()))
        };
        self.compare_collections(blame, &differs_or_feeds_differing_argument)?;

        // A parameter in a placeholder is hashed with the definition, so `differs` misses it.
        let is_substituted = |name: &str| {
            task.is_some_and(|task| task.substituted_names().any(|other| other == name))
        };
        self.compare_given_parameters(blame, step.steps, &|name| {
            differs(name) || is_substituted(name)
        })?;
        if self.causes.relevant_findings > findings_before {
            return Ok(());
        }

        // The records show no difference, but an attempt with many values does not record them all.
        // Name the parameters without their values.
        for part in differing_parts {
            let KeyPart::Value(name) = part else {
                continue;
            };
            let is_in_both_keys = step
                .traces
                .iter()
                .all(|trace| trace.key.parts.contains_key(part));
            // A literal argument is reported as a change of the definition.
            let is_literal = task
                .and_then(|task| task.argument(name))
                .is_some_and(|argument| argument.source().is_none());
            if is_in_both_keys && !is_literal {
                self.causes.changed(blame, CauseKind::Parameter, name);
            }
        }
        Ok(())
    }

    /// Compares the recorded values that a step was given. Those that only one side has come last.
    fn compare_given_parameters(
        &mut self,
        blame: Blame<'_>,
        steps: [&NodeRecord; 2],
        is_selected: &dyn Fn(&str) -> bool,
    ) -> Result<(), Error> {
        let given = [0, 1].map(|side| {
            given_values(
                &self.sides[side].graph,
                &self.sides[side].record,
                steps[side],
            )
        });
        let all = BTreeMap::from_iter(
            given
                .iter()
                .flatten()
                .map(|(name, parameter)| (name, &parameter.source)),
        );
        let mut common = Vec::new();
        let mut one_sided = Vec::new();
        for (name, source) in all.into_iter().filter(|(name, _)| is_selected(name)) {
            let values = given
                .each_ref()
                .map(|side| side.get(name).map(|parameter| &parameter.value));
            if values.contains(&None) {
                one_sided.push((source, values));
            } else {
                common.push((source, values));
            }
        }

        for (source, values) in common.into_iter().chain(one_sided) {
            let initial = self.sides.map(|side| initial_value(&side.record, source));
            if values != initial && values[0] != values[1] {
                // An earlier step has returned the value, yet earlier steps have the same results.
                // So a new order of steps may have let the output of another step win.
                self.add_definition_changes(blame, DefinitionChange::is_order);
            }
            self.compare_parameter(blame, source, values)?;
        }
        Ok(())
    }

    /// Compares the parameters over which the maps around a step iterate. `is_selected` is asked
    /// about the names under which the step gets its item.
    fn compare_collections(
        &mut self,
        blame: Blame<'_>,
        is_selected: &dyn Fn(&str) -> bool,
    ) -> Result<(), Error> {
        for composite in self.sides[1].graph.composites_around(blame.step) {
            if let Some(items) = composite.items()
                && items.item_names().any(is_selected)
            {
                for name in items.source_names() {
                    self.compare_initial_parameter(blame, name)?;
                }
            }
        }
        Ok(())
    }

    fn compare_parameter(
        &mut self,
        blame: Blame<'_>,
        name: &str,
        values: [Option<&Value>; 2],
    ) -> Result<(), Error> {
        if values[0].map(data::identity) == values[1].map(data::identity) {
            return Ok(());
        }
        // For stored files and directories, name the files that differ instead of the whole value.
        let entries = match values.map(|value| DataRef::from_value(value?)) {
            [Some(left), Some(right)] => [self.load_tree(left)?, self.load_tree(right)?],
            _ => [None, None],
        };
        if let [Some(left), Some(right)] = &entries
            && let changes = changed_entries([left, right])
            && !changes.is_empty()
        {
            for (path, entries) in changes {
                let name = format!("{name}/{}", display_path(path));
                self.add_stored_file(blame, CauseKind::ParameterFile, &name, path, entries)?;
            }
        } else {
            let texts = values.map(|value| value.map(describe_value));
            self.causes
                .compare(blame, CauseKind::Parameter, name, texts);
        }
        Ok(())
    }

    fn load_tree(&self, data: DataRef) -> Result<Option<Tree>, Error> {
        match data {
            DataRef::File { name, content } => {
                if_available(Tree::new(vec![Entry::file(name, content)]))
            }
            DataRef::Dir { tree, .. } => if_available(Tree::load_root(self.blobs, tree.root)),
            DataRef::Object { .. } => Ok(None),
        }
    }

    /// Compares the artifacts that a step was given. Earlier steps have the same results, so only
    /// artifacts that are declared to vary can differ.
    fn compare_artifacts(&mut self, blame: Blame<'_>, steps: [&NodeRecord; 2]) {
        let [Some(left), Some(right)] = steps.map(|step| step.attempts.last()) else {
            return;
        };
        let mut hashes = BTreeMap::<String, Texts>::new();
        for (side, attempt) in [left, right].into_iter().enumerate() {
            for artifact in artifacts_in(&attempt.parameters) {
                let hash = Some(format!("{:.12}", artifact.hash()));
                hashes.entry(artifact.path().to_owned()).or_default()[side] = hash;
            }
        }

        for (path, values) in hashes {
            self.causes
                .compare(blame, CauseKind::Artifact, &path, values);
        }
    }

    fn snapshots_of(&self, steps: [Option<&NodeRecord>; 2]) -> [Option<Digest>; 2] {
        [0, 1].map(|side| recorded_inputs::snapshot(&self.sides[side].record, steps[side]))
    }

    /// Compares the project files of two steps, or of the whole runs if `steps` are None. If a
    /// snapshot is unavailable, compares the commits instead.
    fn compare_snapshots(
        &mut self,
        blame: Blame<'_>,
        steps: [Option<&NodeRecord>; 2],
        reads: Option<&Reads>,
    ) -> Result<(), Error> {
        let [Some(left), Some(right)] = self.snapshots_of(steps) else {
            self.compare_commits(blame, steps);
            return Ok(());
        };
        if left == right || !self.compared_snapshots.insert([left, right]) {
            return Ok(());
        }

        let load = |root| if_available(Tree::load_root(self.blobs, root));
        let [Some(left), Some(right)] = [load(left)?, load(right)?] else {
            self.compare_commits(blame, steps);
            return Ok(());
        };

        let mut changes = changed_entries([&left, &right]);
        let outputs = self.declared_outputs();
        // Ignore outputs: the snapshot of a run in place contains what the previous run wrote.
        changes.retain(|(path, _)| {
            let is_output = |(dir, pattern): &(PathBuf, PathPattern)| {
                path.strip_prefix(dir).is_ok_and(|own| pattern.matches(own))
            };
            !self.is_pipeline_file(path)
                && !self.results.written.contains(&TracedPath::new(path))
                && !outputs.iter().any(is_output)
        });
        // Likely causes first: files that the step has read, and edits before additions and
        // removals.
        changes.sort_by_key(|(path, entries)| {
            let is_read = reads.is_some_and(|reads| reads.contains(&TracedPath::new(path)));
            (!is_read, entries.contains(&None))
        });
        for (path, entries) in changes {
            self.add_stored_file(
                blame,
                CauseKind::ProjectFile,
                &display_path(path),
                path,
                entries,
            )?;
        }
        Ok(())
    }

    /// Notes the files that were edited during a run, so that a step may have read another version
    /// than the snapshot has. If `steps` are None, all edits of the runs count.
    fn note_edits(
        &mut self,
        blame: Blame<'_>,
        steps: [Option<&NodeRecord>; 2],
        is_selected: fn(&ProjectEdit) -> bool,
    ) {
        for (side, step) in self.sides.into_iter().zip(steps) {
            let context = &side.record.context;
            let mut edits = match step {
                Some(step) => context.edits_of(step),
                None => context.project_edits.iter().collect(),
            };
            edits.retain(|edit| is_selected(edit));
            for path in ProjectEdit::names(edits).into_iter().map(Path::new) {
                if self.results.written.contains(&TracedPath::new(path)) {
                    continue;
                }
                let name = display_path(path);
                let sentence = format!("{name} changed during {}", side.record.run_id);
                self.causes
                    .note(blame, CauseKind::NotComparable, &name, sentence);
            }
        }
    }

    /// The patterns of `put`, each with the directory of its step.
    fn declared_outputs(&self) -> Vec<(PathBuf, PathPattern)> {
        let graph = &self.sides[0].graph;
        let mut outputs = Vec::new();
        for (path, task) in graph.steps() {
            if task.catalog.put.is_empty() {
                continue;
            }
            // All items of a map have the same directory, so ask for that of the first.
            let dir = self.sides[0].directory_of(&path.replace(".*.", ".0."));
            for text in &task.catalog.put {
                // Leave out a pattern such as `*`, which also matches the project's own files.
                if let Ok(pattern) = PathPattern::new(text)
                    && !pattern.base().is_empty()
                {
                    outputs.push((dir.clone(), pattern));
                }
            }
        }
        outputs
    }

    /// Whether a file defines the pipeline. Its changes are reported as changes of definitions.
    fn is_pipeline_file(&self, path: &Path) -> bool {
        self.sides
            .iter()
            .map(|side| &side.record.context)
            .any(|context| {
                let mut files = context.definition_files();
                files.any(|file| Path::new(file.trim_start_matches("./")) == path)
            })
    }

    fn add_stored_file(
        &mut self,
        blame: Blame<'_>,
        kind: CauseKind,
        name: &str,
        path: &Path,
        entries: [Option<&Entry>; 2],
    ) -> Result<(), Error> {
        let states = entries.map(|entry| Some(entry.map_or(FileState::Absent, state_of)));
        let blobs = self.blobs;
        let read = |side: usize, _| match entries[side].and_then(Entry::content) {
            Some(content) => text::read(blobs, content),
            None => Ok(None),
        };
        self.add_file(
            blame,
            kind,
            name,
            &FileChange {
                path: TracedPath::new(path),
                states,
            },
            &read,
        )
    }

    /// Adds a file that differs, with a diff if possible. `read` takes a side and the hash of the
    /// file on that side, and returns its text.
    fn add_file(
        &mut self,
        blame: Blame<'_>,
        kind: CauseKind,
        name: &str,
        FileChange { path, states }: &FileChange,
        read: &dyn Fn(usize, Digest) -> Result<Option<String>, Error>,
    ) -> Result<(), Error> {
        let mut is_credential = self.credentials.contains(path.as_path())
            || states
                .iter()
                .any(|state| matches!(state, Some(FileState::Credential(_))));
        let wants_diff = blame.relevance != Relevance::Unrelated || self.causes.is_all_unrelated;
        let mut texts: Texts = [None, None];
        if wants_diff && !is_credential && self.text_diffs < TEXT_DIFFS_MAX {
            for (side, state) in states.iter().enumerate() {
                texts[side] = match state {
                    Some(FileState::Absent) => Some(String::new()),
                    Some(FileState::File { hash, .. }) => read(side, *hash)?,
                    _ => None,
                };
            }
            // A file with a harmless name can still contain a key, which a diff would reveal.
            is_credential = texts
                .iter()
                .flatten()
                .any(|text| text::has_credential(path.as_path(), text));
        }

        if is_credential {
            self.causes.changed(blame, CauseKind::CredentialFile, name);
            return Ok(());
        }
        let values = states.each_ref().map(|state| match state {
            Some(state) => describe_state(state),
            None => Some("present".to_owned()),
        });
        let difference = Difference {
            name: subject(kind, name),
            values,
        };
        if let Some(cause) = self.causes.add(blame, kind, name, difference)
            && let [Some(left), Some(right)] = &texts
        {
            self.text_diffs += 1;
            cause.text_diff = text::unified_diff(left, right);
        }
        Ok(())
    }

    /// Adds the causes of the steps that wrote these files, and then the files.
    fn add_traced_files(
        &mut self,
        blame: Blame<'_>,
        step: &Traced<'_>,
        mut changes: Vec<FileChange>,
    ) -> Result<(), Error> {
        // Credential files have salted hashes. With different salts, even equal files would differ.
        if step.traces[0].key.salt != step.traces[1].key.salt {
            changes.retain(|change| {
                !change
                    .states
                    .iter()
                    .all(|state| matches!(state, Some(FileState::Credential(_))))
            });
        }

        // What the step wrote in the other run is more likely a consequence than a cause.
        changes.sort_by_key(|change| {
            let is_directory = change.states.contains(&Some(FileState::Directory));
            (self.results.written.contains(&change.path), is_directory)
        });
        let writers = changes
            .iter()
            .filter_map(|change| self.results.writers.get(&change.path));
        for writer in BTreeSet::from_iter(writers.copied().filter(|writer| *writer < step.index)) {
            self.examine_step(writer)?;
        }

        let snapshots = self.snapshots_of(step.steps.map(Some));
        let mut has_unknown_origin = false;
        for (number, change) in changes.iter().enumerate() {
            let path = change.path.as_path();
            let writer = self.results.writers.get(&change.path);
            let mut locations: Locations = [0, 1].map(|side| {
                snapshots[side]
                    .into_iter()
                    .chain(step.traces[side].input_files)
                    .collect()
            });
            // Finding the origin of a file reads traces and trees, so do it only for the first
            // files.
            if number < TEXT_DIFFS_MAX {
                match writer {
                    Some(writer) => {
                        for (side, trees) in locations.iter_mut().enumerate() {
                            trees.extend(self.tree_written_by(*writer, side)?);
                        }
                    }
                    None => has_unknown_origin |= !self.is_in_snapshots(change, snapshots)?,
                }
            }

            let blobs = self.blobs;
            let kind = file_kind(change);
            let read = |side: usize, hash| text::find(blobs, &locations[side], path, hash);
            self.add_file(blame, kind, &change.path.to_string(), change, &read)?;
        }

        // A file came from neither a snapshot nor a traced step, so an untraced step may have
        // written it.
        if has_unknown_origin {
            self.examine_untraced_predecessors(step.index)?;
        }
        Ok(())
    }

    /// The root of the tree with the files that the step at `index` of `pairs` wrote on one side.
    fn tree_written_by(&self, index: usize, side: usize) -> Result<Option<Digest>, Error> {
        let (_, steps) = self.pairs[index];
        let Some(step) = steps[side] else {
            return Ok(None);
        };
        let trace = self.sides[side].complete_trace(step)?;
        Ok(trace.and_then(|trace| trace.written_files))
    }

    /// Whether the step has read the file as it was when the runs were submitted.
    fn is_in_snapshots(
        &self,
        change: &FileChange,
        snapshots: [Option<Digest>; 2],
    ) -> Result<bool, Error> {
        for (state, snapshot) in change.states.iter().zip(snapshots) {
            let Some(hash) = state.as_ref().and_then(FileState::hash) else {
                continue;
            };
            if !change.path.is_in_project() {
                return Ok(false);
            }
            let Some(root) = snapshot else {
                return Ok(false);
            };
            let content = text::content_at(self.blobs, root, change.path.as_path())?;
            if content.is_none_or(|content| content.hash != hash) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// One line for each package, however many of its files differ.
    fn compare_traced_packages(
        &mut self,
        blame: Blame<'_>,
        step: &Traced<'_>,
        environments: &Environments,
    ) {
        let versions = package_versions(environments, Some(step.reads));
        let mut unattributed = reads::changed_packages(step.reads);
        unattributed.retain(|name| !versions.contains_key(*name));
        let is_used = |name: &str| step.reads.iter().any(|reads| reads.uses_package(name));

        // A module need not be named like its package (`sklearn` is in `scikit-learn`). If such a
        // module has changed, suspect the changed packages that appear unused. If there is only
        // one, it is taken to be the cause.
        let unused_relevance = match versions.keys().filter(|name| !is_used(name)).count() {
            _ if unattributed.is_empty() => Relevance::Unrelated,
            1 => Relevance::Input,
            _ => Relevance::Candidate,
        };

        for (name, values) in versions {
            let blame = if is_used(&name) {
                blame
            } else {
                blame.with_relevance(unused_relevance)
            };
            self.causes
                .compare(blame, CauseKind::Package, &name, values);
        }

        for name in unattributed {
            self.causes.changed(blame, CauseKind::Package, name);
        }
    }

    /// Adds the differences in installed software. A new version of Python or of the operating
    /// system is reported once, instead of each of its files.
    fn compare_traced_software(
        &mut self,
        blame: Blame<'_>,
        step: &Traced<'_>,
        environments: &Environments,
        mut changes: Vec<FileChange>,
    ) -> Result<(), Error> {
        let uses_python = step.reads.iter().any(|reads| reads.uses_python);
        let python = if uses_python {
            blame
        } else {
            blame.with_relevance(Relevance::Unrelated)
        };

        let PlatformChanges {
            has_new_python,
            has_new_system,
        } = self.compare_platforms(python, blame, environments);
        changes.retain(|change| match PathOwner::of(change.path.as_path()) {
            PathOwner::Python => !has_new_python && !has_new_system,
            _ => !has_new_system,
        });
        changes.sort_by_key(|change| file_kind(change) != CauseKind::Program);
        self.add_traced_files(blame, step, changes)
    }

    fn load_environments(&self, steps: [&NodeRecord; 2]) -> Result<Environments, Error> {
        let load = |side: usize| {
            let found = environments::of_step(self.blobs, steps[side]);
            if_available(found).map(Option::flatten)
        };
        Ok(load(0)?.zip(load(1)?).map(<[_; 2]>::from))
    }

    /// Adds the differences in Python, the operating system and the architecture.
    fn compare_platforms(
        &mut self,
        python: Blame<'_>,
        system: Blame<'_>,
        environments: &Environments,
    ) -> PlatformChanges {
        let Some(both) = environments.as_ref().map(|both| both.each_ref()) else {
            return PlatformChanges::default();
        };
        let versions = both.map(|environment| Some(environment.python.as_ref()?.version.clone()));
        let has_new_python = matches!(&versions, [Some(left), Some(right)] if left != right);
        if has_new_python {
            self.causes
                .compare(python, CauseKind::Python, "Python", versions);
        }

        let names = both.map(|environment| Some(environment.os.clone()));
        let architectures = both.map(|environment| Some(environment.architecture.clone()));
        let has_new_system = names[0] != names[1] || architectures[0] != architectures[1];
        self.causes
            .compare(system, CauseKind::System, "operating system", names);
        self.causes
            .compare(system, CauseKind::System, "architecture", architectures);
        PlatformChanges {
            has_new_python,
            has_new_system,
        }
    }

    fn compare_images(&mut self, blame: Blame<'_>, steps: [&NodeRecord; 2]) {
        self.causes.compare(
            blame,
            CauseKind::Image,
            "container image",
            steps.map(image_of),
        );
    }

    /// Notes a restored checkpoint. It cannot be compared, because no record says which code and
    /// files have made it.
    fn note_checkpoints(&mut self, blame: Blame<'_>, steps: [&NodeRecord; 2]) {
        for (side, step) in self.sides.into_iter().zip(steps) {
            if has_restored_checkpoint(step) && !self.causes.is_all_unrelated {
                let run = &side.record.run_id;
                let name = format_step_path(&step.path);
                let sentence = format!("{run}/{name} continued from a checkpoint");
                self.causes
                    .note(blame, CauseKind::NotComparable, "checkpoint", sentence);
            }
        }
    }

    fn compare_workers(&mut self, blame: Blame<'_>, steps: [&NodeRecord; 2]) {
        let workers = steps.map(|step| Some(step.attempts.last()?.worker.to_string()));
        if workers.iter().all(Option::is_some) && !self.causes.is_all_unrelated {
            self.causes
                .compare(blame, CauseKind::Worker, "worker", workers);
        }
    }

    fn compare_commits(&mut self, blame: Blame<'_>, steps: [Option<&NodeRecord>; 2]) {
        let commits = [0, 1].map(|side| {
            let commit = recorded_inputs::commit(&self.sides[side].record, steps[side])?;
            Some(format!("{:.12}", commit.identifier))
        });
        self.causes
            .compare(blame, CauseKind::Commit, "commit", commits);
    }
}

/// Whether a part of a key can differ although the tasks are the same: the Python environment,
/// texts with placeholders, and the declared types of outputs. Any other part differs only if an
/// earlier version of Dagmar has hashed it.
fn is_resolved_at_run_time(name: &str) -> bool {
    name == "python"
        || matches!(
            name.split_once('.'),
            Some(("env" | "catalog" | "returns", _))
        )
}

/// None unless both runs have recorded the environment of a step.
type Environments = Option<[HostEnvironment; 2]>;

/// The packages whose versions differ. The traces also know the packages of interpreters that a
/// script has started itself.
fn package_versions(
    environments: &Environments,
    reads: Option<[&Reads; 2]>,
) -> BTreeMap<String, Texts> {
    let listed = reads
        .map(|reads| reads.map(|side| &side.versions))
        .filter(|both| both.iter().all(|versions| !versions.is_empty()));
    let recorded = environments.as_ref().and_then(|[left, right]| {
        Some([
            &left.python.as_ref()?.packages,
            &right.python.as_ref()?.packages,
        ])
    });

    let mut changed = BTreeMap::new();
    for both in listed.into_iter().chain(recorded) {
        for name in both.iter().flat_map(|versions| versions.keys()) {
            let values = both.map(|versions| versions.get(name).cloned());
            if values[0] != values[1] {
                changed.insert(name.clone(), values);
            }
        }
    }
    changed
}

fn file_kind(FileChange { path, states }: &FileChange) -> CauseKind {
    let is_executable = states.iter().any(|state| {
        matches!(
            state,
            Some(FileState::File {
                is_executable: true,
                ..
            })
        )
    });
    let is_library = path
        .as_path()
        .iter()
        .any(|name| name == "lib" || name == "lib64");
    if path.is_in_project() {
        CauseKind::ProjectFile
    } else if is_executable && !is_library {
        CauseKind::Program
    } else {
        CauseKind::ExternalFile
    }
}

/// The files and links that differ between two trees, sorted by path.
pub(super) fn changed_entries([left, right]: [&Tree; 2]) -> Vec<(&Path, [Option<&Entry>; 2])> {
    let added = right
        .entries()
        .iter()
        .filter(|entry| left.get(&entry.path).is_none());
    let paths = left.entries().iter().chain(added).map(|entry| &*entry.path);
    let pairs = paths.map(|path| (path, [left.get(path), right.get(path)]));
    let state = |entry: Option<&Entry>| {
        entry
            .map(state_of)
            .filter(|state| *state != FileState::Directory)
    };

    let mut changes = Vec::from_iter(pairs.filter(|(_, [old, new])| state(*old) != state(*new)));
    changes.sort_by_key(|(path, _)| *path);
    changes
}
