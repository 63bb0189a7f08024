//! The parts of the run log that describe calls and the items of streams.
//!
//! A call of a dynamic function and an item of a stream are both frames that a running step adds to
//! a composite step. The [`GroupRow`] of that composite holds their keys and inputs. `records` uses
//! this module to write them out, so that a retry can match them.

use std::sync::Arc;

use dagmar_run_log::display::shorten;
use dagmar_run_log::{
    AddedFrame, CallRecord, FrameContent, ItemRecord, NodeRecord, NodeStatus, RunLogEntry,
};
use dagmar_types::graph::NodeKind;
use dagmar_types::lease::{NamedValue, OCCURRENCES_ARGUMENT};
use dagmar_types::map_items;
use dagmar_types::parameter::is_hidden;

use crate::state::composite::GroupRow;
use crate::state::run::RunRow;

/// The length of one argument in the label of a call.
const ARGUMENT_CHARS_MAX: usize = 60;

impl GroupRow {
    /// The number of frames in the run log, which also lists the dropped ones.
    pub(super) fn recorded_frame_count(&self) -> u32 {
        match &self.added {
            Some(added) => added.frames.len() as u32,
            None => self.frame_count(),
        }
    }

    /// None unless the frame with this number is a call or a streamed item.
    pub(super) fn added_frame_record(&self, number: u32) -> Option<AddedFrame> {
        if let Some(calls) = &self.calls {
            let call = calls.rows.get(&number)?;
            let mut arguments = Vec::new();
            call.inputs.arguments.for_each_value(&mut |name, _, value| {
                if **name != *OCCURRENCES_ARGUMENT {
                    arguments.push(NamedValue {
                        name: name.clone(),
                        value: value.clone(),
                    });
                }
            });
            let delivery = call.end.as_ref().map(|end| end.delivery);
            let mut delivery = delivery.or(call.reserved_delivery);
            let mut ends_seen = call.ends_seen;
            // A call that the last attempt has not reached stays behind those that it has moved.
            if let Some(moved) = calls.first_moved_delivery
                && call.caller != calls.latest_caller
            {
                if let Some(delivery) = &mut delivery
                    && *delivery > moved
                {
                    *delivery += calls.next_delivery;
                }
                if ends_seen > moved {
                    ends_seen += calls.next_delivery;
                }
            }
            return Some(AddedFrame {
                key: call.key.0,
                is_dropped: call.is_abandoned,
                content: FrameContent::Call(CallRecord {
                    definition: call.inputs.definition,
                    arguments,
                    producers: call.inputs.producers.clone(),
                    has_explicit_key: call.has_explicit_key,
                    is_repeated: call.is_repeated,
                    ends_seen,
                    is_unwinding: call.is_unwinding,
                    fresh_starts: call.fresh_starts,
                    precedes_edit: calls.kept.precede_edit && call.caller.is_none(),
                    is_inserted: calls.kept.is_new(number),
                    delivery,
                }),
            });
        }

        Some(AddedFrame {
            key: *self.stream.as_ref()?.keys.get(&number)?,
            is_dropped: self.is_dropped(number),
            content: FrameContent::Item(ItemRecord {
                value: self.added_frame(number)?.item()?.clone(),
                position: self.position_of(number),
            }),
        })
    }
}

/// The text of an item, or the arguments of a call.
pub fn label_of(added: &AddedFrame) -> Arc<str> {
    match &added.content {
        FrameContent::Item(item) => map_items::label(item.value.raw_json()).into(),
        FrameContent::Call(call) => {
            let describe = |argument: &NamedValue| {
                let value = shorten(
                    map_items::label(argument.value.raw_json()),
                    ARGUMENT_CHARS_MAX,
                );
                // A hidden name was made up by the SDK, and would tell the user nothing.
                if is_hidden(&argument.name) {
                    value
                } else {
                    format!("{}={value}", argument.name)
                }
            };
            Vec::from_iter(call.arguments.iter().map(describe))
                .join(", ")
                .into()
        }
    }
}

impl RunRow {
    /// Returns the items that succeeded before a retry, and that this stream did not reach again
    /// because it ended without a final list. They stay in the run log, so that the next retry can
    /// reuse them.
    ///
    /// Each element is the record of one frame, followed by those of its steps.
    pub(super) fn unreached_items(
        &self,
        kind: NodeKind,
        stream: &NodeRecord,
        group: Option<&GroupRow>,
    ) -> Vec<Vec<RunLogEntry>> {
        let NodeKind::Composite(composite) = kind else {
            return Vec::new();
        };
        let Some(imported) = &self.imported else {
            return Vec::new();
        };
        let composite = self.graph.graph.composite(composite);
        let has_list = group
            .and_then(|group| group.stream.as_ref())
            .is_some_and(|items| items.forced_end.is_none());
        // The records of nested composites are not imported, so such items cannot be listed.
        if !composite.is_stream()
            || !stream.status.has_ended()
            || has_list
            || self.has_composites(composite.body(0))
        {
            return Vec::new();
        }

        let body = self.graph.graph.section(composite.body(0));
        let mut items = Vec::new();
        for mut frame in imported.added_frames(&stream.path) {
            let range = group.and_then(|group| group.range_starting_at(frame.number()?));
            if frame.status != NodeStatus::Succeeded || range.is_some() {
                continue;
            }
            frame.label = frame.added.as_deref().map(label_of).unwrap_or_default();
            let path = frame.path.clone();
            let mut entries = vec![RunLogEntry::Frame(frame)];
            for node in body.nodes() {
                if let Some(step) = imported.get(&format!("{path}.{}", body.name(node)))
                    && step.status.has_ended()
                {
                    entries.push(RunLogEntry::Node(step));
                }
            }
            items.push(entries);
        }
        items
    }
}
