//! Fetches the run log or the timeline of a run.

use bytes::Bytes;
use dagmar_api::RunLog;
use dagmar_common::error::Error;
use dagmar_common::ids::RunId;
use dagmar_common::record::timeline::{Timeline, TimelineQuery};
use dagmar_common::record::{RunLogEntry, RunRecord};
use dagmar_proto::convert::{Malformed, timeline_back, timeline_request};
use dagmar_proto::v1;
use dagmar_proto::v1::diagram_service_client::DiagramServiceClient;

use super::{ANSWER_BYTES_MAX, REPEATS, malformed};
use crate::Client;

impl Client {
    pub(super) fn read_run_log(&self, run: &RunId) -> Result<RunLog, Error> {
        let request = v1::GetRunRequest { run_id: run.as_str().to_owned() };
        let stream = self.call_with_retries(REPEATS, || {
            let request = request.clone();
            self.ask(|mut service| async move { service.get_run(request).await })
        })?;
        let mut parts = self
            .messages(stream)
            .map(|message| message?.part.ok_or_else(|| malformed(Malformed("part"))));
        let Some(v1::get_run_response::Part::Record(record)) = parts.next().transpose()? else {
            return Err(malformed(Malformed("record")));
        };
        let record = RunRecord::try_from(record).map_err(malformed)?;
        let (mut graph, mut first) = (Vec::new(), None);
        while let Some(part) = parts.next().transpose()? {
            match part {
                v1::get_run_response::Part::Graph(piece) => graph.extend_from_slice(&piece),
                other => {
                    first = Some(other);
                    break;
                }
            }
        }
        let parts = first.map(Ok).into_iter().chain(parts);
        let entries = parts.flat_map(|part| match part {
            Ok(v1::get_run_response::Part::Entries(several)) => {
                let one = |entry: v1::RunLogEntry| RunLogEntry::try_from(entry).map_err(malformed);
                several.entries.into_iter().map(one).collect()
            }
            Ok(_) => vec![Err(malformed(Malformed("entries")))],
            Err(error) => vec![Err(error)],
        });
        Ok(RunLog { record, graph: Bytes::from(graph), entries: Box::new(entries) })
    }

    /// Fetches page by page, since the server limits the rows per response.
    pub(super) fn read_timeline(
        &self,
        run: &RunId,
        question: &TimelineQuery,
    ) -> Result<Timeline, Error> {
        let mut whole = Timeline::default();
        loop {
            let (skip, most) = (question.skip + whole.rows.len(), question.most - whole.rows.len());
            let question = TimelineQuery { skip, most, ..question.clone() };
            let request = timeline_request(run, &question);
            let mut service = DiagramServiceClient::new(self.connection())
                .max_decoding_message_size(ANSWER_BYTES_MAX);
            let answer = self.ask(|_| async move { service.get_timeline(request).await })?;
            let page = timeline_back(answer).map_err(malformed)?;
            let is_last = page.rows.is_empty();
            whole.total = page.total;
            whole.rows.extend(page.rows);
            if is_last || whole.rows.len() >= question.most.min(page.total as usize) {
                return Ok(whole);
            }
        }
    }
}
