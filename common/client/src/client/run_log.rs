//! A whole run, or its timeline, as it comes over the wire.

use std::sync::Arc;

use bytes::Bytes;
use dagmar_api::RunLog;
use dagmar_common::error::Error;
use dagmar_common::ids::RunId;
use dagmar_common::record::timeline::{Timeline, TimelineQuestion};
use dagmar_common::record::{RunLogEntry, RunRecord};
use dagmar_proto::convert::{Malformed, timeline_back, timeline_request};
use dagmar_proto::v1;
use dagmar_proto::v1::picture_service_client::PictureServiceClient;
use tokio::runtime::Runtime;

use super::{ANSWER_BYTES_MAX, REPEATS, Request, malformed};
use crate::Client;

impl Client {
    pub(super) fn read_story(&self, run: &RunId) -> Result<RunLog, Error> {
        let request = v1::GetRunRequest { run_id: run.as_str().to_owned() };
        let stream = self.ask_patiently(REPEATS, || {
            let request = request.clone();
            self.ask(|mut service| async move { service.get_run(request).await })
        })?;
        let asked = self.asked.clone();
        let mut parts = Parts { runtime: self.runtime.clone(), asked, stream };
        let Some(v1::get_run_response::Part::Record(record)) = parts.next()? else {
            return Err(malformed(Malformed("record")));
        };
        let record = RunRecord::try_from(record).map_err(malformed)?;
        let (mut graph, mut first) = (Vec::new(), None);
        while let Some(part) = parts.next()? {
            match part {
                v1::get_run_response::Part::Graph(piece) => graph.extend_from_slice(&piece),
                other => {
                    first = Some(other);
                    break;
                }
            }
        }
        let rest = std::iter::from_fn(move || parts.next().transpose());
        let parts = first.map(Ok).into_iter().chain(rest);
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

    /// Asks page by page, since a server answers with so many rows and no more.
    pub(super) fn read_timeline(
        &self,
        run: &RunId,
        question: &TimelineQuestion,
    ) -> Result<Timeline, Error> {
        let mut whole = Timeline::default();
        loop {
            let (skip, most) = (question.skip + whole.rows.len(), question.most - whole.rows.len());
            let question = TimelineQuestion { skip, most, ..question.clone() };
            let request = timeline_request(run, &question);
            let mut service = PictureServiceClient::new(self.connection())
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

/// The messages of one story stream.
struct Parts {
    runtime: Arc<Runtime>,
    asked: Request,
    stream: tonic::Streaming<v1::GetRunResponse>,
}

impl Parts {
    fn next(&mut self) -> Result<Option<v1::get_run_response::Part>, Error> {
        let (within, message) = (self.asked.within, self.stream.message());
        let message = self.runtime.block_on(async { tokio::time::timeout(within, message).await });
        match message.map_err(|_| self.asked.no_answer(within))? {
            Ok(Some(message)) => match message.part {
                Some(part) => Ok(Some(part)),
                None => Err(malformed(Malformed("part"))),
            },
            Ok(None) => Ok(None),
            Err(status) => Err(self.asked.told(&status)),
        }
    }
}
