//! The facts about each partition of one pipeline. A status is never stored, but derived from them.
//!
//! Snapshots and the leader hold on to earlier states of a pipeline. So the rows are kept in shared
//! pages, and a change copies only its own page.

use std::ops::RangeInclusive;
use std::sync::Arc;

use bincode::{Decode, Encode};
use dagmar_run_log::RunStatus;
use dagmar_types::collections::SortedMap;
use dagmar_types::ids::RunId;
use dagmar_types::partition::{PartitionId, PartitionKey, PartitionNo, PartitionRange};
use dagmar_types::time::WallTime;

use super::build::{Build, InputKeys, InputPartitions, Moment, Stamp};
use super::object_watch::{ObjectId, UrlHash};

/// The consecutive periods of one key that share a page.
const PAGE_PERIODS: i32 = 32;

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct PartitionRow {
    /// The latest change to this row.
    pub(crate) changed: Stamp,
    /// The build that started last, whatever its outcome.
    pub build: Option<Build>,
    /// The run of the build before that one. After a retry, it is the same run.
    pub(crate) previous_run: Option<RunId>,
    /// When a build of the partition first succeeded, or else when it was adopted before its builds.
    pub(crate) first_success: Option<WallTime>,
    /// The objects that have been seen below the URL that the pipeline watches now.
    pub(crate) objects: Option<Box<PartitionObjects>>,
    /// When an object last arrived or was replaced. Objects that were already there when their URL
    /// was deployed have not arrived.
    pub(crate) objects_changed: Option<Stamp>,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct PartitionObjects {
    pub(crate) first_seen: Moment,
    /// The object that was seen last.
    pub(crate) url: String,
    /// The versions that were seen last, in that order.
    pub(super) latest: Vec<ObjectId>,
    /// For each of `latest`, a hash of its URL. It tells which versions belong to the same object.
    pub(super) url_hashes: Vec<UrlHash>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct PartitionRows {
    /// By key, and then by the number of the page.
    pages: SortedMap<Option<PartitionKey>, SortedMap<i32, Arc<Page>>>,
    /// The number of rows in all pages.
    len: usize,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
struct Page {
    /// The latest change to any of its rows.
    changed: Stamp,
    /// Sorted by period. A map would be half empty, because periods are added in order.
    rows: Vec<(PartitionNo, PartitionRow)>,
}

fn page_of(number: PartitionNo) -> i32 {
    number.0.div_euclid(PAGE_PERIODS)
}

impl Page {
    fn search(&self, number: PartitionNo) -> Result<usize, usize> {
        self.rows.binary_search_by_key(&number, |(other, _)| *other)
    }

    fn iter<'a>(
        &'a self,
        key: Option<&'a PartitionKey>,
    ) -> impl DoubleEndedIterator<Item = (PartitionId, &'a PartitionRow)> {
        self.rows.iter().map(move |(number, row)| {
            let id = PartitionId {
                number: *number,
                key: key.cloned(),
            };
            (id, row)
        })
    }
}

impl PartitionRows {
    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.pages.is_empty()
    }

    pub fn get(&self, id: &PartitionId) -> Option<&PartitionRow> {
        let page = self.pages.get(&id.key)?.get(&page_of(id.number))?;
        let (_, row) = &page.rows[page.search(id.number).ok()?];
        Some(row)
    }

    pub fn build(&self, id: &PartitionId) -> Option<&Build> {
        self.get(id)?.build.as_ref()
    }

    pub fn objects(&self, id: &PartitionId) -> Option<&PartitionObjects> {
        self.get(id)?.objects.as_deref()
    }

    pub(crate) fn latest_objects(&self, id: &PartitionId) -> &[ObjectId] {
        self.objects(id).map_or(&[], |objects| &objects.latest)
    }

    /// The latest objects of all these partitions.
    pub(crate) fn objects_in(&self, range: &PartitionRange) -> Vec<ObjectId> {
        let objects = range.ids().flat_map(|id| self.latest_objects(&id));
        objects.copied().collect()
    }

    /// All rows, ordered by key and then by period. This includes keys that are no longer deployed.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (PartitionId, &PartitionRow)> {
        self.all_pages().flat_map(|(key, page)| page.iter(key))
    }

    /// The rows of some periods, ordered by key and then by period.
    pub fn in_periods(
        &self,
        numbers: RangeInclusive<PartitionNo>,
    ) -> impl Iterator<Item = (PartitionId, &PartitionRow)> {
        self.pages
            .keys()
            .flat_map(move |key| self.of_key(key.clone(), numbers.clone(), None))
    }

    /// The rows that exist for the partitions of an input, ordered by key and then by period.
    pub fn of_input<'a>(
        &'a self,
        input: &'a InputPartitions,
    ) -> impl Iterator<Item = (PartitionId, &'a PartitionRow)> {
        self.among(input, None)
    }

    /// Like [`Self::of_input`], but leaves out the pages that have not changed after `stamp`.
    pub(super) fn changed_among<'a>(
        &'a self,
        input: &'a InputPartitions,
        stamp: Stamp,
    ) -> impl Iterator<Item = (PartitionId, &'a PartitionRow)> {
        self.among(input, Some(stamp))
    }

    fn among<'a>(
        &'a self,
        input: &'a InputPartitions,
        changed_after: Option<Stamp>,
    ) -> impl Iterator<Item = (PartitionId, &'a PartitionRow)> {
        let keys = match &input.keys {
            InputKeys::One(key) => vec![key.clone()],
            InputKeys::All => self.keys().cloned().map(Some).collect(),
        };
        keys.into_iter()
            .flat_map(move |key| self.of_key(key, input.numbers(), changed_after))
    }

    /// For each key, the newest period whose latest build has ended in success.
    pub(super) fn newest_successes(&self) -> impl Iterator<Item = (PartitionId, &Build)> {
        self.pages.iter().filter_map(|(key, pages)| {
            let rows = pages.values().flat_map(move |page| page.iter(key.as_ref()));
            rows.rev()
                .filter_map(|(id, row)| Some((id, row.build.as_ref()?)))
                .find(|(_, build)| build.status == RunStatus::Succeeded)
        })
    }

    /// The keys that have rows.
    pub(super) fn keys(&self) -> impl Iterator<Item = &PartitionKey> {
        self.pages.keys().flatten()
    }

    pub(super) fn of_key(
        &self,
        key: Option<PartitionKey>,
        numbers: RangeInclusive<PartitionNo>,
        changed_after: Option<Stamp>,
    ) -> impl Iterator<Item = (PartitionId, &PartitionRow)> {
        let first = page_of(*numbers.start());
        // `range` would panic if the periods ended before their start.
        let last = page_of(*numbers.end()).max(first);
        let pages = self.pages.get_key_value(&key).into_iter();
        let rows = pages.flat_map(move |(key, pages)| {
            pages
                .range(first..=last)
                .filter(move |(_, page)| Some(page.changed) > changed_after)
                .flat_map(move |(_, page)| page.iter(key.as_ref()))
        });
        rows.filter(move |(id, _)| numbers.contains(&id.number))
    }

    /// The rows that have changed after `stamp`. This does not read pages without a change.
    pub fn changed_since(
        &self,
        stamp: Stamp,
    ) -> impl Iterator<Item = (PartitionId, &PartitionRow)> {
        self.all_pages()
            .filter(move |(_, page)| page.changed > stamp)
            .flat_map(|(key, page)| page.iter(key))
            .filter(move |(_, row)| row.changed > stamp)
    }

    /// The row for a change at `stamp`. It is created if the partition has none.
    pub(super) fn change(&mut self, id: &PartitionId, stamp: Stamp) -> &mut PartitionRow {
        let pages = self.pages.entry(id.key.clone()).or_default();
        let page = Arc::make_mut(pages.entry(page_of(id.number)).or_default());
        let index = page.search(id.number).unwrap_or_else(|index| {
            // Rows are large and rarely added, so a page keeps no spare room.
            page.rows.reserve_exact(1);
            page.rows
                .insert(index, (id.number, PartitionRow::default()));
            self.len += 1;
            index
        });

        page.changed = stamp;
        let (_, row) = &mut page.rows[index];
        row.changed = stamp;
        row
    }

    fn all_pages(&self) -> impl DoubleEndedIterator<Item = (Option<&PartitionKey>, &Page)> {
        self.pages
            .iter()
            .flat_map(|(key, pages)| pages.values().map(move |page| (key.as_ref(), &**page)))
    }
}
