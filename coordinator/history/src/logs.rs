//! Stored task output as a stream of chunks, with an end marker that reports missing output.
//!
//! This serves `dagmar logs`. The run log has only the location of each attempt's output, and a
//! `LogReader` fetches the bytes. Metrics are a third stream in the same log, beside stdout and
//! stderr.

use std::sync::Arc;

use crossbeam_channel::{Receiver, Sender, bounded};
use dagmar_api::RunLogEntries;
use dagmar_daemon::panics::isolated;
use dagmar_daemon::spawn_thread;
use dagmar_proto::v1;
use dagmar_run_log::watch::{LogEnd, LogFragment, LogQuery};
use dagmar_run_log::{
    AttemptProcess, AttemptRecord, AttemptStatus, NodeRecord, RunLogEntry, unfold,
};
use dagmar_types::collections::SortedMap;
use dagmar_types::error::Error;
use dagmar_types::graph::is_inside;
use dagmar_types::ids::{ShortWorkerId, WorkerId};
use dagmar_types::lease::LogRange;
use dagmar_types::log_text::{LogStream, LogText};
use dagmar_types::pool::{PoolId, PoolOccupancy};

/// Fragments that wait for a slow client; beyond that the reading thread blocks.
pub const FRAGMENTS_MAX: usize = 16;

pub type InspectionQueries = SortedMap<ShortWorkerId, v1::InspectionQuery>;
pub type Inspections = SortedMap<ShortWorkerId, v1::Inspection>;

/// A source of task output: the segments of a worker in this process, or workers elsewhere. It also
/// reports the reasons for waiting that only workers know.
pub trait LogReader: Send + Sync + 'static {
    /// Reads the output and the metrics of an ended attempt until `visit` returns false.
    fn read(
        &self,
        location: &LogRange,
        visit: &mut dyn FnMut(LogText<&[u8]>) -> bool,
    ) -> Result<(), Error>;

    /// Reads output of a running attempt after its first `from` bytes; None if the attempt is not
    /// running.
    fn live(&self, _location: &LogRange, _from: u64) -> Result<Option<LiveOutput>, Error> {
        Ok(None)
    }

    /// Like [`read`](Self::read), for the metrics that a running attempt has so far. Its location
    /// has only a fence.
    fn read_running(
        &self,
        location: &LogRange,
        visit: &mut dyn FnMut(LogText<&[u8]>),
    ) -> Result<(), Error> {
        self.read(location, &mut |text| {
            visit(text);
            true
        })
    }

    /// Like [`read_running`](Self::read_running), but may leave out all except the last value of
    /// each metric.
    fn read_latest_metrics(
        &self,
        location: &LogRange,
        visit: &mut dyn FnMut(LogText<&[u8]>),
    ) -> Result<(), Error> {
        self.read_running(location, visit)
    }

    /// Asks workers about their running attempts. Those that do not answer in time are left out.
    fn inspect(&self, _queries: InspectionQueries) -> Inspections {
        Inspections::new()
    }

    /// The holders of a pool or a mutex. Only for runs that share them outside of a coordinator.
    fn pool_occupancy(&self, _pool: &PoolId) -> Option<PoolOccupancy> {
        None
    }

    /// The step of another run that holds paths for which this step waits, as `RUN/STEP`, and the
    /// pattern by which it holds them.
    fn path_holder(&self, _step: &str) -> Option<(String, String)> {
        None
    }

    /// Why workers cannot work at the moment, such as `cannot start steps: …`. The id is None for
    /// the worker in this process.
    fn host_faults(&self) -> Vec<(Option<WorkerId>, String)> {
        Vec::new()
    }
}

/// The reader where no output is kept.
pub struct NoLogs;

impl LogReader for NoLogs {
    fn read(&self, _: &LogRange, _: &mut dyn FnMut(LogText<&[u8]>) -> bool) -> Result<(), Error> {
        Ok(())
    }
}

/// A part of the output of a running attempt.
pub struct LiveOutput {
    pub records: Vec<LogText<Vec<u8>>>,
    /// The offset at which the next read begins.
    pub next: u64,
}

/// Reads the log of an attempt for its metrics, whether or not it has ended.
pub fn read_attempt(
    logs: &dyn LogReader,
    attempt: &AttemptRecord,
    visit: &mut dyn FnMut(LogText<&[u8]>),
) -> Result<(), Error> {
    match &attempt.log {
        None => Ok(()),
        Some(location) if attempt.status == AttemptStatus::Running => {
            logs.read_running(location, visit)
        }
        Some(location) => logs.read(location, &mut |text| {
            visit(text);
            true
        }),
    }
}

/// Streams the output of ended attempts, in the order of the run log.
pub fn stream_stored(
    entries: RunLogEntries,
    logs: Arc<dyn LogReader>,
    query: LogQuery,
) -> Result<Receiver<Result<LogFragment, Error>>, Error> {
    let (fragments, receiver) = bounded(FRAGMENTS_MAX);
    let failures = fragments.clone();
    spawn_thread("logs", move || {
        if let Err(error) = isolated(move || send_stored(entries, &*logs, &query, &fragments)) {
            // The client may have gone away.
            let _ = failures.send(Err(error));
        }
    })?;
    Ok(receiver)
}

fn send_stored(
    entries: RunLogEntries,
    logs: &dyn LogReader,
    query: &LogQuery,
    fragments: &Sender<Result<LogFragment, Error>>,
) -> Result<(), Error> {
    let mut send = |fragment| fragments.send(Ok(fragment)).is_ok();
    let mut first_error = None;
    let mut has_client = true;

    for entry in entries {
        if !has_client {
            return Ok(());
        }
        unfold::<Error>(entry?, &mut |entry| {
            let RunLogEntry::Node(node) = entry else {
                return Ok(());
            };
            for AttemptProcess { path, attempt } in selected_processes(query, &node) {
                match send_attempt(logs, query, &path, &attempt, query.offset, &mut send) {
                    Ok(is_connected) => has_client &= is_connected,
                    // Continue, so that one damaged log does not hide the output of other steps.
                    Err(error) => {
                        first_error.get_or_insert(error);
                    }
                }
            }
            Ok(())
        })?;
    }

    first_error.map_or(Ok(()), Err)
}

/// The processes of a node whose logs a query selects: one for each attempt, or for each rank of it.
pub fn selected_processes(query: &LogQuery, node: &NodeRecord) -> Vec<AttemptProcess> {
    let attempts: &[AttemptRecord] = match query.attempt {
        Some(number) => node
            .attempt(number)
            .map(std::slice::from_ref)
            .unwrap_or_default(),
        None => &node.attempts,
    };
    let selected = query.path.as_ref();
    attempts
        .iter()
        .flat_map(|attempt| attempt.processes(&node.path))
        .filter(|process| selected.is_none_or(|path| is_inside(&process.path, path)))
        .collect()
}

/// Sends the stored output after the first `from` bytes, and an end marker. Returns false if the
/// client has disconnected.
pub fn send_attempt(
    logs: &dyn LogReader,
    query: &LogQuery,
    path: &Arc<str>,
    attempt: &AttemptRecord,
    from: u64,
    send: &mut dyn FnMut(LogFragment) -> bool,
) -> Result<bool, Error> {
    let Some(location) = attempt.log else {
        return Ok(true);
    };
    let mut is_connected = true;
    let mut left_to_skip = from;
    let mut omitted = 0;
    logs.read(&location, &mut |text| {
        // Metrics are not output, so they do not count towards the offset `from`.
        if !text.stream.is_output() {
            is_connected = if query.include_metrics {
                send(fragment(path, attempt, text.to_vec()))
            } else {
                true
            };
            return is_connected;
        }
        omitted += text.omitted_bytes;
        let skipped = left_to_skip.min(text.bytes.len() as u64);
        left_to_skip -= skipped;
        is_connected = match text.skip(skipped as usize) {
            Some(rest) => send(fragment(path, attempt, rest.to_vec())),
            None => true,
        };
        is_connected
    })?;
    if !is_connected {
        return Ok(false);
    }

    let is_truncated = attempt.status == AttemptStatus::Lost || location.is_truncated();
    let end = LogEnd {
        // Gaps within the output are reported by their fragments, and must not count twice.
        dropped_bytes: location.dropped_bytes.saturating_sub(omitted),
        is_truncated,
    };
    let empty = LogText {
        stream: LogStream::Stdout,
        at: None,
        omitted_bytes: 0,
        bytes: Vec::new(),
    };
    let last = fragment(path, attempt, empty);
    Ok(send(LogFragment {
        end: Some(end),
        ..last
    }))
}

pub fn fragment(path: &Arc<str>, attempt: &AttemptRecord, text: LogText<Vec<u8>>) -> LogFragment {
    LogFragment {
        path: path.clone(),
        attempt: attempt.number,
        stream: text.stream,
        at: text.at,
        omitted_bytes: text.omitted_bytes,
        bytes: text.bytes,
        end: None,
    }
}
