//! Says which of the equal calls in a run a cached step is.
//!
//! The answer has one part for each program, item and iteration around the step. Branches and nested
//! pipelines add none: their steps are labeled together with those around them. A child run adds the
//! occurrence of the step that has started it.

use dagmar_types::ids::Digest;
use dagmar_types::json_list;
use dagmar_types::lease::{OCCURRENCES_ARGUMENT, Occurrence};

use crate::state::calls::CallRow;
use crate::state::composite::GroupRow;
use crate::state::run::RunRow;
use crate::state::step_labels::StepLabel;

impl RunRow {
    /// None unless the step at `row` may use the cache.
    pub fn occurrence(&self, mut row: u32) -> Option<Occurrence> {
        let mut label = self.graph.labels.get(self.locate(row))?;
        let mut parts = Vec::new();
        loop {
            let frame = self.frames.get(self.nodes.get(row).frame);
            if frame.is_root() {
                parts.push(part_for_label(label));
                break;
            }

            let group = self.groups.get(frame.group);
            let composite = self.composite(group);
            row = group.node;
            if composite.is_dynamic() {
                parts.push(match &group.calls {
                    Some(calls) => part_for_call(calls.row(frame.item), label),
                    None => part_for_label(label),
                });
                label = self.graph.labels.get(self.locate(row))?;
            } else if composite.is_numbered() && !group.is_reducer(frame.item) {
                parts.push(required(self.frame_identity(group, frame.item)));
            }
        }

        let deployment = self.context.fields.deployment.as_ref();
        let parent = deployment.and_then(|deployment| deployment.parent.as_ref()?.occurrence);
        parts.extend(parent.map(required));

        let exact = Vec::from_iter(parts.iter().map(|part| part.exact));
        let minimal = Vec::from_iter(parts.iter().map(|part| part.minimal));
        Some(Occurrence {
            exact: Digest::of_encoded(&exact),
            minimal: Digest::of_encoded(&minimal),
        })
    }

    /// Identifies an item of a map, or else an iteration of a loop by its number.
    fn frame_identity(&self, group: &GroupRow, frame: u32) -> Digest {
        // A stream cannot number results that arrive in any order, so it identifies each by the item
        // that has produced it.
        if let Some(owner) = self.map_before_stream(group.node) {
            return self.frame_identity(self.groups.get(owner), frame);
        }
        let identities = group.item_identities.as_ref();
        let identity = identities.and_then(|identities| identities.by_frame.get(&frame));
        identity.map_or_else(|| Digest::of_encoded(&frame), |identity| *identity)
    }
}

fn part_for_label(label: &StepLabel) -> Occurrence {
    Occurrence {
        exact: label.call,
        minimal: if label.is_only_call {
            label.command
        } else {
            label.call
        },
    }
}

/// Only a function knows the order of its calls, so it labels their steps itself.
fn part_for_call(call: &CallRow, label: &StepLabel) -> Occurrence {
    let given = call.inputs.arguments.get(OCCURRENCES_ARGUMENT);
    let position = label.position as usize;
    let given = given.and_then(|(_, list)| json_list::items(list.raw_json()).nth(position));
    required(match given {
        Some(text) => Digest::of(text.as_bytes()),
        // The list for a call with very many steps is a reference.
        None => Digest::of_encoded(&(call.key, label.call)),
    })
}

fn required(part: Digest) -> Occurrence {
    Occurrence {
        exact: part,
        minimal: part,
    }
}
