//! Tables of runs, and of the steps of one run. States are never truncated.
//!
//! `dagmar ls` and `top` use [`table`]; `dagmar show` uses [`header`] and [`StepTable`]. The items
//! of a large map are folded into rows such as `each[*].fit (990 more)`. A frame is one item,
//! branch or iteration of a composite step.

use std::collections::HashMap;
use std::sync::Arc;

use dagmar_run_log::json::StepIndex;
use dagmar_run_log::{
    AttemptRecord, AttemptStatus, NodeRecord, NodeStatus, RunLogEntry, RunRecord, RunState,
    RunStatus, RunSummary, display,
};
use dagmar_types::cache_status::CacheStatus;
use dagmar_types::collections::SortedMap;
use dagmar_types::context::{CodeIdentity, Submitter};
use dagmar_types::data::DataRef;
use dagmar_types::formatting::{
    format_bytes, format_count, format_cpus, format_gpus, format_span_short,
};
use dagmar_types::graph::decode_result;
use dagmar_types::step_path::format_step_path;
use dagmar_types::time::{Span, WallTime};
use dagmar_types::usage::{GpuUsage, ResourceUsage};
use dagmar_types::value::Value;
use dagmar_types::{parameter, run_result};

use super::Screen;
use super::artifacts::Files;
use super::map_items::{Items, ROWS_PER_STEP, item_wildcard_name};
use super::screen::{CACHED, INTERRUPTED, QUEUED, STALE, StatusMark, mark_of_node, mark_of_run};
use super::table::{Cell, Table};
use super::text::{escaped, padded, truncate, truncate_middle};

/// Rows of a step table; `-o json` has all steps.
const STEPS_MAX: usize = 200;

/// Longer run ids are truncated in a list; `ls -q` has them whole.
const RUN_WIDTH_MAX: usize = 40;

/// Longer values of parameters are truncated; `-o json` has them whole.
const VALUE_WIDTH_MAX: usize = 30;
/// The description of a file or directory ends with its size and hash.
const DATA_WIDTH_MAX: usize = 100;

/// A longer result is not shown; `-o json` has it.
const RESULT_BYTES_MAX: usize = 400;
/// Longer paths of pipelines are truncated in the middle.
const PIPELINE_WIDTH_MAX: usize = 24;

pub(super) fn mark_of(run: &RunSummary) -> StatusMark {
    match run.state() {
        RunState::Interrupted => INTERRUPTED,
        RunState::Queued => QUEUED,
        RunState::Stale => STALE,
        _ => mark_of_run(run.status),
    }
}

/// Bytes by run id.
pub type StoredSizes = SortedMap<String, u64>;

/// Renders the list of runs in the given order.
pub fn table(
    runs: &[RunSummary],
    sizes: &StoredSizes,
    now: WallTime,
    screen: &Screen,
) -> Vec<String> {
    let headers = [
        "RUN",
        "STATE",
        "SIZE",
        "STEPS",
        "AGE",
        "DURATION",
        "PIPELINE",
        "PARTITION",
        "TRIGGER",
        "REASON",
    ];
    let optional = [
        "TRIGGER",
        "DURATION",
        "PARTITION",
        "STEPS",
        "AGE",
        "REASON",
        "PIPELINE",
    ];
    let mut table = Table::new(&headers).with_optional_columns(&optional);
    for summary in runs {
        let size = sizes.get(summary.run_id.as_str()).copied();
        table.row(run_cells(summary, size, now));
    }
    table.lines(screen)
}

fn run_cells(summary: &RunSummary, size: Option<u64>, now: WallTime) -> Vec<Cell> {
    let counts = &summary.counts;
    let duration = match (summary.ended_at, summary.state()) {
        (Some(ended), _) => format_span_short(ended.since(summary.submitted_at)),
        (None, RunState::Interrupted) => "-".to_owned(),
        (None, _) => format_span_short(now.since(summary.submitted_at)),
    };

    // The counts of an interrupted run would need a replay of its log, too slow for a list.
    let steps = match counts.total() {
        _ if summary.state() == RunState::Interrupted => "-".to_owned(),
        // The process that executes the run did not answer.
        0 => "-".to_owned(),
        all => format!("{}/{all}", counts.ended()),
    };

    let mut cause = summary.reason.clone();
    if cause.is_empty() && counts.failed > 0 && summary.status != RunStatus::Succeeded {
        cause = format!("{} failed", counts.failed);
    }

    let first_submitted_at = summary.first_submitted_at.unwrap_or(summary.submitted_at);
    let pipeline = truncate_middle(&escaped(&summary.pipeline), PIPELINE_WIDTH_MAX);
    let is_deployed = summary.version > 0;
    let trigger = if is_deployed {
        summary.trigger.as_str()
    } else {
        ""
    };
    vec![
        Cell::plain(&truncate(summary.run_id.as_str(), RUN_WIDTH_MAX)),
        Cell::marked(mark_of(summary)),
        Cell::plain(&size.map(format_bytes).unwrap_or_default()),
        Cell::plain(&steps),
        Cell::plain(&age(now.since(first_submitted_at))),
        Cell::plain(&duration),
        Cell::plain(&pipeline),
        Cell::plain(&truncate(&escaped(&summary.partition), VALUE_WIDTH_MAX)),
        Cell::plain(trigger),
        Cell::plain(&escaped(&cause)),
    ]
}

/// Collects the rows of a step table, within two limits.
///
/// A step inside a map gets rows for its first items, and one summary row for all further items. The
/// whole table keeps the [`STEPS_MAX`] rows with the best [`Rank`], and only counts the other steps.
pub struct StepTable {
    /// The rows that a group gets before its further items are summarized.
    group_rows_max: usize,
    groups: HashMap<GroupKey, Group>,
    /// If the run is interrupted, its leased steps are shown as interrupted instead of running.
    run_state: RunState,
    rows: SortedMap<RowKey, StepRow>,
    next_position: u64,
    omitted: u64,
    items: Items,
    files: Files,
}

/// Orders rows by importance. A full table drops the row with the highest key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct RowKey {
    rank: Rank,
    /// The position in the run log, by which the remaining rows are printed.
    position: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    Failed,
    Running,
    Cancelled,
    Other,
    /// Like `Other`, for a step in a single item of a map or a loop.
    OtherItem,
}

/// Items are grouped by state too, so that successful ones cannot use up the rows of failed ones.
#[derive(PartialEq, Eq, Hash)]
struct GroupKey {
    /// Such as `each[*].fit`.
    wildcard_name: String,
    state: &'static str,
}

#[derive(Default)]
struct Group {
    /// The number of rows that items were given for themselves.
    rows: usize,
    /// The key of the row that summarizes the remaining items.
    summary_key: Option<RowKey>,
}

struct StepRow {
    kind: RowKind,
    /// The number of steps that the row represents.
    count: u64,
    label: String,
    /// The cells to the right of the label.
    cells: Vec<Cell>,
}

enum RowKind {
    Plain,
    Composite {
        path: Arc<str>,
        frame_count: u32,
    },
    /// Stands for the items of a group that have no row of their own.
    Summary,
}

impl StepTable {
    /// `is_selection` means that the user has asked for a part of the run. The items of one step may
    /// then fill the table.
    pub fn new(run_state: RunState, is_selection: bool) -> Self {
        StepTable {
            group_rows_max: if is_selection {
                STEPS_MAX
            } else {
                ROWS_PER_STEP
            },
            groups: HashMap::new(),
            run_state,
            rows: SortedMap::new(),
            next_position: 0,
            omitted: 0,
            items: Items::default(),
            files: Files::default(),
        }
    }

    pub fn push(&mut self, entry: &RunLogEntry) {
        self.items.push(entry);
        match entry {
            RunLogEntry::Node(node) => {
                let label = self.items.name(&node.path);
                self.add(node, &label, item_wildcard_name(&node.path), 1);
            }
            RunLogEntry::Frame(frame) if frame.is_dropped() => {
                self.uncount_frame(frame.composite())
            }
            RunLogEntry::Frame(_) => {}
            // One entry stands for a range of items with the same outcome: `each[0..99].fit`.
            RunLogEntry::Repeated(repeated) => {
                let last = repeated.first_index + repeated.count.saturating_sub(1);
                let composite = escaped(&format_step_path(&repeated.composite));
                for node in &repeated.nodes {
                    let label = format!(
                        "{composite}[{}..{last}].{}",
                        repeated.first_index,
                        escaped(&format_step_path(&node.path))
                    );
                    // Any index will do, since the wildcard replaces it.
                    let item_path = format!("{}.0.{}", repeated.composite, node.path);
                    let wildcard_name = item_wildcard_name(&item_path);
                    self.add(node, &label, wildcard_name, repeated.count.into());
                }
            }
        }
    }

    fn uncount_frame(&mut self, composite: &str) {
        for row in self.rows.values_mut() {
            if let RowKind::Composite { path, frame_count } = &mut row.kind
                && **path == *composite
            {
                *frame_count = frame_count.saturating_sub(1);
            }
        }
    }

    /// Adds `count` steps with the outcome of `node`. A node inside a map or a loop has a
    /// `wildcard_name`, such as `each[*].fit`.
    fn add(&mut self, node: &NodeRecord, label: &str, wildcard_name: Option<String>, count: u64) {
        self.files.push(node, label);
        let mark = match node.status {
            NodeStatus::Leased if self.run_state == RunState::Interrupted => INTERRUPTED,
            NodeStatus::Succeeded if node.metadata.is_cache_hit() => CACHED,
            status => mark_of_node(status),
        };

        let rank = match node.status {
            NodeStatus::Failed => Rank::Failed,
            NodeStatus::Leased => Rank::Running,
            NodeStatus::Cancelled => Rank::Cancelled,
            _ => Rank::Other,
        };

        let mut key = RowKey {
            rank,
            position: self.next_position,
        };
        self.next_position += 1;
        let Some(wildcard_name) = wildcard_name else {
            self.insert(key, StepRow::new(node, label, mark, count));
            return;
        };

        let group_key = GroupKey {
            wildcard_name: wildcard_name.clone(),
            state: mark.label,
        };
        let group = self.groups.entry(group_key).or_default();
        if group.rows < self.group_rows_max {
            group.rows += 1;
            if rank == Rank::Other {
                key.rank = Rank::OtherItem;
            }
            self.insert(key, StepRow::new(node, label, mark, count));
            return;
        }

        // The group is full. Count this item in its summary row, which the first such item creates.
        let summary_key = *group.summary_key.get_or_insert(key);
        match self.rows.get_mut(&summary_key) {
            Some(summary) => summary.count += count,
            None => self.insert(summary_key, StepRow::summary(&wildcard_name, mark, count)),
        }
    }

    /// Adds a row; if the table is full, the row with the highest key is only counted.
    fn insert(&mut self, key: RowKey, row: StepRow) {
        self.rows.insert(key, row);
        if self.rows.len() > STEPS_MAX {
            self.omitted += self.rows.pop_last().map_or(0, |(_, row)| row.count);
        }
    }

    pub fn has_composites(&self) -> bool {
        self.rows
            .values()
            .any(|row| matches!(row.kind, RowKind::Composite { .. }))
    }

    /// Renders the table. `names` knows what the frames of composites are called.
    pub fn lines(self, names: Option<&StepIndex<'_>>, screen: &Screen) -> Vec<String> {
        if self.rows.is_empty() {
            return Vec::new();
        }
        let in_order: SortedMap<_, _> = self
            .rows
            .into_iter()
            .map(|(key, row)| (key.position, row))
            .collect();
        let headers = ["STEP", "STATE", "ATTEMPT", "DURATION", "REASON"];
        let mut table =
            Table::new(&headers).with_optional_columns(&["DURATION", "ATTEMPT", "REASON"]);
        for row in in_order.into_values() {
            // Reserve half of the width for the state; `-o json` has the full name.
            let label = truncate_middle(&row.label_with_count(names), screen.width / 2);
            let mut cells = vec![Cell::plain(&label)];
            cells.extend(row.cells);
            table.row(cells);
        }

        let mut lines = table.lines(screen);
        if self.omitted > 0 {
            lines.push(format!(
                "and {} more (use -o json to see all)",
                self.omitted
            ));
        }
        lines.extend(self.files.lines(screen));
        lines
    }
}

impl StepRow {
    fn new(node: &NodeRecord, label: &str, mark: StatusMark, count: u64) -> Self {
        let last = node.deciding_attempt();
        let ended = last.filter(|last| last.status != AttemptStatus::Running);
        let duration = ended
            .and_then(|last| display::format_attempt_duration(last.status, last.duration))
            .unwrap_or_else(|| "-".to_owned());
        let cells = vec![
            Cell::marked(mark),
            Cell::plain(&last.map_or_else(|| "-".to_owned(), |last| last.number.to_string())),
            Cell::plain(&duration),
            Cell::plain(&reason_text(node)),
        ];
        let kind = match node.frame_count {
            0 => RowKind::Plain,
            frame_count => RowKind::Composite {
                path: node.path.clone(),
                frame_count,
            },
        };
        StepRow {
            kind,
            count,
            label: label.to_owned(),
            cells,
        }
    }

    fn summary(wildcard_name: &str, mark: StatusMark, count: u64) -> Self {
        let mut cells = vec![Cell::marked(mark)];
        // The items have no common attempt, duration or reason.
        cells.extend(["-", "-", ""].map(Cell::plain));
        StepRow {
            kind: RowKind::Summary,
            count,
            label: escaped(wildcard_name),
            cells,
        }
    }

    /// `each (1000 items)` for a composite, and `each[*].fit (990 more)` for a summary.
    fn label_with_count(&self, names: Option<&StepIndex<'_>>) -> String {
        let count = match &self.kind {
            RowKind::Plain => None,
            RowKind::Composite { path, frame_count } => names
                .and_then(|names| names.frame_noun(path))
                .map(|noun| format_count(u64::from(*frame_count), noun)),
            RowKind::Summary => Some(format!("{} more", self.count)),
        };
        match count {
            Some(count) => format!("{} ({count})", self.label),
            None => self.label.clone(),
        }
    }
}

/// The `REASON` column of a step, such as `exit 1; lost once`.
fn reason_text(node: &NodeRecord) -> String {
    let last = node.deciding_attempt();
    let cause = match last.and_then(|last| last.reason) {
        Some(reason) if node.status != NodeStatus::Succeeded && node.reason.is_empty() => {
            display::exit_reason(reason)
        }
        _ => escaped(&node.reason),
    };

    let lost = node
        .attempts
        .iter()
        .filter(|attempt| attempt.status == AttemptStatus::Lost)
        .count();
    let lost = match lost {
        0 => String::new(),
        1 => "lost once".to_owned(),
        count => format!("lost {count} times"),
    };

    let missing = last.map(display::missing_output).unwrap_or_default();
    let reuse = match node.metadata.cache.as_deref() {
        Some(CacheStatus::Miss {
            not_stored: Some(reason),
            ..
        }) => {
            format!("not cached: {}", escaped(reason))
        }
        Some(CacheStatus::Hit { up_to_date, .. }) if !up_to_date.is_empty() => {
            format!("up to date: {}", escaped(&up_to_date.join(", ")))
        }
        _ if node.metadata.has_restored_checkpoint() => "continued from a checkpoint".to_owned(),
        _ => String::new(),
    };

    let mut causes = vec![cause, lost, missing, reuse];
    causes.retain(|cause| !cause.is_empty());
    causes.join("; ")
}

/// The attempts at one step, if there were several.
pub fn attempts(node: &NodeRecord, screen: &Screen) -> Vec<String> {
    if node.attempts.len() < 2 {
        return Vec::new();
    }
    let headers = [
        "ATTEMPT", "RESULT", "DURATION", "WORKER", "CPU", "MEMORY", "REASON",
    ];
    let mut table = Table::new(&headers).with_optional_columns(&["CPU", "WORKER", "MEMORY"]);
    for attempt in &node.attempts {
        let duration = display::format_attempt_duration(attempt.status, attempt.duration);
        table.row(vec![
            Cell::plain(&attempt.number.to_string()),
            Cell::plain(display::attempt_status_label(attempt.status)),
            Cell::plain(&duration.unwrap_or_else(|| "-".to_owned())),
            Cell::plain(&escaped(&attempt.worker)),
            Cell::plain(
                &attempt
                    .usage
                    .map(|usage| format_span_short(usage.cpu_time))
                    .unwrap_or_default(),
            ),
            Cell::plain(&attempt.usage.as_ref().map(memory_cell).unwrap_or_default()),
            Cell::plain(&display::attempt_cause(attempt)),
        ]);
    }
    [vec![String::new()], table.lines(screen)].concat()
}

/// The processes of the last attempt at a step with `nodes`.
pub fn ranks(node: &NodeRecord, screen: &Screen) -> Vec<String> {
    let Some(attempt) = node.attempts.last().filter(|last| !last.ranks.is_empty()) else {
        return Vec::new();
    };
    let mut table = Table::new(&["RANK", "RESULT", "WORKER", "REASON"]);
    for (index, rank) in attempt.ranks.iter().enumerate() {
        table.row(vec![
            Cell::plain(&index.to_string()),
            Cell::plain(display::attempt_status_label(rank.status)),
            Cell::plain(&escaped(&rank.worker)),
            Cell::plain(&rank.reason.map(display::exit_reason).unwrap_or_default()),
        ]);
    }
    [vec![String::new()], table.lines(screen)].concat()
}

/// `31.0 MB/2.0 GB`
fn memory_cell(usage: &ResourceUsage) -> String {
    let peak = format_bytes(usage.peak_memory);
    match usage.requested_memory {
        0 => peak,
        requested => format!("{peak}/{}", format_bytes(requested)),
    }
}

/// What an attempt used beside what it requested, as lines of the header.
pub fn usage(attempt: &AttemptRecord) -> Vec<String> {
    let Some(usage) = attempt.usage else {
        return Vec::new();
    };
    let time = format_span_short(usage.cpu_time);
    let average = usage.cpu_time.0 as f64 / attempt.duration.0.max(1) as f64;
    let cpus = format_cpus(usage.requested_cpu_millis.into());
    let peak = format_bytes(usage.peak_memory);
    let requested = match usage.requested_memory {
        0 => "none".to_owned(),
        bytes => format_bytes(bytes),
    };
    vec![
        format!("  cpu         {time}, {average:.2} CPUs on average ({cpus} requested)"),
        format!("  memory      {peak} at peak ({requested} requested)"),
    ]
}

/// The GPUs of a step's last attempt, as lines of the header.
pub fn gpu_usage(gpu: &GpuUsage) -> Vec<String> {
    let requested = format_gpus(gpu.requested_millis);
    let [model, driver] = [&gpu.model, &gpu.driver].map(|text| escaped(text));
    let mut lines = vec![format!(
        "  gpu         {model}, driver {driver} ({requested} requested)"
    )];
    if let Some(percent) = gpu.utilization_percent {
        let peak = format_bytes(gpu.peak_memory_bytes);
        lines.push(format!(
            "  gpu use     {percent}% on average, {peak} at peak"
        ));
    }
    lines
}

/// Formats an age for a column: `3s`, `12m`, `5h`, `9d`.
fn age(span: Span) -> String {
    let seconds = span.0 / 1_000_000;
    match seconds {
        0..60 => format!("{seconds}s"),
        60..3_600 => format!("{}m", seconds / 60),
        3_600..86_400 => format!("{}h", seconds / 3_600),
        _ => format!("{}d", seconds / 86_400),
    }
}

/// Renders the header of `show` as lines of `name  value`.
pub fn header(summary: &RunSummary, origin: &Origin<'_>, screen: &Screen) -> Vec<String> {
    let mark = mark_of(summary);
    let mut lines = vec![format!(
        "{}  {} {}",
        screen.bold(summary.run_id.as_str()),
        screen.symbol(mark),
        mark.label
    )];
    let mut field = |name: &str, value: String| {
        if !value.is_empty() {
            let prefix = format!("  {}  ", padded(name, 10));
            // These are never truncated, because they are shown nowhere else.
            let width = if matches!(name, "code" | "trigger") || (name == "reason" && mark == STALE)
            {
                usize::MAX
            } else {
                screen.width.saturating_sub(prefix.len())
            };
            lines.push(prefix + &truncate(&value, width));
        }
    };

    field("reason", escaped(&summary.reason));
    let version = if summary.version > 0 {
        format!("  version {}", summary.version)
    } else {
        String::new()
    };

    field(
        "pipeline",
        format!(
            "{}{version}  graph {:.12}",
            escaped(&summary.pipeline),
            summary.graph
        ),
    );
    field("partition", escaped(&summary.partition));
    field("trigger", escaped(&origin.trigger.join("; ")));
    field("parameters", origin.parameters());
    field("references", escaped(&origin.references.join("; ")));
    field("code", origin.code());
    field("tag", escaped(&summary.tag));
    field(
        "submitter",
        origin
            .submitter
            .map(|submitter| escaped(&submitter.to_string()))
            .unwrap_or_default(),
    );
    field("started", summary.submitted_at.rfc3339());
    if let Some(ended) = summary.ended_at {
        let duration = format_span_short(ended.since(summary.submitted_at));
        field("ended", format!("{}  after {duration}", ended.rfc3339()));
    }
    field("steps", super::progress::counts_text(summary));
    lines
}

/// What a successful run has returned, if that is short and plain. `graph` is its encoded graph.
pub fn result(record: &RunRecord, graph: &[u8]) -> Option<String> {
    if record.status != RunStatus::Succeeded {
        return None;
    }
    let result = decode_result(graph).ok()??;
    let value = run_result::preview(&result, &record.final_parameters, RESULT_BYTES_MAX)?;
    (value.raw_json() != "null").then(|| escaped(&value.unquoted()))
}

/// The inputs of a run besides its pipeline.
#[derive(Clone, Copy, Default)]
pub struct Origin<'a> {
    pub(crate) submitter: Option<&'a Submitter>,
    /// The events that started it.
    pub(crate) trigger: &'a [String],
    /// Which results of other runs its parameters have.
    pub(crate) references: &'a [String],
    pub(crate) parameters: &'a [(Arc<str>, Value)],
    /// The commits of its snapshots, oldest first.
    pub(crate) code: &'a [CodeIdentity],
}

impl Origin<'_> {
    /// `n=5  name=x`, as `-p` takes them.
    fn parameters(&self) -> String {
        let visible = self
            .parameters
            .iter()
            .filter(|(name, _)| !parameter::is_hidden(name));
        visible
            .map(|(name, value)| format_parameter(name, value))
            .collect::<Vec<_>>()
            .join("  ")
    }

    /// The commit of each snapshot, with a message if the files differed from it. A commit is named
    /// only where it changes: `COMMIT, MESSAGE; then no changes; then OTHER_COMMIT`.
    fn code(&self) -> String {
        let mut known: Vec<&CodeIdentity> = self
            .code
            .iter()
            .filter(|code| !code.identifier.is_empty())
            .collect();
        known.dedup_by(|a, b| a.identifier == b.identifier && a.message == b.message);
        let mut texts = Vec::new();
        for (index, code) in known.iter().enumerate() {
            let is_same_commit = index > 0 && known[index - 1].identifier == code.identifier;
            let commit = escaped(&format!("{:.12}", code.identifier));
            texts.push(match (is_same_commit, code.message.as_str()) {
                (true, "") => "no changes".to_owned(),
                (true, message) => escaped(message),
                (false, "") => commit,
                (false, message) => format!("{commit}, {}", escaped(message)),
            });
        }
        texts.join("; then ")
    }
}

fn format_parameter(name: &str, value: &Value) -> String {
    let width = if DataRef::from_value(value).is_some() {
        DATA_WIDTH_MAX
    } else {
        VALUE_WIDTH_MAX
    };
    let preview = run_result::preview(value, &[], RESULT_BYTES_MAX)
        .unwrap_or_else(|| display::describe_references(value));
    let text = escaped(&preview.unquoted());
    format!("{}={}", escaped(name), truncate(&text, width))
}

#[cfg(test)]
mod tests;
