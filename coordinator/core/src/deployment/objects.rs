//! The trigger `on.objects`: which objects of a listing are new, and for which partition.
//!
//! The state remembers the recent objects, and `apply` ignores those that it remembers. So any
//! leader may report any listing, however old, and each object is still one event.

use std::collections::BTreeSet;
use std::fmt;

use bincode::{Decode, Encode};
use dagmar_common::error::Error;
use dagmar_common::graph::PipelineSettings;
use dagmar_common::ids::Digest;
use dagmar_common::partition::{Calendar, PartitionNo, Period};
use dagmar_common::time::{Span, WallTime};

use super::{DeployedPipeline, PipelineChange, TriggerEvent};

/// How far the clock of a bucket may be behind that of the leader at a deploy.
const CLOCK_MARGIN: Span = Span::from_secs(15 * 60);
/// How long after its modification time an object may first appear in a listing. S3 dates a
/// multipart upload by its start.
const LISTING_DELAY_MAX: Span = Span::from_secs(7 * 24 * 3_600);
/// The most ids in a baseline: the watch with the objects that exist at a deploy. It has to fit
/// into one command.
const BASELINE_MAX: usize = 20_000;
const BATCH_OBJECTS_MAX: usize = 64;
/// The bits of an id that hold the hash. The 40 above them hold seconds since 1970.
const HASH_BITS: u32 = 88;

/// One version of an object. Ids sort by modification time, so old ones are easy to forget.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct ObjectId(u128);

/// The objects that are not new: those modified before `since`, and those in `seen`.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ObjectWatch {
    pub since: WallTime,
    pub seen: BTreeSet<ObjectId>,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct NewObject {
    pub id: ObjectId,
    pub url: String,
    pub partition: Option<PartitionNo>,
}

/// New objects, oldest first. It is dropped unless the pipeline still watches `url` with `period`.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ObjectBatch {
    pub url: String,
    pub period: Option<Period>,
    pub objects: Vec<NewObject>,
    /// No object that is older than this remains to be reported.
    pub since: WallTime,
}

/// The URL of `on.objects`, split at the placeholder of the partition. For example,
/// `s3://b/in/d=${day}/_OK` has the directory `s3://b/in/`, and `d=` and `/_OK` around the key.
#[derive(Clone, Debug)]
pub struct ObjectPattern<'a> {
    url: &'a str,
    directory: &'a str,
    /// The text between the directory and the placeholder, and the text after the placeholder.
    around_key: Option<(&'a str, &'a str)>,
    calendar: Option<Calendar<'a>>,
}

impl ObjectId {
    /// `version` is any text that changes when the object is replaced.
    pub fn new(path: &str, version: &str, modified: WallTime) -> Self {
        let digest = Digest::of(format!("{path}\0{version}").as_bytes());
        let bytes = digest.0.iter().take(HASH_BITS as usize / 8);
        let hash = bytes.fold(0, |hash, byte| hash << 8 | u128::from(*byte));
        ObjectId(Self::first_at(modified).0 | hash)
    }

    pub(super) fn parse(text: &str) -> Option<Self> {
        u128::from_str_radix(text, 16).ok().map(ObjectId)
    }

    /// The lowest id of an object that was modified in the same second as `time`.
    fn first_at(time: WallTime) -> Self {
        let seconds = (time.0 / 1_000_000).clamp(0, (1 << (u128::BITS - HASH_BITS)) - 1);
        ObjectId((seconds as u128) << HASH_BITS)
    }

    /// The modification time, rounded down to a second.
    pub(super) fn modified(self) -> WallTime {
        WallTime((self.0 >> HASH_BITS) as i64 * 1_000_000)
    }
}

impl fmt::Display for ObjectId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl ObjectWatch {
    /// A watch for a deploy at `now`. It reaches a little into the past, in case the bucket's clock
    /// is behind. Existing objects from that margin count as new until they are passed to
    /// [`Self::with_existing`].
    pub fn starting_at(now: WallTime) -> Self {
        ObjectWatch {
            since: now.minus(CLOCK_MARGIN),
            seen: BTreeSet::new(),
        }
    }

    /// Adds the objects that exist at a deploy.
    pub fn with_existing(mut self, objects: impl IntoIterator<Item = ObjectId>) -> Self {
        self.seen.extend(objects);
        // Too many for one command: move `since` past the oldest, which then need no ids.
        if let Some(excess) = self.seen.iter().nth_back(BASELINE_MAX) {
            self.forget_before(excess.modified().plus(Span::from_secs(1)));
        }
        self
    }

    pub fn is_new(&self, id: ObjectId) -> bool {
        id >= ObjectId::first_at(self.since) && !self.seen.contains(&id)
    }

    pub(super) fn forget_before(&mut self, time: WallTime) {
        self.since = self.since.max(time);
        self.seen = self.seen.split_off(&ObjectId::first_at(self.since));
    }
}

impl<'a> ObjectPattern<'a> {
    /// None for a pipeline without `on.objects`.
    pub fn of(settings: &'a PipelineSettings) -> Result<Option<Self>, Error> {
        let Some(url) = watched_url(settings) else {
            return Ok(None);
        };
        let placeholder = settings
            .partition
            .as_ref()
            .map(|partition| format!("${{{}}}", partition.name));
        let (directory, around_key) = match placeholder
            .and_then(|placeholder| url.split_once(&placeholder))
        {
            Some((before, after)) => {
                let (directory, name) = before.split_at(before.rfind('/').map_or(0, |at| at + 1));
                (directory, Some((name, after)))
            }
            None => (url, None),
        };

        Ok(Some(ObjectPattern {
            url,
            directory,
            around_key,
            calendar: settings.calendar()?,
        }))
    }

    /// The URL to list.
    pub fn directory(&self) -> &'a str {
        self.directory
    }

    /// The object at `path` below the directory; None if the path does not match.
    pub fn select(&self, path: &str, id: ObjectId) -> Option<NewObject> {
        let partition = match (&self.calendar, self.around_key) {
            (Some(calendar), Some((before, after))) => {
                let from_key = path.strip_prefix(before)?;
                Some(leading_partition(calendar, from_key, after)?)
            }
            // The path names no partition, so the modification time decides.
            (Some(calendar), None) => Some(calendar.last_complete(id.modified())),
            (None, _) => None,
        };

        let separator = if self.directory.ends_with('/') {
            ""
        } else {
            "/"
        };

        Some(NewObject {
            id,
            url: format!("{}{separator}{path}", self.directory),
            partition,
        })
    }

    /// The changes that report all new `objects` of a complete listing, which started at `now`.
    /// Propose them one by one, and stop at the first that is not applied. Objects beyond the
    /// `room` of the pipeline wait in the bucket.
    pub fn changes(
        &self,
        mut objects: Vec<NewObject>,
        room: usize,
        now: WallTime,
    ) -> Vec<PipelineChange> {
        objects.sort_unstable_by_key(|object| object.id);
        objects.truncate(room);
        objects
            .chunks(BATCH_OBJECTS_MAX)
            .map(|chunk| self.batch(chunk, now))
            .collect()
    }

    fn batch(&self, objects: &[NewObject], now: WallTime) -> PipelineChange {
        // Use the earlier of the bucket's time and the leader's. A clock that is ahead would
        // otherwise move `since` past objects that have yet to arrive.
        let newest = objects.last().map_or(now, |object| object.id.modified());
        PipelineChange::Objects(ObjectBatch {
            url: self.url.to_owned(),
            period: self
                .calendar
                .as_ref()
                .map(|calendar| calendar.partitioning().period),
            objects: objects.to_vec(),
            since: newest.min(now).minus(LISTING_DELAY_MAX),
        })
    }
}

/// The partition whose key starts `text` and is followed by `after`.
fn leading_partition(calendar: &Calendar<'_>, text: &str, after: &str) -> Option<PartitionNo> {
    // Only the lengths of these examples matter. The longest is tried first.
    let spellings: &[&str] = match calendar.partitioning().period {
        Period::Hour => &[
            "2026-12-01T14:00:00+01:00",
            "2026-12-01T13:00:00Z",
            "2026-12-01T14",
        ],
        Period::Day | Period::Week => &["2026-12-01"],
        Period::Month => &["2026-12-01", "2026-12"],
    };
    spellings.iter().find_map(|spelling| {
        let (key, rest) = text.split_at_checked(spelling.len())?;
        if !rest.starts_with(after) {
            return None;
        }
        calendar.parse(key).ok()
    })
}

fn watched_url(settings: &PipelineSettings) -> Option<&str> {
    settings
        .triggers
        .objects
        .as_ref()
        .map(|trigger| trigger.url.as_str())
}

impl DeployedPipeline {
    pub(super) fn watches_same_objects(&self, other: &DeployedPipeline) -> bool {
        watched_url(&self.settings) == watched_url(&other.settings)
    }

    /// Prepares for a version with these settings. An unchanged URL keeps its watch, so that no
    /// object is lost between the last poll and a deploy.
    pub(crate) fn watch_objects(
        &mut self,
        settings: &PipelineSettings,
        baseline: Option<ObjectWatch>,
        now: WallTime,
    ) {
        if watched_url(settings) != watched_url(&self.settings) {
            let empty = || ObjectWatch {
                since: now,
                seen: BTreeSet::new(),
            };
            self.objects = watched_url(settings).map(|_| baseline.unwrap_or_else(empty));
        }
    }

    /// Turns the objects that are still new into events. False if the batch is outdated, or if some
    /// found no `room` and stay new.
    pub(crate) fn on_objects(
        &mut self,
        batch: ObjectBatch,
        last_ticket: &mut u64,
        mut room: usize,
    ) -> bool {
        let is_current = watched_url(&self.settings) == Some(&batch.url)
            && self.settings.period() == batch.period;
        if !is_current {
            return false;
        }
        let Some(mut watch) = self.objects.take() else {
            return false;
        };

        let mut is_complete = true;
        for NewObject { id, url, partition } in batch.objects {
            if !watch.is_new(id) || url.is_empty() {
                continue;
            }
            if room == 0 {
                is_complete = false;
                break;
            }
            room -= 1;
            watch.seen.insert(id);
            self.on_event(TriggerEvent::Object { url, id }, partition, last_ticket);
        }

        // Advance `since` only after a complete batch. Objects that found no room could otherwise
        // become too old to count as new.
        if is_complete {
            watch.forget_before(batch.since);
        }
        self.objects = Some(watch);
        is_complete
    }
}

#[cfg(test)]
mod tests {
    use dagmar_common::graph::{ObjectTrigger, Partitioning};

    use super::*;

    const DAY: i64 = 86_400_000_000;
    /// 2026-12-01.
    const DEPLOY_DAY: i32 = 20_788;

    /// Noon, that many days after the deploy.
    fn day(number: i64) -> WallTime {
        WallTime((i64::from(DEPLOY_DAY) + number) * DAY + DAY / 2)
    }

    fn settings(url: &str, period: Option<Period>) -> PipelineSettings {
        let partition = period.map(|period| Partitioning {
            name: "day".to_owned(),
            period,
            first: PartitionNo(0),
            time_zone: "UTC".to_owned(),
        });
        let mut settings = PipelineSettings {
            partition,
            ..PipelineSettings::default()
        };
        settings.triggers.objects = Some(ObjectTrigger {
            url: url.to_owned(),
            poll_interval: Span::from_secs(60),
        });
        settings
    }

    type Listing<'a> = &'a [(&'a str, WallTime)];

    fn deploy(pipeline: &mut DeployedPipeline, settings: PipelineSettings, listing: Listing<'_>) {
        let ids = listing
            .iter()
            .map(|(path, modified)| ObjectId::new(path, "", *modified));
        let baseline = ObjectWatch::starting_at(day(0)).with_existing(ids);
        pipeline.watch_objects(&settings, Some(baseline), day(0));
        pipeline.settings = settings;
    }

    fn deployed(url: &str, period: Option<Period>, listing: Listing<'_>) -> DeployedPipeline {
        let mut pipeline = DeployedPipeline::default();
        deploy(&mut pipeline, settings(url, period), listing);
        pipeline
    }

    fn poll(
        pipeline: &DeployedPipeline,
        listing: Listing<'_>,
        now: WallTime,
    ) -> Vec<PipelineChange> {
        let pattern = ObjectPattern::of(&pipeline.settings).unwrap().unwrap();
        let objects = (listing.iter())
            .filter_map(|(path, modified)| pattern.select(path, ObjectId::new(path, "", *modified)))
            .filter(|object| pipeline.objects.as_ref().unwrap().is_new(object.id));
        pattern.changes(objects.collect(), usize::MAX, now)
    }

    /// Applies the changes, and takes the objects of the runs that are due.
    fn apply(pipeline: &mut DeployedPipeline, changes: &[PipelineChange]) -> Vec<String> {
        for change in changes {
            let PipelineChange::Objects(batch) = change else {
                panic!("{change:?}")
            };
            pipeline.on_objects(batch.clone(), &mut 0, usize::MAX);
        }
        pipeline
            .due
            .drain(..)
            .map(|due| due.met.object.url().unwrap().to_owned())
            .collect()
    }

    #[test]
    fn each_new_object_is_one_event_however_often_it_is_reported() {
        let existing = [("old", day(-3)), ("recent", day(0))];
        let mut pipeline = deployed("s3://b/in", None, &existing);
        assert_eq!(poll(&pipeline, &existing, day(0)), []);

        // The clock of the bucket is a minute behind, and `old` has been replaced.
        let behind = day(0).minus(Span::from_secs(60));
        let listing = [("old", day(1)), ("recent", day(0)), ("new", behind)];
        let changes = poll(&pipeline, &listing, day(1));
        assert_eq!(
            apply(&mut pipeline, &changes),
            ["s3://b/in/new", "s3://b/in/old"]
        );
        assert!(apply(&mut pipeline, &changes).is_empty());
        assert_eq!(poll(&pipeline, &listing, day(1)), []);

        let later = poll(&pipeline, &[("later", day(30))], day(30));
        assert_eq!(apply(&mut pipeline, &later), ["s3://b/in/later"]);
        assert_eq!(pipeline.objects.as_ref().unwrap().seen.len(), 1);
        assert!(apply(&mut pipeline, &changes).is_empty());
    }

    #[test]
    fn a_poll_that_is_cut_short_after_a_long_pause_loses_nothing() {
        let mut pipeline = deployed("s3://b/", None, &[]);
        let names: Vec<String> = (0..100).map(|number| number.to_string()).collect();
        let listing: Vec<_> = names
            .iter()
            .map(String::as_str)
            .zip((1..).map(day))
            .collect();
        let changes = poll(&pipeline, &listing, day(200));
        assert_eq!(apply(&mut pipeline, &changes[..1]).len(), BATCH_OBJECTS_MAX);

        let changes = poll(&pipeline, &listing, day(200));
        assert_eq!(
            apply(&mut pipeline, &changes).len(),
            100 - BATCH_OBJECTS_MAX
        );
    }

    #[test]
    fn objects_that_find_no_room_stay_new() {
        let mut pipeline = deployed("s3://b/", None, &[]);
        let listing = [("a", day(1)), ("b", day(2)), ("c", day(30))];
        let changes = poll(&pipeline, &listing, day(30));
        let [PipelineChange::Objects(batch)] = &changes[..] else {
            panic!("{changes:?}")
        };
        assert!(!pipeline.on_objects(batch.clone(), &mut 0, 1));
        assert_eq!(apply(&mut pipeline, &[]), ["s3://b/a"]);

        let changes = poll(&pipeline, &listing, day(30));
        assert_eq!(apply(&mut pipeline, &changes), ["s3://b/b", "s3://b/c"]);
    }

    #[test]
    fn one_clock_that_is_ahead_hides_no_objects() {
        for (modified, now) in [(day(900), day(1)), (day(1), day(900))] {
            let mut pipeline = deployed("s3://b/", None, &[]);
            let changes = poll(&pipeline, &[("a", modified)], now);
            apply(&mut pipeline, &changes);
            assert_eq!(poll(&pipeline, &[("b", day(2))], day(2)).len(), 1);
        }
    }

    #[test]
    fn only_a_deploy_with_another_url_starts_a_new_watch() {
        let listing = [("a", day(0))];
        for (url, expected) in [("s3://b/in/", 1), ("s3://b/other/", 0)] {
            let mut pipeline = deployed("s3://b/in/", None, &[]);
            let changes = poll(&pipeline, &listing, day(0));
            deploy(&mut pipeline, settings(url, None), &listing);
            assert_eq!(apply(&mut pipeline, &changes).len(), expected);
        }
    }

    #[test]
    fn a_large_baseline_is_bounded_and_still_covers_every_object() {
        let id = |n: u64| ObjectId::new(&n.to_string(), "", day(0).minus(Span(n * 10_000)));
        let watch = ObjectWatch::starting_at(day(0)).with_existing((0..21_000).map(id));
        assert!(watch.seen.len() <= BASELINE_MAX && !(0..21_000).any(|n| watch.is_new(id(n))));
        assert!(watch.is_new(ObjectId::new("new", "", day(0))));
    }

    #[test]
    fn the_placeholder_or_the_modification_time_names_the_partition() {
        for (url, period, path, expected) in [
            (
                "s3://b/in/${day}/",
                Period::Day,
                "2026-11-03/a/b",
                Some("2026-11-03"),
            ),
            ("s3://b/in/${day}/", Period::Day, "2026-11-03.csv", None),
            ("s3://b/in/${day}/", Period::Day, "2026-13-03/a", None),
            ("s3://b/in/${day}/", Period::Day, "ünknöwnnäme/a", None),
            (
                "s3://b/in/d=${day}/_OK",
                Period::Day,
                "d=2026-11-03/_OK",
                Some("2026-11-03"),
            ),
            (
                "s3://b/in/d=${day}/_OK",
                Period::Day,
                "d=2026-11-03/part",
                None,
            ),
            (
                "s3://b/in/${day}.csv",
                Period::Month,
                "2026-11.csv",
                Some("2026-11-01"),
            ),
            (
                "s3://b/in/${day}/",
                Period::Hour,
                "2026-11-03T14/a",
                Some("2026-11-03T14:00:00+00:00"),
            ),
            ("s3://b/in/", Period::Day, "a", Some("2026-11-30")),
        ] {
            let settings = settings(url, Some(period));
            let pattern = ObjectPattern::of(&settings).unwrap().unwrap();
            assert_eq!(pattern.directory(), "s3://b/in/");
            let object = pattern.select(path, ObjectId::new(path, "", day(0)));
            let calendar = settings.calendar().unwrap().unwrap();
            let key = object.map(|object| calendar.key(object.partition.unwrap()));
            assert_eq!(key.as_deref(), expected, "{url} {path}");
        }
    }

    #[test]
    fn a_partition_starts_once_for_all_its_objects() {
        let mut pipeline = deployed("s3://b/${day}/", Some(Period::Day), &[]);
        let listing = [("2026-12-01/a", day(1)), ("2026-12-01/b", day(2))];
        let changes = poll(&pipeline, &listing, day(2));
        assert_eq!(apply(&mut pipeline, &changes), ["s3://b/2026-12-01/a"]);
    }
}
