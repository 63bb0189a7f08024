//! Fetches the run log or the timeline of a run.
//!
//! A run log arrives as a stream: the record, the graph in chunks, and then batches of entries. The
//! entries are decoded as the caller reads them, so a large run is never in memory as a whole.

use bytes::Bytes;
use dagmar_proto::convert::{MalformedMessage, timeline_from_wire, timeline_request};
use dagmar_proto::v1;
use dagmar_proto::v1::get_run_response::Part;
use dagmar_run_log::timeline::{Timeline, TimelineQuery};
use dagmar_run_log::{RunLogEntry, RunRecord};
use dagmar_types::error::Error;
use dagmar_types::ids::RunId;

use super::malformed_error;
use crate::RunLog;
use crate::client::Client;

impl Client {
    pub(super) fn read_run_log(&self, run: &RunId) -> Result<RunLog, Error> {
        let request = v1::GetRunRequest {
            run_id: run.as_str().to_owned(),
        };
        let stream = self.call_idempotent(request)?;
        let mut parts = self.messages(stream).map(|message| {
            message?
                .part
                .ok_or_else(|| malformed_error(MalformedMessage("part")))
        });
        let Some(Part::Record(record)) = parts.next().transpose()? else {
            return Err(malformed_error(MalformedMessage("record")));
        };

        let record = RunRecord::try_from(record).map_err(malformed_error)?;
        let mut graph = Vec::new();
        let mut first_batch = None;
        while let Some(part) = parts.next().transpose()? {
            match part {
                Part::Graph(chunk) => graph.extend_from_slice(&chunk),
                other => {
                    first_batch = Some(other);
                    break;
                }
            }
        }

        // Finding the end of the graph has consumed the first batch of entries. Put it back.
        let parts = first_batch.map(Ok).into_iter().chain(parts);
        let entries = parts.flat_map(|part| match part {
            Ok(Part::Entries(batch)) => {
                let decode =
                    |entry: v1::RunLogEntry| RunLogEntry::try_from(entry).map_err(malformed_error);
                batch.entries.into_iter().map(decode).collect()
            }
            Ok(_) => vec![Err(malformed_error(MalformedMessage("entries")))],
            Err(error) => vec![Err(error)],
        });
        Ok(RunLog {
            record,
            graph: Bytes::from(graph),
            entries: Box::new(entries),
        })
    }

    /// Fetches page by page, since the server limits the rows per response.
    pub(super) fn read_timeline(
        &self,
        run: &RunId,
        query: &TimelineQuery,
    ) -> Result<Timeline, Error> {
        let mut timeline = Timeline::default();
        loop {
            let offset = query.offset + timeline.rows.len();
            let limit = query.limit - timeline.rows.len();
            let page_query = TimelineQuery {
                offset,
                limit,
                ..query.clone()
            };
            let response = self.call(timeline_request(run, &page_query))?;
            let page = timeline_from_wire(response).map_err(malformed_error)?;
            let is_past_end = page.rows.is_empty();
            timeline.total = page.total;
            timeline.rows.extend(page.rows);
            if is_past_end || timeline.rows.len() >= query.limit.min(page.total as usize) {
                return Ok(timeline);
            }
        }
    }
}
