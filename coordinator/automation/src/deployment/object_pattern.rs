//! Matches the paths in a bucket against the URL of an `on.objects` trigger.
//!
//! The URL can have placeholders for the period and the key of a partition. The leader lists
//! [`ObjectPattern::directory`], passes each new path to [`ObjectPattern::select`], and proposes
//! the commands that [`ObjectPattern::changes`] makes from the matches.

use dagmar_types::error::Error;
use dagmar_types::graph::PipelineSettings;
use dagmar_types::limits::PARTITION_KEY_BYTES_MAX;
use dagmar_types::partition::{Calendar, PartitionId, PartitionKey, PartitionNo, Period};
use dagmar_types::time::{Span, WallTime};

use super::change::PipelineChange;
use super::object_watch::ObjectId;
use super::objects::{NewObject, ObjectBatch, watched_url};

/// How long after its modification time an object may first appear in a listing. S3 dates a
/// multipart upload by its start.
const LISTING_DELAY_MAX: Span = Span::from_secs(7 * 24 * 3_600);
const BATCH_OBJECTS_MAX: usize = 64;
/// How far ahead of its period an object is reported. Each partition with an object takes up
/// memory, and whoever can write to the bucket could name millions of future ones.
const PERIODS_AHEAD_MAX: i32 = 400;

/// The URL of `on.objects`, split before the first name with a placeholder. For example,
/// `s3://b/in/d=${day}/_OK` has the directory `s3://b/in/`, and the pieces `d=`, the period and `/_OK`.
#[derive(Clone, Debug)]
pub struct ObjectPattern<'a> {
    url: &'a str,
    directory: &'a str,
    /// What a path below the directory must start with.
    pieces: Vec<Piece<'a>>,
    calendar: Option<Calendar<'a>>,
}

#[derive(Clone, Copy, Debug)]
enum Piece<'a> {
    Text(&'a str),
    Period,
    /// One number of the period's start, by its position in [`PathMatch::date`].
    DatePart(usize),
    Key,
}

/// What a path has in the places of the placeholders.
#[derive(Default)]
struct PathMatch {
    number: Option<PartitionNo>,
    /// The year, month, day, hour and minute.
    date: [Option<u16>; 5],
    key: Option<PartitionKey>,
}

impl PathMatch {
    /// The start of the period, if the path names it in parts.
    fn date_text(&self) -> Option<String> {
        let [year, month, day, hour, minute] = self.date;
        let date = format!("{:04}-{:02}-{:02}", year?, month?, day.unwrap_or(1));
        Some(match hour {
            Some(hour) => format!("{date}T{hour:02}:{:02}", minute.unwrap_or(0)),
            None => date,
        })
    }
}

impl<'a> ObjectPattern<'a> {
    /// None for a pipeline without `on.objects`.
    pub fn of(settings: &'a PipelineSettings) -> Result<Option<Self>, Error> {
        let Some(url) = watched_url(settings) else {
            return Ok(None);
        };
        let mut pieces = vec![Piece::Text(url)];
        if let Some(partitioning) = &settings.partition {
            for (position, name) in partitioning.date_placeholders(url).iter().enumerate() {
                split_at_placeholder(&mut pieces, name, Piece::DatePart(position));
            }
            if let Some(name) = partitioning.key_parameter() {
                split_at_placeholder(&mut pieces, name, Piece::Key);
            }
            split_at_placeholder(&mut pieces, &partitioning.name, Piece::Period);
        }

        let directory_length = match pieces[..] {
            [Piece::Text(start), _, ..] => start.rfind('/').map_or(0, |at| at + 1),
            _ => url.len(),
        };
        if let Piece::Text(start) = pieces[0] {
            pieces[0] = Piece::Text(&start[directory_length..]);
        }
        Ok(Some(ObjectPattern {
            url,
            directory: &url[..directory_length],
            pieces,
            calendar: settings.calendar()?,
        }))
    }

    /// The URL as it was deployed, with its placeholders.
    pub fn url(&self) -> &'a str {
        self.url
    }

    /// The URL to list.
    pub fn directory(&self) -> &'a str {
        self.directory
    }

    /// The object at `path` below the directory; None if the path does not match.
    pub fn select(&self, path: &str, id: ObjectId) -> Option<NewObject> {
        let mut partition = None;
        if let Some(calendar) = &self.calendar {
            let found = match_path(calendar, &self.pieces, path)?;
            let number = match found.date_text() {
                Some(text) => Some(calendar.parse(&text).ok()?),
                None => found.number,
            };
            // An object with a key that is not listed is reported too. It is then known to be old
            // if a later deploy adds that key.
            partition = Some(PartitionId {
                // If the path names no period, the modification time decides.
                number: number.unwrap_or_else(|| calendar.last_complete(id.modified())),
                key: found.key,
            });
        }

        let separator = if self.directory.ends_with('/') {
            ""
        } else {
            "/"
        };

        Some(NewObject {
            id,
            url: format!("{}{separator}{path}", self.directory),
            partition,
            was_absent: false,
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
        if let Some(calendar) = &self.calendar {
            let last = calendar.containing(now).plus(PERIODS_AHEAD_MAX);
            let periods = calendar.partitioning().first..=last;
            objects.retain(|object| {
                let partition = object.partition.as_ref();
                partition.is_none_or(|partition| periods.contains(&partition.number))
            });
        }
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
            partitioning: self
                .calendar
                .as_ref()
                .map(|calendar| calendar.partitioning().clone()),
            objects: objects.to_vec(),
            since: newest.min(now).minus(LISTING_DELAY_MAX),
        })
    }
}

/// Replaces the first `${name}` in the texts among `pieces` by `placeholder`.
fn split_at_placeholder<'a>(pieces: &mut Vec<Piece<'a>>, name: &str, placeholder: Piece<'a>) {
    let written = format!("${{{name}}}");
    for index in 0..pieces.len() {
        if let Piece::Text(text) = pieces[index]
            && let Some((before, after)) = text.split_once(&written)
        {
            pieces.splice(
                index..=index,
                [Piece::Text(before), placeholder, Piece::Text(after)],
            );
            return;
        }
    }
}

/// None unless `path` starts with the `pieces`.
fn match_path(calendar: &Calendar<'_>, pieces: &[Piece<'_>], path: &str) -> Option<PathMatch> {
    match pieces.split_first() {
        None => Some(PathMatch::default()),
        Some((Piece::Text(text), rest)) => match_path(calendar, rest, path.strip_prefix(text)?),
        Some((Piece::Period, rest)) => match_period(calendar, rest, path),
        Some((Piece::DatePart(position), rest)) => match_date_part(calendar, *position, rest, path),
        Some((Piece::Key, rest)) => match_key(calendar, rest, path),
    }
}

/// Matches a path that starts with the label of a period, and continues with the pieces in `rest`.
fn match_period(calendar: &Calendar<'_>, rest: &[Piece<'_>], path: &str) -> Option<PathMatch> {
    // Only the lengths of these examples matter. The longest is tried first.
    let spellings: &[&str] = match calendar.partitioning().period {
        Period::Minutes(_) | Period::Hour | Period::Hours(_) => &[
            "2026-12-01T14:00:00+01:00",
            "2026-12-01T13:00:00Z",
            "2026-12-01T14:00",
            "2026-12-01T1400",
            "2026-12-01T14",
        ],
        Period::Day | Period::Week => &["2026-12-01"],
        Period::Month => &["2026-12-01", "2026-12"],
    };
    spellings.iter().find_map(|spelling| {
        let (label, remainder) = path.split_at_checked(spelling.len())?;
        // In `2026-12-01T14-03.csv`, the parser would take `-03` for an offset.
        let is_spelled_so = |(actual, example): (u8, u8)| example != b':' || actual == b':';
        if !label.bytes().zip(spelling.bytes()).all(is_spelled_so) {
            return None;
        }
        let mut found = match_path(calendar, rest, remainder)?;
        found.number = Some(calendar.parse(label).ok()?);
        Some(found)
    })
}

/// Matches a path that starts with a number, and continues with the pieces in `rest`. Spark writes
/// `month=3` for a column of integers, and `month=03` for one of texts.
fn match_date_part(
    calendar: &Calendar<'_>,
    position: usize,
    rest: &[Piece<'_>],
    path: &str,
) -> Option<PathMatch> {
    let digits_max = if position == 0 { 4 } else { 2 };
    let digits = path.bytes().take(digits_max).take_while(u8::is_ascii_digit);
    let (number, remainder) = path.split_at(digits.count());
    let number = number.parse().ok()?;

    let mut found = match_path(calendar, rest, remainder)?;
    found.date[position] = Some(number);
    Some(found)
}

/// Matches a path that starts with a key, and continues with the pieces in `rest`. The longest
/// key that the pipeline lists wins. Failing that, anything that could be a key matches.
fn match_key(calendar: &Calendar<'_>, rest: &[Piece<'_>], path: &str) -> Option<PathMatch> {
    let ends_pattern = matches!(rest, [Piece::Text("")]);
    let mut unlisted = None;
    for length in (1..=PARTITION_KEY_BYTES_MAX).rev() {
        let Some((text, remainder)) = path.split_at_checked(length) else {
            continue;
        };
        // No text marks the end of the key, so do not take the start of `acme2` for `acme`.
        if ends_pattern && !remainder.is_empty() && !remainder.starts_with(['/', '.']) {
            continue;
        }
        if let Some(mut found) = match_path(calendar, rest, remainder)
            && let Some(key) = PartitionKey::new(text)
        {
            found.key = Some(key);
            if calendar.partitioning().has_key(found.key.as_ref()) {
                return Some(found);
            }
            unlisted = Some(found);
        }
    }
    unlisted
}

#[cfg(test)]
mod tests {
    use dagmar_types::graph::ObjectTrigger;
    use dagmar_types::partition::{KeyDimension, Partitioning};

    use super::*;
    use crate::deployment::{DeployedPipeline, DueEvent, ObjectWatch};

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
            max_per_run: 1,
            dimension: url.contains("${shop}").then(|| KeyDimension {
                name: "shop".to_owned(),
                keys: ["a", "a-b"]
                    .map(|key| PartitionKey::new(key).unwrap())
                    .into(),
                starts: Default::default(),
            }),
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
        pipeline.changed.0 += 1;
        pipeline.adopt_settings(settings, Some(baseline), day(0));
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
        let objects = (listing.iter()).filter_map(|(path, modified)| {
            pattern.select(path, ObjectId::new(path, "", *modified))
        });
        pattern.changes(pipeline.unreported(objects), usize::MAX, now)
    }

    /// Applies the changes, and takes the objects of the runs that are due.
    fn apply(pipeline: &mut DeployedPipeline, changes: &[PipelineChange]) -> Vec<String> {
        for change in changes {
            let PipelineChange::Objects(batch) = change else {
                panic!("{change:?}")
            };
            pipeline.changed.0 += 1;
            pipeline.on_objects(batch.clone(), &mut 0, usize::MAX, day(0));
        }
        pipeline
            .due
            .drain(..)
            .map(|due| match due.event {
                DueEvent::Object { url, .. } => url,
                other => panic!("{other:?}"),
            })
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
        assert!(!pipeline.on_objects(batch.clone(), &mut 0, 1, day(30)));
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
        assert!(watch.seen.len() <= 20_000 && !(0..21_000).any(|n| watch.is_new(id(n))));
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
            (
                "s3://b/in/${shop}-${day}",
                Period::Day,
                "a-b-2026-11-03.csv",
                Some("2026-11-03/a-b"),
            ),
            (
                "s3://b/in/${day}/${shop}",
                Period::Day,
                "2026-11-03/a-b.csv",
                Some("2026-11-03/a-b"),
            ),
            (
                "s3://b/in/${day}/${shop}",
                Period::Day,
                "2026-11-03/abc.csv",
                None,
            ),
            (
                "s3://b/in/${shop}/",
                Period::Day,
                "a/x",
                Some("2026-11-30/a"),
            ),
            ("s3://b/in/${shop}/", Period::Day, "c/x", None),
        ] {
            let settings = settings(url, Some(period));
            let pattern = ObjectPattern::of(&settings).unwrap().unwrap();
            assert_eq!(pattern.directory(), "s3://b/in/");
            let object = pattern.select(path, ObjectId::new(path, "", day(0)));
            let calendar = settings.calendar().unwrap().unwrap();
            let partition = object.and_then(|object| object.partition);
            let listed = partition.filter(|id| calendar.partitioning().contains(id));
            let key = listed.map(|id| calendar.name(&id));
            assert_eq!(key.as_deref(), expected, "{url} {path}");
        }
    }

    #[test]
    fn a_path_can_name_the_period_in_parts_with_or_without_zeros() {
        let named = |parts: &str, period, path: &str| {
            let settings = settings(&format!("s3://b/in/{parts}"), Some(period));
            let pattern = ObjectPattern::of(&settings).unwrap().unwrap();
            assert_eq!(pattern.directory(), "s3://b/in/");
            let object = pattern.select(path, ObjectId::new(path, "", day(0)))?;
            let calendar = settings.calendar().unwrap().unwrap();
            Some(calendar.name(&object.partition?))
        };

        let days = "year=${year}/month=${month}/day=${day}/";
        for (path, expected) in [
            ("year=2026/month=03/day=07/a", Some("2026-03-07")),
            ("year=2026/month=3/day=7/hour=1/a", Some("2026-03-07")),
            ("year=2026/month=12/day=31/a", Some("2026-12-31")),
            ("year=2026/month=2/day=30/a", None),
            ("year=2026/month=3/day=007/a", None),
            ("year=2026/month=3/day=__HIVE_DEFAULT_PARTITION__/a", None),
            ("year=2026/month=3/_SUCCESS", None),
        ] {
            assert_eq!(
                named(days, Period::Day, path).as_deref(),
                expected,
                "{path}"
            );
        }

        let hours = format!("${{shop}}/{days}hour=${{hour}}/");
        let hour = named(&hours, Period::Hour, "a/year=2026/month=3/day=7/hour=0/x");
        assert_eq!(hour.unwrap(), "2026-03-07T00:00:00+00:00/a");
        let month = named("${year}${month}", Period::Month, "202603.csv");
        assert_eq!(month.unwrap(), "2026-03-01");
    }

    #[test]
    fn an_object_from_before_the_deploy_exists_but_only_a_later_one_arrives() {
        let partition = PartitionNo(DEPLOY_DAY).into();
        let changed = |pipeline: &DeployedPipeline| {
            pipeline.partitions.get(&partition).unwrap().objects_changed
        };
        let existing = [("2026-12-01/a", day(0)), ("2026-12-01/b", day(0))];
        let mut pipeline = deployed("s3://b/${day}/", Some(Period::Day), &existing);
        let changes = poll(&pipeline, &existing, day(0));
        assert!(apply(&mut pipeline, &changes).is_empty());
        assert!(pipeline.partitions.objects(&partition).is_some());
        assert_eq!(changed(&pipeline), None);
        assert_eq!(poll(&pipeline, &existing, day(0)), []);

        // The replacement was moved there, and has kept its old modification time.
        let changes = poll(&pipeline, &[("2026-12-01/a", day(-30))], day(1));
        apply(&mut pipeline, &changes);
        let replaced = pipeline.changed;
        apply(&mut pipeline, &changes);
        assert_eq!(changed(&pipeline), Some(replaced));

        // Another URL has other objects, but a build that was stale stays so.
        deploy(
            &mut pipeline,
            settings("s3://c/${day}/", Some(Period::Day)),
            &[],
        );
        assert!(pipeline.partitions.objects(&partition).is_none());
        assert_eq!(changed(&pipeline), Some(replaced));
    }

    #[test]
    fn a_version_that_is_put_back_arrives_again() {
        let mut pipeline = deployed("s3://b/${day}/", Some(Period::Day), &[]);
        for modified in [day(1), day(2), day(1)] {
            let listing = [("2026-12-01/a", modified), ("2026-12-01/b", day(1))];
            let changes = poll(&pipeline, &listing, day(2));
            assert_eq!(changes.len(), 1);
            apply(&mut pipeline, &changes);

            let row = pipeline.partitions.get(&PartitionNo(DEPLOY_DAY).into());
            assert_eq!(row.unwrap().objects_changed, Some(pipeline.changed));
            assert_eq!(poll(&pipeline, &listing, day(2)), []);
        }
    }

    #[test]
    fn an_object_of_the_distant_future_waits_in_the_bucket() {
        let pipeline = deployed("s3://b/${day}/", Some(Period::Day), &[]);
        let listing = [("2030-01-01/a", day(1))];
        assert_eq!(poll(&pipeline, &listing, day(1)), []);
        assert_eq!(poll(&pipeline, &listing, day(1_100)).len(), 1);
    }
}
