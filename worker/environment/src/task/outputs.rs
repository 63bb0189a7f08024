//! Reads the values that a task has produced, after its process has exited.
//!
//! A task writes lines `name=value` to the file `$DAGMAR_OUTPUT`, and a shell script can also
//! export variables. The task controls these files, so their type and size are checked.
//!
//! Python steps write lines that start with [`MARK`] and continue with `SOURCE name=JSON`. `SOURCE`
//! is `return`, `set` or `variable`; the JSON of a variable is its text.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use dagmar_storage::{files, regular_file};
use dagmar_types::collections::SortedMap;
use dagmar_types::error::sanitize;
use dagmar_types::graph::{ParameterKinds, Return};
use dagmar_types::lease::Outcome;
use dagmar_types::limits::{
    EXCEPTION_BYTES_MAX, EXPORTS_BYTES_MAX, LARGE_VALUE_BYTES, VALUES_BYTES_MAX,
};
use dagmar_types::metadata::{GlobalHashes, StepMetadata};
use dagmar_types::output::{OutputSource, OutputValue};
use dagmar_types::parameter;
use dagmar_types::python_objects::{EXPRESSION_KEY, OBJECT_KEY};
use dagmar_types::scope::Scope;
use dagmar_types::step_metrics::MetricRecord;
use dagmar_types::value::Value;
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

use super::exported_variables;
use super::output_error::{BadOutput, OutputLocation};
use crate::host::limits::OUTPUTS_MAX;
use crate::host::remove_dir::remove_or_warn;
use crate::host::run_as;

/// The character in front of typed lines, which no name of a parameter can have.
pub const MARK: char = '\u{1e}';
/// The prefix of a line with a code identity.
const CODE: &str = "\u{1e}code ";
/// The prefix of a line that names a file to store.
const PUT_FILE: &str = "\u{1e}put file=";
/// The prefix of a line with the reason why a Python step was not forked.
const COLD_START: &str = "\u{1e}cold start=";
/// The prefix of a line with the hashes of the globals of a Python step, and their longest text.
const GLOBALS: &str = "\u{1e}global values=";
const GLOBALS_BYTES_MAX: usize = 4 << 10;
/// The line of a step that has looked for a GPU without having requested one.
const MISSED_GPU: &str = "\u{1e}missed gpu=true";
/// The prefix of a line with the exception of a Python step.
const EXCEPTION: &str = "\u{1e}raised exception=";

const EXECUTABLE_KEYS: [&str; 2] = [OBJECT_KEY, EXPRESSION_KEY];

/// What a task has written to its output file.
#[derive(Debug, Default)]
pub struct TaskResults {
    /// Sorted by key.
    pub outputs: Vec<OutputValue>,
    pub metadata: StepMetadata,
}

/// Reads all results of a task.
///
/// For a script whose exported variables are outputs too, `parameters` has the values that it was
/// given, and `returns` the variables that it declares. For any other task, `parameters` is None.
pub fn collect(
    path: &Path,
    parameters: Option<&Scope>,
    returns: &[Return],
    kinds: &ParameterKinds,
) -> Result<TaskResults, BadOutput> {
    let written = match read(path, OutputLocation::File, VALUES_BYTES_MAX)? {
        Some(bytes) => parse(&bytes, kinds)?,
        None => TaskResults::default(),
    };
    let Some(parameters) = parameters else {
        return Ok(written);
    };

    let exports_path = exported_variables::exports_path(path);
    let Some(exported) = read(&exports_path, OutputLocation::Exports, EXPORTS_BYTES_MAX)? else {
        let reason = "their file was deleted before the script ended; do not delete the directory \
                      of $DAGMAR_OUTPUT";
        return Err(OutputLocation::Exports.error(reason));
    };
    if exported == exported_variables::UNTOUCHED.as_bytes() {
        check_all_written(returns, &written.outputs)?;
    }
    let mut merged = exported_variables::outputs(&exported, parameters, returns, kinds)?;
    for (name, output) in &merged {
        check_is_data(name, &output.value)
            .map_err(|error| OutputLocation::Exports.error(error.to_string()))?;
    }

    // A line of the file wins over a variable.
    merged.extend(
        written
            .outputs
            .into_iter()
            .map(|output| (output.name.to_string(), output)),
    );
    let merged: Vec<OutputValue> = merged.into_values().collect();
    let size: usize = merged
        .iter()
        .map(|output| output.name.len() + output.value.raw_json().len())
        .sum();
    if size > VALUES_BYTES_MAX {
        let reason = too_large("the total size", VALUES_BYTES_MAX);
        return Err(OutputLocation::All.error(reason));
    }
    Ok(TaskResults {
        outputs: merged,
        ..written
    })
}

/// For a script whose variables are unknown. Later steps would silently get the earlier value of
/// a name that it has set.
fn check_all_written(returns: &[Return], lines: &[OutputValue]) -> Result<(), BadOutput> {
    for Return { name, .. } in returns {
        if !lines.iter().any(|output| *output.name == **name) {
            return Err(OutputLocation::Exports.error(format!(
                "the script ended without handing back `{name}`; do not end it with `exec`, or \
                     write `{name}=VALUE` to $DAGMAR_OUTPUT"
            )));
        }
    }
    Ok(())
}

#[derive(Debug, thiserror::Error)]
#[error("`{}` contains the reserved key `{key}`", sanitize(.output))]
struct ReservedKey {
    output: String,
    key: &'static str,
}

/// Refuses a value that a Python step would unpickle or evaluate. A script may pass on JSON from
/// anywhere, such as the response of a server.
fn check_is_data(name: &str, value: &Value) -> Result<(), ReservedKey> {
    let json = value.raw_json();
    if !json.starts_with(['{', '[']) {
        return Ok(());
    }
    // A `Value` has normalized spacing and escapes, so a key can be spelled in only this way.
    for key in EXECUTABLE_KEYS {
        if json.contains(&format!("\"{key}\": ")) {
            return Err(ReservedKey {
                output: name.to_owned(),
                key,
            });
        }
    }
    Ok(())
}

/// Whether the outputs need the catalog: an outcome holds only small values, and a step may
/// have named files while it ran.
pub fn needs_catalog(outcome: &Outcome) -> bool {
    let bytes: usize = outcome
        .outputs
        .iter()
        .map(|output| output.value.raw_json().len())
        .sum();
    bytes + outcome.metadata.bytes(0) > LARGE_VALUE_BYTES
        || !outcome.metadata.requested_files.is_empty()
}

/// None if there is no such file.
fn read(
    path: &Path,
    location: OutputLocation,
    max_bytes: usize,
) -> Result<Option<Vec<u8>>, BadOutput> {
    let error_at = |reason: &str| location.clone().error(reason);
    let unreadable = |error: io::Error| error_at(&format!("cannot read the file: {error}"));

    // The task may have left a link or a FIFO here: do not follow a link, and do not block on a
    // FIFO.
    let flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NOFOLLOW | OFlags::NONBLOCK;
    let file = match run_as::impersonate(|| rustix::fs::open(path, flags, Mode::empty())) {
        Ok(file) => fs::File::from(file),
        Err(Errno::NOENT) => return Ok(None),
        Err(Errno::LOOP) => return Err(error_at("expected a regular file, found a symbolic link")),
        Err(errno) => return Err(unreadable(errno.into())),
    };
    if !file.metadata().map_err(unreadable)?.is_file() {
        return Err(error_at(
            "not a regular file; write lines such as `name=value`",
        ));
    }

    match regular_file::read(file, max_bytes as u64) {
        Err(error) if error.kind() == io::ErrorKind::FileTooLarge => {
            Err(error_at(&too_large("the file size", max_bytes)))
        }
        read => read.map(Some).map_err(unreadable),
    }
}

/// Adds a code identity to the file of a task that has ended.
pub fn append_identity(path: &Path, kind: &str, identifier: &str) -> io::Result<()> {
    // The task may have left a line without an end.
    let line = format!("\n{CODE}{kind}={}\n", Value::text(identifier).raw_json());
    // As above: the task may have left a link or a FIFO here.
    let flags = OFlags::APPEND | OFlags::WRONLY | OFlags::CREATE | OFlags::NOFOLLOW;
    let file = rustix::fs::open(
        path,
        flags | OFlags::NONBLOCK,
        Mode::from_bits_retain(0o644),
    )?;
    fs::File::from(file).write_all(line.as_bytes())
}

/// Reads the code identities, the exception and the globals of a failed task, and whether it has
/// missed a GPU. Nothing else counts.
pub fn read_after_failure(path: &Path) -> StepMetadata {
    let Ok(Some(content)) = read(path, OutputLocation::File, VALUES_BYTES_MAX) else {
        return StepMetadata::default();
    };
    // Identities are appended after the task has ended, so they are the last lines. Parse only
    // those: what a failed task wrote may be malformed.
    let trailer_bytes: usize = content
        .rsplit(|byte| *byte == b'\n')
        .take_while(|line| line.is_empty() || line.starts_with(CODE.as_bytes()))
        .map(|line| line.len() + "\n".len())
        .sum();
    let trailer = &content[content.len().saturating_sub(trailer_bytes)..];
    let results = parse(trailer, &ParameterKinds::default());
    let mut metadata = results.unwrap_or_default().metadata;
    if let Some(exception) = last_exception(&content) {
        metadata.exception = Some(exception.into());
    }
    for prefix in [GLOBALS, MISSED_GPU] {
        let mut lines = content.split(|byte| *byte == b'\n');
        if let Some(line) = lines.find(|line| line.starts_with(prefix.as_bytes())) {
            // A malformed line is left out.
            let _ = add_record(&String::from_utf8_lossy(line), &mut metadata);
        }
    }
    metadata
}

/// None if there is none, or if it is malformed or too long.
fn last_exception(content: &[u8]) -> Option<String> {
    let mut lines = content.rsplit(|byte| *byte == b'\n');
    let json = lines.find_map(|line| line.strip_prefix(EXCEPTION.as_bytes()))?;
    if json.len() > EXCEPTION_BYTES_MAX {
        return None;
    }
    Value::parse(std::str::from_utf8(json).ok()?)
        .ok()?
        .as_text()
}

/// Removes a task's files for outputs, even if they are directories.
pub fn remove(path: &Path, collects_exports: bool) {
    remove_one(path);
    remove_one(&metrics_path(path));
    if collects_exports {
        remove_one(&exported_variables::exports_path(path));
    }
}

/// The path of `$DAGMAR_METRICS`, beside `$DAGMAR_OUTPUT`.
pub fn metrics_path(output: &Path) -> PathBuf {
    output.with_extension("metrics")
}

/// The metrics that a script has exported, whether or not it succeeded.
pub fn exported_metrics(output: &Path) -> Vec<MetricRecord<'static>> {
    let path = exported_variables::exports_path(output);
    let exports = read(&path, OutputLocation::Exports, EXPORTS_BYTES_MAX)
        .ok()
        .flatten();
    exported_variables::metrics(&exports.unwrap_or_default())
}

/// The file to which the tracer of a task writes, beside its `$DAGMAR_OUTPUT`.
pub fn report_path(output: &Path) -> PathBuf {
    output.with_extension("trace")
}

pub fn remove_report(output: &Path) {
    remove_one(&report_path(output));
}

fn remove_one(path: &Path) {
    if files::remove_if_exists(path).is_err() {
        remove_or_warn(path);
    }
}

/// A value with the precedence of the way it was set. On a tie, the last one wins.
struct Ranked {
    precedence: Precedence,
    value: Value,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Precedence {
    /// A Python step has set the value in a variable or through the API. This is the lowest.
    Set,
    /// A plain line `name=value`.
    Line,
    /// A Python function has returned the value.
    Returned,
}

/// Parses lines `name=value`, or `name<<END`, lines, `END`, and typed ones. Of several values for
/// one name, the last one with the highest [`Precedence`] wins.
pub fn parse(bytes: &[u8], kinds: &ParameterKinds) -> Result<TaskResults, BadOutput> {
    let mut values: SortedMap<&str, Ranked> = SortedMap::new();
    let mut metadata = StepMetadata::default();
    let mut lines = Lines {
        rest: bytes,
        number: 0,
    };
    while let Some(line) = lines.next()? {
        // A step can succeed although a process that it has forked has raised an exception.
        if line.is_empty() || line.starts_with(EXCEPTION) {
            continue;
        }
        let number = lines.number;
        let bad = |reason: &str| OutputLocation::Line(number).error(reason);
        let records = metadata.requested_files.len() + metadata.code_identities.len();
        if values.len() + records > OUTPUTS_MAX {
            return Err(bad(&format!(
                "a step can have at most {OUTPUTS_MAX} outputs; combine them into one JSON value"
            )));
        }

        if add_record(line, &mut metadata).map_err(|_| bad("invalid file record"))? {
            continue;
        }

        if let Some(typed) = line.strip_prefix(MARK) {
            let Some((name, precedence, value)) = parse_typed(typed, kinds) else {
                return Err(bad("invalid typed value; expected `name=value`"));
            };
            add_ranked(&mut values, name, precedence, value);
            continue;
        }

        let (name, value) = parse_assignment(line, &mut lines, kinds)?;
        add_ranked(&mut values, name, Precedence::Line, value);
    }

    let size: usize = values
        .iter()
        .map(|(name, ranked)| name.len() + ranked.value.raw_json().len())
        .sum();
    if size > VALUES_BYTES_MAX {
        let reason = too_large("the size as JSON", VALUES_BYTES_MAX);
        return Err(OutputLocation::File.error(reason));
    }
    Ok(TaskResults {
        outputs: Vec::from_iter(values.into_iter().map(to_output)),
        metadata,
    })
}

/// Parses the `line` that was read last: `name=value`, or `name<<END` with the lines that follow.
fn parse_assignment<'a>(
    line: &'a str,
    lines: &mut Lines<'_>,
    kinds: &ParameterKinds,
) -> Result<(&'a str, Value), BadOutput> {
    let number = lines.number;
    let bad = |reason: &str| OutputLocation::Line(number).error(reason);
    // The first separator counts, so `shift=1<<4` is a plain assignment.
    let (split_at, heredoc) = match (line.find('='), line.find("<<")) {
        (Some(equals), Some(marker)) if marker < equals => (marker, true),
        (None, Some(marker)) => (marker, true),
        (Some(equals), _) => (equals, false),
        (None, None) => return Err(bad("missing `=`; expected `name=value`")),
    };

    let name = line[..split_at].trim();
    if name.is_empty() {
        return Err(bad("missing name; expected `name=value`"));
    }
    if !parameter::is_name(name) {
        let rule = parameter::NAME_RULE;
        return Err(bad(&format!(
            "invalid parameter name `{}`: {rule}",
            sanitize(name)
        )));
    }

    let value = if heredoc {
        let text = lines.read_heredoc(line[split_at + 2..].trim(), number)?;
        kinds.parse(name, &text)
    } else {
        kinds.parse(name, &line[split_at + 1..])
    };
    check_is_data(name, &value).map_err(|error| bad(&error.to_string()))?;
    Ok((name, value))
}

fn add_ranked<'a>(
    values: &mut SortedMap<&'a str, Ranked>,
    name: &'a str,
    precedence: Precedence,
    value: Value,
) {
    if values
        .get(name)
        .is_none_or(|earlier| earlier.precedence <= precedence)
    {
        values.insert(name, Ranked { precedence, value });
    }
}

fn to_output((name, Ranked { precedence, value }): (&str, Ranked)) -> OutputValue {
    let name = name.into();
    let source = match precedence {
        Precedence::Set => OutputSource::Variable,
        Precedence::Line | Precedence::Returned => OutputSource::File,
    };
    OutputValue {
        name,
        value,
        source,
    }
}

struct MalformedRecord;

/// Adds a line that describes the step, such as a code identity or a file to store, to the metadata.
/// Returns false for any other line.
fn add_record(line: &str, metadata: &mut StepMetadata) -> Result<bool, MalformedRecord> {
    let text = |json| {
        let value = Value::parse(json).map_err(|_| MalformedRecord)?;
        value.as_text().ok_or(MalformedRecord)
    };
    if let Some(path) = line.strip_prefix(PUT_FILE) {
        metadata.requested_files.insert(text(path)?);
    } else if let Some(reason) = line.strip_prefix(COLD_START) {
        metadata.cold_start = Some(text(reason)?.into());
    } else if line == MISSED_GPU {
        metadata.has_missed_gpu = true;
    } else if let Some(hashes) = line.strip_prefix(GLOBALS) {
        let hashes = text(hashes)?;
        if hashes.len() > GLOBALS_BYTES_MAX {
            return Err(MalformedRecord);
        }
        metadata.globals = Some(Box::new(parse_globals(&hashes)?));
    } else if let Some(identity) = line.strip_prefix(CODE)
        && let Some((kind, identifier)) = identity.split_once('=')
    {
        metadata
            .code_identities
            .insert(kind.to_owned(), text(identifier)?);
    } else {
        return Ok(false);
    }
    Ok(true)
}

/// The record has a line with the salt, and a line `HASH NAME` for each global.
fn parse_globals(record: &str) -> Result<GlobalHashes, MalformedRecord> {
    let mut lines = record.lines();
    let salt = lines.next().ok_or(MalformedRecord)?.to_owned();
    let mut hashes = SortedMap::new();
    for (hash, name) in lines.filter_map(|line| line.split_once(' ')) {
        hashes.insert(name.to_owned(), hash.to_owned());
    }
    Ok(GlobalHashes { salt, hashes })
}

/// Parses a typed line after its mark.
fn parse_typed<'a>(line: &'a str, kinds: &ParameterKinds) -> Option<(&'a str, Precedence, Value)> {
    let (source, rest) = line.split_once(' ')?;
    let (name, json) = rest.split_once('=')?;
    if !parameter::is_name(name) {
        return None;
    }
    let value = Value::parse(json).ok()?;
    match source {
        "return" => Some((name, Precedence::Returned, value)),
        "set" => Some((name, Precedence::Set, value)),
        "variable" => Some((
            name,
            Precedence::Set,
            kinds.parse_variable(name, &value.as_text()?),
        )),
        _ => None,
    }
}

fn too_large(subject: &str, max_bytes: usize) -> String {
    let max_mib = max_bytes >> 20;
    format!("{subject} exceeds {max_mib} MiB; store large data as an artifact instead")
}

/// An iterator over lines that end in LF or CRLF, or with the file.
struct Lines<'a> {
    rest: &'a [u8],
    number: usize,
}

impl<'a> Lines<'a> {
    fn next(&mut self) -> Result<Option<&'a str>, BadOutput> {
        if self.rest.is_empty() {
            return Ok(None);
        }
        self.number += 1;
        let (line, rest) = match self.rest.iter().position(|byte| *byte == b'\n') {
            Some(end) => (&self.rest[..end], &self.rest[end + 1..]),
            None => (self.rest, &[][..]),
        };
        self.rest = rest;
        let line = line.strip_suffix(b"\r").unwrap_or(line);
        let reason = "invalid UTF-8; outputs must be text, such as `name=value`";
        let line =
            str::from_utf8(line).map_err(|_| OutputLocation::Line(self.number).error(reason))?;
        Ok(Some(line))
    }

    /// The lines before `end`, which stands alone in a line.
    fn read_heredoc(&mut self, end: &str, start_line: usize) -> Result<String, BadOutput> {
        let location = OutputLocation::Line(start_line);
        if end.is_empty() {
            return Err(location.error("missing delimiter after `<<`; expected `name<<END`"));
        }

        let mut text = String::new();
        while let Some(line) = self.next()? {
            if line == end {
                // The last line break belongs to the delimiter.
                text.pop();
                return Ok(text);
            }
            text.extend([line, "\n"]);
        }
        Err(location.error(format!(
            "unterminated multi-line value; expected a line `{end}`"
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_exception_counts_and_only_if_it_is_small() {
        let lines = format!("{EXCEPTION}\"first\"\n{EXCEPTION}\"last\"\nx=1\n");
        assert_eq!(last_exception(lines.as_bytes()).as_deref(), Some("last"));
        let results = parse(lines.as_bytes(), &ParameterKinds::default()).unwrap();
        assert!(results.metadata.is_empty());

        let long = format!("{lines}{EXCEPTION}\"{}\"", "x".repeat(EXCEPTION_BYTES_MAX));
        assert_eq!(last_exception(long.as_bytes()), None);
    }

    #[track_caller]
    fn check(file: &[u8], expected: &[(&str, &str)]) {
        let outputs = parse(file, &ParameterKinds::default()).unwrap().outputs;
        let outputs: Vec<_> = outputs
            .iter()
            .map(|output| (&*output.name, output.value.raw_json()))
            .collect();
        assert_eq!(outputs, expected);
    }

    #[track_caller]
    fn assert_rejected(file: &[u8], location: OutputLocation, reason: &str) {
        let bad = parse(file, &ParameterKinds::default()).unwrap_err();
        assert_eq!(bad.location, location, "{bad}");
        assert!(bad.reason.contains(reason), "{bad}");
    }

    #[test]
    fn records_become_metadata_and_not_outputs() {
        let file =
            format!("{PUT_FILE}\"a.csv\"\n{COLD_START}\"a thread\"\n{CODE}docker=\"sha256:1\"");
        let TaskResults { outputs, metadata } =
            parse(file.as_bytes(), &ParameterKinds::default()).unwrap();
        assert!(outputs.is_empty());
        assert!(metadata.requested_files.contains("a.csv"));
        assert_eq!(metadata.cold_start.as_deref(), Some("a thread"));
        assert_eq!(metadata.image().as_deref(), Some("sha256:1"));
    }

    #[test]
    fn values_are_json_if_they_parse_else_text() {
        check(
            b"n=1\nf=2.50\nt=true\nnull=null\ns=\"quoted\"\nl=[1,2]\no={\"b\":1,\"a\":2}\n\
              text=hello world\nempty=\neq=a=b\nalmost=[1,\nnan=NaN\n",
            &[
                ("almost", "\"[1,\""),
                ("empty", "\"\""),
                ("eq", "\"a=b\""),
                ("f", "2.50"),
                ("l", "[1, 2]"),
                ("n", "1"),
                ("nan", "\"NaN\""),
                ("null", "null"),
                ("o", "{\"b\": 1, \"a\": 2}"),
                ("s", "\"quoted\""),
                ("t", "true"),
                ("text", "\"hello world\""),
            ],
        );
    }

    #[test]
    fn a_declared_type_overrides_inference() {
        use dagmar_types::parameter_kind::ParameterKind::{Integer, Text};
        let kinds = [("version".to_owned(), Text), ("n".to_owned(), Integer)];
        let kinds = kinds.into_iter().collect();
        let outputs = parse(b"version=1.10\nn=few\nsha=12e4567\nrate=1.10\n", &kinds)
            .unwrap()
            .outputs;
        let values: Vec<_> = outputs
            .iter()
            .map(|output| output.value.raw_json())
            .collect();
        assert_eq!(values, ["\"few\"", "1.10", "\"12e4567\"", "\"1.10\""]);
    }

    #[test]
    fn the_last_line_wins_with_any_line_ending() {
        check(
            b"a=1\r\na=2\r\n\r\nb=x\r\na=3",
            &[("a", "3"), ("b", "\"x\"")],
        );
        check(b"", &[]);
        check(b"\n\n", &[]);
        check(b" a-b = 1", &[("a-b", "1")]);
    }

    #[test]
    fn a_heredoc_value_spans_lines() {
        check(
            b"a<<EOF\none\n  two=2\n\nEOF\nb=1\n",
            &[("a", r#""one\n  two=2\n""#), ("b", "1")],
        );
        check(b"a<<EOF\r\n{\r\n\"x\": 1}\r\nEOF", &[("a", "{\"x\": 1}")]);
        check(b"a<<E\nE\n", &[("a", "\"\"")]);
        check(b"a=1<<2\n", &[("a", "\"1<<2\"")]);
        assert_rejected(
            b"x=1\na<<EOF\none\nEOF2\n",
            OutputLocation::Line(2),
            "expected a line `EOF`",
        );
        assert_rejected(b"a<<\none\n", OutputLocation::Line(1), "missing delimiter");
    }

    #[test]
    fn a_bad_line_is_named() {
        assert_rejected(b"a=1\nno value\n", OutputLocation::Line(2), "missing `=`");
        assert_rejected(b"\n\n=1\n", OutputLocation::Line(3), "missing name");
        assert_rejected(b"  =1\n", OutputLocation::Line(1), "missing name");
        assert_rejected(b"a=1\nb=\xff\n", OutputLocation::Line(2), "invalid UTF-8");

        let invalid =
            |name: &str| format!("invalid parameter name `{name}`: {}", parameter::NAME_RULE);
        assert_rejected(b"a\x07b=1\n", OutputLocation::Line(1), &invalid("a\\u{7}b"));
        assert_rejected(b"a b=1\n", OutputLocation::Line(1), &invalid("a b"));
        assert_rejected(
            b"ok=1\r\na\0=1\r\n",
            OutputLocation::Line(2),
            &invalid("a\\u{0}"),
        );
        assert_rejected(b"x y<<END\nEND\n", OutputLocation::Line(1), &invalid("x y"));

        let long = "n".repeat(300);
        let short = "n".repeat(60);
        assert_rejected(
            format!("{long}=1").as_bytes(),
            OutputLocation::Line(1),
            &invalid(&format!("{short}…")),
        );
        assert_rejected(
            b"\x7fELF\x02\x01\x00=\xd0",
            OutputLocation::Line(1),
            "invalid UTF-8",
        );
    }

    #[test]
    fn outputs_over_the_limit_are_refused() {
        let text = "x".repeat(100_000);
        check(
            format!("a={text}\n").as_bytes(),
            &[("a", &format!("\"{text}\""))],
        );
        let many = "é".repeat(VALUES_BYTES_MAX / 5);
        assert_rejected(
            format!("a={many}\n").as_bytes(),
            OutputLocation::File,
            "64 MiB",
        );
    }

    #[test]
    fn typed_lines_keep_their_types_and_returned_values_win() {
        let kinds = [(
            "version".to_owned(),
            dagmar_types::parameter_kind::ParameterKind::Text,
        )];
        let file = "\u{1e}return version=\"1.10\"\n\u{1e}return a=\"1\"\na=2\nb=1\n\u{1e}set b=2\n\
                    \u{1e}variable c=\"[1,2]\"\n\u{1e}set d=\"7\"\n";
        let outputs = parse(file.as_bytes(), &kinds.into_iter().collect())
            .unwrap()
            .outputs;
        let found: Vec<_> = outputs
            .iter()
            .map(|output| (&*output.name, output.value.raw_json(), output.source))
            .collect();
        use OutputSource::{File, Variable};
        let expected = [
            ("a", "\"1\"", File),
            ("b", "1", File),
            ("c", "[1, 2]", Variable),
            ("d", "\"7\"", Variable),
            ("version", "\"1.10\"", File),
        ];
        assert_eq!(found, expected);

        for bad in [
            "",
            "return",
            "return a",
            "return a b=1",
            "return a=x",
            "give a=1",
        ] {
            assert_rejected(
                format!("\u{1e}{bad}\n").as_bytes(),
                OutputLocation::Line(1),
                "invalid typed value",
            );
        }
    }

    /// Checks the outputs after `create` has put something, or nothing, in place of the file.
    #[track_caller]
    fn check_output_file(create: impl FnOnce(&Path), expected: Result<usize, &str>) {
        let directory = tempfile::TempDir::new().unwrap();
        let path = directory.path().join("out");
        create(&path);
        match (
            collect(&path, None, &[], &ParameterKinds::default()),
            expected,
        ) {
            (Ok(results), Ok(count)) => assert_eq!(results.outputs.len(), count),
            (Err(bad), Err(reason)) => assert!(bad.reason.contains(reason), "{bad}"),
            (found, _) => panic!("{found:?}"),
        }
        remove(&path, false);
        assert!(path.symlink_metadata().is_err(), "it is removed");
    }

    #[test]
    fn a_link_or_a_fifo_as_output_file_is_refused_at_once() {
        let mode = Mode::RUSR | Mode::WUSR;
        let fifo = |path: &Path| {
            let kind = rustix::fs::FileType::Fifo;
            rustix::fs::mknodat(rustix::fs::CWD, path, kind, mode, 0).unwrap();
        };
        check_output_file(|_| (), Ok(0));
        check_output_file(|path| fs::write(path, "a=1").unwrap(), Ok(1));
        check_output_file(fifo, Err("not a regular file"));
        check_output_file(
            |path| fs::create_dir_all(path.join("a/b")).unwrap(),
            Err("not a regular file"),
        );
        let link = |path: &Path| std::os::unix::fs::symlink("/dev/zero", path).unwrap();
        check_output_file(link, Err("symbolic link"));
        let endless = |path: &Path| fs::File::create(path).unwrap().set_len(1 << 40).unwrap();
        check_output_file(endless, Err("64 MiB"));
    }

    #[test]
    fn lines_override_variables_and_both_share_one_size_limit() {
        let directory = tempfile::TempDir::new().unwrap();
        let path = directory.path().join("out");
        let create = |lines: &str, exports: &str| {
            fs::write(&path, lines).unwrap();
            fs::write(exported_variables::exports_path(&path), exports).unwrap();
            let collected = collect(
                &path,
                Some(&Scope::default()),
                &[],
                &ParameterKinds::default(),
            );
            remove(&path, true);
            assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0);
            collected.map(|results| results.outputs)
        };

        let all = create(
            "x=1\nb=2\n",
            "export MAGNUS_PRM_x=9\nexport MAGNUS_PRM_a=3\n",
        )
        .unwrap();
        let all: Vec<_> = all
            .iter()
            .map(|output| (&*output.name, output.value.raw_json(), output.source))
            .collect();
        use OutputSource::{File, Variable};
        assert_eq!(
            all,
            [("a", "3", Variable), ("b", "2", File), ("x", "1", File)]
        );

        let exports = format!("export DAGMAR_PRM_b={}", "x".repeat(1_000));
        let much = "x".repeat(VALUES_BYTES_MAX - 100);
        let bad = create(&format!("a={much}\n"), &exports)
            .unwrap_err()
            .to_string();
        assert!(
            bad.starts_with("step outputs: the total size exceeds 64 MiB; "),
            "{bad}"
        );

        let refused = || {
            let collected = collect(
                &path,
                Some(&Scope::default()),
                &[],
                &ParameterKinds::default(),
            );
            collected.unwrap_err().to_string()
        };

        let bad = refused();
        assert!(
            bad.starts_with("exported variables: their file was deleted"),
            "{bad}"
        );

        fs::create_dir(exported_variables::exports_path(&path)).unwrap();
        let bad = refused();
        assert!(
            bad.starts_with("exported variables: not a regular file"),
            "{bad}"
        );
    }

    #[test]
    fn a_script_cannot_return_a_pickle() {
        let parse = |line: &str| parse(line.as_bytes(), &ParameterKinds::default());
        assert!(parse(r#"x=[{"pickle":"gAU=","dagmar_object":1}]"#).is_err());
        assert!(parse(r#"x={"\u0064agmar_expression" :"getattr"}"#).is_err());
        assert!(parse(r#"x=["{\"dagmar_object\": 1}"]"#).is_ok());
    }
}
