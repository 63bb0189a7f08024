//! Follows the file `$DAGMAR_METRICS` of an attempt, and copies its records to the attempt's log.
//!
//! A line of the file is one of:
//!
//! - words, such as `loss=0.25 step=3`;
//! - a JSON object, such as `{"loss": 0.25, "step": 3}`;
//! - [`MARK`] and a [`MetricRecord`], which the Python SDK writes.

use std::borrow::Cow;
use std::fmt::Write;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use dagmar_daemon::clock;
use dagmar_environment::host::untrusted_files;
use dagmar_environment::task::outputs::{self, MARK};
use dagmar_environment::task::secrets::mask_named_value;
use dagmar_supervisor::masks::Masks;
use dagmar_supervisor::sync::lock;
use dagmar_types::collections::SortedMap;
use dagmar_types::formatting::format_count;
use dagmar_types::graph::{Return, ReturnKind};
use dagmar_types::ids::{Digest, Fence};
use dagmar_types::limits::{METRIC_LINE_BYTES_MAX, METRIC_NAMES_MAX, METRICS_BYTES_MAX};
use dagmar_types::metadata::StepMetadata;
use dagmar_types::output::OutputValue;
use dagmar_types::step_metrics::{self, MetricRecord, MetricSummary};
use dagmar_types::time::WallTime;
use dagmar_types::value::Value;
use serde_json::{Map, Value as Json};

use super::segments::LogStore;
use super::{LogStream, LogText};

/// The name that gives the position of the other values in a line.
const STEP: &str = "step";
const READ_BYTES: u64 = 32 << 10;
/// Beyond [`METRICS_BYTES_MAX`], only this much of the end of the file is read at a time.
const TAIL_BYTES: u64 = 1 << 20;
/// A larger value is not kept in memory: the summary has only its hash, and beyond
/// [`METRICS_BYTES_MAX`] it is ignored.
const LAST_VALUE_BYTES_MAX: usize = 1 << 10;

/// The metrics of one attempt. A thread calls [`poll`](Self::poll) while the attempt runs. After its
/// end, the listener calls [`close`](Self::close) and then [`summarize`](Self::summarize).
pub struct MetricFile(Mutex<Follower>);

#[derive(Default)]
struct Follower {
    fence: Fence,
    path: PathBuf,
    masks: Option<Masks>,
    is_closed: bool,
    /// Bytes of the file that were read.
    offset: u64,
    /// The start of a line whose end was not read yet.
    line: Vec<u8>,
    /// Whether the rest of the current line is discarded.
    is_skipping: bool,
    /// Records that are not in the log yet.
    pending: String,
    /// Bytes of records that were passed to the log, which is the position of `pending`.
    stored: u64,
    summary: MetricSummary,
    /// By metric name, the last record that arrived after [`METRICS_BYTES_MAX`] was reached. These
    /// are added to the log when the attempt ends.
    overflow: SortedMap<String, String>,
    /// The number of lines that were ignored, and the reason for the first.
    ignored: Option<(u64, Rejection)>,
}

#[derive(Clone, Copy, Debug)]
enum Rejection {
    Syntax,
    TooLong,
    TooManyNames,
}

impl Rejection {
    fn describe(self) -> String {
        match self {
            Rejection::Syntax => "expected `name=value step=N` or a JSON object".to_owned(),
            Rejection::TooLong => format!(
                "a line exceeds {} MiB; store large values as artifacts",
                METRIC_LINE_BYTES_MAX >> 20
            ),
            Rejection::TooManyNames => {
                format!("an attempt can have at most {METRIC_NAMES_MAX} metrics")
            }
        }
    }
}

impl MetricFile {
    /// `output` is the path of the attempt's `$DAGMAR_OUTPUT`.
    pub fn new(fence: Fence, output: &Path, masks: Option<Masks>) -> Self {
        let path = outputs::metrics_path(output);
        MetricFile(Mutex::new(Follower {
            fence,
            path,
            masks,
            ..Follower::default()
        }))
    }

    /// Records that the series continue those of the attempts since the lease `origin`. Call it
    /// before anything is read.
    pub fn continue_from(&self, origin: Fence) {
        let mut follower = lock(&self.0);
        follower.pending = step_metrics::continuation_line(origin);
        follower.summary.is_partial = true;
    }

    /// Copies the lines that are new.
    pub fn poll(&self, logs: &LogStore) {
        let mut follower = lock(&self.0);
        if !follower.is_closed {
            follower.read(logs);
            follower.store(logs);
        }
    }

    /// Copies the rest of the file, which can then be deleted, and the `exported` records.
    pub fn close(&self, logs: &LogStore, exported: Vec<MetricRecord<'_>>) {
        let mut follower = lock(&self.0);
        follower.is_closed = true;
        follower.read(logs);
        // A script may leave out the last newline. The SDK never does, so an unfinished line with
        // its `MARK` was cut off, and is dropped.
        if !follower.line.is_empty() && !follower.line.starts_with(&[MARK as u8]) {
            follower.push(b"\n", clock::wall());
        }
        for record in exported {
            follower.add(record);
        }
        follower.store(logs);
    }

    /// Records the values that the attempt returns as metrics, and adds the summary to its metadata.
    pub fn summarize(
        &self,
        logs: &LogStore,
        returns: &[Return],
        outputs: &[OutputValue],
        metadata: &mut StepMetadata,
    ) {
        let mut follower = lock(&self.0);
        for Return { name, kind, .. } in returns {
            if *kind != ReturnKind::Metric {
                continue;
            }
            // The Python SDK records returned metrics itself, under their names in lower case. Do
            // not record the same value a second time.
            let recorded = follower.summary.last_values.get(&name.to_lowercase());
            if let Some(OutputValue { value, .. }) =
                outputs.iter().find(|output| *output.name == **name)
                && recorded.is_none_or(|last| last.json != summary_form(value.raw_json()))
            {
                follower.add(MetricRecord::tracked(
                    name.clone(),
                    None,
                    value,
                    clock::wall(),
                ));
            }
        }

        if follower.summary.is_empty() {
            return;
        }
        let last_values: String = follower.overflow.values().map(String::as_str).collect();
        follower.pending.push_str(&last_values);
        follower.store(logs);
        metadata.metrics = follower.summary.bounded();
    }

    /// Tells the user, in the attempt's stderr, about metrics that were not recorded.
    pub fn report_losses(&self, logs: &LogStore) {
        let follower = lock(&self.0);
        let mut text = String::new();
        if let Some((count, reason)) = follower.ignored {
            let lines = format_count(count, "line");
            let reason = reason.describe();
            text += &format!("dagmar: ignored {lines} of $DAGMAR_METRICS: {reason}\n");
        }

        if !follower.overflow.is_empty() {
            text += &format!(
                "dagmar: the metrics exceed {} MiB, so only the last of the later values were \
                 kept; record them less often\n",
                METRICS_BYTES_MAX >> 20
            );
        }

        if !text.is_empty() {
            let warning = LogText::new(LogStream::Stderr, Some(clock::wall()), text.as_bytes());
            logs.append(follower.fence, warning);
        }
    }
}

impl Follower {
    fn is_full(&self) -> bool {
        self.offset.max(self.stored) >= METRICS_BYTES_MAX
    }

    fn read(&mut self, logs: &LogStore) {
        // Most steps never create the file.
        let Ok(file) = untrusted_files::open(&self.path) else {
            return;
        };
        let end = file.metadata().map_or(0, |metadata| metadata.len());
        let now = clock::wall();
        let mut buffer = Vec::new();
        while self.offset < end {
            // Past the limit only the last values are kept, so jump to the end. The jump may land
            // inside a line, whose rest is skipped.
            if self.is_full() && end - self.offset > TAIL_BYTES {
                self.offset = end - TAIL_BYTES;
                self.is_skipping = true;
                self.line.clear();
            }
            buffer.resize((end - self.offset).min(READ_BYTES) as usize, 0);
            let Ok(length @ 1..) = file.read_at(&mut buffer, self.offset) else {
                return;
            };
            self.push(&buffer[..length], now);
            self.offset += length as u64;
            self.store(logs);
        }
    }

    fn push(&mut self, bytes: &[u8], now: WallTime) {
        let mut line = std::mem::take(&mut self.line);
        for part in bytes.split_inclusive(|byte| *byte == b'\n') {
            if !self.is_skipping && line.len() + part.len() > METRIC_LINE_BYTES_MAX {
                self.ignore(Rejection::TooLong);
                self.is_skipping = true;
                line.clear();
            }

            if !self.is_skipping {
                line.extend_from_slice(part);
            }
            if part.ends_with(b"\n") {
                // A skipped line is empty here, and an empty line records nothing.
                self.add_line(String::from_utf8_lossy(&line).trim_ascii(), now);
                self.is_skipping = false;
                line.clear();
            }
        }
        self.line = line;
    }

    fn add_line(&mut self, line: &str, now: WallTime) {
        let record = match line.strip_prefix(MARK) {
            Some(record) => MetricRecord::parse(record),
            None if line.starts_with('{') => serde_json::from_str(line)
                .ok()
                .and_then(|fields| record_of(fields, now)),
            None => {
                // Mask before splitting into words, which would break up a secret that contains a
                // space.
                let masked = self.masks.as_ref().map(|masks| masks.mask_str(line));
                parse_words(masked.as_deref().unwrap_or(line))
                    .and_then(|words| record_of(words, now))
            }
        };
        match record {
            Some(record) => self.add(record),
            None => self.ignore(Rejection::Syntax),
        }
    }

    fn add(&mut self, mut record: MetricRecord<'_>) {
        if let Some(masks) = &self.masks {
            mask(masks, &mut record);
        }
        let known = &self.summary.last_values;
        let new = record
            .values
            .iter()
            .filter(|(name, _)| !known.contains_key(name.as_ref()));
        if known.len() + new.count() > METRIC_NAMES_MAX {
            return self.ignore(Rejection::TooManyNames);
        }

        if self.is_full() {
            record
                .values
                .retain(|(_, json)| json.len() <= LAST_VALUE_BYTES_MAX);
            for (name, json) in &record.values {
                let single = MetricRecord {
                    values: vec![(name.clone(), json.clone())],
                    ..record
                };
                self.overflow
                    .insert(name.to_string(), format!("{single}\n"));
            }
        } else if !record.values.is_empty() {
            // Writing to a string cannot fail.
            let _ = writeln!(self.pending, "{record}");
        }

        for (_, json) in &mut record.values {
            if let Cow::Owned(digest) = summary_form(json) {
                *json = digest.into();
            }
        }
        self.summary.add(&record);
    }

    fn ignore(&mut self, reason: Rejection) {
        let (count, _first_reason) = self.ignored.get_or_insert((0, reason));
        *count += 1;
    }

    fn store(&mut self, logs: &LogStore) {
        if !self.pending.is_empty() {
            logs.append_metrics(self.fence, self.stored, self.pending.as_bytes());
            self.stored += self.pending.len() as u64;
            self.pending.clear();
        }
    }
}

/// What a summary keeps of a value. A value that is too large for an outcome is only compared, so
/// its hash is enough. The hash is not valid JSON, which marks the summary as partial.
fn summary_form(json: &str) -> Cow<'_, str> {
    if json.len() <= LAST_VALUE_BYTES_MAX {
        return Cow::Borrowed(json);
    }
    Cow::Owned(format!("#{}", Digest::of(json.as_bytes())))
}

fn parse_words(line: &str) -> Option<Map<String, Json>> {
    let mut fields = Map::new();
    for word in line.split_whitespace() {
        let (name, text) = word.split_once('=')?;
        fields.insert(name.to_owned(), parse_word(text));
    }
    Some(fields)
}

/// Programs such as `bc` and `awk` print numbers that are not JSON: `.5`, `nan`, `inf`.
fn parse_word(text: &str) -> Json {
    let json = Value::infer(text).to_json();
    if json.is_string()
        && let Ok(number) = text.parse::<f64>()
    {
        // A commit hash such as `12e4567` parses as infinity, but must stay a string.
        let is_overflow = number.is_infinite() && text.contains(char::is_numeric);
        if !is_overflow {
            return step_metrics::number_to_json(number);
        }
    }
    json
}

fn record_of(fields: Map<String, Json>, time: WallTime) -> Option<MetricRecord<'static>> {
    let mut record = MetricRecord {
        is_tracked: false,
        time,
        step: None,
        values: Vec::new(),
    };
    for (name, value) in fields {
        if name == STEP {
            record.step = Some(value.as_i64()?);
        } else if step_metrics::is_name(&name) {
            record.values.push((name.into(), value.to_string().into()));
        } else {
            return None;
        }
    }
    Some(record)
}

/// Masks secrets in the names and values of a record.
fn mask(masks: &Masks, record: &mut MetricRecord<'_>) {
    for (name, json) in &mut record.values {
        let value = Value::parse(json).unwrap_or_else(|_| Value::text(json));
        let (masked_name, masked_value) = mask_named_value(masks, name, &value);
        *name = masked_name.into();
        *json = masked_value.raw_json().to_owned().into();
    }
}

#[cfg(test)]
mod tests {
    use dagmar_types::namespace::Namespace;
    use dagmar_types::output::OutputSource;
    use std::fs::File;
    use std::io::Write;

    use dagmar_storage::log_segments;
    use dagmar_types::collections::SortedSet;
    use tempfile::TempDir;

    use dagmar_types::value::Value;

    use super::*;

    const FENCE: Fence = Fence(1);

    struct Fixture {
        dir: TempDir,
        logs: LogStore,
        file: MetricFile,
    }

    impl Fixture {
        fn new(masks: Option<Masks>) -> Self {
            let dir = TempDir::new().unwrap();
            let logs = LogStore::open(&dir.path().join("logs")).unwrap();
            logs.start(&Namespace::DEFAULT, FENCE);
            let file = MetricFile::new(FENCE, &dir.path().join("output"), masks);
            Fixture { dir, logs, file }
        }

        fn open(&self) -> File {
            let path = outputs::metrics_path(&self.dir.path().join("output"));
            File::options()
                .create(true)
                .append(true)
                .open(path)
                .unwrap()
        }

        fn append(&self, text: &str) {
            self.open().write_all(text.as_bytes()).unwrap();
            self.file.poll(&self.logs);
        }

        /// The stored records from their steps on, and the attempt's stderr.
        fn finish(&self) -> (Vec<String>, String) {
            self.file.close(&self.logs, Vec::new());
            self.file
                .summarize(&self.logs, &[], &[], &mut StepMetadata::default());
            self.file.report_losses(&self.logs);
            let finished = self.logs.finish(FENCE, 0, true);
            self.logs.flush();
            let mut stored = Vec::new();
            let location = finished.location.unwrap();
            let read = log_segments::read(&self.logs.directory(), FENCE, &location, &mut |text| {
                if text.stream == LogStream::Metrics {
                    stored.extend_from_slice(text.bytes);
                }
            });
            read.unwrap();
            let fields = |line: &str| line.split('\t').skip(2).collect::<Vec<_>>().join(" ");
            (
                String::from_utf8(stored)
                    .unwrap()
                    .lines()
                    .map(fields)
                    .collect(),
                finished.last_lines,
            )
        }
    }

    #[test]
    fn each_form_of_line_is_recorded_once_it_is_complete() {
        let fixture = Fixture::new(None);
        fixture.append("Loss=0.10 step=1\n\nLoss=.");
        fixture.append("5 worst=-inf commit=12e4567\n{\"a b\": [1], \"step\": 2}\r\n");
        fixture.append("\u{1e}log\t5\t3\tLoss\t\"NaN\"\nno value\nx=1 step=0.5\nlast=1");
        let (records, stderr) = fixture.finish();
        let second = " Loss 0.5 worst \"-Infinity\" commit \"12e4567\"";
        assert_eq!(
            records,
            [
                "1 Loss 0.10",
                second,
                "2 a b [1]",
                "3 Loss \"NaN\"",
                " last 1"
            ]
        );
        assert!(
            stderr.starts_with("dagmar: ignored 2 lines of $DAGMAR_METRICS: exp"),
            "{stderr}"
        );
    }

    #[test]
    fn a_returned_metric_is_recorded_once() {
        let fixture = Fixture::new(None);
        fixture.append("\u{1e}track\t5\t0\tloss\t1\n");
        let names = ["loss", "rows"];
        let kind = ReturnKind::Metric;
        let returns = names.map(|name| Return {
            kind,
            ..Return::named(name)
        });
        let outputs = names.map(|name| OutputValue {
            name: name.into(),
            value: Value::infer("1"),
            source: OutputSource::Variable,
        });
        fixture.file.summarize(
            &fixture.logs,
            &returns,
            &outputs,
            &mut StepMetadata::default(),
        );
        assert_eq!(fixture.finish().0, ["0 loss 1", " rows 1"]);
    }

    #[test]
    fn a_large_value_is_logged_and_not_kept_in_memory() {
        let fixture = Fixture::new(None);
        let text = "x".repeat(2 * LAST_VALUE_BYTES_MAX);
        fixture.append(&format!("a={text}\n"));
        assert!(lock(&fixture.file.0).summary.last_values["a"].json.len() < 100);
        assert_eq!(fixture.finish().0, [format!(" a \"{text}\"")]);
    }

    #[test]
    fn secrets_are_masked() {
        let fixture = Fixture::new(Masks::from_secrets([&b"two words=x"[..]].into_iter()).unwrap());
        fixture.append("a=two words=x\n\u{1e}log\t5\t\ttwo words=x\t\"two words=x\"\n");
        assert_eq!(fixture.finish().0, [" a \"***\"", " *** \"***\""]);
    }

    #[test]
    fn the_next_daemon_does_not_repeat_records() {
        let mut fixture = Fixture::new(None);
        fixture.append("a=1\n");
        fixture.logs.flush();
        fixture.logs = LogStore::open(&fixture.logs.directory()).unwrap();
        fixture
            .logs
            .resume(&Namespace::DEFAULT, &SortedSet::from([FENCE]), 0)
            .unwrap();
        fixture.file = MetricFile::new(FENCE, &fixture.dir.path().join("output"), None);
        fixture.append("a=2\n");
        assert_eq!(fixture.finish().0, [" a 1", " a 2"]);
        assert_eq!(lock(&fixture.file.0).summary.last_values["a"].count, 2);
    }

    #[test]
    fn beyond_the_limit_the_last_values_are_kept() {
        let fixture = Fixture::new(None);
        fixture.append("a=1\n");
        fixture.open().set_len(4 * METRICS_BYTES_MAX).unwrap();
        lock(&fixture.file.0).offset = METRICS_BYTES_MAX;
        fixture.append("\na=2 b=2\na=3\n");
        let (records, stderr) = fixture.finish();
        assert_eq!(records, [" a 1", " a 3", " b 2"]);
        assert!(
            stderr.starts_with("dagmar: the metrics exceed 128 MiB"),
            "{stderr}"
        );
    }
}
