//! `dagmar.v1.StepService`: details of the steps of runs.

use dagmar_proto::v1;
use dagmar_proto::v1::step_service_server::StepService;
use tonic::{Request, Response, Status};

use super::runs::RunGrpc;

impl StepService for RunGrpc {
    async fn get_step(
        &self,
        request: Request<v1::GetStepRequest>,
    ) -> Result<Response<v1::GetStepResponse>, Status> {
        let request = request.into_inner();
        self.analyze(move |runs| runs.step(request)).await
    }

    async fn list_failures(
        &self,
        request: Request<v1::ListFailuresRequest>,
    ) -> Result<Response<v1::ListFailuresResponse>, Status> {
        let request = request.into_inner();
        self.blocking(move |runs| runs.failures(&request))
            .await
            .map(Response::new)
    }

    async fn list_running_steps(
        &self,
        request: Request<v1::ListRunningStepsRequest>,
    ) -> Result<Response<v1::ListRunningStepsResponse>, Status> {
        let request = request.into_inner();
        self.blocking(move |runs| runs.running_steps(&request))
            .await
            .map(Response::new)
    }

    async fn list_items(
        &self,
        request: Request<v1::ListItemsRequest>,
    ) -> Result<Response<v1::ListItemsResponse>, Status> {
        let request = request.into_inner();
        self.blocking(move |runs| runs.items(&request))
            .await
            .map(Response::new)
    }
}
