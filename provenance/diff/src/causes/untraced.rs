//! Explains why a step differs between two runs if one of them has no trace of it, because the step
//! was not traced or did not run.
//!
//! Nothing shows which files such a step has read, so `dagmar diff` can report most differences
//! only as possible causes. A step is identified by its index in the `pairs` of the [`Search`],
//! which hold its path and its records in the two runs.

use dagmar_inputs::inferred::UntracedAttempt;
use std::collections::HashSet;

use dagmar_proto::v1::Relevance;
use dagmar_run_log::NodeRecord;
use dagmar_types::error::Error;
use dagmar_types::graph::is_inside;
use dagmar_types::inputs::InputChange;
use dagmar_types::step_path::{format_step_path, wildcard_path};

use super::Search;
use super::list::Blame;
use crate::ITEMS_MAX;
use crate::reads::Reads;
use crate::results::is_traced;

/// How many earlier steps are considered as the writers of undeclared files.
const PREDECESSORS_MAX: usize = 1_000;

impl Search<'_> {
    /// The pipeline, the parameters and the earlier steps decide whether a step runs. The results
    /// of a composite, which never runs itself, are those of the steps inside it.
    pub(super) fn examine_step_that_did_not_run(&mut self, index: usize) -> Result<(), Error> {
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

        let pairs = self.pairs;
        self.note_earlier_steps(blame, |earlier| {
            let (earlier_path, _) = pairs[earlier.index];
            is_inside(earlier_path, path)
        });

        let candidate = blame.with_relevance(Relevance::Candidate);
        self.note_earlier_steps(candidate, |earlier| earlier.differs_in("state"));
        self.note_earlier_steps(candidate, |_| true);
        self.compare_initial_parameters(candidate)?;
        self.add_definition_changes(candidate, |_| true);
        Ok(())
    }

    /// Adds every difference that can reach a step as a candidate. If one of the two runs has
    /// traced the step, `reads` come from that trace.
    pub(super) fn examine_untraced_step(
        &mut self,
        steps: [&NodeRecord; 2],
        reads: Option<&Reads>,
    ) -> Result<(), Error> {
        let path = &*steps[0].path;
        let name = format_step_path(path);
        if self.untraced_steps.len() < ITEMS_MAX && !self.untraced_steps.contains(&name) {
            self.untraced_steps.push(name);
        }
        let blame = Blame {
            step: path,
            relevance: Relevance::Candidate,
        };
        self.add_definition_changes(blame, |change| !change.is_policy());
        self.compare_given_parameters(blame, steps, &|_| true)?;
        self.add_upstream_changes(blame);
        self.note_checkpoints(blame, steps);
        self.compare_collections(blame, &|_| true)?;
        self.compare_artifacts(blame, steps);
        self.compare_software(blame, steps)?;

        // Causes are shown in the order in which they are first added. Policies and edits of files
        // other than code rarely matter, so they are left for a second call below.
        self.note_edits(blame, steps.map(Some), |edit| edit.is_code);
        self.changed_code = self.inferred_changes(steps)?;
        self.compare_snapshots(blame, steps.map(Some), reads)?;
        self.add_definition_changes(blame, |_| true);
        self.note_edits(blame, steps.map(Some), |edit| !edit.is_code);
        self.compare_workers(blame, steps);
        Ok(())
    }

    fn inferred_changes(&mut self, steps: [&NodeRecord; 2]) -> Result<Vec<InputChange>, Error> {
        let mut attempts = Vec::new();
        for (run, step) in self.sides.into_iter().zip(steps) {
            let root = run.snapshot_of(step);
            if let Some(snapshot) = root.zip(self.snapshots.get(root)?)
                && let Some(task) = run.graph.task_at(&step.path)
            {
                attempts.push(UntracedAttempt::recorded(&run.record, step, task, snapshot));
            }
        }
        Ok(match &attempts[..] {
            [left, right] => self.inferred.changes([left, right]),
            _ => Vec::new(),
        })
    }

    /// Any earlier step without a trace may have written a file that this one has read.
    pub(super) fn examine_untraced_predecessors(&mut self, index: usize) -> Result<(), Error> {
        let graph = &self.sides[1].graph;
        let (path, _) = self.pairs[index];
        let mut seen = HashSet::new();
        for earlier in (0..index).rev().take(PREDECESSORS_MAX) {
            let Some(steps) = self.executions(earlier) else {
                continue;
            };
            // A step whose results differ has an explanation of its own.
            if is_traced(&self.pairs[earlier])
                || self.results.differs(earlier)
                || !graph.precedes(&steps[0].path, path)
            {
                continue;
            }

            // One item of a map stands for all of them.
            let is_first_item = seen.insert(wildcard_path(&steps[0].path));
            if is_first_item && self.begin_examination(earlier) {
                self.examine_untraced_step(steps, None)?;
            }
        }

        // If both steps have traces, these show whether a file has passed between them.
        let pairs = self.pairs;
        let blame = Blame {
            step: path,
            relevance: Relevance::Candidate,
        };
        self.note_earlier_steps(blame, |earlier| {
            !is_traced(&pairs[index]) || !is_traced(&pairs[earlier.index])
        });
        Ok(())
    }
}
