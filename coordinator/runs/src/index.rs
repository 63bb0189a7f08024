//! The index of ended runs: one line with a checksum for each run, appended under a lock.

use std::borrow::Cow;
use std::collections::{BTreeSet, HashSet};
use std::fs::{File, OpenOptions};
use std::io::{BufRead, BufReader, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt;

use dagmar_common::error::Error;
use dagmar_common::ids::{Digest, RunId};
use dagmar_common::record::{NodeCounts, RunStatus, RunSummary};
use dagmar_common::time::WallTime;
use dagmar_storage::files;
use serde::{Deserialize, Serialize};

use super::RunHistory;

const VERSION: u64 = 1;
const BLOCK_BYTES: u64 = 64 << 10;

/// Content of the index, and its damaged lines.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct RunIndex {
    /// In the order in which the runs ended; the last line of a run counts.
    pub runs: Vec<RunSummary>,
    /// One message for each damaged line.
    pub damage: Vec<String>,
}

/// Appends a run durably.
pub fn append(history: &RunHistory, summary: &RunSummary) -> Result<(), Error> {
    let path = history.index_path();
    let to_error = |error| Error::storage("append to", &path, &error);
    let mut options = OpenOptions::new();
    let mut file = options.create(true).read(true).append(true).open(&path).map_err(to_error)?;
    file.lock().map_err(to_error)?;
    let mut line = Vec::new();
    // A writer that died may have left half a line; start a new one.
    if file.seek(SeekFrom::End(0)).map_err(to_error)? > 0 {
        let mut last = [0];
        file.seek(SeekFrom::End(-1)).map_err(to_error)?;
        file.read_exact(&mut last).map_err(to_error)?;
        if last != *b"\n" {
            line.push(b'\n');
        }
    }
    let text = serde_json::to_string(&LineV1::of(summary));
    let text = text.map_err(|error| to_error(error.into()))?;
    line.extend_from_slice(format!("{:08x} {text}\n", crc32c::crc32c(text.as_bytes())).as_bytes());
    file.write_all(&line).map_err(to_error)?;
    file.sync_data().map_err(to_error)
}

/// Removes runs from the index. A line that another process appends at the same time may be lost;
/// its archive is then read instead.
pub fn remove(history: &RunHistory, runs: &BTreeSet<RunId>) -> Result<(), Error> {
    let path = history.index_path();
    let Some(bytes) = files::read_if_exists(&path)? else { return Ok(()) };
    let is_kept = |line: &&[u8]| !parse(line).is_ok_and(|run| runs.contains(&run.run_id));
    let lines: Vec<&[u8]> = bytes.split(|byte| *byte == b'\n').filter(is_kept).collect();
    files::replace(&path, &lines.join(&b'\n'))
}

/// Reads the index. Torn and damaged lines are reported and do not affect others.
pub fn read(history: &RunHistory) -> Result<RunIndex, Error> {
    let Some(file) = open(history)? else { return Ok(RunIndex::default()) };
    let (runs, damage) = parse_lines(history, &file, |line, _| parse(line))?;
    Ok(RunIndex { runs: keep_last_per_run(runs, |run| run.run_id.clone()).0, damage })
}

/// Reads up to `limit` of the most recently submitted runs, and the ids of all. The other lines are
/// only parsed for their id and time.
pub fn newest(history: &RunHistory, limit: usize) -> Result<(RunIndex, HashSet<RunId>), Error> {
    let Some(file) = open(history)? else { return Ok(Default::default()) };
    let read = |line: &[u8], offset| {
        let text = verify_checksum(line)?;
        let parse_fully = || summary(text).map(|run| (run.run_id, run.submitted_at));
        let (run, submitted) = parse_key(text).map_or_else(parse_fully, Ok)?;
        Ok((run, submitted, offset, line.len()))
    };
    let (keys, mut damage) = parse_lines(history, &file, read)?;
    let (mut keys, names) = keep_last_per_run(keys, |(run, ..)| run.clone());
    if limit < keys.len() {
        keys.select_nth_unstable_by(limit, |a, b| (b.1, &b.0).cmp(&(a.1, &a.0)));
        keys.truncate(limit);
    }
    let mut runs = Vec::with_capacity(keys.len());
    for (run, _, offset, length) in keys {
        let mut line = vec![0; length];
        let read = file.read_exact_at(&mut line, offset).map_err(|error| error.to_string());
        match read.and_then(|()| parse(&line)) {
            Ok(summary) => runs.push(summary),
            Err(reason) => damage.push(format!("the index entry of {run} is corrupt: {reason}")),
        }
    }
    Ok((RunIndex { runs, damage }, names))
}

/// Extracts the id and the submission time from a line that [`append`] wrote, without parsing the
/// rest.
fn parse_key(text: &[u8]) -> Option<(RunId, WallTime)> {
    let rest = str::from_utf8(text).ok()?.strip_prefix(r#"{"v":1,"run":""#)?;
    let (run, rest) = rest.split_once('"').filter(|(run, _)| !run.contains('\\'))?;
    // Only numbers follow this field.
    let submitted = rest.rsplit(',').find_map(|field| field.strip_prefix(r#""submitted":"#))?;
    Some((RunId::new(run), WallTime(submitted.parse().ok()?)))
}

fn open(history: &RunHistory) -> Result<Option<File>, Error> {
    match File::open(history.index_path()) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        file => {
            file.map(Some).map_err(|error| Error::storage("read", &history.index_path(), &error))
        }
    }
}

/// Parses all lines, each with its offset, and reports the damaged ones.
fn parse_lines<T>(
    history: &RunHistory,
    file: &File,
    read: impl Fn(&[u8], u64) -> Result<T, String>,
) -> Result<(Vec<T>, Vec<String>), Error> {
    let index = history.index_path();
    let (path, mut items, mut damage) = (index.display(), Vec::new(), Vec::new());
    let mut reader = BufReader::with_capacity(BLOCK_BYTES as usize, file);
    let (mut buffer, mut offset, mut number) = (Vec::new(), 0, 1);
    let to_error = |error| Error::storage("read", &index, &error);
    while reader.read_until(b'\n', &mut buffer).map_err(to_error)? > 0 {
        let line = buffer.strip_suffix(b"\n").unwrap_or(&buffer);
        match read(line, offset) {
            Ok(item) => items.push(item),
            Err(_) if line.is_empty() => {}
            Err(_) if line == buffer => {
                damage.push(format!("the last line of {path} is incomplete"));
                break;
            }
            Err(reason) => damage.push(format!("line {number} of {path} is corrupt: {reason}")),
        }
        (offset, number) = (offset + buffer.len() as u64, number + 1);
        buffer.clear();
    }
    Ok((items, damage))
}

/// Keeps the last line of each run, and returns the names of all.
fn keep_last_per_run<T>(mut lines: Vec<T>, name: impl Fn(&T) -> RunId) -> (Vec<T>, HashSet<RunId>) {
    let mut seen = HashSet::with_capacity(lines.len());
    lines.reverse();
    lines.retain(|line| seen.insert(name(line)));
    lines.reverse();
    (lines, seen)
}

/// The length of the index in bytes, and thus the offset of the next entry.
pub fn length(history: &RunHistory) -> Result<u64, Error> {
    let path = history.index_path();
    match std::fs::metadata(&path) {
        Ok(file) => Ok(file.len()),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(0),
        Err(error) => Err(Error::storage("read", &path, &error)),
    }
}

/// Opens the index, and returns its length between two appends.
pub(crate) fn open_at_end(history: &RunHistory) -> Result<Option<(File, u64)>, Error> {
    let Some(file) = open(history)? else { return Ok(None) };
    let to_error = |error| Error::storage("read", &history.index_path(), &error);
    file.lock_shared().map_err(to_error)?;
    let length = file.metadata().map_err(to_error)?.len();
    file.unlock().map_err(to_error)?;
    Ok(Some((file, length)))
}

/// The runs in the lines from an offset on.
pub fn read_from(history: &RunHistory, offset: u64) -> Result<Vec<RunSummary>, Error> {
    let path = history.index_path();
    let to_error = |error| Error::storage("read", &path, &error);
    if length(history)? <= offset {
        return Ok(Vec::new());
    }
    let mut bytes = Vec::new();
    let mut file = File::open(&path).map_err(to_error)?;
    file.seek(SeekFrom::Start(offset)).map_err(to_error)?;
    file.read_to_end(&mut bytes).map_err(to_error)?;
    Ok(bytes.split(|byte| *byte == b'\n').filter_map(|line| parse(line).ok()).collect())
}

/// Reads the lines before an offset, backwards, until `visit` returns false. Returns the offset of
/// the last line that was read. Damaged lines are skipped; [`read`] reports them.
pub fn scan_backwards(
    history: &RunHistory,
    offset: u64,
    visit: &mut dyn FnMut(RunSummary) -> bool,
) -> Result<u64, Error> {
    let path = history.index_path();
    let to_error = |error| Error::storage("read", &path, &error);
    let mut position = offset.min(length(history)?);
    if position == 0 {
        return Ok(0);
    }
    let file = File::open(&path).map_err(to_error)?;
    // The bytes read so far of a line that may start in an earlier block.
    let mut text = Vec::new();
    while position > 0 {
        let size = position.min(BLOCK_BYTES);
        position -= size;
        let mut block = vec![0; size as usize];
        file.read_exact_at(&mut block, position).map_err(to_error)?;
        block.append(&mut text);
        text = block;
        while let Some(start) = last_line(&text) {
            if start == 0 && position > 0 {
                break;
            }
            let line = text[start..].strip_suffix(b"\n").unwrap_or(&text[start..]);
            let run = parse(line).ok();
            text.truncate(start);
            if run.is_some_and(|run| !visit(run)) {
                return Ok(position + start as u64);
            }
        }
    }
    Ok(0)
}

/// The offset of the last line.
fn last_line(text: &[u8]) -> Option<usize> {
    (0..text.len()).rev().find(|index| *index == 0 || text[index - 1] == b'\n')
}

fn parse(line: &[u8]) -> Result<RunSummary, String> {
    summary(verify_checksum(line)?)
}

/// Verifies the checksum of a line and returns its payload.
fn verify_checksum(line: &[u8]) -> Result<&[u8], String> {
    let (checksum, text) = line.split_at_checked(9).ok_or("too short")?;
    let checksum = str::from_utf8(checksum).ok().and_then(|checksum| checksum.strip_suffix(' '));
    if checksum.and_then(|checksum| u32::from_str_radix(checksum, 16).ok())
        != Some(crc32c::crc32c(text))
    {
        return Err("checksum mismatch".to_owned());
    }
    Ok(text)
}

fn summary(text: &[u8]) -> Result<RunSummary, String> {
    let describe = |error: serde_json::Error| error.to_string();
    match serde_json::from_slice::<LineV1<'_>>(text) {
        Ok(line) if line.v == VERSION => line.summary().ok_or_else(|| "invalid graph hash".into()),
        read => {
            let Version { v } = serde_json::from_slice(text).map_err(describe)?;
            match read {
                Err(error) if v == VERSION => Err(describe(error)),
                _ => Err(format!("unknown version {v}, written by a newer dagmar")),
            }
        }
    }
}

#[derive(Deserialize)]
struct Version {
    v: u64,
}

/// A line without its checksum.
#[derive(Serialize, Deserialize)]
struct LineV1<'a> {
    v: u64,
    #[serde(borrow)]
    run: Cow<'a, str>,
    tag: String,
    pipeline: String,
    generation: u32,
    #[serde(borrow)]
    graph: Cow<'a, str>,
    status: StatusV1,
    reason: String,
    submitted: i64,
    ended: Option<i64>,
    /// Waiting, active, succeeded, failed, skipped and cancelled nodes.
    counts: [u64; 6],
    #[serde(default, skip_serializing_if = "Option::is_none")]
    first: Option<i64>,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    partition: String,
    /// The version of the deployed pipeline, and the number of the trigger's kind.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    deployed: Option<(u32, i32)>,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum StatusV1 {
    Running,
    Succeeded,
    Failed,
    Cancelled,
}

impl LineV1<'_> {
    fn of(summary: &RunSummary) -> LineV1<'_> {
        let counts = &summary.counts;
        LineV1 {
            v: VERSION,
            run: summary.run_id.as_str().into(),
            tag: summary.tag.clone(),
            pipeline: summary.pipeline.clone(),
            generation: summary.generation,
            graph: summary.graph.to_string().into(),
            status: match summary.status {
                RunStatus::Running => StatusV1::Running,
                RunStatus::Succeeded => StatusV1::Succeeded,
                RunStatus::Failed => StatusV1::Failed,
                RunStatus::Cancelled => StatusV1::Cancelled,
            },
            reason: summary.reason.clone(),
            submitted: summary.submitted_at.0,
            ended: summary.ended_at.map(|at| at.0),
            first: summary.first_submitted_at.map(|at| at.0),
            partition: summary.partition.clone(),
            deployed: (summary.version > 0).then_some((summary.version, summary.trigger.into())),
            counts: [
                counts.waiting,
                counts.active,
                counts.succeeded,
                counts.failed,
                counts.skipped,
                counts.cancelled,
            ],
        }
    }

    /// None if `graph` is not a digest.
    fn summary(self) -> Option<RunSummary> {
        let [waiting, active, succeeded, failed, skipped, cancelled] = self.counts;
        let (version, trigger) = self.deployed.unwrap_or_default();
        Some(RunSummary {
            run_id: RunId::new(&self.run),
            tag: self.tag,
            pipeline: self.pipeline,
            generation: self.generation,
            graph: Digest::from_hex(&self.graph)?,
            status: match self.status {
                StatusV1::Running => RunStatus::Running,
                StatusV1::Succeeded => RunStatus::Succeeded,
                StatusV1::Failed => RunStatus::Failed,
                StatusV1::Cancelled => RunStatus::Cancelled,
            },
            hold: None,
            reason: self.reason,
            submitted_at: WallTime(self.submitted),
            ended_at: self.ended.map(WallTime),
            first_submitted_at: self.first.map(WallTime),
            partition: self.partition,
            version,
            trigger: trigger.try_into().unwrap_or_default(),
            counts: NodeCounts { waiting, active, succeeded, failed, skipped, cancelled },
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{history_dir, summary};

    fn names(index: &RunIndex) -> Vec<&str> {
        index.runs.iter().map(|run| run.run_id.as_str()).collect()
    }

    #[test]
    fn the_last_line_of_a_run_wins() {
        let dir = history_dir();
        let history = RunHistory::at(dir.path());
        assert_eq!(read(&history), Ok(RunIndex::default()));
        let retried = RunSummary { generation: 1, ..summary("a", RunStatus::Succeeded) };
        let runs = [summary("a", RunStatus::Failed), summary("b", RunStatus::Cancelled), retried];
        for run in &runs {
            append(&history, run).unwrap();
        }
        let index = read(&history).unwrap();
        assert_eq!((index.runs, index.damage), (runs[1..].to_vec(), Vec::new()));
    }

    #[test]
    fn the_newest_runs_are_those_that_were_submitted_last() {
        let dir = history_dir();
        let history = RunHistory::at(dir.path());
        for (name, submitted) in [("c", 30), ("a", 10), ("d", 40), ("b", 20), ("a", 10)] {
            let run = summary(name, RunStatus::Failed);
            append(&history, &RunSummary { submitted_at: WallTime(submitted), ..run }).unwrap();
        }
        let all = read(&history).unwrap();
        for limit in 0..=5 {
            let (index, listed) = newest(&history, limit).unwrap();
            let (mut found, count) = (names(&index), limit.min(4));
            found.sort_unstable();
            assert_eq!((found, listed.len()), (["a", "b", "c", "d"][4 - count..].to_vec(), 4));
            assert!(index.runs.iter().all(|run| all.runs.contains(run)));
        }
    }

    #[test]
    fn a_torn_last_line_is_reported_and_affects_no_other() {
        let dir = history_dir();
        let history = RunHistory::at(dir.path());
        append(&history, &summary("a", RunStatus::Failed)).unwrap();
        append(&history, &summary("b", RunStatus::Failed)).unwrap();
        let intact = std::fs::read(history.index_path()).unwrap();
        let first = intact.iter().position(|byte| *byte == b'\n').unwrap() + 1;
        for cut in first + 1..intact.len() - 1 {
            std::fs::write(history.index_path(), &intact[..cut]).unwrap();
            let torn = read(&history).unwrap();
            assert_eq!((names(&torn), torn.damage.len()), (vec!["a"], 1), "cut at {cut}");
            append(&history, &summary("c", RunStatus::Failed)).unwrap();
            let healed = read(&history).unwrap();
            assert_eq!((names(&healed), healed.damage.len()), (vec!["a", "c"], 1));
        }
    }

    #[test]
    fn a_flipped_byte_is_reported_and_loses_one_line() {
        let dir = history_dir();
        let history = RunHistory::at(dir.path());
        append(&history, &summary("a", RunStatus::Failed)).unwrap();
        append(&history, &summary("b", RunStatus::Succeeded)).unwrap();
        let intact = std::fs::read(history.index_path()).unwrap();
        for at in 0..intact.len() {
            let mut damaged = intact.clone();
            damaged[at] ^= 0x15;
            std::fs::write(history.index_path(), &damaged).unwrap();
            let index = read(&history).unwrap();
            // Without its final newline the last line is still complete.
            let is_last = at == intact.len() - 1;
            assert!(is_last || !index.damage.is_empty(), "byte {at}");
            assert!(index.runs.len() <= 2 && index.runs.iter().all(|run| run.tag == "weekly"));
        }
    }

    #[test]
    fn concurrent_writers_lose_nothing() {
        let dir = history_dir();
        let history = RunHistory::at(dir.path());
        std::thread::scope(|scope| {
            for writer in 0..4 {
                let history = &history;
                scope.spawn(move || {
                    for number in 0..25 {
                        let name = format!("{writer}-{number}");
                        append(history, &summary(&name, RunStatus::Succeeded)).unwrap();
                    }
                });
            }
        });
        let index = read(&history).unwrap();
        assert_eq!((index.runs.len(), index.damage.len()), (100, 0));
    }
}
