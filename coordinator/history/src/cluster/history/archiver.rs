//! Moves ended runs from the replicated state to the history.
//!
//! Ended runs wait in the `Backlog`, from which threads take them in batches. A thread writes its
//! batch to segments, files that each hold the archives of many runs. Only then does it remove the
//! runs from the state, so that a run can always be found in one of the two places. If the leader
//! dies in between, the next one archives the run again.
//!
//! We reach the state through the Raft thread, which owns it. Work is wrapped in `isolated`, which
//! turns a panic into an error, so that one bad run cannot stop all archiving.

use std::collections::VecDeque;
use std::io;
use std::time::Instant;

use dagmar_daemon::panics::isolated;
use dagmar_results::BuildId;
use dagmar_run_log::RunRecord;
use dagmar_scheduler::query::RunView;
use dagmar_state_machine::State;
use dagmar_state_machine::query::NamespaceView;
use dagmar_types::error::Error;
use dagmar_types::ids::{HistoryPosition, RunId, RunNo};

use super::backlog::{Batch, Progress};
use super::{ClusterHistory, SEGMENT_BYTES, output};
use crate::cluster::run_records::record_and_graph;
use crate::store::segment::HistorySegmentWriter;

/// Several, so that neither a huge run nor a slow upload holds up the other runs.
const THREADS: usize = 4;

/// Threads that serve the backlog of a history until this is dropped.
pub struct Archiver {
    history: ClusterHistory,
}

impl Archiver {
    /// `on_archived` gets each run as soon as the history has it.
    pub fn start(
        history: ClusterHistory,
        on_archived: impl Fn(&RunRecord) + Clone + Send + 'static,
    ) -> io::Result<Archiver> {
        let archiver = Archiver { history };
        for _ in 0..THREADS {
            let history = archiver.history.clone();
            let on_archived = on_archived.clone();
            std::thread::Builder::new()
                .name("archiver".to_owned())
                .spawn(move || serve(&history, &on_archived))?;
        }
        Ok(archiver)
    }

    pub fn archive(&self, run: RunNo) {
        self.history.backlog().add(run);
    }
}

impl Drop for Archiver {
    fn drop(&mut self) {
        self.history.backlog().close();
    }
}

/// Archives batches until the backlog is closed.
fn serve(history: &ClusterHistory, on_archived: &dyn Fn(&RunRecord)) {
    let namespace = history.driver().namespace();
    let _span = tracing::error_span!("archiver", %namespace).entered();
    while let Some(mut batch) = history.backlog().take() {
        if let Err(error) = isolated(|| archive_batch(history, on_archived, &mut batch)) {
            tracing::error!(
                runs = batch.len(),
                "cannot archive runs, will retry: {error}"
            );
        }
        // This queues the runs that are not `Done` for another attempt.
        history.backlog().finish(batch);
    }
}

fn archive_batch(
    history: &ClusterHistory,
    on_archived: &dyn Fn(&RunRecord),
    batch: &mut Batch,
) -> Result<(), Error> {
    // If writing fails halfway, we still remove the runs that were written before reporting it.
    let write_result = write_batch(history, on_archived, batch);
    remove_written_from_state(history, batch)?;
    write_result
}

/// Takes the written runs of a batch out of the replicated state, and marks them as done.
fn remove_written_from_state(history: &ClusterHistory, batch: &mut Batch) -> Result<(), Error> {
    let driver = history.driver();
    // A run stays in the state while a client still streams its changes or its output.
    let mut leaving = Vec::new();
    for (run, progress) in batch.iter_mut() {
        if *progress == Progress::Written && driver.cluster().is_held(*run) {
            *progress = Progress::Held;
        }
        if *progress == Progress::Written {
            leaving.push(*run);
        }
    }

    if leaving.is_empty() {
        return Ok(());
    }

    // `commit` proposes the Raft command that removes the runs, and waits until it is applied.
    let removed: Vec<RunNo> = if history.commit(leaving.clone()).is_ok() {
        leaving
    } else {
        // This coordinator no longer leads. The runs stay in its backlog until the state shows that
        // the next leader has archived them.
        driver.read(move |state: NamespaceView<'_>| {
            leaving
                .into_iter()
                .filter(|run| state.run(*run).is_none())
                .collect()
        })?
    };
    batch.extend(removed.into_iter().map(|run| (run, Progress::Done)));
    Ok(())
}

/// Writes the unwritten runs of a batch to as many segments as they need, and marks them `Written`.
fn write_batch(
    history: &ClusterHistory,
    on_archived: &dyn Fn(&RunRecord),
    batch: &mut Batch,
) -> Result<(), Error> {
    let unwritten: Vec<RunNo> = batch
        .iter()
        .filter(|(_, progress)| **progress == Progress::Unwritten)
        .map(|(run, _)| *run)
        .collect();
    if unwritten.is_empty() {
        return Ok(());
    }

    let (ids, position) = read_ids_and_position(history, unwritten.clone())?;
    // We work on a copy, so that encoding large runs does not block the driver. The read above has
    // just caught up with the cluster, so this one can skip that round trip (`monotonic`).
    let state = history.driver().monotonic().copy_of_runs(ids)?;
    let source = BatchSource {
        state,
        output_deadline: Instant::now() + output::ARRIVAL_WAIT,
    };

    let mut remaining = VecDeque::from(unwritten);
    while !remaining.is_empty() {
        let mut writer = history.writer()?;
        let added = fill_segment(history, &mut writer, &source, &mut remaining, batch);
        if added.is_empty() {
            continue;
        }
        history.append(writer, position)?;
        for (run, record) in added {
            batch.insert(run, Progress::Written);
            on_archived(&record);
        }
    }
    Ok(())
}

/// Returns the IDs of the `runs` that are still in the state, and how far the history has advanced
/// according to that state. A new segment is stored with the position at which its runs were read.
fn read_ids_and_position(
    history: &ClusterHistory,
    runs: Vec<RunNo>,
) -> Result<(Vec<RunId>, HistoryPosition), Error> {
    let found = history.driver().read(move |state| {
        let views = runs.into_iter().filter_map(|run| state.run(run));
        let ids: Vec<RunId> = views.map(|view| view.run_id().clone()).collect();
        (ids, state.history_position())
    })?;
    Ok(found)
}

/// What the archives of one batch are made from.
struct BatchSource {
    /// A copy of the state with the runs of the batch.
    state: State,
    /// The last lines that a step printed can arrive after its outcome. We wait for them until this
    /// time, which the whole batch shares so that the waits do not add up.
    output_deadline: Instant,
}

/// Takes runs from `remaining` until the segment is full, and returns those that were added to it.
/// A run that cannot be added stays `Unwritten` in `batch`, and so is retried later.
fn fill_segment(
    history: &ClusterHistory,
    writer: &mut HistorySegmentWriter,
    source: &BatchSource,
    remaining: &mut VecDeque<RunNo>,
    batch: &mut Batch,
) -> Vec<(RunNo, RunRecord)> {
    let mut added = Vec::new();
    while writer.bytes() < SEGMENT_BYTES
        && let Some(run) = remaining.pop_front()
    {
        // After an election, we may be asked to archive a run that has already left the state.
        let Some(view) = source.state.run(run) else {
            batch.insert(run, Progress::Done);
            continue;
        };
        let _span = tracing::error_span!("archive", run = %view.run_id()).entered();
        match isolated(|| add_run(history, writer, &view, source.output_deadline)) {
            Ok(record) => added.push((run, record)),
            Err(error) => tracing::error!(%error, "cannot archive the run, will retry"),
        }
    }
    added
}

/// Adds the archive of one run to a segment, along with what its steps have printed. If that output
/// is too large or arrives too late, the archive is marked as lacking output.
fn add_run(
    history: &ClusterHistory,
    writer: &mut HistorySegmentWriter,
    view: &RunView<'_>,
    output_deadline: Instant,
) -> Result<RunRecord, Error> {
    let (record, graph) = record_and_graph(view);
    let locations = output::locations(view.node_records().map(Ok))?;
    let owner = BuildId::new(&record.run_id, record.generation);
    let has_all_output =
        output::add_to_archive(history, writer, &owner, locations, output_deadline)?;
    let lacks_output = !has_all_output;
    let pipeline = view.summary().pipeline;
    let manifest = writer.add_archive(lacks_output, |put| {
        crate::encode(record, &graph, view.node_records().map(Ok), &pipeline, put)
    })?;
    Ok(manifest.record)
}
