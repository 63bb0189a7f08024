//! Explains why a step differs between two runs if both have a complete trace of it.
//!
//! A trace lists the files that the step has read. Its cache key has hashes of what the step was
//! given: its definition, values, variables and secrets. Comparing them tells `dagmar diff` which
//! differences the step has actually seen. Arrays of two hold the values of the left and the right
//! run.

use dagmar_proto::v1::{CauseKind, Relevance};
use dagmar_run_log::NodeRecord;
use dagmar_storage::trace::Trace;
use dagmar_types::collections::SortedSet;
use dagmar_types::error::Error;
use dagmar_types::graph::FieldEffect;
use dagmar_types::inherited_variables::GIT_CEILING;
use dagmar_types::inputs::StepInput;
use dagmar_types::step_path::format_step_path;

use super::Search;
use super::list::Blame;
use super::trace_pair::TracePair;
use crate::reads::Reads;
use crate::recorded_run::path_owner::PathOwner;
use crate::recorded_run::project_environments::is_set_by_activation;
use crate::recorded_run::recorded_inputs::if_available;
use crate::results::is_in_rebuilt_environment;
use crate::software::{add_package_changes, software_changes};

/// A complete trace, whose inputs have been moved to `reads`.
pub(super) struct LoadedTrace {
    pub(crate) trace: Trace,
    pub(crate) reads: Reads,
}

/// What has been found out about a traced step before the rest of its key is compared.
#[derive(Clone, Copy)]
struct KnownCauses {
    is_explained: bool,
    has_new_definition: bool,
    has_new_packages: bool,
}

impl Search<'_> {
    pub(super) fn load_trace(
        &self,
        side: usize,
        step: &NodeRecord,
    ) -> Result<Option<LoadedTrace>, Error> {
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

    /// Adds the causes for a step from its traces, the most specific first. Variables come late,
    /// because a step is given all of them but uses few.
    pub(super) fn examine_traced_step(&mut self, step: &TracePair<'_>) -> Result<(), Error> {
        let blame = Blame {
            step: &step.steps[0].path,
            relevance: Relevance::Input,
        };
        let findings_before = self.causes.relevant_findings;
        let keys = step.traces.map(|trace| &trace.key);
        let key_changes = keys[0].changes(keys[1]);
        let differing_parts = SortedSet::from_iter(key_changes.iter().map(|change| &change.input));
        // A step that is given all parameters may ignore most of them, so its parameters are listed
        // after its files instead of before.
        let sees_all = keys
            .iter()
            .all(|key| key.parts.contains_key(&StepInput::ParameterNames));

        self.add_definition_changes(blame, |change| !change.is_policy() && !change.is_order());
        let has_new_definition = self.causes.relevant_findings > findings_before;
        if !sees_all {
            self.compare_keyed_parameters(blame, step, &differing_parts)?;
        }

        let mut software = software_changes(self.blobs, step.steps)?;
        // The traces also know the packages of interpreters that a script has started itself.
        if step.reads.iter().all(|reads| !reads.versions.is_empty()) {
            add_package_changes(&mut software, step.reads.map(|reads| reads.versions.iter()));
        }
        let mut changes = step.changed_files();
        changes.retain(|change| !is_in_rebuilt_environment(self.sides, &change.path));
        let (user_files, other_files): (Vec<_>, Vec<_>) = changes.into_iter().partition(|change| {
            matches!(
                PathOwner::of(change.path.as_path()),
                PathOwner::Project | PathOwner::External
            )
        });
        self.add_traced_files(blame, step, user_files)?;
        self.add_traced_packages(blame, step, &software);
        self.add_traced_platform(blame, step, &software, other_files)?;
        if sees_all {
            self.compare_keyed_parameters(blame, step, &differing_parts)?;
        }

        let known = KnownCauses {
            is_explained: self.causes.relevant_findings > findings_before,
            has_new_definition,
            has_new_packages: software
                .iter()
                .any(|change| matches!(change.input, StepInput::Package(_))),
        };
        self.add_other_key_parts(blame, step, &differing_parts, known);

        if !self.causes.is_all_unrelated {
            self.note_unobserved_inputs(blame, step);
            if self.causes.relevant_findings == findings_before {
                self.note_lack_of_causes(blame, step);
            }
        }
        self.compare_workers(blame.with_relevance(Relevance::Unrelated), step.steps);
        Ok(())
    }

    /// Whether Dagmar itself has pointed a variable to the temporary directory of one of the runs.
    fn names_fresh_directory(&self, variable: &str) -> bool {
        self.sides.iter().any(|side| {
            let context = &side.record.context;
            context.fresh_directory.is_some()
                && (variable == GIT_CEILING || is_set_by_activation(context, variable))
        })
    }

    /// The differing parts of a key that are not parameters.
    fn add_other_key_parts(
        &mut self,
        blame: Blame<'_>,
        step: &TracePair<'_>,
        differing_parts: &SortedSet<&StepInput>,
        known: KnownCauses,
    ) {
        let candidate = blame.with_relevance(Relevance::Candidate);
        for part in differing_parts {
            match part {
                // The packages say how the virtual environment differs.
                StepInput::Definition(name) if known.has_new_packages && name == "python" => {}
                StepInput::Variable(name) if self.names_fresh_directory(name) => {}
                StepInput::Variable(_) => {
                    let blame = if known.is_explained { candidate } else { blame };
                    self.causes.changed(blame, (*part).clone());
                }
                StepInput::Secret(_) | StepInput::Artifact(_) => {
                    self.causes.changed(blame, (*part).clone())
                }
                StepInput::Definition(name)
                    if !known.has_new_definition && step.has_changed(part) =>
                {
                    let subject = format!("{name} of {}", format_step_path(blame.step));
                    self.causes
                        .note(candidate, CauseKind::Definition, name, subject);
                }
                StepInput::HostCpus if step.has_changed(part) => {
                    self.causes.changed(candidate, StepInput::HostCpus);
                }
                StepInput::Setting(_) => {
                    self.add_definition_changes(candidate, |change| {
                        change.effect == FieldEffect::Execution
                    });
                }
                _ => {}
            }
        }
    }
}
