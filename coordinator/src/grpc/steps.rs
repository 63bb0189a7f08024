//! `dagmar.v1.StepService`: details of the steps of runs.

use dagmar_proto::v1;
use dagmar_proto::v1::step_service_server::StepService;
use tonic::{Request, Response, Status};

use super::runs::RunGrpc;

#[tonic::async_trait]
impl StepService for RunGrpc {
    async fn get_step(
        &self,
        request: Request<v1::GetStepRequest>,
    ) -> Result<Response<v1::GetStepResponse>, Status> {
        let request = request.into_inner();
        self.analyze(move |runs| runs.step(request)).await
    }
}
