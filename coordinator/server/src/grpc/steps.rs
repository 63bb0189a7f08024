//! `dagmar.v1.StepService`: details of the steps of runs.

use dagmar_proto::v1;
use dagmar_proto::v1::step_service_server::StepService;
use dagmar_types::error::Error;
use tonic::Request;

use super::runs::RunGrpc;

impl StepService for RunGrpc {
    async fn get_step(
        &self,
        request: Request<v1::GetStepRequest>,
    ) -> Result<v1::GetStepResponse, Error> {
        let request = request.into_inner();
        self.analyze(move |runs| runs.step(request)).await
    }

    async fn list_failures(
        &self,
        request: Request<v1::ListFailuresRequest>,
    ) -> Result<v1::ListFailuresResponse, Error> {
        let request = request.into_inner();
        self.blocking(move |runs| runs.failures(&request)).await
    }

    async fn list_running_steps(
        &self,
        request: Request<v1::ListRunningStepsRequest>,
    ) -> Result<v1::ListRunningStepsResponse, Error> {
        let request = request.into_inner();
        self.blocking(move |runs| runs.running_steps(&request))
            .await
    }

    async fn list_items(
        &self,
        request: Request<v1::ListItemsRequest>,
    ) -> Result<v1::ListItemsResponse, Error> {
        let request = request.into_inner();
        self.blocking(move |runs| runs.items(&request)).await
    }
}
