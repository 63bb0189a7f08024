//! Reports the edits of a pipeline that can explain why a step differs between two runs.
//!
//! This is one part of the [`Search`] for causes behind `dagmar diff`. The two pipelines are
//! compared once, and these methods select the changes that apply to the step being explained.

use dagmar_proto::v1::CauseKind;
use dagmar_run_log::definition_changes::DefinitionChange;

use super::Search;
use super::list::Blame;
use crate::compare::Difference;
use crate::text;

impl Search<'_> {
    /// Adds the selected changes of the step, of the composites around it and of the pipeline.
    pub(super) fn add_definition_changes(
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

    /// Adds one change as a cause, with a unified diff if a value has several lines.
    pub(super) fn add_definition_change(&mut self, blame: Blame<'_>, change: &DefinitionChange) {
        let difference = Difference {
            name: change.subject(),
            values: change.values.clone(),
        };
        let blame = Blame {
            step: &change.step,
            ..blame
        };
        let name = change.key.as_deref();
        let wants_diff = self.wants_text_diff(&difference.name);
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
            && wants_diff
        {
            self.text_diffs.insert(change.subject());
            cause.text_diff = text::unified_diff(left, right);
        }
    }
}
