//! Sends the metrics that Dagmar has recorded. Numbers become MLflow metrics, and all other values
//! MLflow parameters.
//!
//! MLflow has one series for each key. The key is therefore `STEP/NAME` for an item or an iteration,
//! and for a name that several steps record.
//!
//! A delivery may be repeated. It claims each entry in a tag before it logs it, so that its entries
//! can later be told from those that steps logged themselves (see [`claims`]).

use std::mem;
use std::sync::Arc;

use dagmar_run_log::NodeRecord;
use dagmar_run_log::metric_series::{MetricSource, MetricValue};
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::error::Error;
use dagmar_types::limits::METRIC_NAME_BYTES_MAX;
use dagmar_types::step_metrics;
use dagmar_types::step_path::wildcard_path;
use dagmar_types::tracker_variables::step_hash;
use dagmar_types::value::Value;
use serde_json::Value as Json;

use super::claims::{self, CLAIM_PREFIX, Fingerprint};
use super::client::{Client, MlflowError, MlflowRun, POINTS_PER_BATCH, Point, Texts};
use super::{milliseconds, names};
use crate::sinks::EndedRun;

/// The server silently cuts a longer parameter.
const PARAMETER_LENGTH_MAX: usize = 6_000;
const NAMES_PER_TAG: usize = 4_900 / (METRIC_NAME_BYTES_MAX + 1);

pub(super) struct RecordedMetrics<'a> {
    run: &'a EndedRun<'a>,
    /// The MLflow key of each metric, by the path of its step and then by its name.
    keys: SortedMap<Arc<str>, SortedMap<String, MetricKey>>,
}

#[derive(Default)]
struct MetricKey {
    /// The name, with its step if necessary.
    wanted: String,
    /// Valid in MLflow, and unique in the run.
    actual: String,
}

/// The values of one metric of one step.
#[derive(Default)]
struct Series {
    points: Vec<Point>,
    /// The values that are not numbers, by their position in the series.
    texts: SortedMap<i64, String>,
    /// How many values the step has recorded. Without its log, only the last one is here.
    count: u64,
    is_partial: bool,
}

impl<'a> RecordedMetrics<'a> {
    /// Collects the names of a run's metrics, and assigns their keys. `family` has the MLflow runs
    /// of all its retries, whose tags list the names for steps whose log is not available.
    pub fn of(run: &'a EndedRun<'a>, family: &[MlflowRun]) -> Result<Self, Error> {
        let mut keys = SortedMap::new();
        run.for_each_node(|node| {
            let mut of_step = SortedMap::<String, MetricKey>::new();
            for_each_value(run, node, |value| {
                step_metrics::entry(&mut of_step, value.name);
            })?;
            if !has_log(node)
                && let Some(prefix) = names_prefix(node)
            {
                for name in listed_names(family, &prefix) {
                    step_metrics::entry(&mut of_step, name);
                }
            }
            if !of_step.is_empty() {
                keys.insert(node.path.clone(), of_step);
            }
            Ok(())
        })?;

        let mut metrics = RecordedMetrics { run, keys };
        metrics.qualify_names();
        metrics.assign_keys();
        Ok(metrics)
    }

    /// Prefixes each name with its step where it would otherwise be ambiguous.
    fn qualify_names(&mut self) {
        let is_item = |path: &str| wildcard_path(path) != path;
        let mut steps_by_name = SortedMap::<String, u32>::new();
        for (_, of_step) in self.keys.iter().filter(|(path, _)| !is_item(path)) {
            for name in of_step.keys() {
                *step_metrics::entry(&mut steps_by_name, name) += 1;
            }
        }

        for (path, of_step) in &mut self.keys {
            for (name, key) in of_step {
                key.wanted = if is_item(path) || steps_by_name[name] > 1 {
                    format!("{path}/{name}")
                } else {
                    name.clone()
                };
            }
        }
    }

    fn assign_keys(&mut self) {
        let mut all = Vec::from_iter(self.keys.values_mut().flatten());
        // Assign the names that need no change first, so that no changed name takes their key.
        all.sort_by_cached_key(|(name, key)| {
            (!names::is_valid_key(&key.wanted), **name != key.wanted)
        });
        let mut taken = SortedSet::<String>::new();
        for (_, key) in all {
            key.actual = names::key(&key.wanted, |candidate| !taken.contains(candidate));
            taken.insert(key.actual.clone());
        }
    }

    /// Logs what the MLflow run `id` lacks.
    pub fn log(
        &self,
        client: &Client,
        id: &str,
        earlier: &[&MlflowRun],
    ) -> Result<(), MlflowError> {
        let target = client.run(id)?;
        let mut writer = Writer {
            client,
            claimed: claims::delivered_to(&target),
            target,
            earlier: earlier.iter().copied().map(EarlierDelivery::of).collect(),
            batch: Batch::default(),
        };
        self.run.for_each_node(|node| {
            self.log_step(node, &mut writer)
                .map_err(|error| Error::new(error.code(), error.to_string()))
        })?;
        writer.flush()
    }

    fn log_step(&self, node: &NodeRecord, writer: &mut Writer<'_>) -> Result<(), MlflowError> {
        let Some(keys) = self.keys.get(&node.path) else {
            return Ok(());
        };
        let mut by_name = SortedMap::<String, Series>::new();
        for_each_value(self.run, node, |value| {
            step_metrics::entry(&mut by_name, value.name).add(&value);
        })?;

        if let Some(prefix) = names_prefix(node) {
            writer.list_names(&prefix, keys);
        }
        for (name, key) in keys {
            let mut series = by_name.remove(name).unwrap_or_default();
            if (!has_log(node) || series.is_partial)
                && let Some(whole) = writer.delivered_series(&key.actual, &series)?
            {
                series = whole;
            }
            writer.add_series(key, &series)?;
            writer.client.release_history();
        }
        Ok(())
    }
}

fn has_log(node: &NodeRecord) -> bool {
    node.attempts.last().is_some_and(|last| last.log.is_some())
}

/// Returns the prefix of the tags that list a step's metric names, or None if the step's record has
/// all of them. Otherwise only its log does, which stays behind when the run is sent to a cluster.
fn names_prefix(node: &NodeRecord) -> Option<String> {
    if !node.metadata.metrics.is_partial {
        return None;
    }
    let step = step_hash(&node.path);
    let attempt = node.attempts.last()?.number;
    Some(format!("{CLAIM_PREFIX}names.{step:x}.{attempt}."))
}

fn listed_names<'a>(runs: &'a [MlflowRun], prefix: &'a str) -> impl Iterator<Item = &'a str> {
    let tags = runs.iter().flat_map(move |run| {
        let from_prefix = run.tags.range(prefix.to_owned()..);
        from_prefix.take_while(move |(key, _)| key.starts_with(prefix))
    });
    tags.flat_map(|(_, names)| names.split('\t').skip(1))
}

/// Visits the values of the latest attempt of a step.
fn for_each_value(
    run: &EndedRun<'_>,
    node: &NodeRecord,
    mut visit: impl FnMut(MetricValue<'_>),
) -> Result<(), Error> {
    match MetricSource::all_of(node).pop() {
        Some(source) if claims::is_current(node, run.record) => {
            run.for_each_metric(&source, |value| {
                visit(value);
                Ok(())
            })
        }
        _ => Ok(()),
    }
}

impl Series {
    fn add(&mut self, value: &MetricValue<'_>) {
        self.is_partial |= value.index > self.count;
        self.count = value.index + 1;
        let step = value.position();
        let Some(number) = step_metrics::number(value.json) else {
            let text = Value::from_raw_json(value.json).unquoted();
            self.texts.insert(step, text);
            return;
        };

        // Of two points with the same step and millisecond, MLflow takes the greater as the latest.
        let mut timestamp = milliseconds(value.time);
        if let Some(last) = self.points.last()
            && last.step == step
        {
            timestamp = timestamp.max(last.timestamp + 1);
        }
        self.points.push(Point {
            value: number,
            step,
            timestamp,
        });
    }
}

/// What Dagmar has logged to an earlier MLflow run.
struct EarlierDelivery<'a> {
    run: &'a MlflowRun,
    claimed: SortedSet<Fingerprint>,
}

impl<'a> EarlierDelivery<'a> {
    fn of(run: &'a MlflowRun) -> Self {
        let claimed = claims::delivered_to(run);
        EarlierDelivery { run, claimed }
    }

    fn points(&self, client: &Client, key: &str, count: u64) -> Result<Vec<Point>, MlflowError> {
        let is_exclusive = self.claimed.contains(&Fingerprint::series(key));
        // This spares a request for each item of a map.
        if is_exclusive && count == 1 {
            return Ok(Vec::from_iter(self.run.metrics.get(key).copied()));
        }
        let mut points = client.history(self.run, key)?;
        if !is_exclusive {
            points.retain(|point| self.claimed.contains(&Fingerprint::point(key, *point)));
        }
        Ok(points)
    }

    fn texts(&self, key: &str) -> SortedMap<i64, String> {
        let parameters = &self.run.parameters;
        let prefix = format!("{key}_");
        let mut texts = SortedMap::new();
        for (name, start) in parameters.range(prefix.clone()..) {
            let Some(position) = name.strip_prefix(&prefix) else {
                break;
            };
            if let Ok(position) = position.parse::<i64>()
                && self.claimed.contains(&Fingerprint::parameter(name, start))
            {
                let rest = (2..).map_while(|part| parameters.get(&format!("{name}.part{part}")));
                let mut text = start.clone();
                text.extend(rest.map(String::as_str));
                texts.insert(position, text);
            }
        }
        texts
    }
}

/// Writes entries in batches, each after its claim.
struct Writer<'a> {
    client: &'a Client,
    target: MlflowRun,
    earlier: Vec<EarlierDelivery<'a>>,
    claimed: SortedSet<Fingerprint>,
    batch: Batch,
}

#[derive(Default)]
struct Batch {
    claims: Vec<Fingerprint>,
    tags: Texts,
    points: Vec<Json>,
    parameters: Texts,
}

impl Writer<'_> {
    fn add_series(&mut self, key: &MetricKey, series: &Series) -> Result<(), MlflowError> {
        self.record_name(&key.actual, &key.wanted);
        self.add_points(&key.actual, &series.points)?;

        for (position, text) in &series.texts {
            let name = format!("{}_{position}", key.actual);
            let characters = Vec::from_iter(text.chars());
            let mut parts = characters
                .chunks(PARAMETER_LENGTH_MAX)
                .map(String::from_iter);
            self.add_parameter(&name, parts.next().unwrap_or_default())?;
            for (index, part) in parts.enumerate() {
                self.add_parameter(&format!("{name}.part{}", index + 2), part)?;
            }
        }
        Ok(())
    }

    /// Recovers a series from an earlier delivery, for a step whose log is not available, as after
    /// `dagmar send`. `known` comes from the step's record, and has at most the last value.
    fn delivered_series(&self, key: &str, known: &Series) -> Result<Option<Series>, MlflowError> {
        for earlier in &self.earlier {
            let points = earlier.points(self.client, key, known.count)?;
            let texts = earlier.texts(key);

            // That delivery may have been of another attempt, or incomplete.
            let numbers = SortedSet::from_iter(points.iter().map(|point| point.stored_bits()));
            let has_number = |point: &Point| numbers.contains(&point.stored_bits());
            let has_text = |text: &String| texts.values().any(|other| other == text);
            let count = (points.len() + texts.len()) as u64;
            let is_whole = if known.count == 0 {
                count > 0
            } else {
                count == known.count
            };
            if is_whole && known.points.iter().all(has_number) && known.texts.values().all(has_text)
            {
                return Ok(Some(Series {
                    points,
                    texts,
                    ..Series::default()
                }));
            }
        }
        Ok(None)
    }

    fn add_points(&mut self, key: &str, points: &[Point]) -> Result<(), MlflowError> {
        let fingerprint = |point: &Point| Fingerprint::point(key, *point);
        let latest = self.target.metrics.get(key).map(fingerprint);
        // This spares a repeated delivery a request for each item of a map.
        if points
            .iter()
            .all(|point| Some(fingerprint(point)) == latest)
        {
            return Ok(());
        }

        let history = self.client.history(&self.target, key)?;
        let existing = SortedSet::from_iter(history.iter().map(fingerprint));
        // A step may have logged to the same key itself, and then each point needs its own claim.
        let is_exclusive = existing.is_empty() || self.claimed.contains(&Fingerprint::series(key));
        if is_exclusive {
            self.claim(Fingerprint::series(key));
        }
        for point in points {
            if existing.contains(&fingerprint(point)) {
                continue;
            }
            if !is_exclusive {
                self.claim(fingerprint(point));
            }
            self.batch.points.push(point.to_json(key));
            self.flush_if_full()?;
        }
        Ok(())
    }

    fn add_parameter(&mut self, name: &str, value: String) -> Result<(), MlflowError> {
        // A step may have logged a parameter with this name itself.
        let existing = &self.target.parameters;
        let key = names::key(name, |key| {
            existing.get(key).is_none_or(|old| *old == value)
        });
        if existing.contains_key(&key) {
            return Ok(());
        }
        self.record_name(&key, name);
        self.claim(Fingerprint::parameter(&key, &value));
        self.batch.parameters.insert(key, value);
        self.flush_if_full()
    }

    fn list_names(&mut self, prefix: &str, keys: &SortedMap<String, MetricKey>) {
        let all = Vec::from_iter(keys.keys().map(String::as_str));
        for (index, chunk) in all.chunks(NAMES_PER_TAG).enumerate() {
            // The first word distinguishes this tag from a claim, which has the same prefix.
            let value = format!("names\t{}", chunk.join("\t"));
            self.batch.tags.insert(format!("{prefix}{index}"), value);
        }
    }

    fn record_name(&mut self, key: &str, name: &str) {
        let tag = names::name_tag(key);
        if key != name && !self.target.tags.contains_key(&tag) {
            self.batch.tags.insert(tag, name.to_owned());
        }
    }

    fn claim(&mut self, entry: Fingerprint) {
        if self.claimed.insert(entry) {
            self.batch.claims.push(entry);
        }
    }

    fn flush_if_full(&mut self) -> Result<(), MlflowError> {
        if self.batch.points.len() + self.batch.parameters.len() >= POINTS_PER_BATCH {
            self.flush()?;
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<(), MlflowError> {
        let mut batch = mem::take(&mut self.batch);
        let id = &self.target.id;
        batch.tags.extend(claims::delivery_tags(&batch.claims));
        self.client.set_tags(id, &batch.tags)?;
        self.client.log_points(id, &batch.points)?;
        self.client.log_parameters(id, &batch.parameters)
    }
}
