//! The run log as a stream of JSON text.
//!
//! The document can be too large for memory, so a thread writes it into a bounded channel, and
//! waits whenever the client is slow.

use std::io::{self, Write};
use std::sync::Arc;

use crossbeam_channel::{Sender, bounded};
use dagmar_api::{JsonChunks, MetricPages, RunAccess, RunLog, RunLogEntries, StepFilter};
use dagmar_cache::advice::{CacheAdvice, TracedSteps};
use dagmar_daemon::panics::isolated;
use dagmar_daemon::spawn_thread;
use dagmar_proto::v1;
use dagmar_run_log::json::{RunLogHeader, RunLogWriter};
use dagmar_run_log::metric_series::expand_metrics;
use dagmar_run_log::{NodeStatus, RunLogEntry};
use dagmar_storage::BlobSource;
use dagmar_storage::tree::StoreLister;
use dagmar_types::error::{Code, Error};
use dagmar_types::graph::is_inside;
use dagmar_types::ids::check_run_id;
use dagmar_types::step_path::parse_step_path;

use crate::views::metrics::SeriesCursor;
use crate::{RunBackend, Runs};

const CHUNK_BYTES: usize = 64 << 10;
/// Chunks that wait for a slow reader before the writing thread blocks.
const CHUNKS_MAX: usize = 4;

/// Writes the document on a thread that ends when the iterator is dropped.
pub(crate) fn stream(
    runs: &Runs<impl RunBackend>,
    request: v1::GetRunLogRequest,
) -> Result<JsonChunks, Error> {
    let v1::GetRunLogRequest {
        run_id,
        path,
        attempt,
        outline,
    } = request;
    let run = check_run_id(&run_id)?;
    let metrics_request = v1::GetMetricsRequest {
        run_id,
        path,
        include_series: true,
        ..Default::default()
    };
    let path = parse_step_path(&metrics_request.path)?;
    let filter = StepFilter::new(
        (!path.is_empty()).then_some(path),
        (attempt > 0).then_some(attempt),
    );
    let mut run_log = runs.run_log(&run)?;
    if outline {
        run_log.entries = only_failed_frames(run_log.entries);
    }
    let runs = runs.clone();
    let (sender, receiver) = bounded(CHUNKS_MAX);
    spawn_thread("run-log-json", move || {
        let mut out = Chunker {
            buffer: Vec::new(),
            sender,
        };
        let read_metrics = || runs.metrics(&metrics_request);
        let result = isolated(|| write(&mut out, run_log, filter, outline, &runs.0, &read_metrics));
        // The last chunk is withheld after an error, so that the document is never well-formed.
        let last = result.map(|()| out.take_text());
        let _ = out.sender.send(last);
    })?;
    Ok(Box::new(receiver.into_iter()))
}

/// Keeps the top-level steps, and the frames that lead to failures.
fn only_failed_frames(entries: RunLogEntries) -> RunLogEntries {
    let mut omitted_frame: Option<Arc<str>> = None;
    Box::new(entries.filter(move |entry| {
        let Ok(entry) = entry else { return true };
        if let Some(omitted) = &omitted_frame
            && is_inside(entry.path(), omitted)
        {
            return false;
        }
        match entry {
            RunLogEntry::Frame(frame) if frame.status != NodeStatus::Failed => {
                omitted_frame = Some(frame.path.clone());
                false
            }
            RunLogEntry::Repeated(repeated) => repeated.status == NodeStatus::Failed,
            RunLogEntry::Frame(_) | RunLogEntry::Node(_) => true,
        }
    }))
}

fn write(
    out: &mut Chunker,
    run_log: RunLog,
    mut filter: StepFilter,
    is_outline: bool,
    store: &dyn BlobSource,
    read_metrics: &dyn Fn() -> Result<MetricPages, Error>,
) -> Result<(), Error> {
    let graph = run_log.decode_graph()?;
    let record = &run_log.record;
    let to_error = |error: io::Error| {
        let run = &record.run_id;
        Error::new(
            Code::Damaged,
            format!("cannot write the run log of {run}: {error}"),
        )
    };

    let header = RunLogHeader {
        record,
        graph: &graph,
        code: &record.context.code_identities,
    };
    let lister = StoreLister::new(store);
    let read_environment = |blob| store.read_environment(blob).ok().flatten();
    let mut writer = RunLogWriter::begin(out, header, &lister)
        .map_err(to_error)?
        .with_environments(&read_environment);
    // Series of metrics are in the logs of the steps. Read those only once a step needs them.
    let mut series = None;
    let mut traced = TracedSteps::default();
    for entry in run_log.entries {
        let entry = entry?;
        traced.push(&entry);
        filter.apply(entry, &mut |mut entry| {
            if let RunLogEntry::Node(node) = &mut entry {
                expand_metrics(&mut node.metadata, |visit| {
                    let series = series.get_or_insert_with(|| SeriesCursor::new(read_metrics()));
                    series.visit(&node.path, visit);
                });
            }
            writer.entry(entry).map_err(to_error)
        })?;
    }
    filter.check_found(&record.run_id)?;

    // A step that has yet to run, or was left out, may show that a file is a real input.
    if record.ended_at.is_some() && !is_outline {
        let advice = traced.advice(record, &graph, store);
        writer.cache_advice = advice.iter().map(CacheAdvice::to_json).collect();
    }
    writer.finish().map_err(to_error)
}

/// Sends what is written in chunks that end at character boundaries.
struct Chunker {
    buffer: Vec<u8>,
    sender: Sender<Result<String, Error>>,
}

impl Chunker {
    /// Takes the buffer, except for an incomplete character at its end.
    fn take_text(&mut self) -> String {
        let text = self
            .buffer
            .utf8_chunks()
            .next()
            .map_or("", |chunk| chunk.valid())
            .to_owned();
        self.buffer.drain(..text.len());
        text
    }
}

impl Write for Chunker {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.buffer.len() >= CHUNK_BYTES {
            let chunk = self.take_text();
            self.sender
                .send(Ok(chunk))
                .map_err(|_| io::ErrorKind::BrokenPipe)?;
        }
        let length = bytes.len().min(CHUNK_BYTES);
        self.buffer.extend_from_slice(&bytes[..length]);
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunks_do_not_split_characters() {
        let text = "€".repeat(CHUNK_BYTES);
        let (sender, receiver) = bounded(8);
        let mut out = Chunker {
            buffer: Vec::new(),
            sender,
        };
        out.write_all(text.as_bytes()).unwrap();
        let mut chunks: Vec<String> = receiver.try_iter().map(Result::unwrap).collect();
        assert_eq!(chunks.len(), 2);
        chunks.push(out.take_text());
        assert_eq!(chunks.concat(), text);
    }
}
