//! Ends a run that was exported to Argo Workflows or Step Functions. Its archive is uploaded to the
//! shared store once, and then delivered to outside systems such as MLflow.
//!
//! The last process starts again if its pod is lost, after `argo retry`, and when an execution is
//! redriven. The object `ended/RUN` then names the archive, so that only the delivery is repeated.

use std::time::Duration;

use dagmar_api::{CompletedRun, Notices};
use dagmar_history::store::RunHistory;
use dagmar_history::store::segment::HistorySegmentWriter;
use dagmar_history::store::segment_index::StoredSegment;
use dagmar_run_log::RunSummary;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::HistoryPosition;
use serde::{Deserialize, Serialize};

use super::{Backoff, ExportedRun};
use crate::archiving;
use crate::run_sinks::{self, LocalSinks};

/// The result of [`ExportedRun::end`].
pub struct ExportedEnd {
    pub completion: CompletedRun,
    /// Why the run has not reached the shared store or a destination.
    pub failures: Vec<Error>,
}

/// The content of the object `ended/RUN`: the name and size of the history segment (a file in the
/// shared store) that holds the run's archive.
#[derive(Serialize, Deserialize)]
struct EndMark {
    segment: String,
    bytes: u64,
}

impl ExportedRun {
    /// Ends the run unless it has ended, and tries for `timeout` to deliver it.
    pub fn end(&self, timeout: Duration, notices: &Notices) -> Result<ExportedEnd, Error> {
        if let Some(mark) = self.end_mark()? {
            return Ok(ExportedEnd {
                completion: self.download_archive(mark)?,
                failures: self.deliver(timeout, notices),
            });
        }

        let mut completion = self.run_finalizers()?;
        // Report a failed upload in `failures`. After an `Err`, Argo or Step Functions would start
        // this process again, and the finalizers would run twice.
        if let Err(error) = self.publish_archive(&completion, Backoff::new(timeout, notices)) {
            return Ok(ExportedEnd {
                completion,
                failures: vec![error],
            });
        }

        let run = &self.submission.run;
        for error in self.sinks().send_events(run) {
            completion
                .warnings
                .push(archiving::undelivered_warning(error));
        }
        Ok(ExportedEnd {
            completion,
            failures: self.deliver(timeout, notices),
        })
    }

    pub(super) fn has_ended(&self) -> Result<bool, Error> {
        Ok(self.end_mark()?.is_some())
    }

    fn end_mark(&self) -> Result<Option<EndMark>, Error> {
        self.store.get_json(&self.end_mark_name())
    }

    fn end_mark_name(&self) -> String {
        format!("ended/{}", self.submission.run)
    }

    /// Copies the archive to the shared store, because this container's disk is about to go.
    fn publish_archive(
        &self,
        completion: &CompletedRun,
        mut backoff: Backoff<'_>,
    ) -> Result<(), Error> {
        let history = self.project.history();
        let archive = history.open(&self.submission.run, completion.summary.generation)?;
        let mut writer = HistorySegmentWriter::new_in(self.project.state_dir())?;
        writer.add_archive(false, |put| archive.copy_files(put))?;
        let segment = writer.finish()?;

        let segments = self.store.segments();
        let stored = backoff.retry(|| segments.upload(&segment, HistoryPosition::default()))?;
        let mark = EndMark {
            segment: stored.name,
            bytes: stored.bytes,
        };
        backoff.retry(|| self.store.put_json(&self.end_mark_name(), &mark))
    }

    /// Copies the published archive into this container, with all its deliveries owed.
    fn download_archive(&self, mark: EndMark) -> Result<CompletedRun, Error> {
        let run = &self.submission.run;
        let segments = self.store.segments();
        let segment = StoredSegment {
            name: mark.segment,
            bytes: mark.bytes,
        };
        let damaged = || {
            let message = format!("{} has no archive of {run}", segments.describe(&segment));
            Error::new(Code::Damaged, message)
        };
        let entry = segments.contents(&segment)?.pop().ok_or_else(damaged)?;
        let archive = segments.open(&segment, &entry)?;
        let record = &archive.manifest.record;
        if record.run_id != *run {
            return Err(damaged());
        }

        let history = self.project.history();
        history.add_to_index(&dagmar_history::copy_into(&history, &archive)?)?;
        run_sinks::owe(&self.project, run)?;
        // The flags only select advice, which the process that ended the run has printed.
        Ok(CompletedRun {
            summary: RunSummary::of(record, record.context.pipeline()),
            has_output: false,
            ran_in_place: false,
            may_use_cache: false,
            may_have_notes: false,
            warnings: Vec::new(),
        })
    }

    /// Other containers have written the run's files, so each blob is downloaded when a sink asks.
    fn sinks(&self) -> LocalSinks<'_> {
        let store = self.store.clone();
        let locate_blob = move |blob| {
            store.download(vec![blob])?;
            store.cache.locate(blob)
        };
        LocalSinks::with_blobs(&self.project, Box::new(locate_blob))
    }

    /// Delivers the run, and retries transient failures until `timeout`. Returns the failures of
    /// the last attempt.
    fn deliver(&self, timeout: Duration, notices: &Notices) -> Vec<Error> {
        const HELP: &str = "the run is stored; `argo retry` or a redrive repeats only its delivery";
        let sinks = self.sinks();
        let mut backoff = Backoff::new(timeout, notices);
        loop {
            let failures = sinks.deliver_owed(&self.submission.run);
            for remark in sinks.take_remarks() {
                notices.warn(remark);
            }
            let transient = failures.iter().find(|error| error.code.is_transient());
            if !transient.is_some_and(|error| backoff.wait_after(error)) {
                return failures
                    .into_iter()
                    .map(|error| error.with_help(HELP))
                    .collect();
            }
        }
    }
}
