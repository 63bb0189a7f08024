//! `dagmar.v1.OverviewService`: passes each request to [`Overview`].

use std::sync::Arc;

use dagmar_daemon::panics::isolated;
use dagmar_proto::transport::RpcServer;
use dagmar_proto::v1;
use dagmar_proto::v1::overview_service_server::OverviewService;
use dagmar_runs::RunBackend;
use dagmar_runs::overview::{DeployedPipelines, Overview};
use dagmar_types::error::Error;
use tonic::Request;

use super::handlers::blocking;

pub struct OverviewGrpc<B>(Arc<Overview<B>>);

impl<B: RunBackend> OverviewGrpc<B> {
    pub fn server(backend: B, deployed: Option<Arc<dyn DeployedPipelines>>) -> RpcServer {
        OverviewService::into_server(OverviewGrpc(Arc::new(Overview::new(backend, deployed))))
    }
}

impl<B: RunBackend> OverviewService for OverviewGrpc<B> {
    async fn list_pipeline_overviews(
        &self,
        request: Request<v1::ListPipelineOverviewsRequest>,
    ) -> Result<v1::ListPipelineOverviewsResponse, Error> {
        let request = request.into_inner();
        let list = move |overview: &Overview<B>| isolated(|| overview.pipelines(&request));
        blocking(&self.0, list).await
    }

    async fn list_attention_items(
        &self,
        _request: Request<v1::ListAttentionItemsRequest>,
    ) -> Result<v1::ListAttentionItemsResponse, Error> {
        let list = |overview: &Overview<B>| isolated(|| overview.attention());
        blocking(&self.0, list).await
    }
}
