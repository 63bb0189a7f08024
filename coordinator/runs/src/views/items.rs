//! The items, branches or iterations of a composite as a table of their arguments and metrics.
//!
//! Each frame, such as `each.3`, becomes a row. The run log is scanned once, and only the rows that
//! can be on or before the requested page stay in memory.

use std::cmp::Ordering;
use std::sync::Arc;

use dagmar_api::no_such_step;
use dagmar_api::steps::RunScan;
use dagmar_history::logs::LogReader;
use dagmar_proto::convert::{duration, node_status_to_wire};
use dagmar_proto::v1;
use dagmar_run_log::display::failure_summary;
use dagmar_run_log::json::StepIndex;
use dagmar_run_log::timeline::TimeRange;
use dagmar_run_log::{
    FrameCounts, FrameRecord, NodeRecord, NodeStatus, RunLogEntry, RunRecord, unfold,
};
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::error::{Code, Error, sanitize};
use dagmar_types::graph::{Graph, NodeKind, is_inside};
use dagmar_types::step_metrics;
use dagmar_types::step_path::{format_step_path, parse_step_path};
use dagmar_types::time::Span;

use crate::views::metrics::{Arguments, last_values};

const PAGE_SIZE_DEFAULT: usize = 50;
const PAGE_SIZE_MAX: usize = 1_000;
const ARGUMENT_NAMES_MAX: usize = 20;
const METRIC_NAMES_MAX: usize = 50;
/// The running attempts whose logs one call reads. Others have no metrics until they end.
const LOGS_READ_MAX: usize = 200;

pub fn list(
    run: RunScan<'_>,
    logs: &dyn LogReader,
    request: &v1::ListItemsRequest,
) -> Result<v1::ListItemsResponse, Error> {
    let path = parse_step_path(&request.path)?;
    let RunScan {
        graph,
        record,
        entries,
    } = run;
    let mut collector = ItemCollector {
        path: &path,
        graph,
        record,
        index: StepIndex::of(graph),
        logs,
        table: Table::new(request)?,
        arguments: Arguments::new(graph, record),
        frames: None,
        item: None,
        logs_read: 0,
    };

    // The entries of a composite are contiguous, so stop after the last one. Before them, only the
    // enclosing frames matter: the items of outer maps are arguments too.
    let mut has_entered = false;
    for entry in entries {
        let entry = entry?;
        if is_inside(entry.path(), &path) {
            has_entered = true;
        } else if has_entered {
            break;
        } else if !is_inside(&path, entry.path()) {
            continue;
        }
        unfold(entry, &mut |entry| {
            collector.add_entry(entry);
            Ok::<(), Error>(())
        })?;
    }
    collector.finish_item();

    let frames = collector
        .frames
        .ok_or_else(|| no_such_step(&record.run_id, &path))?;
    if !matches!(collector.index.kind(&path), Some(NodeKind::Composite(_))) {
        let message = format!(
            "{} has no items, branches or iterations",
            sanitize(&request.path)
        );
        return Err(Error::new(Code::Usage, message).with_help("use the path of a composite step"));
    }

    Ok(v1::ListItemsResponse {
        counts: Some((&frames.counts()).into()),
        ..collector.table.finish()
    })
}

/// Fills the table from the entries in and around a composite, in the order of the run log.
struct ItemCollector<'a> {
    /// The dot path of the composite.
    path: &'a str,
    graph: &'a Graph,
    record: &'a RunRecord,
    index: StepIndex<'a>,
    logs: &'a dyn LogReader,
    table: Table<'a>,
    arguments: Arguments<'a>,
    /// None until the composite has been found.
    frames: Option<FrameCounts>,
    /// The item whose steps are being read.
    item: Option<Item>,
    logs_read: usize,
}

impl ItemCollector<'_> {
    fn add_entry(&mut self, entry: RunLogEntry) {
        match entry {
            RunLogEntry::Frame(frame) => self.enter_frame(frame),
            RunLogEntry::Node(node) if *node.path == *self.path => {
                self.frames.get_or_insert_default().open(&node);
            }
            RunLogEntry::Node(node) => self.add_step(&node),
            RunLogEntry::Repeated(_) => {}
        }
    }

    fn enter_frame(&mut self, frame: FrameRecord) {
        if frame.composite() == self.path {
            self.finish_item();
            if let Some(counts) = &mut self.frames {
                let has_row = if frame.is_dropped() {
                    counts.omit_dropped();
                    true
                } else {
                    // The frame of a map's reducer is not counted, and gets no row.
                    counts.add(frame.status, 1) > 0
                };
                if has_row {
                    self.item = Some(Item::new(frame.clone()));
                }
            }
        }
        self.arguments.enter(frame);
    }

    fn add_step(&mut self, node: &NodeRecord) {
        let Some(item) = &mut self.item else {
            return;
        };
        if !is_inside(&node.path, &item.frame.path) {
            return;
        }
        item.add_step(node, self.record);

        let Some(NodeKind::Task(task)) = self.index.kind(&node.path) else {
            return;
        };
        self.logs_read += usize::from(node.status == NodeStatus::Leased);
        let logs = (self.logs_read <= LOGS_READ_MAX).then_some(self.logs);
        item.add_task(node, logs);

        // The arguments of such a step vary within this item, so they cannot label its row.
        if !is_in_nested_map_or_loop(&node.path, &item.frame.path) {
            let task = self.graph.task(task);
            let arguments = self.arguments.of(&node.path, task, node.deciding_attempt());
            item.arguments.extend(arguments);
        }
    }

    fn finish_item(&mut self) {
        if let Some(item) = self.item.take() {
            self.table.add(item);
        }
    }
}

/// Whether a numbered frame lies between a frame and a step inside it, as `folds.0` does between
/// `each.3` and `each.3.folds.0.fit`.
fn is_in_nested_map_or_loop(step: &str, frame: &str) -> bool {
    // The rest, `.folds.0.fit`, starts with a dot, so the keys of frames are at even positions.
    let mut frame_keys = step[frame.len()..].split('.').step_by(2);
    frame_keys.any(|key| key.parse::<u32>().is_ok())
}

/// A frame, and what its steps have contributed so far.
struct Item {
    frame: FrameRecord,
    times: TimeRange,
    arguments: SortedMap<String, String>,
    metrics: SortedMap<String, String>,
    last_step: Option<Arc<str>>,
    step_count: u64,
    /// The path and the error of the first failed step.
    failure: Option<(Arc<str>, String)>,
    /// Whether all its tasks were cache hits, ignoring skipped ones. None until there is such a
    /// task.
    is_cached: Option<bool>,
}

impl Item {
    fn new(frame: FrameRecord) -> Item {
        Item {
            frame,
            times: TimeRange::default(),
            arguments: SortedMap::new(),
            metrics: SortedMap::new(),
            last_step: None,
            step_count: 0,
            failure: None,
            is_cached: None,
        }
    }

    fn add_step(&mut self, node: &NodeRecord, run: &RunRecord) {
        self.times.include(TimeRange::of(node, run));
        self.last_step = Some(node.path.clone());
        self.step_count += 1;

        // Keep the first failure, unless this step is nested in it: the innermost step has the real
        // error.
        if node.status == NodeStatus::Failed
            && self.frame.status != NodeStatus::Succeeded
            && self
                .failure
                .as_ref()
                .is_none_or(|(outer, _)| is_inside(&node.path, outer))
        {
            self.failure = Some((node.path.clone(), failure_summary(node)));
        }
    }

    fn add_task(&mut self, node: &NodeRecord, logs: Option<&dyn LogReader>) {
        if node.status != NodeStatus::Skipped {
            let is_hit = node.metadata.is_cache_hit();
            self.is_cached = Some(is_hit && self.is_cached != Some(false));
            self.metrics.extend(last_values(node, logs));
        }
    }

    fn duration(&self) -> Option<Span> {
        let start = self.times.start()?;
        let end = self.times.end()?;
        let micros = u64::try_from(end.0.saturating_sub(start.0)).unwrap_or(0);
        self.frame.status.has_ended().then_some(Span(micros))
    }

    fn into_message(self, arguments: &[String], metrics: &[String]) -> v1::Item {
        let duration = self.duration().map(duration);
        // The row names the step that failed, or else the item's only step.
        let (step, error) = match (self.failure, self.last_step) {
            (Some(failure), _) => failure,
            (None, Some(step)) if self.step_count == 1 => (step, String::new()),
            (None, _) => Default::default(),
        };
        v1::Item {
            path: format_step_path(&self.frame.path),
            is_call: self.frame.is_call(),
            label: self.frame.label.to_string(),
            status: node_status_to_wire(self.frame.status),
            duration,
            arguments_json: self
                .arguments
                .into_iter()
                .filter(|(name, _)| arguments.contains(name))
                .collect(),
            metrics_json: self
                .metrics
                .into_iter()
                .filter(|(name, _)| metrics.contains(name))
                .collect(),
            step: format_step_path(&step),
            error,
            is_cached: self.is_cached == Some(true),
            is_dropped: self.frame.is_dropped(),
        }
    }
}

/// The column by which items are sorted.
#[derive(Clone, Copy)]
enum Column<'a> {
    Status,
    Index,
    Duration,
    Argument(&'a str),
    Metric(&'a str),
}

impl<'a> Column<'a> {
    fn parse(order_by: &'a str) -> Result<Self, Error> {
        match (order_by, order_by.split_once('.')) {
            ("", _) => Ok(Column::Status),
            ("index", _) => Ok(Column::Index),
            ("duration", _) => Ok(Column::Duration),
            (_, Some(("argument", name))) => Ok(Column::Argument(name)),
            (_, Some(("metric", name))) => Ok(Column::Metric(name)),
            _ => Err(Error::new(
                Code::Usage,
                format!("cannot sort by `{}`", sanitize(order_by)),
            )
            .with_help("use `index`, `duration`, `argument.NAME` or `metric.NAME`")),
        }
    }

    fn key(self, item: &Item, index: u64) -> SortKey {
        match self {
            Column::Status => SortKey::Number(match item.frame.status {
                _ if item.frame.is_dropped() => 3.0,
                NodeStatus::Failed => 0.0,
                NodeStatus::Ready | NodeStatus::Leased => 1.0,
                _ => 2.0,
            }),
            Column::Index => SortKey::Number(index as f64),
            Column::Duration => item
                .duration()
                .map_or(SortKey::Missing, |span| SortKey::Number(span.0 as f64)),
            Column::Argument(name) => SortKey::of(item.arguments.get(name)),
            Column::Metric(name) => SortKey::of(item.metrics.get(name)),
        }
    }
}

/// A descending sort reverses only keys of the same variant, so missing values always come last.
#[derive(Debug, PartialEq, PartialOrd)]
enum SortKey {
    /// Never NaN.
    Number(f64),
    Text(String),
    NotANumber,
    Missing,
}

impl SortKey {
    fn of(json: Option<&String>) -> SortKey {
        let Some(json) = json.filter(|json| *json != "null") else {
            return SortKey::Missing;
        };
        match step_metrics::number(json) {
            Some(number) if number.is_nan() => SortKey::NotANumber,
            Some(number) => SortKey::Number(number),
            None => SortKey::Text(json.clone()),
        }
    }

    fn compare(&self, other: &SortKey, descending: bool) -> Ordering {
        let order = self.partial_cmp(other).unwrap_or(Ordering::Equal);
        let is_same_kind = std::mem::discriminant(self) == std::mem::discriminant(other);
        if descending && is_same_kind {
            order.reverse()
        } else {
            order
        }
    }
}

/// The columns of all items, and the items that may be on the requested page or before it.
struct Table<'a> {
    request: &'a v1::ListItemsRequest,
    column: Column<'a>,
    offset: usize,
    /// The position after the last item of the page.
    end: usize,
    rows: Vec<(SortKey, Item)>,
    item_count: u64,
    matching_count: u64,
    /// The value of each argument; None once it has differed between items.
    arguments: SortedMap<String, Option<String>>,
    metrics: SortedSet<String>,
}

impl<'a> Table<'a> {
    fn new(request: &'a v1::ListItemsRequest) -> Result<Self, Error> {
        let limit = match request.page_size as usize {
            0 => PAGE_SIZE_DEFAULT,
            size => size.min(PAGE_SIZE_MAX),
        };
        let offset = usize::try_from(request.offset).unwrap_or(usize::MAX);
        Ok(Table {
            request,
            column: Column::parse(&request.order_by)?,
            offset,
            end: offset.saturating_add(limit),
            rows: Vec::new(),
            item_count: 0,
            matching_count: 0,
            arguments: SortedMap::new(),
            metrics: SortedSet::new(),
        })
    }

    fn add(&mut self, item: Item) {
        for (name, json) in &item.arguments {
            match self.arguments.get_mut(name) {
                Some(Some(common)) if common == json => {}
                Some(common) => *common = None,
                None => {
                    self.arguments.insert(name.clone(), Some(json.clone()));
                }
            }
            // The other calls may be of other tasks, so even a value that never varies is of interest.
            if item.frame.is_call() {
                self.arguments.insert(name.clone(), None);
            }
        }

        for name in item.metrics.keys() {
            if !self.metrics.contains(name) {
                self.metrics.insert(name.clone());
            }
            // Keep the names that come first in the alphabet, whichever items have them.
            if self.metrics.len() > METRIC_NAMES_MAX {
                self.metrics.pop_last();
            }
        }

        self.item_count += 1;
        let statuses = &self.request.statuses;
        // Like the counts, a filter leaves out the dropped items.
        let has_status =
            !item.frame.is_dropped() && statuses.contains(&node_status_to_wire(item.frame.status));
        if statuses.is_empty() || has_status {
            self.matching_count += 1;
            self.rows
                .push((self.column.key(&item, self.item_count), item));
            // Let twice the needed rows accumulate, to bound memory without sorting for each item.
            if self.rows.len() / 2 >= self.end {
                self.sort_and_truncate();
            }
        }
    }

    /// The sort is stable, so equal items stay in the order of their indices.
    fn sort_and_truncate(&mut self) {
        let descending = self.request.descending;
        self.rows.sort_by(|(a, _), (b, _)| a.compare(b, descending));
        self.rows.truncate(self.end);
    }

    fn finish(mut self) -> v1::ListItemsResponse {
        self.sort_and_truncate();
        // An argument that is the same for all items gets no column, unless there is only one item.
        let is_single = self.item_count == 1;
        let varying = self
            .arguments
            .into_iter()
            .filter(|(_, common)| is_single || common.is_none());
        let argument_names: Vec<_> = varying
            .map(|(name, _)| name)
            .take(ARGUMENT_NAMES_MAX)
            .collect();
        let metric_names = Vec::from_iter(self.metrics);
        let page = self.rows.into_iter().skip(self.offset);
        v1::ListItemsResponse {
            items: page
                .map(|(_, item)| item.into_message(&argument_names, &metric_names))
                .collect(),
            total_size: self.matching_count,
            counts: None,
            argument_names,
            metric_names,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_sort_by_value_and_nan_comes_last_in_both_directions() {
        let sorted = |descending| {
            let mut values = [
                "null",
                "10",
                "\"NaN\"",
                "\"a\"",
                "9",
                "\"-Infinity\"",
                "1e-3",
            ];
            let key = |json: &str| SortKey::of(Some(&json.to_owned()));
            values.sort_by(|a, b| key(a).compare(&key(b), descending));
            values.join(" ")
        };
        assert_eq!(sorted(false), r#""-Infinity" 1e-3 9 10 "a" "NaN" null"#);
        assert_eq!(sorted(true), r#"10 9 1e-3 "-Infinity" "a" "NaN" null"#);
    }
}
