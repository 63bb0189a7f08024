//! Implements [`PipelineService`] over gRPC: deploying pipelines to a cluster, and managing them.
//!
//! Most calls are repeated while the coordinator is unreachable, so those that create something
//! carry a request ID. A call that refers to uploaded files pins them until it has been answered.

use std::time::Duration;

use dagmar_proto::convert::{MalformedMessage, request_id_bytes};
use dagmar_proto::v1;
use dagmar_proto::v1::pipeline_service_client::PipelineServiceClient;
use dagmar_types::error::Error;

use super::{
    Method, QUERY_TIMEOUT, RESPONSE_BYTES_MAX, RETRIES_MAX, SUBMIT_TIMEOUT, malformed_error,
};
use crate::client::Client;
use crate::{PipelineService, new_request_id};

impl Client {
    fn pipeline_rpc(&self) -> PipelineServiceClient {
        PipelineServiceClient::new(self.connection()).max_decoding_message_size(RESPONSE_BYTES_MAX)
    }

    /// Makes an idempotent call, and repeats it while the coordinator is unreachable.
    fn call_pipelines<R: Clone, M>(
        &self,
        timeout: Duration,
        request: R,
        method: Method<PipelineServiceClient, R, M>,
    ) -> Result<M, Error> {
        self.call_with_retries(RETRIES_MAX, || {
            self.wait_with_timeout(timeout, method(&mut self.pipeline_rpc(), request.clone()))
        })
    }
}

impl PipelineService for Client {
    fn deploy(
        &self,
        mut request: v1::DeployPipelineRequest,
    ) -> Result<v1::DeployPipelineResponse, Error> {
        if let Some(mut submission) = request.submission.take() {
            fill_request_id(&mut submission.request_id)?;
            request.submission = Some(self.upload_if_large(submission)?);
        }
        let _pins = self.take_pins();
        self.call_pipelines(
            SUBMIT_TIMEOUT,
            request,
            PipelineServiceClient::deploy_pipeline,
        )
    }

    fn list_pipelines(&self) -> Result<Vec<v1::PipelineSummary>, Error> {
        let mut pipelines = Vec::new();
        let mut page_token = String::new();
        loop {
            let request = v1::ListPipelinesRequest {
                page_size: 0,
                page_token,
            };
            let page = self.call_pipelines(
                QUERY_TIMEOUT,
                request,
                PipelineServiceClient::list_pipelines,
            )?;
            pipelines.extend(page.pipelines);
            page_token = page.next_page_token;
            if page_token.is_empty() {
                return Ok(pipelines);
            }
        }
    }

    fn pipeline(&self, request: v1::GetPipelineRequest) -> Result<v1::GetPipelineResponse, Error> {
        self.call_pipelines(QUERY_TIMEOUT, request, PipelineServiceClient::get_pipeline)
    }

    fn diff_versions(
        &self,
        request: v1::DiffPipelineVersionsRequest,
    ) -> Result<v1::DiffPipelineVersionsResponse, Error> {
        self.call_pipelines(
            SUBMIT_TIMEOUT,
            request,
            PipelineServiceClient::diff_pipeline_versions,
        )
    }

    fn start_pipeline(
        &self,
        mut request: v1::StartPipelineRequest,
    ) -> Result<v1::StartPipelineResponse, Error> {
        fill_request_id(&mut request.request_id)?;
        let _pins = self.take_pins();
        self.call_pipelines(
            SUBMIT_TIMEOUT,
            request,
            PipelineServiceClient::start_pipeline,
        )
    }

    fn pause_pipeline(&self, name: &str, paused: bool) -> Result<v1::PipelineSummary, Error> {
        let request = v1::PausePipelineRequest {
            name: name.to_owned(),
            paused,
        };
        let response = self.call_pipelines(
            QUERY_TIMEOUT,
            request,
            PipelineServiceClient::pause_pipeline,
        )?;
        response
            .pipeline
            .ok_or_else(|| malformed_error(MalformedMessage("pipeline")))
    }

    fn roll_back(
        &self,
        mut request: v1::RollBackPipelineRequest,
    ) -> Result<v1::RollBackPipelineResponse, Error> {
        fill_request_id(&mut request.request_id)?;
        self.call_pipelines(
            SUBMIT_TIMEOUT,
            request,
            PipelineServiceClient::roll_back_pipeline,
        )
    }

    fn deploy_release(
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
        self.call_pipelines(
            SUBMIT_TIMEOUT,
            request,
            PipelineServiceClient::deploy_release,
        )
    }

    fn roll_back_release(
        &self,
        mut request: v1::RollBackReleaseRequest,
    ) -> Result<v1::RollBackReleaseResponse, Error> {
        fill_request_id(&mut request.request_id)?;
        self.call_pipelines(
            SUBMIT_TIMEOUT,
            request,
            PipelineServiceClient::roll_back_release,
        )
    }

    fn list_releases(&self) -> Result<Vec<v1::Release>, Error> {
        let request = v1::ListReleasesRequest {};
        let response =
            self.call_pipelines(QUERY_TIMEOUT, request, PipelineServiceClient::list_releases)?;
        Ok(response.releases)
    }

    fn remove_pipeline(&self, name: &str) -> Result<v1::RemovePipelineResponse, Error> {
        // Not repeated: a second call would report that the pipeline does not exist.
        let request = v1::RemovePipelineRequest {
            name: name.to_owned(),
        };
        let mut rpc = self.pipeline_rpc();
        self.wait_for(rpc.remove_pipeline(request))
    }

    fn adopt(&self, request: v1::AdoptRequest) -> Result<v1::AdoptResponse, Error> {
        self.call_pipelines(SUBMIT_TIMEOUT, request, PipelineServiceClient::adopt)
    }

    fn create_backfill(
        &self,
        mut request: v1::CreateBackfillRequest,
    ) -> Result<v1::CreateBackfillResponse, Error> {
        fill_request_id(&mut request.request_id)?;
        self.call_pipelines(
            SUBMIT_TIMEOUT,
            request,
            PipelineServiceClient::create_backfill,
        )
    }

    fn list_backfills(&self, pipeline: Option<&str>) -> Result<Vec<v1::Backfill>, Error> {
        let request = v1::ListBackfillsRequest {
            pipeline: pipeline.unwrap_or_default().into(),
        };
        let response = self.call_pipelines(
            QUERY_TIMEOUT,
            request,
            PipelineServiceClient::list_backfills,
        )?;
        Ok(response.backfills)
    }

    fn update_backfill(&self, id: u64, state: v1::BackfillState) -> Result<v1::Backfill, Error> {
        let request = v1::UpdateBackfillRequest {
            id,
            state: state.into(),
        };
        let response = self.call_pipelines(
            QUERY_TIMEOUT,
            request,
            PipelineServiceClient::update_backfill,
        )?;
        response
            .backfill
            .ok_or_else(|| malformed_error(MalformedMessage("backfill")))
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
