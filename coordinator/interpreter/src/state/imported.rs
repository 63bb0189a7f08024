//! The results and earlier attempts that a retry imports. They come from an archived run, or from
//! the part of a live run that is being retried.
//!
//! Records are found by dot path.

use std::ops::Bound;
use std::sync::Arc;

use dagmar_run_log::archive_format::decode_entry;
use dagmar_run_log::{FrameRecord, NodeRecord, RepeatedFrames, RunLogEntry};
use dagmar_state_types::stored::StoredError;
use dagmar_types::collections::SortedMap;
use dagmar_types::encoding;

use super::footprint;

/// Records by dot path, still in their archive encoding: decoding all at once would make one entry
/// slow. Items that ended identically share one record, under a [`range_key`]. Calls and
/// streamed items have a record besides those of their steps, under an [`added_frame_key`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ImportedSteps {
    pub(crate) records: SortedMap<Arc<str>, Box<[u8]>>,
}

impl ImportedSteps {
    pub fn footprint(&self) -> u64 {
        let bytes: usize = self
            .records
            .iter()
            .map(|(path, record)| path.len() + record.len())
            .sum();
        bytes as u64 + footprint::ENTRY * self.records.len() as u64
    }

    pub fn get(&self, path: &str) -> Option<NodeRecord> {
        let Some(record) = self.records.get(path) else {
            return self.get_from_range(path);
        };
        match decode_entry(record) {
            Ok((RunLogEntry::Node(record), _)) => Some(record),
            _ => None,
        }
    }

    /// Whether any step whose path starts with `prefix` has a reusable result.
    pub fn has_result_in(&self, prefix: &str) -> bool {
        let following = self
            .records
            .range::<str, _>((Bound::Included(prefix), Bound::Unbounded));
        let mut inside = following.take_while(|(path, _)| path.starts_with(prefix));
        inside.any(|(path, _)| {
            self.get(path)
                .is_some_and(|record| record.status.has_ended())
        })
    }

    /// The calls or streamed items of a composite, in the order of their numbers. Each has a number
    /// and [`FrameRecord::added`]. Those whose status has not ended only reserve their numbers.
    pub fn added_frames(&self, composite: &str) -> Vec<FrameRecord> {
        let prefix = format!("{composite}.@");
        let following = self
            .records
            .range::<str, _>((Bound::Included(&*prefix), Bound::Unbounded));
        let mut frames = Vec::new();
        for (key, record) in following.take_while(|(key, _)| key.starts_with(&prefix)) {
            // A client can forge an import, and tables are sized by the numbers of frames.
            if let Ok((RunLogEntry::Frame(frame), _)) = decode_entry(record)
                && frame.added.is_some()
                && frame
                    .number()
                    .is_some_and(|number| number < ADDED_FRAME_NUMBER_END)
                && added_frame_key(&frame) == *key
            {
                frames.push(frame);
            }
        }
        frames
    }

    fn get_from_range(&self, path: &str) -> Option<NodeRecord> {
        let (frame, name) = path.rsplit_once('.')?;
        let (composite, item) = frame.rsplit_once('.')?;
        let repeated = self.range_containing(composite, item.parse().ok()?)?;
        let node = repeated
            .nodes
            .into_iter()
            .find(|node| *node.path == *name)?;
        Some(NodeRecord {
            path: path.into(),
            ..node
        })
    }

    /// The range of identically ended items with reusable results that contains `item`.
    pub fn range_containing(&self, composite: &str, item: u32) -> Option<RepeatedFrames> {
        // Only the last range that starts at or before `item` can contain it.
        let key = range_key(composite, item);
        let up_to = (Bound::Unbounded, Bound::Included(&*key));
        let (found_key, record) = self.records.range::<str, _>(up_to).next_back()?;

        // The record that was found may belong to a step, or to a range of another composite.
        let range_prefix = &key[..key.len() - ITEM_DIGITS];
        if !found_key.starts_with(range_prefix) {
            return None;
        }
        match decode_entry(record) {
            Ok((RunLogEntry::Repeated(repeated), _)) => {
                (item - repeated.first_index < repeated.count).then_some(repeated)
            }
            _ => None,
        }
    }
}

/// Digits of an item in a key, so that keys are in the order of the items.
const ITEM_DIGITS: usize = 10;

/// The key of a range of identically ended items, such as `each.#0000000003` for one that starts
/// with item 3. It cannot collide with a step's path.
pub(crate) fn range_key(composite: &str, first: u32) -> String {
    format!("{composite}.#{first:0ITEM_DIGITS$}")
}

/// No run has room for this many calls or items of one step.
const ADDED_FRAME_NUMBER_END: u32 = 1 << 24;

/// The key of a call or a streamed item, such as `each.@0000000003`.
pub(crate) fn added_frame_key(frame: &FrameRecord) -> Arc<str> {
    let number = frame.number().unwrap_or_default();
    format!("{}.@{number:0ITEM_DIGITS$}", frame.composite()).into()
}

/// Encodes the steps of an import as a list that is sorted by dot path. Each element is the path of a
/// step and its record, encoded as in an archive.
pub fn encode_steps(steps: &SortedMap<Arc<str>, Vec<u8>>) -> Vec<u8> {
    encoding::encode(steps)
}

pub fn decode_steps(bytes: &[u8]) -> Result<ImportedSteps, StoredError> {
    // The map that `encode_steps` writes has the same encoding as a list of pairs.
    let steps: Vec<(&str, &[u8])> = encoding::decode(bytes)?;
    let records = steps
        .into_iter()
        .map(|(path, record)| (path.into(), record.into()));
    Ok(ImportedSteps {
        records: records.collect(),
    })
}
