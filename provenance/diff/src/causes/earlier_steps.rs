//! Connects the difference of a step to the differences of the steps before it.
//!
//! An input that an earlier step has produced is still a cause, but it names that step. The reader
//! can then tell a consequence from a change that entered the run at this step.
//!
//! This is one part of the [`Search`] for causes behind `dagmar diff`. It identifies a step by its
//! index in `pairs`, which holds the step's path and its records in the two runs.

use dagmar_proto::v1::CauseKind;
use dagmar_run_log::NodeStatus;
use dagmar_types::graph::is_inside;
use dagmar_types::step_path::format_step_path;

use super::Search;
use super::list::Blame;
use crate::compare::Difference;
use crate::results::DifferingStep;

/// How many earlier steps are named as the cause of one step.
const NAMED_STEPS_MAX: usize = 3;

impl<'a> Search<'a> {
    /// The differing steps that precede the step at `index` of `pairs` or are inside it, the
    /// nearest first.
    pub(super) fn differing_steps_before(&self, index: usize) -> Vec<&'a DifferingStep> {
        let (path, steps) = self.pairs[index];
        // A failure cancels other steps, whether or not they depend on the failed one.
        let is_cancelled = steps
            .iter()
            .flatten()
            .any(|step| step.status == NodeStatus::Cancelled);
        let can_affect = |other: &&DifferingStep| {
            let (other_path, _) = self.pairs[other.index];
            if other.index != index && is_inside(other_path, path) {
                return true;
            }
            // A function starts before its calls, but its result depends on theirs.
            if self.sides[1].graph.caller_of(other_path).as_deref() == Some(&**path) {
                return true;
            }
            other.index < index && (is_cancelled || self.sides[1].graph.precedes(other_path, path))
        };
        self.results.steps.iter().rev().filter(can_affect).collect()
    }

    /// Fills in which earlier step has produced each of the causes, if any has.
    pub(super) fn name_producers(&mut self) {
        for position in 0..self.causes.all.len() {
            let cause = &self.causes.all[position];
            if cause.produced_by.is_empty()
                && let Some(producer) = self.producer_of(cause.kind(), &cause.name)
            {
                self.causes.all[position].produced_by = self.step_name(producer);
            }
        }
    }

    /// The index in `pairs` of the nearest earlier step that has this input among its differences.
    pub(super) fn producer_of(&self, kind: CauseKind, name: &str) -> Option<usize> {
        let result = match kind {
            CauseKind::Parameter => format!("output {name}"),
            CauseKind::ParameterFile => format!("output {}", name.split('/').next()?),
            CauseKind::Artifact => format!("file {name}"),
            _ => return None,
        };
        let producer = self
            .earlier_steps
            .iter()
            .find(|step| step.differs_in(&result))?;
        Some(producer.index)
    }

    /// Adds the nearest of the selected earlier steps as causes, unless one of their results is a
    /// cause already.
    pub(super) fn note_earlier_steps(
        &mut self,
        blame: Blame<'_>,
        is_selected: impl Fn(&DifferingStep) -> bool,
    ) {
        self.name_producers();
        let selected = self.earlier_steps.iter().filter(|step| is_selected(step));
        let names = Vec::from_iter(
            selected
                .take(NAMED_STEPS_MAX)
                .map(|step| self.step_name(step.index)),
        );
        for name in names {
            if self
                .causes
                .all
                .iter()
                .any(|cause| cause.produced_by == name)
            {
                continue;
            }
            let difference = Difference {
                name: format!("the results of {name} differ"),
                values: [None, None],
            };
            if let Some(cause) = self
                .causes
                .add(blame, CauseKind::EarlierStep, &name, difference)
            {
                cause.produced_by = name;
            }
        }
    }

    pub(super) fn step_name(&self, index: usize) -> String {
        let (path, _) = self.pairs[index];
        format_step_path(path)
    }
}
