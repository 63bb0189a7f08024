//! Collects the causes that `dagmar diff` reports, without duplicates and within limits. A cause
//! is an input that differs between the two runs, such as a parameter, a file or a package.
//!
//! Each cause has a relevance: `Input` if the step is known to depend on it, `Candidate` if it may,
//! and `Unrelated` otherwise.

use std::collections::{HashMap, HashSet};

use dagmar_proto::v1::{self, CauseKind, Relevance};
use dagmar_types::data::display_path;
use dagmar_types::inputs::{Evidence, InputChange, StepInput};
use dagmar_types::step_path::format_step_path;

use super::Causes;
use crate::compare::Difference;
use crate::{ITEMS_MAX, to_message};

/// The step to which causes belong, and their relevance.
#[derive(Clone, Copy)]
pub(super) struct Blame<'a> {
    /// A dot path; empty for the run as a whole.
    pub(crate) step: &'a str,
    pub(crate) relevance: Relevance,
}

impl Blame<'_> {
    pub(super) fn with_relevance(self, relevance: Relevance) -> Self {
        Blame { relevance, ..self }
    }
}

/// The causes of one step. Each is there once, with the highest relevance that it was added with.
#[derive(Default)]
pub(super) struct CauseList {
    pub(crate) all: Vec<v1::Cause>,
    /// Indices into `all`, by the subject of the cause, such as `parameter lr`.
    by_subject: HashMap<String, usize>,
    counts: HashMap<Relevance, usize>,
    pub(crate) omitted: usize,
    /// How many causes other than unrelated ones were offered, including repeated and omitted ones.
    /// Callers read it before and after a comparison to learn whether that has found anything.
    pub(crate) relevant_findings: usize,
    /// No results differ, so nothing is a cause.
    pub(crate) is_all_unrelated: bool,
}

impl CauseList {
    /// Returns the cause if it is new.
    pub(super) fn add(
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
            ..v1::Cause::default()
        });
        self.all.last_mut()
    }

    pub(super) fn add_change(&mut self, mut blame: Blame<'_>, change: &InputChange) {
        if change.evidence == Evidence::Inferred {
            blame.relevance = blame.relevance.max(Relevance::Candidate);
        }
        let difference = Difference {
            name: change.input.to_string(),
            values: change.values.clone(),
        };
        let (kind, name) = kind_and_name(&change.input);
        self.add(blame, kind, &name, difference);
    }

    /// Adds an input that differs, and whose values are unknown or secret.
    pub(super) fn changed(&mut self, blame: Blame<'_>, input: StepInput) {
        self.add_change(blame, &InputChange::modified(input));
    }

    /// Adds a cause that is described by a sentence instead of two values.
    pub(super) fn note(&mut self, blame: Blame<'_>, kind: CauseKind, name: &str, sentence: String) {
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

    /// Puts the most relevant causes first, and among them those that no earlier step explains.
    /// The sort is stable, so the order in which causes were added decides the rest. Nothing may be
    /// added afterwards.
    pub(super) fn sort(&mut self) {
        self.all
            .sort_by_key(|cause| (cause.relevance, !cause.produced_by.is_empty()));
    }

    /// The first causes that matter to the step, or may.
    pub(super) fn related(&self, limit: usize) -> Causes {
        let mut related = self
            .all
            .iter()
            .filter(|cause| cause.relevance() != Relevance::Unrelated);
        Causes {
            listed: related.by_ref().take(limit).cloned().collect(),
            omitted: (related.count() + self.omitted) as u64,
        }
    }
}

/// The inputs that differ between the runs as a whole.
#[derive(Default)]
pub(super) struct OverallCauses {
    related: DistinctCauses,
    unrelated: DistinctCauses,
    omitted: usize,
}

#[derive(Default)]
struct DistinctCauses {
    causes: Vec<v1::Cause>,
    subjects: HashSet<String>,
}

impl OverallCauses {
    pub(super) fn extend(&mut self, list: CauseList) {
        let mut omitted = list.omitted;
        for cause in list.all {
            // What a step has produced is a result of the run, and not one of its inputs.
            if !cause.produced_by.is_empty() {
                continue;
            }
            let group = match cause.relevance() {
                Relevance::Unrelated => &mut self.unrelated,
                _ => &mut self.related,
            };
            if group.subjects.contains(subject_of(&cause)) {
                continue;
            }
            if group.causes.len() == ITEMS_MAX {
                omitted += 1;
            } else {
                group.subjects.insert(subject_of(&cause).to_owned());
                group.causes.push(cause);
            }
        }
        // Many steps omit the same causes, so a sum would count them several times.
        self.omitted = self.omitted.max(omitted);
    }

    /// Lists the causes in the order of their steps, and then the differences that no step has used.
    pub(super) fn finish(self) -> Causes {
        let mut listed = self.related.causes;
        // A module is not unrelated if the source of one of its functions is a cause.
        let is_file = |cause: &v1::Cause| cause.kind() == CauseKind::ProjectFile;
        let files = listed.iter().filter(|cause| is_file(cause));
        let files: HashSet<String> = files.map(|cause| cause.name.clone()).collect();
        for cause in self.unrelated.causes {
            let is_related_file = is_file(&cause) && files.contains(&cause.name);
            if !is_related_file && !self.related.subjects.contains(subject_of(&cause)) {
                listed.push(cause);
            }
        }
        let omitted = (self.omitted + listed.len().saturating_sub(ITEMS_MAX)) as u64;
        listed.truncate(ITEMS_MAX);
        Causes { listed, omitted }
    }
}

fn subject_of(cause: &v1::Cause) -> &str {
    cause
        .difference
        .as_ref()
        .map_or("", |difference| &difference.subject)
}

/// How the API classifies an input.
fn kind_and_name(input: &StepInput) -> (CauseKind, String) {
    use StepInput::{Objects, Reference, UpstreamData, UpstreamRuns};
    match input {
        StepInput::Parameter(name) => (CauseKind::Parameter, name.clone()),
        StepInput::Artifact(name) => (CauseKind::Artifact, name.clone()),
        StepInput::Variable(name) => (CauseKind::Variable, name.clone()),
        StepInput::Secret(name) => (CauseKind::Secret, name.clone()),
        StepInput::Package(name) => (CauseKind::Package, name.clone()),
        StepInput::Source(location) => (CauseKind::ProjectFile, display_path(&location.file)),
        StepInput::File(path) => (CauseKind::ProjectFile, display_path(path)),
        StepInput::Image => (CauseKind::Image, input.to_string()),
        StepInput::Python => (CauseKind::Python, input.to_string()),
        UpstreamData | UpstreamRuns | Objects | Reference(_) => {
            (CauseKind::Upstream, String::new())
        }
        _ => (CauseKind::System, input.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(step: &str, causes: &[(&str, Relevance)]) -> CauseList {
        let mut list = CauseList::default();
        for &(name, relevance) in causes {
            list.changed(
                Blame { step, relevance },
                StepInput::Variable(name.to_owned()),
            );
        }
        list
    }

    fn names(causes: &Causes) -> Vec<String> {
        causes
            .listed
            .iter()
            .map(|cause| format!("{}:{}", cause.step, cause.name))
            .collect()
    }

    #[test]
    fn what_one_step_did_not_use_can_be_the_cause_of_another() {
        use Relevance::{Candidate, Input, Unrelated};
        let first = list("a", &[("X", Unrelated), ("Y", Unrelated), ("Z", Candidate)]);
        let mut second = list(
            "b",
            &[
                ("Z", Candidate),
                ("OUT", Input),
                ("X", Unrelated),
                ("X", Input),
            ],
        );
        second.all[1].produced_by = "a".to_owned();
        second.sort();
        assert_eq!(names(&first.related(9)), ["a:Z"]);
        assert_eq!(names(&second.related(2)), ["b:X", "b:OUT"]);
        assert_eq!(second.related(2).omitted, 1);

        let mut overall = OverallCauses::default();
        overall.extend(first);
        overall.extend(second);
        assert_eq!(names(&overall.finish()), ["a:Z", "b:X", "a:Y"]);
    }
}
