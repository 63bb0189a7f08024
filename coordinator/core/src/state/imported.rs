//! Steps that began before: results that are kept, and earlier attempts. They come from an archived
//! run, or from a part of this one that runs again.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use dagmar_common::record::segment::decode_entry;
use dagmar_common::record::{Alike, NodeRecord, RunLogEntry};

/// Records by dot path, in the form in which archives store them: decoding all of them at once
/// would make one long entry. Items that ended alike share one, under the key of the first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ImportedSteps {
    pub records: BTreeMap<Arc<str>, Box<[u8]>>,
}

impl ImportedSteps {
    pub fn get(&self, path: &str) -> Option<NodeRecord> {
        let Some(record) = self.records.get(path) else { return self.get_alike(path) };
        match decode_entry(record) {
            Ok((RunLogEntry::Node(record), _)) => Some(record),
            _ => None,
        }
    }

    /// Whether a step keeps its result whose path begins with `prefix`.
    pub fn has_result_in(&self, prefix: &str) -> bool {
        let behind = self.records.range::<str, _>((Bound::Included(prefix), Bound::Unbounded));
        let mut inside = behind.take_while(|(path, _)| path.starts_with(prefix));
        inside.any(|(path, _)| self.get(path).is_some_and(|record| record.status.has_ended()))
    }

    fn get_alike(&self, path: &str) -> Option<NodeRecord> {
        let (frame, name) = path.rsplit_once('.')?;
        let (composite, item) = frame.rsplit_once('.')?;
        let alike = self.alike(composite, item.parse().ok()?)?;
        let node = alike.nodes.into_iter().find(|node| *node.path == *name)?;
        Some(NodeRecord { path: path.into(), ..node })
    }

    /// The items around this one that ended alike, and keep their results.
    pub fn alike(&self, composite: &str, item: u32) -> Option<Alike> {
        let key = alike_key(composite, item);
        let up_to = (Bound::Unbounded, Bound::Included(&*key));
        let (first, record) = self.records.range::<str, _>(up_to).next_back()?;
        // Most steps have no such record before them, and theirs is not decoded for nothing.
        if !first.starts_with(&key[..key.len() - DIGITS]) {
            return None;
        }
        match decode_entry(record) {
            Ok((RunLogEntry::Alike(alike), _)) => {
                (item - alike.first < alike.count).then_some(alike)
            }
            _ => None,
        }
    }
}

/// Digits of an item in a key, so that keys are in the order of the items.
const DIGITS: usize = 10;

/// The key of items that ended alike. No step has such a path.
pub(crate) fn alike_key(composite: &str, first: u32) -> String {
    format!("{composite}.#{first:0DIGITS$}")
}
