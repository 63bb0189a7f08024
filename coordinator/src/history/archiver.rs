//! The archiver: writes batches of ended runs to the history, then removes them from the state.
//!
//! In this order, a run can always be found in one of the two. If the leader dies in between, the
//! next one archives the run again.

use std::io;
use std::time::Instant;

use dagmar_common::error::Error;
use dagmar_common::ids::{RunId, RunNo};
use dagmar_common::record::RunRecord;
use dagmar_coordinator_core::query::{NamespaceView, RunView};
use dagmar_daemon::panics::isolated;
use dagmar_runs::archive;
use dagmar_runs::history::segment::HistorySegmentWriter;

use super::backlog::{Batch, Progress};
use super::{ClusterHistory, SEGMENT_BYTES, output};
use crate::run_records::{record_and_graph, summary};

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
    while let Some(mut batch) = history.backlog().take() {
        if let Err(error) = isolated(|| archive_batch(history, on_archived, &mut batch)) {
            tracing::error!(
                runs = batch.len(),
                "cannot archive runs, will retry: {error}"
            );
        }
        history.backlog().finish(batch);
    }
}

fn archive_batch(
    history: &ClusterHistory,
    on_archived: &dyn Fn(&RunRecord),
    batch: &mut Batch,
) -> Result<(), Error> {
    // Return a write error only at the end, so that the runs that were written can still leave.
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

/// Writes the unwritten runs of a batch to as many segments as they need, and marks them as written.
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

    let numbers = unwritten.clone();
    let (ids, position) = history.driver().read(move |state| {
        let runs = numbers.into_iter().filter_map(|run| state.run(run));
        (
            runs.map(|run| run.run_id().clone()).collect::<Vec<RunId>>(),
            state.history_position(),
        )
    })?;
    // Work on a copy, so that encoding large runs does not block the driver.
    let (state, running_trials) = history.driver().monotonic().copy_of_runs(ids)?;
    let output_deadline = Instant::now() + output::ARRIVAL_WAIT;
    let mut runs = unwritten.into_iter().peekable();
    while runs.peek().is_some() {
        let mut writer = history.writer()?;
        let mut added = Vec::new();
        while writer.bytes() < SEGMENT_BYTES
            && let Some(run) = runs.next()
        {
            // After an election, the driver may report runs that have already left the state.
            let Some(view) = state.run(run) else {
                batch.insert(run, Progress::Done);
                continue;
            };
            let view = view.with_running(&running_trials);
            match isolated(|| add_run(history, &mut writer, &view, output_deadline)) {
                Ok(record) => added.push((run, record)),
                Err(error) => {
                    tracing::error!(run = %view.run_id(), %error, "cannot archive the run, will retry");
                }
            }
        }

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

fn add_run(
    history: &ClusterHistory,
    writer: &mut HistorySegmentWriter,
    view: &RunView<'_>,
    output_deadline: Instant,
) -> Result<RunRecord, Error> {
    let (record, graph) = record_and_graph(view);
    let locations = output::locations(view.node_records().map(Ok))?;
    let owner = output::RunGeneration {
        run: record.run_id.clone(),
        generation: record.generation,
    };
    let has_all_output =
        output::add_to_archive(history, writer, &owner, locations, output_deadline)?;
    let lacks_output = !has_all_output;
    let pipeline = summary(view).pipeline;
    let manifest = writer.add_archive(lacks_output, |put| {
        archive::encode(record, &graph, view.node_records().map(Ok), &pipeline, put)
    })?;
    Ok(manifest.record)
}
