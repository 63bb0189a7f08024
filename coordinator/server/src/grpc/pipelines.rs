//! `dagmar.v1.PipelineService`: passes each request and its caller to [`Pipelines`].

use std::sync::Arc;

use dagmar_access::auth::caller::Caller;
use dagmar_daemon::panics::isolated;
use dagmar_pipelines::Pipelines;
use dagmar_proto::transport::RpcServer;
use dagmar_proto::v1;
use dagmar_proto::v1::pipeline_service_server::PipelineService;
use dagmar_types::context::Submitter;
use dagmar_types::error::Error;
use tonic::Request;

use crate::grpc::handlers::blocking;
use crate::grpc::submission_blobs;

pub struct PipelineGrpc(Arc<Pipelines>);

impl PipelineGrpc {
    pub fn server(pipelines: Arc<Pipelines>) -> RpcServer {
        PipelineService::into_server(PipelineGrpc(pipelines))
    }

    async fn call<T: Send + 'static, R: Send + 'static>(
        &self,
        request: Request<T>,
        method: impl FnOnce(&Pipelines, T, Submitter) -> Result<R, Error> + Send + 'static,
    ) -> Result<R, Error> {
        let caller = Caller::of(request.extensions()).submitter();
        let request = request.into_inner();
        let call = move |pipelines: &Pipelines| isolated(|| method(pipelines, request, caller));
        blocking(&self.0, call).await
    }
}

impl PipelineService for PipelineGrpc {
    async fn deploy_pipeline(
        &self,
        request: Request<v1::DeployPipelineRequest>,
    ) -> Result<v1::DeployPipelineResponse, Error> {
        self.call(request, |pipelines, mut request, author| {
            let submission = request.submission.take().unwrap_or_default();
            request.submission = Some(submission_blobs::resolve(&*pipelines.runs, submission)?);
            pipelines.deploy(request, author)
        })
        .await
    }

    async fn list_pipelines(
        &self,
        request: Request<v1::ListPipelinesRequest>,
    ) -> Result<v1::ListPipelinesResponse, Error> {
        self.call(request, |pipelines, request, _| pipelines.list(request))
            .await
    }

    async fn get_pipeline(
        &self,
        request: Request<v1::GetPipelineRequest>,
    ) -> Result<v1::GetPipelineResponse, Error> {
        self.call(request, |pipelines, request, _| pipelines.get(&request))
            .await
    }

    async fn diff_pipeline_versions(
        &self,
        request: Request<v1::DiffPipelineVersionsRequest>,
    ) -> Result<v1::DiffPipelineVersionsResponse, Error> {
        self.call(request, |pipelines, request, _| {
            pipelines.diff_versions(&request)
        })
        .await
    }

    async fn start_pipeline(
        &self,
        request: Request<v1::StartPipelineRequest>,
    ) -> Result<v1::StartPipelineResponse, Error> {
        self.call(request, Pipelines::start).await
    }

    async fn pause_pipeline(
        &self,
        request: Request<v1::PausePipelineRequest>,
    ) -> Result<v1::PausePipelineResponse, Error> {
        self.call(request, |pipelines, request, caller| {
            let paused_by = request.paused.then_some(caller);
            let pipeline = pipelines.pause(&request.name, paused_by)?;
            Ok(v1::PausePipelineResponse {
                pipeline: Some(pipeline),
            })
        })
        .await
    }

    async fn roll_back_pipeline(
        &self,
        request: Request<v1::RollBackPipelineRequest>,
    ) -> Result<v1::RollBackPipelineResponse, Error> {
        self.call(request, |pipelines, request, _| {
            pipelines.roll_back(&request)
        })
        .await
    }

    async fn deploy_release(
        &self,
        request: Request<v1::DeployReleaseRequest>,
    ) -> Result<v1::DeployReleaseResponse, Error> {
        self.call(request, |pipelines, request, author| {
            let resolve = |submission| submission_blobs::resolve(&*pipelines.runs, submission);
            pipelines.deploy_release(request, author, &resolve)
        })
        .await
    }

    async fn roll_back_release(
        &self,
        request: Request<v1::RollBackReleaseRequest>,
    ) -> Result<v1::RollBackReleaseResponse, Error> {
        self.call(request, |pipelines, request, _| {
            pipelines.roll_back_release(&request)
        })
        .await
    }

    async fn list_releases(
        &self,
        request: Request<v1::ListReleasesRequest>,
    ) -> Result<v1::ListReleasesResponse, Error> {
        self.call(request, |pipelines, _, _| pipelines.list_releases())
            .await
    }

    async fn remove_pipeline(
        &self,
        request: Request<v1::RemovePipelineRequest>,
    ) -> Result<v1::RemovePipelineResponse, Error> {
        self.call(request, |pipelines, request, _| {
            pipelines.remove(&request.name)
        })
        .await
    }

    async fn adopt(&self, request: Request<v1::AdoptRequest>) -> Result<v1::AdoptResponse, Error> {
        self.call(request, |pipelines, request, caller| {
            pipelines.adopt(request, caller)
        })
        .await
    }

    async fn create_backfill(
        &self,
        request: Request<v1::CreateBackfillRequest>,
    ) -> Result<v1::CreateBackfillResponse, Error> {
        self.call(request, |pipelines, request, caller| {
            pipelines.create_backfill(&request, caller)
        })
        .await
    }

    async fn list_backfills(
        &self,
        request: Request<v1::ListBackfillsRequest>,
    ) -> Result<v1::ListBackfillsResponse, Error> {
        self.call(request, |pipelines, request, _| {
            Ok(v1::ListBackfillsResponse {
                backfills: pipelines.list_backfills(&request.pipeline)?,
            })
        })
        .await
    }

    async fn update_backfill(
        &self,
        request: Request<v1::UpdateBackfillRequest>,
    ) -> Result<v1::UpdateBackfillResponse, Error> {
        self.call(request, |pipelines, request, _| {
            let backfill = pipelines.update_backfill(request.id, request.state())?;
            Ok(v1::UpdateBackfillResponse {
                backfill: Some(backfill),
            })
        })
        .await
    }
}
