//! Identifies each item of a map by its value and the number of equal items before it.
//!
//! Items are numbered one at a time as they start, and only in maps whose steps may be cached. The
//! identities follow from the items, so a snapshot does not have them.

use dagmar_state_types::cow_map::CowMap;
use dagmar_types::ids::Digest;
use dagmar_types::{json_list, large_value};

use super::run::RunRow;

#[derive(Clone, Debug, Default)]
pub struct ItemIdentities {
    pub(crate) by_frame: CowMap<u32, Digest>,
    /// How often each value has occurred.
    counts: CowMap<Digest, u32>,
    /// The offset of the next item in the list of a map without `stream`. None before the first.
    cursor: Option<u32>,
}

impl ItemIdentities {
    fn add(&mut self, frame: u32, item: &str, is_batch: bool) {
        let value = if is_batch {
            Digest::of_encoded(&Vec::from_iter(
                json_list::items(item).map(large_value::identity_hash),
            ))
        } else {
            large_value::identity_hash(item)
        };
        let number = self.counts.get(&value).copied().unwrap_or(0);
        self.counts.insert(value, number + 1);
        self.by_frame
            .insert(frame, Digest::of_encoded(&(value, number)));
    }

    /// Adds the items of a list that come before position `end`, and are not known yet.
    fn add_listed(&mut self, list: &str, end: u32, is_batch: bool) {
        for frame in self.by_frame.len() as u32..end {
            let cursor = self.cursor.or_else(|| json_list::first_cursor(list));
            // The frame after the last item is that of a reducer.
            let Some(span) = cursor.and_then(|cursor| json_list::next(list, cursor)) else {
                return;
            };
            self.add(frame, &list[span.range()], is_batch);
            self.cursor = Some(span.next_cursor);
        }
    }
}

impl RunRow {
    /// Identifies the items of a map that have been opened, or that a stream has added, from number
    /// `first` on. Returns how many were new.
    pub(crate) fn identify_items(&mut self, group: u32, first: u32) -> usize {
        let row = self.groups.get(group);
        if !self.graph.labels.needs_items_of(row.composite) {
            return 0;
        }
        let Some(items) = self.composite(row).items() else {
            return 0;
        };
        let is_batch = items.batch.is_some();

        let row = self.groups.get_mut(group);
        let identities = row.item_identities.get_or_insert_default();
        let known = identities.by_frame.len();
        if let Some(added) = &row.added {
            for (&frame, added) in added.frames.iter_from(&first) {
                if identities.by_frame.contains_key(&frame) {
                    break;
                }
                if let Some(item) = added.item() {
                    identities.add(frame, item.raw_json(), is_batch);
                }
            }
        } else {
            identities.add_listed(row.items.raw_json(), row.next, is_batch);
        }
        identities.by_frame.len() - known
    }

    pub fn rebuild_item_identities(&mut self) {
        for group in 0..self.groups.len() as u32 {
            self.identify_items(group, 0);
        }
    }
}
