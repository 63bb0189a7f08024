//! Compares the parameters and the artifacts that a step was given in two runs.
//!
//! This is one part of the [`Search`] for causes behind `dagmar diff`. The values come from the run
//! logs. If the step was traced, the key of its trace also has a hash of each value that it depends
//! on. Arrays of two hold the values of the left and the right run.

use dagmar_proto::v1::CauseKind;
use dagmar_run_log::NodeRecord;
use dagmar_run_log::definition_changes::DefinitionChange;
use dagmar_storage::tree::{Entry, Tree};
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::data::{self, DataRef, display_path};
use dagmar_types::error::Error;
use dagmar_types::inputs::{InputList, StepInput};
use dagmar_types::value::Value;

use super::Search;
use super::fields::differing_fields;
use super::list::Blame;
use super::snapshots::changed_entries;
use super::trace_pair::TracePair;
use crate::recorded_run::recorded_inputs::{given_values, if_available};

impl Search<'_> {
    pub(super) fn compare_initial_parameters(&mut self, blame: Blame<'_>) -> Result<(), Error> {
        let all = self
            .sides
            .into_iter()
            .flat_map(|side| &side.record.initial_parameters);
        let names = SortedSet::from_iter(all.map(|(name, _)| name));
        for name in names {
            self.compare_initial_parameter(blame, name)?;
        }
        Ok(())
    }

    pub(super) fn compare_initial_parameter(
        &mut self,
        blame: Blame<'_>,
        name: &str,
    ) -> Result<(), Error> {
        self.compare_parameter(
            blame,
            name,
            self.sides.map(|side| side.record.initial_value(name)),
        )
    }

    /// Adds the parameters whose hashes differ between the keys of the two traces.
    pub(super) fn compare_keyed_parameters(
        &mut self,
        blame: Blame<'_>,
        step: &TracePair<'_>,
        differing_parts: &SortedSet<&StepInput>,
    ) -> Result<(), Error> {
        let differs = |name: &str| differing_parts.contains(&StepInput::Parameter(name.to_owned()));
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
            let StepInput::Parameter(name) = part else {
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
                self.causes.changed(blame, (*part).clone());
            }
        }
        Ok(())
    }

    /// Compares the recorded values that a step was given. Those that only one side has come last.
    pub(super) fn compare_given_parameters(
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
        let all = SortedMap::from_iter(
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
            let initial = self.sides.map(|side| side.record.initial_value(source));
            let has_producer = self.producer_of(CauseKind::Parameter, source).is_some();
            if values != initial && values[0] != values[1] && !has_producer {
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
    pub(super) fn compare_collections(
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
            let subject = StepInput::Parameter(name.to_owned()).to_string();
            for mut field in differing_fields(values) {
                field.name.insert_str(0, &subject);
                self.causes.add(blame, CauseKind::Parameter, name, field);
            }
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

    /// Compares the artifacts that a step was given.
    pub(super) fn compare_artifacts(&mut self, blame: Blame<'_>, steps: [&NodeRecord; 2]) {
        let [Some(left), Some(right)] = steps.map(|step| step.attempts.last()) else {
            return;
        };
        let [old, new] = [left, right].map(|attempt| {
            let mut inputs = InputList::default();
            for artifact in &attempt.artifacts {
                let hash = format!("{:.12}", artifact.hash());
                inputs.observe(StepInput::Artifact(artifact.path().to_owned()), hash);
            }
            inputs
        });
        for change in old.changes(&new) {
            self.causes.add_change(blame, &change);
        }
    }
}
