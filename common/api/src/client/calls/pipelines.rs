//! The calls about deployed pipelines that need more than [`Client::call`].
//!
//! They are repeated while the coordinator is unreachable, so those that create something
//! carry a request ID. A call that refers to uploaded files pins them until it has been answered.

use dagmar_proto::convert::request_id_bytes;
use dagmar_proto::v1;
use dagmar_types::error::Error;

use crate::client::Client;
use crate::new_request_id;

impl Client {
    pub fn deploy(
        &self,
        mut request: v1::DeployPipelineRequest,
    ) -> Result<v1::DeployPipelineResponse, Error> {
        if let Some(mut submission) = request.submission.take() {
            fill_request_id(&mut submission.request_id)?;
            request.submission = Some(self.upload_if_large(submission)?);
        }
        let _pins = self.take_pins();
        self.call_slow(request)
    }

    /// Returns all pipelines by name.
    pub fn list_pipelines(&self) -> Result<Vec<v1::PipelineSummary>, Error> {
        let mut pipelines = Vec::new();
        let mut page_token = String::new();
        loop {
            let request = v1::ListPipelinesRequest {
                page_size: 0,
                page_token,
            };
            let page = self.call_idempotent(request)?;
            pipelines.extend(page.pipelines);
            page_token = page.next_page_token;
            if page_token.is_empty() {
                return Ok(pipelines);
            }
        }
    }

    pub fn start_pipeline(
        &self,
        mut request: v1::StartPipelineRequest,
    ) -> Result<v1::StartPipelineResponse, Error> {
        fill_request_id(&mut request.request_id)?;
        let _pins = self.take_pins();
        self.call_slow(request)
    }

    pub fn deploy_release(
        &self,
        mut request: v1::DeployReleaseRequest,
    ) -> Result<v1::DeployReleaseResponse, Error> {
        fill_request_id(&mut request.request_id)?;
        let count = request.pipelines.len();
        for pipeline in &mut request.pipelines {
            if let Some(submission) = pipeline.submission.take() {
                pipeline.submission = Some(self.fit_into_request(submission, count)?);
            }
        }
        let _pins = self.take_pins();
        self.call_slow(request)
    }

    pub fn create_backfill(
        &self,
        mut request: v1::CreateBackfillRequest,
    ) -> Result<v1::CreateBackfillResponse, Error> {
        fill_request_id(&mut request.request_id)?;
        self.call_slow(request)
    }

    /// Returns the backfills of one pipeline or of all, newest first.
    pub fn list_backfills(&self, pipeline: Option<&str>) -> Result<Vec<v1::Backfill>, Error> {
        let request = v1::ListBackfillsRequest {
            pipeline: pipeline.unwrap_or_default().into(),
        };
        Ok(self.call_idempotent(request)?.backfills)
    }
}

/// Generates a request ID if there is none. With it, a new leader recognizes a repeated request
/// that the old leader has already applied.
fn fill_request_id(id: &mut Vec<u8>) -> Result<(), Error> {
    if id.is_empty() {
        *id = request_id_bytes(new_request_id()?);
    }
    Ok(())
}
